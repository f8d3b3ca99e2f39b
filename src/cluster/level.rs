//! The cluster version, which determines the formats and commands that nodes may use.
//!
//! Nodes are upgraded one at a time, and any of them may be rolled back to the previous build. The cluster keeps its version until an
//! operator finishes the upgrade, and until then no node writes or sends anything that a node of that version cannot read. A new cluster
//! starts at the newest version that all its nodes support.
//!
//! | version | since | adds |
//! |---|---|---|
//! | 1 | d5d95e2 | |
//! | 2 | 0.1.0 | partial batch writes and expiry of idempotency keys: log format 3; cluster state format 4 |
//! | 3 | 0.1.0 | tokens, tenant limits, multi-tenant queries: cluster state format 5 |
//! | 4 | 0.2.0 | the `__tenant_id__` label in multi-tenant searches: cluster state format 6 |

use std::collections::BTreeMap;

use millpond_base::id::{Level, NodeId};
use millpond_base::mutant;
use millpond_placement::MemberState;

use super::{Cluster, Formed};

/// The progress of a cluster upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upgrade {
    /// The current cluster version.
    pub level: Level,
    /// The newest version that this build supports.
    pub newest: Level,
    /// The nodes that block the upgrade, with the newest version each supports, or `None` if it is disconnected.
    pub waits: BTreeMap<NodeId, Option<Level>>,
}

impl Cluster {
    /// Returns the cluster version.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Returns the initial version of a new cluster: the newest that all its nodes support. Returns `None` if a node has not reported its
    /// version.
    pub fn first_level(formed: &Formed, known: &BTreeMap<NodeId, Level>) -> Option<Level> {
        let known = |node| known.get(node).copied();
        let least = formed.stores.keys().map(known).min()?;
        least.map(|level| level.min(Level::NEWEST))
    }

    /// Returns the upgrade progress, given the newest version that each connected node supports.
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
    use crate::tests::{apply, placed_on};
    use crate::{Applied, ClusterError, Command};
    use millpond_base::id::{Index, StoreId};

    #[test]
    fn the_first_releases_encoding_is_used_until_the_cluster_version_is_raised() {
        let mut cluster = placed_on(3, 3);
        assert_eq!(cluster.level(), Level::FIRST);
        assert_eq!(cluster.encode()[..2], [0x92, 3]);
        // The first release expects an array of twelve fields.
        assert_eq!(cluster.encode()[2], 0x9c);
        let raise = Command::RaiseLevel { level: Level::PARTS };
        assert_eq!(raise.encode()[..2], [0x92, 4]);
        assert_eq!(apply(&mut cluster, &raise), Applied::LevelRaised { level: Level::PARTS });
        assert_eq!(apply(&mut cluster, &raise), Applied::Nothing);
        assert_eq!(cluster.encode()[..3], [0x92, 4, 0x9d]);
        assert_eq!(Cluster::decode(&cluster.encode()).unwrap(), cluster);
    }

    #[test]
    fn stored_state_of_cluster_version_four_can_be_decoded() {
        let stored = include_bytes!("../../tests/golden/cluster-state-6.msgpack");
        let mut cluster = placed_on(3, 3);
        apply(&mut cluster, &Command::RaiseLevel { level: Level::TENANT_LABEL });
        assert_eq!((&stored[..2], Cluster::decode(stored).unwrap()), (&[0x92, 6][..], cluster));
    }

    #[test]
    fn an_unsupported_cluster_version_is_an_error() {
        let mut cluster = placed_on(3, 3);
        let later = Command::RaiseLevel { level: Level(Level::NEWEST.0 + 1) }.encode();
        let refused = cluster.apply(Index(cluster.applied().0 + 1), &later).unwrap_err();
        assert!(matches!(refused, ClusterError::Version { version: 7, .. }), "{refused}");
    }

    #[test]
    fn a_new_cluster_starts_at_the_newest_version_that_all_nodes_support() {
        let formed = Formed::of((1..=2).map(|node| (NodeId(node), StoreId(node.into()))).collect());
        let first = |second: Option<Level>| {
            let known = [(NodeId(1), Some(Level(7))), (NodeId(2), second)];
            Cluster::first_level(&formed, &known.into_iter().filter_map(|(node, level)| Some((node, level?))).collect())
        };
        assert_eq!(first(Some(Level(9))), Some(Level::NEWEST));
        assert_eq!((first(Some(Level::FIRST)), first(None)), (Some(Level::FIRST), None));
    }

    #[test]
    fn an_upgrade_waits_for_disconnected_and_older_nodes() {
        let mut cluster = placed_on(3, 3);
        let understood = BTreeMap::from([(NodeId(1), Level::NEWEST), (NodeId(2), Level::FIRST)]);
        let waits = BTreeMap::from([(NodeId(2), Some(Level::FIRST)), (NodeId(3), None)]);
        assert_eq!(cluster.upgrade(&understood).waits, waits);
        apply(&mut cluster, &Command::RaiseLevel { level: Level::NEWEST });
        assert!(cluster.upgrade(&BTreeMap::new()).waits.is_empty());
    }
}
