//! Generates permanent faults: lost nodes, wiped nodes and bit flips.
//!
//! In cases with membership changes, only the bit flips are used, and `crate::membership` decides at injection time whether a fault is
//! safe.
//!
//! Millpond guarantees that an acknowledged record is durable on a majority of its shard's replicas, and survives the loss of any minority
//! of disks. So the generator never damages:
//!
//! - more than a minority of a shard's replicas. The damaged replicas could be exactly the majority that acknowledged a record, whatever
//!   the order of the faults and repairs. With three replicas this allows one damaged node per shard: one node in a cluster of three, or
//!   two nodes that share no shard in a cluster of five.
//! - more than a minority of the metadata group's voters, for the same reason.
//!
//! A bit flip counts as a lost disk, because the affected file may hold the only other copy of a record. Several flips on one node count
//! once, because they never spread to other nodes. Each node gets one kind of damage, since a lost or wiped node has nothing left to
//! corrupt.
//!
//! All other faults only lose unsynced data, so they can be combined freely, even on all nodes at once: power failures, failed syncs (the
//! node exits without acknowledging the write), and full or slow disks.
//!
//! If a node is lost or wiped, no fault occurs before the cluster has formed. Formation requires all nodes, so an earlier loss would
//! correctly block it forever.

use std::collections::BTreeSet;

use millpond_core::id::{NodeId, ReplicaId};
use millpond_core::limits;
use millpond_core::placement::{ReplicaIdAllocator, ShardMap, plan_initial};

use super::SimRng;
use crate::case::{Fault, FileKind, OperatorAction, TimedFault, TimedOperatorAction};

/// The replication factor, if there are enough nodes.
const REPLICATION_FACTOR: usize = 3;
/// The time by which a fault-free cluster has formed and placed its shards, with any tuning parameters.
pub(super) const FORMED_MS: u64 = 6_000;
/// Maximum bit flips per node.
const FLIPS_MAX: u64 = 4;
/// Number of extra bit flips per node before each replica move.
const FLIPS_BEFORE_MOVE: u64 = 2;
/// Maximum time between a bit flip and the replica move that it precedes. It is short so that the file is not repaired first.
const BEFORE_MOVE_MS: u64 = 1_000;

/// Returns the initial shard placement for nodes `1..=nodes`.
pub(super) fn placement(nodes: u64, shards: u32) -> ShardMap {
    let nodes: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
    plan_initial(&nodes, shards, REPLICATION_FACTOR, &mut ReplicaIdAllocator::after(ReplicaId(0)))
}

/// Returns true if every Raft group keeps a majority when these nodes lose all their data.
pub(super) fn is_tolerable(nodes: u64, map: &ShardMap, damaged: &BTreeSet<u64>) -> bool {
    let minority = |of: usize| of.saturating_sub(1) / 2;
    let voters = usize::try_from(nodes).expect("the node count is small").min(limits::METADATA_VOTERS_MAX);
    let shards = map.shards.iter().all(|placement| {
        let hit = placement.replicas.keys().filter(|node| damaged.contains(&node.0));
        hit.count() <= minority(placement.replicas.len())
    });
    shards && damaged.len() <= minority(voters)
}

/// Generates the permanent faults of a case, grouped by node and not sorted by time. Most cases have none.
pub(super) fn generate(rng: &mut SimRng, nodes: u64, map: &ShardMap, busy_ms: u64) -> Vec<TimedFault> {
    let wanted = match rng.below(6) {
        0 => 2,
        1 => 1,
        _ => 0,
    };
    let mut damaged = BTreeSet::new();
    let mut faults = Vec::new();
    for node in rng.shuffled((1..=nodes).collect()) {
        let mut with = damaged.clone();
        with.insert(node);
        if damaged.len() < wanted && is_tolerable(nodes, map, &with) {
            damaged = with;
            faults.extend(damage_node(rng, node, busy_ms));
        }
    }
    faults
}

/// Generates one kind of permanent damage for a node: losing it, wiping its disk, or flipping bits.
fn damage_node(rng: &mut SimRng, node: u64, busy_ms: u64) -> Vec<TimedFault> {
    let at_ms = rng.between(FORMED_MS, busy_ms - 1);
    match rng.below(4) {
        0 => vec![TimedFault { at_ms, fault: Fault::Lose { node, heedless: false } }],
        1 => vec![TimedFault { at_ms, fault: Fault::Wipe { node } }],
        _ => {
            let flips = rng.between(1, FLIPS_MAX);
            (0..flips).flat_map(|_| flip(rng, node, busy_ms)).collect()
        }
    }
}

/// Generates extra segment bit flips shortly before replica moves, on nodes that already have flips. This makes it likely that a corrupted
/// file is transferred, which flips at random times rarely achieve.
pub(super) fn before_moves(
    rng: &mut SimRng,
    flips: &[TimedFault],
    operations: &[TimedOperatorAction],
) -> Vec<TimedFault> {
    let nodes: BTreeSet<u64> = flips
        .iter()
        .filter_map(|timed| if let Fault::FlipBit { node, .. } = timed.fault { Some(node) } else { None })
        .collect();
    let moves = operations.iter().filter(|planned| matches!(planned.operation, OperatorAction::Move { .. }));
    let mut faults = Vec::new();
    for at_ms in moves.map(|planned| planned.at_ms).filter(|at_ms| *at_ms >= FORMED_MS) {
        for node in &nodes {
            for _ in 0..FLIPS_BEFORE_MOVE {
                let fault = bit(rng, *node, FileKind::Segment);
                faults.push(TimedFault { at_ms: at_ms - rng.below(BEFORE_MOVE_MS), fault });
            }
        }
    }
    faults
}

/// Generates a bit flip. Half of the snapshot flips are followed by a restart, so that the node reads the snapshot.
fn flip(rng: &mut SimRng, node: u64, busy_ms: u64) -> Vec<TimedFault> {
    let at_ms = rng.between(FORMED_MS, busy_ms - 1);
    let file = *rng.pick(&[FileKind::Segment, FileKind::Segment, FileKind::Snapshot]);
    let flip = TimedFault { at_ms, fault: bit(rng, node, file) };
    let restart = TimedFault { at_ms: at_ms + rng.between(1, 1_000), fault: Fault::Kill { node, down_ms: 100 } };
    if file == FileKind::Snapshot && rng.one_in(2) { vec![flip, restart] } else { vec![flip] }
}

/// Generates a flip of a random bit in a random file of the given kind.
fn bit(rng: &mut SimRng, node: u64, file: FileKind) -> Fault {
    let position = u32::try_from(rng.below(1_000)).expect("below a thousand");
    Fault::FlipBit { node, file, place: position }
}
