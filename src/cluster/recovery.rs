//! Derives a new cluster of one node from the state of a cluster that has lost its majority, and records where it came from.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{ClusterId, ClusterVersion, DataDirId, NodeId, RaftIndex, ReplicaId, ShardId, ShardMapEpoch};
use millpond_base::limits;
use millpond_placement::{ReplicaIdAllocator, ShardMap, ShardPlacement};
use serde::{Deserialize, Serialize};

use super::growth::ShardGrowth;
use super::{
    Catalogue, CatalogueValue, ClusterCommand, ClusterCommandError, ClusterMember, ClusterState, UndecodableObject,
    cluster_id,
};

/// One recovery in a cluster's history. A recovered cluster inherits those of its predecessor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub predecessor: ClusterId,
    pub successor: ClusterId,
    /// The predecessor's directory in the tier, if that does not have its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<ClusterId>,
    /// Nanoseconds since the Unix epoch.
    pub at: i64,
    /// The data directories that it read. There are none if it attached the predecessor's tier.
    pub survivors: BTreeSet<DataDirId>,
    /// Each shard's first offset that no survivor had.
    pub ends: Vec<u64>,
    /// The offset at which every shard continued.
    pub resumed: u64,
    /// The ids of the delete requests that the successor has taken over. It may have cancelled some since.
    #[serde(default)]
    pub deletes: BTreeSet<String>,
    /// The clusters whose records the predecessor had, if its catalogue is lost.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ancestors: BTreeSet<ClusterId>,
}

impl CatalogueValue for Recovery {
    const KIND: &'static str = "recovery";
}

impl Recovery {
    /// Returns the command that adds it to the catalogue, after all earlier ones.
    pub fn record(&self) -> ClusterCommand {
        ClusterCommand::create_object(&format!("{:020}", self.resumed), self)
    }

    pub fn is_attachment(&self) -> bool {
        self.survivors.is_empty()
    }

    pub fn tier_directory(&self) -> ClusterId {
        self.directory.unwrap_or(self.predecessor)
    }

    /// Returns `offset`, or the end of the gap if this recovery skipped it.
    pub fn skip(&self, shard: ShardId, offset: u64) -> u64 {
        let is_past_end = self.ends.get(shard.0 as usize).is_some_and(|end| offset >= *end);
        if is_past_end { offset.max(self.resumed) } else { offset }
    }
}

impl Catalogue {
    /// Returns the recoveries that led to this cluster, oldest first.
    pub fn recoveries(&self) -> Result<Vec<Recovery>, UndecodableObject> {
        Ok(self.all()?.into_iter().map(|recovery| recovery.value).collect())
    }
}

impl ClusterState {
    /// Returns all that is known of a cluster that has lost every node, as the input of [`Self::recovered`].
    pub fn without_nodes(initial_shards: u32, shards: u32, replication_factor: u32) -> Self {
        let empty = Self {
            // The lower ids are those of a metadata group's founders.
            replica_ids: ReplicaIdAllocator::after(ReplicaId(limits::NODES_MAX as u64)),
            copies: replication_factor,
            level: ClusterVersion::NEWEST,
            ..Self::default()
        };
        empty.with_shards(initial_shards).with_shards(shards)
    }

    /// Adds shards without replicas, up to `total`, as the input of [`Self::recovered`].
    #[must_use]
    pub fn with_shards(mut self, total: u32) -> Self {
        let (initial, known) = (self.initial_shards(), self.total_shards());
        if known > 0 && total > known {
            self.growth = Some(ShardGrowth { initial, writable: total });
        }
        let placement = |shard| ShardPlacement { shard: ShardId(shard), replicas: BTreeMap::new() };
        self.shards.shards.extend((known..total).map(placement));
        self
    }

    /// Returns whether these nodes have a majority of the voters of every group, before and after any confirmed move.
    pub fn has_majorities(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let has_majority = |group: &ShardPlacement| {
            let left =
                group.replicas.iter().filter(|(node, replica)| nodes.contains(node) && !self.lost.contains(replica));
            2 * left.count() > group.replicas.len()
        };
        self.groups().all(|group| {
            let moving = self.moves.get(&group.shard).filter(|moving| moving.confirmed);
            has_majority(group) && moving.is_none_or(|moving| has_majority(&moving.placement_after(group)))
        })
    }

    /// Returns a new cluster in which `node` has the only replica of every group, with `changes` applied after entry `floor`.
    ///
    /// The other members are forgotten rather than removed, so new hosts can take their ids and certificates. The replication factor
    /// stays, so replicas are rebuilt as nodes join. Replica ids are new, so no earlier Raft log applies to them.
    pub fn recovered(
        &self,
        (node, member): (NodeId, ClusterMember),
        floor: RaftIndex,
        changes: Vec<ClusterCommand>,
    ) -> Result<Self, ClusterCommandError> {
        let mut replica_ids = self.replica_ids;
        let mut place = |shard| ShardPlacement { shard, replicas: BTreeMap::from([(node, replica_ids.allocate())]) };
        let metadata = place(ShardId::METADATA);
        let shards = (0..self.total_shards()).map(ShardId).map(place).collect();
        let mut next = Self {
            applied: self.applied.max(floor),
            identity: Some(cluster_id(&BTreeMap::from([(node, member.store)]))),
            members: BTreeMap::from([(node, member)]),
            shards: ShardMap { epoch: ShardMapEpoch(self.shards.epoch.0.saturating_add(1)), shards },
            replica_ids,
            founders: BTreeMap::new(),
            metadata,
            observers: BTreeMap::new(),
            moves: BTreeMap::new(),
            lost: BTreeSet::new(),
            level: self.level.max(ClusterVersion::RECOVERY),
            ..self.clone()
        };
        for command in changes {
            next.applied.0 += 1;
            next.execute(command)?;
        }
        Ok(next)
    }
}
