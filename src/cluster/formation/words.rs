//! The data types that nodes persist and exchange when they form or join a cluster.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{Boot, ClusterId, Index, NodeId, ReplicaId, StoreId};
use millpond_base::limits;
use millpond_base::mutant;
use serde::{Deserialize, Serialize};

use super::ages::Ages;

/// The record of a cluster's formation, stored by every founder and every node that joins later. It never changes, and its hash is the
/// cluster id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Formed {
    pub cluster: ClusterId,
    /// The initial nodes and their data directories.
    pub stores: BTreeMap<NodeId, StoreId>,
}

impl Formed {
    /// Creates the record and computes the cluster id.
    pub fn of(stores: BTreeMap<NodeId, StoreId>) -> Self {
        Self { cluster: cluster_id(&stores), stores }
    }

    /// Returns the initial metadata group, which is the same on every node.
    pub fn metadata_group(&self) -> MetadataGroup {
        let replicas: BTreeMap<_, _> = self.stores.keys().copied().zip((1..).map(ReplicaId)).collect();
        let ids: Vec<_> = replicas.values().copied().collect();
        let (voters, learners) = ids.split_at(ids.len().min(limits::METADATA_VOTERS_MAX));
        MetadataGroup { voters: voters.to_vec(), learners: learners.to_vec(), replicas }
    }

    /// Returns the membership before any entry has been applied.
    fn roll(&self) -> Roll {
        let replicas = self.metadata_group().replicas;
        let stores = self.stores.iter().zip(replicas.values());
        let nodes = stores.map(|((node, store), replica)| {
            (*node, Enrolled { store: *store, replica: *replica, address: String::new() })
        });
        Roll { applied: Index(0), nodes: nodes.collect() }
    }
}

/// The configuration with which a replica of the metadata group starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataGroup {
    /// The replica of each node.
    pub replicas: BTreeMap<NodeId, ReplicaId>,
    /// Empty if this node joined later, because it learns the voters from the Raft log.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
}

/// Computes the cluster id: XXH3-128 over each node id and data directory id, little-endian, in node order.
pub fn cluster_id(stores: &BTreeMap<NodeId, StoreId>) -> ClusterId {
    let mut bytes = Vec::with_capacity(stores.len() * 24);
    for (node, store) in stores {
        bytes.extend_from_slice(&node.0.to_le_bytes());
        bytes.extend_from_slice(&store.0.to_le_bytes());
    }
    ClusterId(xxhash_rust::xxh3::xxh3_128(&bytes))
}

/// A node's entry in the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolled {
    pub store: StoreId,
    /// The node's replica of the metadata group.
    pub replica: ReplicaId,
    /// The peer address, for nodes whose configuration lacks it. Empty in the initial membership.
    pub address: String,
}

/// The cluster membership as of one entry of the metadata group. The membership with the higher index wins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roll {
    /// The index of that entry, or 0 for the founding membership.
    pub applied: Index,
    pub nodes: BTreeMap<NodeId, Enrolled>,
}

impl Roll {
    /// Returns whether `node` is a member with this data directory.
    pub fn knows(&self, node: NodeId, store: StoreId) -> bool {
        self.nodes.get(&node).is_some_and(|enrolled| enrolled.store == store || mutant!(WipedStoreVotes))
    }
}

/// A node's persisted record of how it joined its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Belonging {
    pub formed: Formed,
    /// The membership with which the node joined, or `None` for a founder.
    pub joined: Option<Roll>,
}

impl Belonging {
    /// Returns the membership at the time the node joined.
    pub fn roll(&self) -> Roll {
        self.joined.clone().unwrap_or_else(|| self.formed.roll())
    }

    /// Returns the configuration with which the node's metadata replica starts.
    pub fn metadata_group(&self) -> MetadataGroup {
        let Some(roll) = &self.joined else { return self.formed.metadata_group() };
        let replicas = roll.nodes.iter().map(|(node, enrolled)| (*node, enrolled.replica)).collect();
        MetadataGroup { replicas, voters: Vec::new(), learners: Vec::new() }
    }
}

/// The persisted identity of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub store: StoreId,
    /// The node that owns the data directory.
    pub node: NodeId,
    /// `None` while the node is uninitialized.
    pub belongs: Option<Belonging>,
}

/// Hashes of the settings that must match on all nodes. There is one per key, so a mismatch can be named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// Settings that must always match.
    pub lasting: BTreeMap<String, u64>,
    /// Settings that must match only during formation, such as the node list and the replication factor. Afterwards the cluster state is
    /// authoritative and configuration files may differ; a joining node's file lists one more node.
    pub founding: BTreeMap<String, u64>,
}

impl Fingerprint {
    /// Returns the first key whose hash differs. Includes the formation-only settings if `founding` is set.
    pub fn differs(&self, other: &Self, founding: bool) -> Option<String> {
        let differs = |ours: &BTreeMap<String, u64>, theirs: &BTreeMap<String, u64>| {
            let keys: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
            keys.into_iter().find(|key| ours.get(*key) != theirs.get(*key)).cloned()
        };
        let formation = || if founding { differs(&self.founding, &other.founding) } else { None };
        differs(&self.lasting, &other.lasting).or_else(formation)
    }

    fn is_bounded(&self) -> bool {
        let keys = || self.lasting.keys().chain(self.founding.keys());
        keys().count() <= limits::FINGERPRINT_KEYS_MAX
            && keys().all(|key| key.len() <= limits::FINGERPRINT_KEY_BYTES_MAX)
    }
}

/// The configuration that cluster formation depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub node: NodeId,
    /// The nodes that form the cluster, or the existing nodes that this node joins. May include this node.
    pub initial: BTreeSet<NodeId>,
    pub fingerprint: Fingerprint,
}

/// A node's claim to belong to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub formed: Formed,
    /// The newest membership that the node knows.
    pub roll: Roll,
}

impl Claim {
    /// Returns whether the cluster id matches the hash of the formation.
    pub(super) fn adds_up(&self) -> bool {
        cluster_id(&self.formed.stores) == self.formed.cluster
    }
}

/// The handshake message, sent on connect and whenever its content changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender.
    pub node: NodeId,
    pub store: StoreId,
    /// The sender's incarnation.
    pub boot: Boot,
    pub fingerprint: Fingerprint,
    /// `None` if the sender is uninitialized.
    pub claim: Option<Claim>,
    /// The generations that the sender knows, or `None` for older builds. Encoded separately, after the other fields.
    #[serde(skip)]
    pub ages: Option<Ages>,
}

impl Hello {
    /// Returns whether the hello is within the size limits.
    pub(super) fn is_bounded(&self) -> bool {
        let few = |claim: &Claim| {
            claim.formed.stores.len() <= limits::NODES_MAX
                && claim.roll.nodes.len() <= limits::NODES_MAX
                && claim.roll.nodes.values().all(|node| node.address.len() <= limits::ADDRESS_BYTES_MAX)
        };
        let aged = self.ages.as_ref().is_none_or(|ages| ages.heard() <= limits::NODES_MAX);
        self.fingerprint.is_bounded() && self.claim.as_ref().is_none_or(few) && aged
    }
}
