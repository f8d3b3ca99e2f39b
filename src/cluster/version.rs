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
//! | 5 | 0.2.0 | filters of field values: block format 4; backup manifest format 3; cluster state format 7 |
//! | 6 | 0.2.0 | bundles, split reads, added shards, raised stream limits, plain search: log format 4; snapshot format 3; backup manifest format 4; cluster state format 8 |
//! | 7 | 0.2.0 | the catalogue, tiering, deletes, tombstones: log format 5; snapshot format 4; backup manifest format 5; cluster state format 9 |
//! | 8 | 0.2.0 | rules, alerts and the role `rules`: backup manifest format 6; cluster state format 10 |
//! | 9 | 0.2.0 | ingest pipelines and empty parts: log format 6; backup manifest format 7; cluster state format 11 |
//! | 10 | 0.2.0 | Kafka's protocol, feeds and consumer groups: log format 7; backup manifest format 8; cluster state format 12 |
//! | 11 | 0.3.0 | recovery from the loss of a majority, store ownership, the tier's descriptions, quotas: cluster state format 13 |

use std::collections::BTreeMap;

use millpond_base::id::{ClusterVersion, NodeId};
use millpond_base::mutant;

use super::{ClusterState, FormationRecord};

/// The progress of a cluster upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeStatus {
    /// The current cluster version.
    pub version: ClusterVersion,
    /// The newest version that this build supports.
    pub newest: ClusterVersion,
    /// The nodes that block the upgrade, with the newest version each supports, or `None` if it is disconnected.
    pub blocking_nodes: BTreeMap<NodeId, Option<ClusterVersion>>,
}

impl ClusterState {
    /// Returns the cluster version.
    pub fn version(&self) -> ClusterVersion {
        self.level
    }

    /// Returns the initial version of a new cluster: the newest that all its nodes support. Returns `None` if a node has not reported its
    /// version.
    pub fn initial_version(
        formed: &FormationRecord,
        known: &BTreeMap<NodeId, ClusterVersion>,
    ) -> Option<ClusterVersion> {
        let known = |node| known.get(node).copied();
        let least = formed.stores.keys().map(known).min()?;
        least.map(|cluster_version| cluster_version.min(ClusterVersion::NEWEST))
    }

    /// Returns the upgrade progress, given the newest version that each connected node supports.
    pub fn upgrade_status(&self, supported: &BTreeMap<NodeId, ClusterVersion>) -> UpgradeStatus {
        let (cluster_version, newest) = (self.level, ClusterVersion::NEWEST);
        let waits = self
            .current_nodes()
            .map(|node| (node, supported.get(&node).copied()))
            .filter(|_| cluster_version < newest && !mutant!(UpgradeUnawaited))
            .filter(|(_, understands)| understands.is_none_or(|understands| understands < newest));
        UpgradeStatus { version: cluster_version, newest, blocking_nodes: waits.collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{apply, placed_cluster};
    use crate::{ClusterCommand, ClusterCommandOutcome, ClusterDecodeError};
    use millpond_base::id::{DataDirId, RaftIndex};

    #[test]
    fn the_first_releases_encoding_is_used_until_the_cluster_version_is_raised() {
        let mut cluster = placed_cluster(3, 3);
        assert_eq!(cluster.version(), ClusterVersion::FIRST);
        assert_eq!(cluster.encode()[..2], [0x92, 3]);
        // The first release decodes the cluster state as a MessagePack array of twelve fields, whose marker is 0x9c.
        assert_eq!(cluster.encode()[2], 0x9c);
        let raise = ClusterCommand::RaiseLevel { level: ClusterVersion::PARTIAL_BATCHES };
        assert_eq!(raise.encode()[..2], [0x92, 4]);
        assert_eq!(
            apply(&mut cluster, &raise),
            ClusterCommandOutcome::VersionRaised { cluster_version: ClusterVersion::PARTIAL_BATCHES }
        );
        assert_eq!(apply(&mut cluster, &raise), ClusterCommandOutcome::Nothing);
        assert_eq!(cluster.encode()[..3], [0x92, 4, 0x9d]);
        assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
    }

    #[test]
    fn stored_states_of_cluster_versions_four_and_five_can_be_decoded() {
        for (level, format, stored) in [
            (ClusterVersion::TENANT_LABEL, 6, &include_bytes!("../../tests/golden/cluster-state-6.msgpack")[..]),
            (ClusterVersion::FIELD_FILTERS, 7, &include_bytes!("../../tests/golden/cluster-state-7.msgpack")[..]),
        ] {
            let mut cluster = placed_cluster(3, 3);
            apply(&mut cluster, &ClusterCommand::RaiseLevel { level });
            assert_eq!((&stored[..2], cluster.encode()[1]), (&[0x92, format][..], format));
            assert_eq!(ClusterState::decode(stored).unwrap(), cluster);
        }
    }

    #[test]
    fn an_unsupported_cluster_version_is_an_error() {
        let mut cluster = placed_cluster(3, 3);
        let later = ClusterCommand::RaiseLevel { level: ClusterVersion(ClusterVersion::NEWEST.0 + 1) }.encode();
        let refused = cluster.apply(RaftIndex(cluster.applied().0 + 1), &later).unwrap_err();
        assert!(matches!(refused, ClusterDecodeError::Version { version: 14, .. }), "{refused}");
    }

    #[test]
    fn a_new_cluster_starts_at_the_newest_version_that_all_nodes_support() {
        let formed = FormationRecord::of((1..=2).map(|node| (NodeId(node), DataDirId(node.into()))).collect());
        let first = |second: Option<ClusterVersion>| {
            let known = [(NodeId(1), Some(ClusterVersion::NEWEST)), (NodeId(2), second)];
            ClusterState::initial_version(
                &formed,
                &known.into_iter().filter_map(|(node, cluster_version)| Some((node, cluster_version?))).collect(),
            )
        };
        assert_eq!(first(Some(ClusterVersion(99))), Some(ClusterVersion::NEWEST));
        assert_eq!((first(Some(ClusterVersion::FIRST)), first(None)), (Some(ClusterVersion::FIRST), None));
    }

    #[test]
    fn an_upgrade_waits_for_disconnected_and_older_nodes() {
        let mut cluster = placed_cluster(3, 3);
        let supported = BTreeMap::from([(NodeId(1), ClusterVersion::NEWEST), (NodeId(2), ClusterVersion::FIRST)]);
        let waits = BTreeMap::from([(NodeId(2), Some(ClusterVersion::FIRST)), (NodeId(3), None)]);
        assert_eq!(cluster.upgrade_status(&supported).blocking_nodes, waits);
        apply(&mut cluster, &ClusterCommand::RaiseLevel { level: ClusterVersion::NEWEST });
        assert!(cluster.upgrade_status(&BTreeMap::new()).blocking_nodes.is_empty());
    }
}
