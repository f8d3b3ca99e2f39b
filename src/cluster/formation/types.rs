//! The data types that nodes persist and exchange when they form or join a cluster.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{BootId, ClusterId, DataDirId, NodeId, RaftIndex, ReplicaId};
use millpond_base::limits;
use millpond_base::mutant;
use serde::{Deserialize, Serialize};

use super::generation::StaleDataDirDetector;

/// The record of a cluster's formation, stored by every founder and every node that joins later. It never changes, and its hash is the
/// cluster id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormationRecord {
    pub cluster: ClusterId,
    /// The initial nodes and their data directories.
    pub stores: BTreeMap<NodeId, DataDirId>,
}

impl FormationRecord {
    /// Creates the record and computes the cluster id.
    pub fn of(data_dirs: BTreeMap<NodeId, DataDirId>) -> Self {
        Self { cluster: cluster_id(&data_dirs), stores: data_dirs }
    }

    /// Returns the initial metadata group, which is the same on every node.
    pub fn metadata_group(&self) -> MetadataGroupConfig {
        let replicas: BTreeMap<_, _> = self.stores.keys().copied().zip((1..).map(ReplicaId)).collect();
        let ids: Vec<_> = replicas.values().copied().collect();
        let (voters, learners) = ids.split_at(ids.len().min(limits::METADATA_VOTERS_MAX));
        MetadataGroupConfig { voters: voters.to_vec(), learners: learners.to_vec(), replicas }
    }

    /// Returns the membership before any entry has been applied.
    fn membership(&self) -> Membership {
        let replicas = self.metadata_group().replicas;
        let data_dirs = self.stores.iter().zip(replicas.values());
        let nodes = data_dirs.map(|((node, data_dir), replica)| {
            (*node, MembershipEntry { store: *data_dir, replica: *replica, address: String::new() })
        });
        Membership { applied: RaftIndex(0), nodes: nodes.collect() }
    }
}

/// The configuration with which a replica of the metadata group starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataGroupConfig {
    /// The replica of each node.
    pub replicas: BTreeMap<NodeId, ReplicaId>,
    /// The initial voters. Empty if this node joined later, because it learns the voters from the Raft log.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
}

/// Computes the cluster id: XXH3-128 over each node id and data directory id, little-endian, in node order.
pub fn cluster_id(data_dirs: &BTreeMap<NodeId, DataDirId>) -> ClusterId {
    let mut bytes = Vec::with_capacity(data_dirs.len() * 24);
    for (node, data_dir) in data_dirs {
        bytes.extend_from_slice(&node.0.to_le_bytes());
        bytes.extend_from_slice(&data_dir.0.to_le_bytes());
    }
    ClusterId(xxhash_rust::xxh3::xxh3_128(&bytes))
}

/// A node's entry in the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipEntry {
    pub store: DataDirId,
    /// The node's replica of the metadata group.
    pub replica: ReplicaId,
    /// The node's address, used by peers whose configuration does not list it. Empty in the initial membership.
    pub address: String,
}

/// The cluster's members as of one index of the metadata group's Raft log. Of two memberships, the one with the higher index is newer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The metadata group's Raft log index that this membership reflects, or 0 for the initial membership.
    pub applied: RaftIndex,
    pub nodes: BTreeMap<NodeId, MembershipEntry>,
}

impl Membership {
    /// Returns whether `node` is a member with this data directory.
    pub fn has_member(&self, node: NodeId, data_dir: DataDirId) -> bool {
        self.nodes.get(&node).is_some_and(|enrolled| enrolled.store == data_dir || mutant!(WipedStoreVotes))
    }
}

/// A node's persisted record of how it joined its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    pub formed: FormationRecord,
    /// The membership with which the node joined, or `None` if it was one of the cluster's initial nodes.
    pub joined: Option<Membership>,
}

impl JoinRecord {
    /// Returns the membership at the time the node joined.
    pub fn membership(&self) -> Membership {
        self.joined.clone().unwrap_or_else(|| self.formed.membership())
    }

