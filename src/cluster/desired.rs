//! The desired state of nodes and groups: which replicas a node must run, where a group's replicas are, and what its membership should be.
//! All of it is derived from the cluster state and never stored.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{DataDirId, NodeId, ReplicaId, ShardId};
use millpond_base::mutant;
use millpond_placement::{MemberState, ReplicaLocation, ReplicaMove, ShardMap, ShardPlacement};

use super::{ClusterState, Membership, MembershipEntry};

/// A replica that a node must run, and its role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaAssignment {
    /// A voting replica.
    Voter(ReplicaId),
    /// A replica that will become a voter. It starts with an empty Raft log, unless it was already a learner of the metadata group.
    Joining(ReplicaId),
    /// A replica that is being removed. It must run until the removal finishes, and is then stopped and deleted.
    Leaving(ReplicaId),
    /// A non-voting replica of the metadata group.
    Observer(ReplicaId),
}

impl ReplicaAssignment {
    pub fn replica(self) -> ReplicaId {
        match self {
            Self::Voter(replica) | Self::Joining(replica) | Self::Leaving(replica) | Self::Observer(replica) => replica,
        }
    }
}

/// The desired membership of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredMembers {
    pub voters: BTreeSet<ReplicaId>,
    /// Permanent learners. Excludes replicas that are joining as voters.
    pub learners: BTreeSet<ReplicaId>,
}

impl ClusterState {
    /// Returns the voting replicas of a shard or of the metadata group, and the nodes they are on.
    pub fn placement(&self, shard: ShardId) -> Option<&ShardPlacement> {
        if shard == ShardId::METADATA {
            return Some(&self.metadata).filter(|group| !group.replicas.is_empty());
        }
        self.shards.placement(shard)
    }

    /// Returns the shard map without the replicas that are being removed, for choosing leaders. A leaving replica would only have to
    /// transfer leadership again. A shard's only replica is kept, because it leads until it is removed.
    pub fn shards_without_leaving(&self) -> ShardMap {
        let mut map = self.shards.clone();
        for placement in map.shards.iter_mut().filter(|placement| placement.replicas.len() > 1) {
            let leaving: Vec<ReplicaLocation> =
                self.moves.get(&placement.shard).into_iter().flat_map(ReplicaMove::leaving).collect();
            placement.replicas.retain(|_, replica| leaving.iter().all(|location| location.replica != *replica));
        }
        map
    }

    /// Returns the voting replicas of every Raft group. The metadata group comes last, and is empty before the cluster is formed.
    pub(super) fn groups(&self) -> impl Iterator<Item = &ShardPlacement> {
        self.shards.shards.iter().chain([&self.metadata])
    }

    /// Returns the replicas that a node must run, by Raft group. Returns none if `data_dir` is not the node's registered data directory,
    /// because the replicas in such a directory count as lost.
    pub fn assignments(&self, node: NodeId, data_dir: DataDirId) -> BTreeMap<ShardId, ReplicaAssignment> {
        let known = self.members.get(&node);
        if known.is_none_or(|member| member.store != data_dir || member.state == MemberState::Removed) {
            return BTreeMap::new();
        }
        let is_intact = |replica: &ReplicaId| !self.lost.contains(replica);
        let mut assignments = BTreeMap::new();
        assignments.extend(
            self.observers.get(&node).map(|replica| (ShardId::METADATA, ReplicaAssignment::Observer(*replica))),
        );
        for placement in self.groups() {
            let shard = placement.shard;
            if let Some(replica) = placement.replicas.get(&node).copied().filter(is_intact) {
                let active_move = self.moves.get(&shard);
                let leaves =
                    active_move.into_iter().flat_map(ReplicaMove::leaving).any(|location| location.replica == replica);
                if mutant!(RemovedWhileJoint) && leaves && active_move.is_some_and(|active_move| active_move.confirmed)
                {
                    continue;
                }
                assignments.insert(
                    shard,
                    if leaves { ReplicaAssignment::Leaving(replica) } else { ReplicaAssignment::Voter(replica) },
                );
            }
        }
        for active_move in self.moves.values() {
            let joining = active_move.add.filter(|location| location.node == node && is_intact(&location.replica));
            assignments
                .extend(joining.map(|location| (active_move.shard, ReplicaAssignment::Joining(location.replica))));
        }
        assignments
    }

    /// Returns the node of each replica of a Raft group, including non-voting replicas. Omits replicas whose data directory is lost, which
    /// cannot receive messages.
    pub fn replica_locations(&self, shard: ShardId) -> BTreeMap<ReplicaId, NodeId> {
        let voters = self.placement(shard).into_iter().flat_map(|placement| &placement.replicas);
        let observers = self.observers.iter().filter(|_| shard == ShardId::METADATA);
        let mut homes: BTreeMap<_, _> = voters.chain(observers).map(|(node, replica)| (*replica, *node)).collect();
        homes.extend(
            self.moves
                .get(&shard)
                .and_then(|active_move| active_move.add)
                .map(|location| (location.replica, location.node)),
        );
        homes.retain(|replica, _| !self.lost.contains(replica));
        homes
    }

    /// Returns the membership that a group should have after its current move, or its current placement if there is no move. Returns `None`
    /// for an unknown group.
    pub fn desired_members(&self, shard: ShardId) -> Option<DesiredMembers> {
        let placement = self.placement(shard)?;
        let (after, learners) = match self.moves.get(&shard) {
            Some(active_move) if shard == ShardId::METADATA => self.metadata_after(active_move),
            Some(active_move) => (active_move.placement_after(placement), BTreeMap::new()),
            None if shard == ShardId::METADATA => (self.metadata.clone(), self.observers.clone()),
            None => (placement.clone(), BTreeMap::new()),
        };
        Some(DesiredMembers {
            voters: after.replicas.into_values().collect(),
            learners: learners.into_values().collect(),
        })
    }

    /// Returns the voters and observers (learners) of the metadata group after a replica move. A removed voter whose data directory still
    /// exists becomes an observer, because every node must follow the group.
    pub(super) fn metadata_after(&self, active_move: &ReplicaMove) -> (ShardPlacement, BTreeMap<NodeId, ReplicaId>) {
        let mut observers = self.observers.clone();
        if let Some(joining) = active_move.add {
            observers.retain(|_, replica| *replica != joining.replica);
        }
        for gone in active_move.leaving().filter(|gone| !self.lost.contains(&gone.replica)) {
            observers.entry(gone.node).or_insert(gone.replica);
        }
        (active_move.placement_after(&self.metadata), observers)
    }

    pub fn draining(&self) -> BTreeSet<NodeId> {
        let draining = self.members.iter().filter(|(_, member)| member.state == MemberState::Draining);
        draining.map(|(node, _)| *node).collect()
    }

    /// Returns the membership that peers are validated against, or `None` before the cluster is formed.
    pub fn membership(&self) -> Option<Membership> {
        self.identity?;
        let enrolled = self.current_members().filter_map(|(node, member)| {
            // If a node's voter was lost with its data directory, its current replica is the learner that was created for the new
            // directory.
            let replica = self.observers.get(node).or_else(|| self.metadata.replicas.get(node))?;
            Some((*node, MembershipEntry { store: member.store, replica: *replica, address: member.address.clone() }))
        });
        Some(Membership { applied: self.applied, nodes: enrolled.collect() })
    }
}
