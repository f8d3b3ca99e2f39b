//! Replica placement: which nodes hold each shard, which of them should lead it, and which replicas should move.
//!
//! This module contains only pure functions over maps. It does not execute plans or replicate the shard map.

mod added;
mod moves;
mod plan;
mod rebalance;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use millpond_base::id::{NodeId, ReplicaId, ShardId, ShardMapEpoch};
use millpond_base::limits;
use serde::{Deserialize, Serialize};

pub use added::plan_added;
pub use moves::{MemberState, MoveId, MoveReason, ProposedMove, ReplicaLocation, ReplicaMove};
pub use plan::{NodePlacementState, ObservedClusterState, PlacementGoals, ShardView, plan_moves};

/// The voting replicas of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPlacement {
    pub shard: ShardId,
    /// The id of the shard's replica on each node that holds one.
    pub replicas: BTreeMap<NodeId, ReplicaId>,
}

/// The nodes that hold each shard's replicas. Shards are numbered consecutively from 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    /// The version of the map. Epoch 0 is the empty map before the first placement.
    pub epoch: ShardMapEpoch,
    /// One placement per shard, ordered by shard id.
    pub shards: Vec<ShardPlacement>,
}

/// The error for an invalid shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// There are no shards, or more than `SHARDS_MAX`.
    #[error("the shard count {shards} is not between 1 and {}", limits::SHARDS_MAX)]
    ShardCount { shards: usize },
    /// Shards are not numbered from 0 in order.
    #[error("{shard} is out of order in the shard map")]
    OutOfOrder { shard: ShardId },
    #[error("{shard} has no replica")]
    NoReplicas { shard: ShardId },
    /// A node or replica id is zero, or a replica id is used twice.
    #[error(
        "the shard map has an invalid id for replica {replica} of {shard} on node {node}: node and replica ids must not be zero, and \
     replica ids must not repeat"
    )]
    InvalidId { shard: ShardId, node: NodeId, replica: ReplicaId },
}

/// The shards that each node would lead. Every node balances leaders each second, so a step of that search must not scan all shards.
type LedShards<'a> = BTreeMap<NodeId, BTreeMap<ShardId, &'a ShardPlacement>>;

impl ShardMap {
    pub fn placement(&self, shard: ShardId) -> Option<&ShardPlacement> {
        self.shards.get(usize::try_from(shard.0).ok()?).filter(|placement| placement.shard == shard)
    }

    pub fn replica(&self, shard: ShardId, node: NodeId) -> Option<ReplicaId> {
        self.placement(shard)?.replicas.get(&node).copied()
    }

    /// Returns the preferred leader of each shard, such that leader counts differ by at most one if the placement allows it. Nodes in
    /// `without` lead nothing, and a shard held only by them has no preferred leader.
    ///
    /// First, each shard picks its node with the fewest leaderships so far, breaking ties by lowest id. Then overloaded nodes shed
    /// leaderships along chains of transfers (augmenting paths).
    pub fn preferred_leaders(&self, without: &BTreeSet<NodeId>) -> BTreeMap<ShardId, NodeId> {
        let nodes = self.shards.iter().flat_map(|placement| leader_candidates(placement, without));
        let mut leads: LedShards<'_> = nodes.map(|node| (*node, BTreeMap::new())).collect();
        for placement in &self.shards {
            if let Some(node) = leader_candidates(placement, without).min_by_key(|node| leads[node].len()) {
                leads.entry(*node).or_default().insert(placement.shard, placement);
            }
        }
        // Each iteration makes the nodes' leader counts more even, so the number of shards bounds the iterations.
        for _ in 0..self.shards.len() {
            let fewest = leads.values().map(BTreeMap::len).min().unwrap_or_default();
            let mut overloaded = leads.iter().filter(|(_, led)| led.len() >= fewest + 2);
            let Some(chain) = overloaded.find_map(|(from, _)| Self::transfer_chain(*from, &leads)) else { break };
            for LeaderTransfer { shard, from, to } in chain {
                let moved = leads.entry(from).or_default().remove_entry(&shard);
                leads.entry(to).or_default().extend(moved);
            }
        }
        leads.into_iter().flat_map(|(node, led)| led.into_keys().map(move |shard| (shard, node))).collect()
    }

