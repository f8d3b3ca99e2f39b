//! Read-only checks on the latest cluster metadata: which nodes are members, which can safely be lost, and which replicas are misplaced.
//!
//! Losing a node is tolerable if every Raft group keeps a majority of its replicas, both before and after any move in progress. A moving
//! replica may be counted twice, which only delays the fault. A node with corrupted data counts as lost for the rest of the run, even if it
//! is repaired, because the simulation does not know which replicas hold which records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::{NodeId, ReplicaId, ShardId};
use millpond_core::placement::{MemberState, ShardPlacement};

use crate::node::{DesiredNodeState, SimNode};

/// Returns the newest cluster metadata that any node has ever applied, even before a restart. It includes everything that a node has acted
/// on.
pub fn latest(nodes: &[Arc<SimNode>]) -> Arc<ClusterState> {
    let known = nodes.iter().map(|node| node.latest_cluster());
    known.max_by_key(|cluster| cluster.applied()).unwrap_or_default()
}

/// Returns a node's member state, or `None` if it is not a member with its current data directory.
pub fn state(cluster: &ClusterState, node: &SimNode) -> Option<MemberState> {
    let member = cluster.members().get(&node.id)?;
    let belongs = node.data_dir_id() == Some(member.store) && node.desired_state() == DesiredNodeState::Running;
    belongs.then_some(member.state).filter(|state| *state != MemberState::Removed)
}

/// Returns true if a member can lose all its data without any group losing its majority or its last replica.
pub fn can_tolerate_loss(nodes: &[Arc<SimNode>], lost: &SimNode) -> bool {
    let cluster = latest(nodes);
    if cluster.shards().shards.is_empty() || state(&cluster, lost).is_none() {
        return false;
    }
    let bad: BTreeSet<NodeId> = nodes
        .iter()
        .filter(|node| node.id == lost.id || node.is_damaged() || state(&cluster, node).is_none())
        .map(|node| node.id)
        .collect();
    groups(&cluster).all(|placement| {
        let after = cluster.moves().get(&placement.shard).map(|under_way| under_way.placement_after(placement));
        [Some(placement.clone()), after].iter().flatten().all(|placement| {
            let replicas = &placement.replicas;
            let hit = replicas.iter().filter(|(node, id)| bad.contains(node) || cluster.lost().contains(id)).count();
            hit <= replicas.len().saturating_sub(1) / 2
        })
    })
}

fn groups(cluster: &ClusterState) -> impl Iterator<Item = &ShardPlacement> {
    cluster.shards().shards.iter().chain(cluster.placement(ShardId::METADATA))
}

/// Returns true if the cluster metadata places a replica of the shard on this member, and that replica is not marked as lost.
pub fn has_replica(cluster: &ClusterState, node: &SimNode, shard: ShardId) -> bool {
    let placed = cluster.placement(shard).and_then(|placement| placement.replicas.get(&node.id));
    state(cluster, node).is_some() && placed.is_some_and(|replica| !cluster.lost().contains(replica))
}

/// Returns a placement problem that should not exist after convergence: a move in progress, a replica on a lost or draining node although
/// another node could take it, or a wrong replica count.
pub fn placement_problem(cluster: &ClusterState, nodes: &[Arc<SimNode>]) -> Option<String> {
    if cluster.shards().shards.is_empty() {
        return Some("the shards have not been placed".to_owned());
    }
    if let Some(under_way) = cluster.moves().values().next() {
        let (id, shard, why) = (under_way.id, under_way.shard, under_way.why);
        return Some(format!("move {id} of {shard} ({why}) is still in progress"));
    }
    let states: BTreeMap<NodeId, MemberState> =
        nodes.iter().filter_map(|node| Some((node.id, state(cluster, node)?))).collect();
    let is_intact = |id: &NodeId| nodes.iter().any(|node| node.id == *id && !node.is_damaged());
    groups(cluster).find_map(|placement| {
        let is_available = |(node, replica): &(&NodeId, &ReplicaId)| {
            states.get(*node) == Some(&MemberState::Active) && !cluster.lost().contains(*replica)
        };
        let lacking = placement.replicas.iter().find(|location| !is_available(location)).map(|(node, _)| *node);
        let candidate = states.iter().find(|(node, state)| {
            let has = placement.replicas.get(*node).is_some_and(|replica| !cluster.lost().contains(replica));
            **state == MemberState::Active && is_intact(node) && !has
        });
        let (shard, replica_count) = (placement.shard, placement.replicas.len());
        if let (Some(bad), Some((good, _))) = (lacking, candidate) {
            return Some(format!("{shard} has a replica on node {bad} that should have moved to node {good}"));
        }
        // The metadata group's size is chosen automatically, so it need not equal the replication factor.
        let wanted = cluster.replication_factor() as usize;
        if shard == ShardId::METADATA || replica_count == wanted || replica_count < wanted && candidate.is_none() {
            return None;
        }
        // A surplus replica is kept while one of the other replicas is unavailable.
        (replica_count < wanted || lacking.is_none())
            .then(|| format!("{shard} has {replica_count} replicas instead of {wanted}"))
    })
}
