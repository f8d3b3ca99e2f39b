//! Rebalances healthy shards: first by zone, then by replica count, then by bytes.
//!
//! Each move lowers one of three sums of squares and raises none that comes earlier: replicas of a shard per zone, replicas per node, and
//! bytes per node. Rebalancing therefore terminates and never oscillates. The trade-off is that bytes are not balanced between nodes with
//! equal replica counts, which would require a swap.
//!
//! The planner rebalances only when nothing needs repair.

use std::cmp::Reverse;

use millpond_base::id::{NodeId, ShardId};

use super::plan::MovePlanBuilder;
use super::{MoveReason, ProposedMove, ShardPlacement};

impl MovePlanBuilder<'_> {
    /// Proposes replica moves for as long as one improves the balance enough and the limit of concurrent moves allows.
    pub(super) fn rebalance(&mut self) {
        while self.has_slot() {
            let better = self.by_zone().or_else(|| self.by_replicas()).or_else(|| self.by_bytes());
            let Some((shard, from, to)) = better else { return };
            self.push(ProposedMove { shard, add: Some(to), remove: Some(from), why: MoveReason::Rebalance });
        }
    }

    /// Returns whether a shard may be moved for rebalancing.
    fn is_movable(&self, placement: &ShardPlacement) -> bool {
        !self.is_moving(placement.shard) && self.is_fully_live(placement)
    }

    /// Returns the shards that can move from `from` to `to` without worsening their zone spread.
    fn movable_shards(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = &ShardPlacement> {
        self.observed.map.shards.iter().filter(move |placement| {
            placement.replicas.contains_key(&from)
                && self.can_take(to, placement, Some(from))
                && self.replicas_in_zone(to, placement, Some(from))
                    <= self.replicas_in_zone(from, placement, Some(from))
                && self.is_movable(placement)
        })
    }

    fn bytes_of(&self, shard: ShardId) -> u64 {
        self.observed.shards.get(&shard).map_or(0, |view| view.bytes)
    }

    fn leads(&self, node: NodeId, shard: ShardId) -> bool {
        self.observed.shards.get(&shard).is_some_and(|view| view.leader == Some(node))
    }

    /// Returns the difference in bytes between two nodes after moving `shard` from the first to the second.
    fn byte_difference_after(&self, from: NodeId, to: NodeId, shard: ShardId) -> u64 {
        let bytes = self.bytes_of(shard);
        let from = self.load[&from].bytes.saturating_sub(bytes);
        from.abs_diff(self.load[&to].bytes.saturating_add(bytes))
    }

    /// Finds a move that improves the zone spread of a shard.
    fn by_zone(&self) -> Option<(ShardId, NodeId, NodeId)> {
        self.observed.placements().filter(|placement| self.is_movable(placement)).find_map(|placement| {
            let crowd = |from: NodeId| self.replicas_in_zone(from, placement, Some(from));
            let worst = |from: &&NodeId| {
                (crowd(**from), self.load[*from].replicas, !self.leads(**from, placement.shard), **from)
            };
            let from = *placement.replicas.keys().max_by_key(worst)?;
            let able = self.observed.nodes.keys().filter(|to| {
                self.can_take(**to, placement, Some(from))
                    && self.replicas_in_zone(**to, placement, Some(from)) < crowd(from)
                    && self.may_join(**to)
            });
            let best = |to: &&NodeId| {
                let load = self.load[*to];
                (self.replicas_in_zone(**to, placement, Some(from)), load.replicas, load.bytes, **to)
            };
            able.min_by_key(best).map(|to| (placement.shard, from, *to))
        })
    }

    /// Finds a move that reduces the difference in replica count between two nodes.
    fn by_replicas(&self) -> Option<(ShardId, NodeId, NodeId)> {
        let apart = self.desired.replica_imbalance_min.max(2);
        self.imbalanced_pairs(apart).into_iter().find_map(|(from, to)| {
            let better = |placement: &&ShardPlacement| {
                let shard = placement.shard;
                (self.byte_difference_after(from, to, shard), self.leads(from, shard), shard)
            };
            self.movable_shards(from, to).min_by_key(better).map(|placement| (placement.shard, from, to))
        })
    }

    /// Finds a move that reduces the difference in bytes between two nodes. The source must have more replicas than the target, so that
    /// replica counts do not become less even.
    fn by_bytes(&self) -> Option<(ShardId, NodeId, NodeId)> {
        self.imbalanced_pairs(1).into_iter().find_map(|(from, to)| {
            let apart = self.load[&from].bytes.checked_sub(self.load[&to].bytes)?;
            let enough = |placement: &&ShardPlacement| {
                let gain = apart.saturating_sub(self.byte_difference_after(from, to, placement.shard));
                gain > 0 && gain >= self.desired.byte_gain_min
            };
            let better = |placement: &&ShardPlacement| {
                (self.byte_difference_after(from, to, placement.shard), self.leads(from, placement.shard))
            };
            self.movable_shards(from, to).filter(enough).min_by_key(better).map(|placement| (placement.shard, from, to))
        })
    }

    /// Returns the node pairs in which the first has at least `apart` more replicas than the second, largest difference first.
    fn imbalanced_pairs(&self, apart: usize) -> Vec<(NodeId, NodeId)> {
        let able = self.observed.nodes.keys().filter(|to| self.may_join(**to));
        let mut pairs = Vec::new();
        for to in able {
            let least = self.load[to];
            for (from, most) in &self.load {
                let wider = most.replicas.checked_sub(least.replicas).filter(|wider| *wider >= apart);
                pairs.extend(wider.map(|wider| (Reverse((wider, most.bytes.saturating_sub(least.bytes))), *from, *to)));
            }
        }
        pairs.sort_unstable();
        pairs.into_iter().map(|(_, from, to)| (from, to)).collect()
    }
}
