//! Checks the results of count queries against when each writing client's records could have been stored (their linearization points).

use std::collections::BTreeMap;

use millpond_core::id::ShardId;

use super::checker::RecordPositions;
use super::timeline::LinearizationWindow;
use super::violations::{ConsistencyRule, ConsistencyViolations};
use super::{ClientHistory, HistoryLogicalTime};

/// For one writing client, the sorted logical times after which each of its records may be stored, and by which it must be.
#[derive(Debug, Default)]
struct RecordVisibilityBounds {
    possible: Vec<HistoryLogicalTime>,
    certain: Vec<HistoryLogicalTime>,
}

/// Checks each count query's result against the stored records and against earlier counts.
pub(super) fn check(
    history: &ClientHistory,
    windows: &BTreeMap<ShardId, Vec<LinearizationWindow>>,
    positions: &RecordPositions,
    findings: &mut ConsistencyViolations,
) {
    let producers = presences(history, windows, positions);
    let none = RecordVisibilityBounds::default();
    for (began, call) in &history.counts {
        let (producer, Some((returned, count))) = (call.request, &call.response) else { continue };
        let presence = producers.get(&producer).unwrap_or(&none);
        let least = below(&presence.certain, *began);
        let most = below(&presence.possible, *returned);
        if !(least..=most).contains(count) {
            findings.add(ConsistencyRule::Count, || {
                format!(
                    "the count of producer {producer}, from {began} to {returned}, returned {count}, expected at least {least} and \
                     at most {most}"
                )
            });
        }
    }
    check_monotonic(history, findings);
}

/// Computes, for each writing client, the logical times from which its records may be stored and by which they must be. Uses the send and
/// acknowledgement times instead if a shard's record order is not linearizable or an acknowledged record is lost. Other checks report both
/// cases.
fn presences(
    history: &ClientHistory,
    windows: &BTreeMap<ShardId, Vec<LinearizationWindow>>,
    positions: &RecordPositions,
) -> BTreeMap<u64, RecordVisibilityBounds> {
    let mut producers: BTreeMap<u64, RecordVisibilityBounds> = BTreeMap::new();
    for (sent_at, call) in &history.appends {
        let presence = producers.entry(call.request.producer).or_default();
        for record in &call.request.records {
            let known = LinearizationWindow { after: *sent_at, by: call.stored() };
            let window = match positions.get(&record.id) {
                Some((shard, position)) => windows.get(shard).map_or(known, |of_shard| of_shard[*position]),
                None if known.by.is_some() => known,
                None => continue,
            };
            presence.possible.push(window.after);
            presence.certain.extend(window.by);
        }
    }
    for presence in producers.values_mut() {
        presence.possible.sort_unstable();
        presence.certain.sort_unstable();
    }
    producers
}

/// Checks that successive counts never decrease, since records are never removed.
fn check_monotonic(history: &ClientHistory, findings: &mut ConsistencyViolations) {
    let answered = history.counts.values().filter_map(|call| {
        let (at, count) = call.response.as_ref()?;
        Some((*at, call.request, *count))
    });
    let mut answered: Vec<(HistoryLogicalTime, u64, u64)> = answered.collect();
    answered.sort_unstable();
    let mut earlier = answered.into_iter().peekable();
    let mut highest: BTreeMap<u64, (u64, HistoryLogicalTime)> = BTreeMap::new();
    for (began, call) in &history.counts {
        while let Some((at, producer, count)) = earlier.next_if(|(at, _, _)| at < began) {
            let most = highest.entry(producer).or_insert((count, at));
            *most = (*most).max((count, at));
        }
        let (producer, Some((returned, count))) = (call.request, &call.response) else { continue };
        if let Some((most, at)) = highest.get(&producer).filter(|(most, _)| most > count) {
            findings.add(ConsistencyRule::Count, || {
                format!(
                    "the count of producer {producer}, from {began} to {returned}, returned {count}, but an earlier count returned \
                     {most} at {at}"
                )
            });
        }
    }
}

fn below(sorted: &[HistoryLogicalTime], event: HistoryLogicalTime) -> u64 {
    sorted.partition_point(|at| *at < event) as u64
}
