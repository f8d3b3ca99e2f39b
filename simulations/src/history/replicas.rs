//! Compares the records that each shard's replicas hold at the end of a run, and picks one replica's records as the reference against which
//! client calls are checked.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use millpond_core::id::{NodeId, ShardId};

use super::violations::{ConsistencyRule, ConsistencyViolations};
use super::{ClientHistory, StoredRecord};

/// Compares the replicas of each shard, and returns the content of the longest one without gaps.
pub(super) fn reference_content<'a>(
    history: &'a ClientHistory,
    findings: &mut ConsistencyViolations,
) -> BTreeMap<ShardId, &'a [StoredRecord]> {
    let mut settled = BTreeMap::new();
    for (shard, replicas) in &history.contents {
        let counted = replicas.iter().filter(|(node, _)| !history.excluded.contains(&(*shard, **node)));
        let counted: Vec<(NodeId, &[StoredRecord], bool)> = counted
            .map(|(node, records)| (*node, records.as_slice(), check_contiguous(*node, *shard, records, findings)))
            .collect();
        let Some(best) = counted.iter().max_by_key(|(node, records, whole)| (*whole, records.len(), Reverse(*node)))
        else {
            continue;
        };
        for other in counted.iter().filter(|other| other.0 != best.0) {
            compare(*shard, (best.0, best.1), (other.0, other.1), findings);
        }
        settled.insert(*shard, best.1);
    }
    let sent = history.appends.values().filter(|call| call.refused().is_none());
    let named = sent.flat_map(|call| call.request.records.iter().filter_map(|record| record.shard));
    let read = history.reads.values().map(|call| call.request.shard);
    let shown = history.tails.values().flat_map(|tail| tail.records.iter().map(|shown| shown.shard));
    let local = history.local_reads.iter().map(|read| read.request.shard);
    let known: BTreeSet<ShardId> = named.chain(read).chain(shown).chain(local).collect();
    for shard in known.iter().filter(|shard| !settled.contains_key(shard)) {
        findings.add(ConsistencyRule::Replicas, || format!("no replica reported the final content of {shard}"));
    }
    settled
}

fn check_contiguous(
    node: NodeId,
    shard: ShardId,
    records: &[StoredRecord],
    findings: &mut ConsistencyViolations,
) -> bool {
    let Some((expected, held)) = (0..).zip(records).find(|(expected, held)| held.offset.0 != *expected) else {
        return true;
    };
    let (offset, id) = (held.offset, held.id);
    findings.add(ConsistencyRule::Replicas, || {
        format!("node {node} has id {id} at offset {offset} of {shard}, expected offset {expected}")
    });
    false
}

/// Reports the first difference between the reference replica and another one.
fn compare(
    shard: ShardId,
    best: (NodeId, &[StoredRecord]),
    other: (NodeId, &[StoredRecord]),
    findings: &mut ConsistencyViolations,
) {
    let ((node, records), (other, others)) = (best, other);
    let differ = records.iter().zip(others).find(|(record, other)| record != other);
    if let Some((left, right)) = differ {
        let held =
            |held: &StoredRecord| format!("id {} with digest {:#x} at offset {}", held.id, held.digest, held.offset);
        let (left, right) = (held(left), held(right));
        findings.add(ConsistencyRule::Replicas, || {
            format!("in {shard} node {node} has {left}, but node {other} has {right}")
        });
    } else if records.len() != others.len() {
        let (count, others) = (records.len(), others.len());
        findings.add(ConsistencyRule::Replicas, || {
            format!("in {shard} node {node} has {count} records, but node {other} has {others}")
        });
    }
}