    /// Returns the configuration with which the node's metadata replica starts.
    pub fn metadata_group(&self) -> MetadataGroupConfig {
        let Some(membership) = &self.joined else { return self.formed.metadata_group() };
        let replicas = membership.nodes.iter().map(|(node, enrolled)| (*node, enrolled.replica)).collect();
        MetadataGroupConfig { replicas, voters: Vec::new(), learners: Vec::new() }
    }
}

/// The persisted identity of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub store: DataDirId,
    /// The node that owns the data directory.
    pub node: NodeId,
    /// The cluster that the node belongs to, or `None` until it forms or joins one.
    pub belongs: Option<JoinRecord>,
}

/// Hashes of the settings that must match on all nodes. There is one per key, so a mismatch can be named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsFingerprint {
    /// Settings that must be equal on all nodes for the whole life of the cluster.
    pub lasting: BTreeMap<String, u64>,
    /// Settings that must be equal on all nodes only until the cluster is formed, such as the node list and the replication factor.
    /// Afterwards the cluster state is authoritative and configuration files may differ; a joining node's file lists one more node.
    pub founding: BTreeMap<String, u64>,
}

impl SettingsFingerprint {
    /// Returns the first setting whose hash differs from `other`. If `founding` is set, also compares the settings that must be equal only
    /// until the cluster is formed.
    pub fn first_difference(&self, other: &Self, founding: bool) -> Option<String> {
        let differs = |ours: &BTreeMap<String, u64>, theirs: &BTreeMap<String, u64>| {
            let keys: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
            keys.into_iter().find(|key| ours.get(*key) != theirs.get(*key)).cloned()
        };
        let formation = || if founding { differs(&self.founding, &other.founding) } else { None };
        differs(&self.lasting, &other.lasting).or_else(formation)
    }

    fn is_within_limits(&self) -> bool {
        let keys = || self.lasting.keys().chain(self.founding.keys());
        keys().count() <= limits::FINGERPRINT_KEYS_MAX
            && keys().all(|key| key.len() <= limits::FINGERPRINT_KEY_BYTES_MAX)
    }
}

/// The configuration that cluster formation depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormationSettings {
    pub node: NodeId,
    /// The nodes that form the cluster, or the existing nodes that this node joins. May include this node.
    pub initial: BTreeSet<NodeId>,
    pub fingerprint: SettingsFingerprint,
}

/// The part of a node's handshake that states which cluster it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedCluster {
    pub formed: FormationRecord,
    /// The newest membership that the node knows.
    pub roll: Membership,
}

impl ClaimedCluster {
    /// Returns whether the cluster id equals the hash of the listed initial nodes and their data directories.
    pub(super) fn is_consistent(&self) -> bool {
        cluster_id(&self.formed.stores) == self.formed.cluster
    }
}

/// The handshake message, sent on connect and whenever its content changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloMessage {
    /// The sender.
    pub node: NodeId,
    pub store: DataDirId,
    /// Identifies the current run of the sender's process.
    pub boot: BootId,
    pub fingerprint: SettingsFingerprint,
    /// The cluster that the sender belongs to, or `None` if it has not formed or joined one.
    pub claim: Option<ClaimedCluster>,
    /// The data directory generation counters that the sender knows, or `None` for older builds. Encoded separately, after the other
    /// fields.
    #[serde(skip)]
    pub ages: Option<StaleDataDirDetector>,
}

impl HelloMessage {
    /// Returns whether this handshake message is within the size limits.
    pub(super) fn is_within_limits(&self) -> bool {
        let few = |claim: &ClaimedCluster| {
            claim.formed.stores.len() <= limits::NODES_MAX
                && claim.roll.nodes.len() <= limits::NODES_MAX
                && claim.roll.nodes.values().all(|node| node.address.len() <= limits::ADDRESS_BYTES_MAX)
        };
        let aged = self.ages.as_ref().is_none_or(|generations| generations.peer_count() <= limits::NODES_MAX);
        self.fingerprint.is_within_limits() && self.claim.as_ref().is_none_or(few) && aged
    }
}
