//! The level of a cluster: which formats and commands its nodes may use.
//!
//! Nodes are upgraded one after the other, and one may go back to the build before. Until an operator finishes the upgrade,
//! the cluster keeps its level, and nobody writes or sends what a node of that level cannot read. A new cluster starts at
//! the newest level that all its nodes know.
//!
//! | level | since | what it allows |
//! |---|---|---|
//! | 1 | d5d95e2 | |
//! | 2 | 0.1.0 | shards store a part of a batch and forget idempotency keys: log 3; cluster state 4 |
//! | 3 | 0.1.0 | tokens, limits of tenants, queries of several tenants: cluster state 5 |
//! | 4 | 0.2.0 | shards add the label `__tenant_id__` to searches of several tenants: cluster state 6 |

use std::collections::BTreeMap;

use super::{Cluster, Formed};
use crate::id::{Level, NodeId};
use crate::placement::MemberState;

impl Level {
    /// That of the first release.
    pub const FIRST: Self = Self(1);
    /// Since this level shards know the commands for which a log needs version 3.
    pub const PARTS: Self = Self(2);
    /// Since this level the cluster keeps tokens and limits of tenants.
    pub const ACCESS: Self = Self(3);
    /// Since this level a request to a shard may ask for the label `__tenant_id__`.
    pub const TENANT_LABEL: Self = Self(4);
    /// The newest that this build knows.
    pub const NEWEST: Self = Self::TENANT_LABEL;

    /// The version under which state and commands of this level are encoded. A build that does not know the level refuses it.
    pub(super) const fn encoding(self) -> u8 {
        // Level 1 was released with version 3.
        (self.0 as u8).saturating_add(2)
    }
}

/// How far the upgrade of a cluster is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The level of the cluster.
    pub level: Level,
    /// The newest level that this build knows.
    pub newest: Level,
    /// The nodes that are not known to understand it, and what they understand; `None`: not connected.
    pub waits: BTreeMap<NodeId, Option<Level>>,
}

impl Cluster {
    /// The level of the cluster.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Of a new cluster: the newest level that all its nodes know; `None` where one has not said.
    pub fn first_level(formed: &Formed, known: &BTreeMap<NodeId, Level>) -> Option<Level> {
        let known = |node| known.get(node).copied();
        let least = formed.stores.keys().map(known).min()?;
        least.map(|level| level.min(Level::NEWEST))
    }

    /// How far an upgrade is, given the newest level that each connected node understands.
    pub fn upgrade(&self, understood: &BTreeMap<NodeId, Level>) -> Upgrade {
        let (level, newest) = (self.level, Level::NEWEST);
        let members = self.members.iter().filter(|(_, member)| member.state != MemberState::Removed);
        let waits = members
            .map(|(node, _)| (*node, understood.get(node).copied()))
            .filter(|_| level < newest && !mutant!(UpgradeUnawaited))
            .filter(|(_, understands)| understands.is_none_or(|understands| understands < newest));
        Upgrade { level, newest, waits: waits.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::{apply, placed_on};
    use crate::cluster::{Applied, ClusterError, Command};
    use crate::id::{Index, StoreId};

    #[test]
    fn state_and_commands_are_those_of_the_first_release_until_the_level_rises() {
        let mut cluster = placed_on(3, 3);
        assert_eq!(cluster.level(), Level::FIRST);
        assert_eq!(cluster.encode()[..2], [0x92, 3]);
        // A build of the first release reads an array of twelve.
        assert_eq!(cluster.encode()[2], 0x9c);
        let raise = Command::RaiseLevel { level: Level::PARTS };
        assert_eq!(raise.encode()[..2], [0x92, 4]);
        assert_eq!(apply(&mut cluster, &raise), Applied::LevelRaised { level: Level::PARTS });
        assert_eq!(apply(&mut cluster, &raise), Applied::Nothing);
        assert_eq!(cluster.encode()[..3], [0x92, 4, 0x9d]);
        assert_eq!(Cluster::decode(&cluster.encode()).unwrap(), cluster);
    }

    #[test]
    fn the_stored_state_of_level_four_is_read() {
        let stored = include_bytes!("../../tests/golden/cluster-state-6.msgpack");
        let mut cluster = placed_on(3, 3);
        apply(&mut cluster, &Command::RaiseLevel { level: Level::TENANT_LABEL });
        assert_eq!((&stored[..2], Cluster::decode(stored).unwrap()), (&[0x92, 6][..], cluster));
    }

    #[test]
    fn a_level_that_this_build_does_not_know_stops_it() {
        let mut cluster = placed_on(3, 3);
        let later = Command::RaiseLevel { level: Level(Level::NEWEST.0 + 1) }.encode();
        let refused = cluster.apply(Index(cluster.applied().0 + 1), &later).unwrap_err();
        assert!(matches!(refused, ClusterError::Version { version: 7, .. }), "{refused}");
    }

    #[test]
    fn a_new_cluster_begins_at_the_newest_level_that_all_its_nodes_know() {
        let formed = Formed::of((1..=2).map(|node| (NodeId(node), StoreId(node.into()))).collect());
        let first = |second: Option<Level>| {
            let known = [(NodeId(1), Some(Level(7))), (NodeId(2), second)];
            Cluster::first_level(&formed, &known.into_iter().filter_map(|(node, level)| Some((node, level?))).collect())
        };
        assert_eq!(first(Some(Level(9))), Some(Level::NEWEST));
        assert_eq!((first(Some(Level::FIRST)), first(None)), (Some(Level::FIRST), None));
    }

    #[test]
    fn an_upgrade_waits_for_every_node_that_is_away_or_older() {
        let mut cluster = placed_on(3, 3);
        let understood = BTreeMap::from([(NodeId(1), Level::NEWEST), (NodeId(2), Level::FIRST)]);
        let waits = BTreeMap::from([(NodeId(2), Some(Level::FIRST)), (NodeId(3), None)]);
        assert_eq!(cluster.upgrade(&understood).waits, waits);
        apply(&mut cluster, &Command::RaiseLevel { level: Level::NEWEST });
        assert!(cluster.upgrade(&BTreeMap::new()).waits.is_empty());
    }
}