    /// Finds the shortest chain of leadership transfers from `from` to a node that leads at least two fewer shards.
    fn transfer_chain(from: NodeId, leads: &LedShards<'_>) -> Option<Vec<LeaderTransfer>> {
        let mut reached: BTreeMap<NodeId, Option<LeaderTransfer>> = BTreeMap::from([(from, None)]);
        let mut queue = VecDeque::from([from]);
        while let Some(node) = queue.pop_front() {
            if leads[&node].len() + 2 <= leads[&from].len() {
                let mut chain: Vec<LeaderTransfer> = Vec::new();
                let mut at = node;
                while let Some(step) = reached[&at] {
                    chain.push(step);
                    at = step.from;
                }
                return Some(chain);
            }
            let led = leads[&node].values();
            let passes = led.flat_map(|placement| placement.replicas.keys().map(|to| (placement.shard, *to)));
            for (shard, to) in passes.filter(|(_, to)| leads.contains_key(to)) {
                if let Entry::Vacant(vacant) = reached.entry(to) {
                    vacant.insert(Some(LeaderTransfer { shard, from: node, to }));
                    queue.push_back(to);
                }
            }
        }
        None
    }

    /// Validates a shard map that was built outside this module, and returns the first problem found.
    pub fn check(&self) -> Result<(), PlacementError> {
        let shards = self.shards.len();
        if shards == 0 || shards > limits::SHARDS_MAX as usize {
            return Err(PlacementError::ShardCount { shards });
        }
        let mut taken = BTreeSet::new();
        for (placement, expected) in self.shards.iter().zip(0..) {
            let shard = placement.shard;
            if shard != ShardId(expected) {
                return Err(PlacementError::OutOfOrder { shard });
            }
            if placement.replicas.is_empty() {
                return Err(PlacementError::NoReplicas { shard });
            }
            for (&node, &replica) in &placement.replicas {
                if node == NodeId(0) || replica == ReplicaId(0) || !taken.insert(replica) {
                    return Err(PlacementError::InvalidId { shard, node, replica });
                }
            }
        }
        Ok(())
    }

    /// Returns the highest replica id in the map, or zero if it is empty.
    pub fn highest_replica(&self) -> ReplicaId {
        let ids = self.shards.iter().flat_map(|placement| placement.replicas.values());
        ids.copied().max().unwrap_or_default()
    }
}

/// Returns the nodes that may lead a shard.
fn leader_candidates<'a>(
    placement: &'a ShardPlacement,
    without: &'a BTreeSet<NodeId>,
) -> impl Iterator<Item = &'a NodeId> {
    placement.replicas.keys().filter(|node| !without.contains(node))
}

/// An allocator of unique replica ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaIdAllocator {
    highest: ReplicaId,
}

impl ReplicaIdAllocator {
    /// Creates an allocator that continues after `highest`.
    pub fn after(highest: ReplicaId) -> Self {
        Self { highest }
    }

    /// Returns the highest id allocated so far, or zero if there is none.
    pub fn highest(&self) -> ReplicaId {
        self.highest
    }

    /// Allocates the next id.
    pub fn allocate(&mut self) -> ReplicaId {
        self.highest = ReplicaId(self.highest.0.checked_add(1).expect("replica ids cannot overflow u64"));
        self.highest
    }
}

/// Places the shards of a new cluster round-robin, so that replica counts per node differ by at most one. Each shard gets `replication_factor`
/// replicas, or one per node if there are fewer nodes. The result has epoch 1.
///
/// # Panics
/// Panics if there are no nodes, shards or replicas, or more than the limits allow. The configuration is validated beforehand.
pub fn plan_initial(
    nodes: &BTreeSet<NodeId>,
    shards: u32,
    replication_factor: usize,
    ids: &mut ReplicaIdAllocator,
) -> ShardMap {
    assert!(!nodes.is_empty() && nodes.len() <= limits::NODES_MAX && !nodes.contains(&NodeId(0)));
    assert!((1..=limits::SHARDS_MAX).contains(&shards) && replication_factor > 0);
    let mut deal = nodes.iter().copied().cycle();
    let position = |shard| {
        let hand = deal.by_ref().take(replication_factor.min(nodes.len()));
        ShardPlacement { shard: ShardId(shard), replicas: hand.map(|node| (node, ids.allocate())).collect() }
    };
    ShardMap { epoch: ShardMapEpoch(1), shards: (0..shards).map(position).collect() }
}

/// A planned leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaderTransfer {
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

/// Returns the leadership transfers that rebalance leaders, at most `LEADER_TRANSFERS_MAX` per call.
///
/// `observed` holds the current leaders. Only nodes in `ready`, which are live and caught up, receive leaderships. Nodes in `draining` give
/// up their leaderships and receive none.
pub fn plan_leaders(
    map: &ShardMap,
    observed: &BTreeMap<ShardId, NodeId>,
    ready: &BTreeSet<NodeId>,
    draining: &BTreeSet<NodeId>,
) -> Vec<LeaderTransfer> {
    let transfer = |(shard, to): (ShardId, NodeId)| {
        let from = *observed.get(&shard)?;
        (from != to && ready.contains(&to)).then_some(LeaderTransfer { shard, from, to })
    };
    map.preferred_leaders(draining).into_iter().filter_map(transfer).take(limits::LEADER_TRANSFERS_MAX).collect()
}

#[cfg(test)]
mod tests;
