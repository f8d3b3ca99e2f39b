//! Chooses the nodes for shards that are added to a running cluster.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::NodeId;

use super::ShardMap;

/// Returns the nodes of each of `count` new shards. `zones` has the zone of every node that may take replicas.
///
/// Each replica goes to the zone with the fewest replicas of its shard, and there to the node with the fewest replicas, so that the
/// rebalancer has no reason to move it.
pub fn plan_added(
    map: &ShardMap,
    zones: &BTreeMap<NodeId, &str>,
    count: usize,
    replication_factor: usize,
) -> Vec<BTreeSet<NodeId>> {
    let held = |node: &NodeId| map.shards.iter().filter(|placement| placement.replicas.contains_key(node)).count();
    let mut load: BTreeMap<NodeId, usize> = zones.keys().map(|node| (*node, held(node))).collect();
    let mut place = |_| {
        let mut chosen = BTreeSet::new();
        for _ in 0..replication_factor {
            let in_zone = |node: &NodeId| chosen.iter().filter(|other| zones[*other] == zones[node]).count();
            let free = zones.keys().filter(|node| !chosen.contains(*node));
            let Some(&node) = free.min_by_key(|node| (in_zone(node), load[*node])) else { break };
            chosen.insert(node);
            *load.entry(node).or_default() += 1;
        }
        chosen
    };
    (0..count).map(&mut place).collect()
}

#[cfg(test)]
mod tests {
    use millpond_base::id::ReplicaId;

    use super::*;
    use crate::{ReplicaIdAllocator, plan_initial};

    /// Plans four more shards for a cluster whose four shards are on nodes 1 to 3.
    fn planned(zones: &[&str]) -> Vec<Vec<u64>> {
        let map = plan_initial(&(1..=3).map(NodeId).collect(), 4, 3, &mut ReplicaIdAllocator::after(ReplicaId(0)));
        let zones = (1..).map(NodeId).zip(zones.iter().copied()).collect();
        plan_added(&map, &zones, 4, 3).iter().map(|nodes| nodes.iter().map(|node| node.0).collect()).collect()
    }

    #[test]
    fn added_shards_go_to_the_nodes_with_the_fewest_replicas() {
        assert_eq!(planned(&[""; 6]), [[4, 5, 6]; 4]);
    }

    #[test]
    fn an_added_shard_spans_the_zones_even_if_one_zone_has_all_the_empty_nodes() {
        assert_eq!(planned(&["a", "b", "c", "a", "a"]), [[2, 3, 4], [2, 3, 5], [2, 3, 4], [2, 3, 5]]);
    }
}
