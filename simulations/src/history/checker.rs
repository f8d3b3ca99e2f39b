//! Checks the recorded client calls for consistency, by the rules in the module documentation of `history.rs`.

use std::collections::BTreeMap;

use millpond_core::id::{Offset, ShardId};

use super::replicas::reference_content;
use super::timeline::{AppendedAfterEvidence, ShardTimeline, StoredByEvidence};
use super::violations::{ConsistencyRule, ConsistencyViolations};
use super::{
    AppendRequest, AppendResult, ClientHistory, EXTERNAL_ID_BIT, HistoryLogicalTime, ReadRequest, RecordedCall,
    RecordedTail, ReturnedAndOmittedRecords, SentRecord, StoredRecord, counts,
};

pub(super) fn check(history: &ClientHistory) -> Vec<String> {
    let mut check = HistoryChecker::new(history);
    check.check_presence();
    check.check_order();
    check.check_reads();
    check.check_local_reads();
    check.check_searches();
    check.check_tails();
    let mut windows = BTreeMap::new();
    for (shard, line) in &check.timelines {
        windows.extend(line.check(&mut check.findings).map(|of_shard| (*shard, of_shard)));
    }
    counts::check(history, &windows, &check.positions, &mut check.findings);
    check.findings.into_messages()
}

/// The shard and position of each stored id. For a duplicate, this is the first occurrence.
pub(super) type RecordPositions = BTreeMap<u64, (ShardId, usize)>;

struct HistoryChecker<'a> {
    history: &'a ClientHistory,
    timelines: BTreeMap<ShardId, ShardTimeline<'a>>,
    positions: RecordPositions,
    findings: ConsistencyViolations,
}

impl<'a> HistoryChecker<'a> {
    fn new(history: &'a ClientHistory) -> Self {
        let mut findings = ConsistencyViolations::default();
        let timelines: BTreeMap<_, _> = reference_content(history, &mut findings)
            .into_iter()
            .map(|(shard, records)| (shard, ShardTimeline::new(shard, records)))
            .collect();
        let mut positions = RecordPositions::new();
        for (shard, line) in &timelines {
            for (position, held) in line.records.iter().enumerate() {
                let first = *positions.entry(held.id).or_insert((*shard, position));
                if first != (*shard, position) {
                    let (id, (there, offset)) = (held.id, first);
                    findings.add(ConsistencyRule::Stored, || {
                        format!(
                            "id {id} is stored twice, in {there} at offset {offset} and in {shard} at offset {position}"
                        )
                    });
                }
            }
        }
        Self { history, timelines, positions, findings }
    }

    /// Checks every sent record against the stored content, and every stored record against what was sent.
    fn check_presence(&mut self) {
        for (sent_at, call) in &self.history.appends {
            for record in &call.request.records {
                self.check_record(*sent_at, call, record);
            }
        }
        for (id, (shard, position)) in &self.positions {
            if id & EXTERNAL_ID_BIT == 0 && !self.history.sent.contains(id) {
                let message = || format!("{shard} has id {id} at offset {position}, which was never sent");
                self.findings.add(ConsistencyRule::Stored, message);
            }
        }
    }

    fn check_record(
        &mut self,
        sent_at: HistoryLogicalTime,
        call: &RecordedCall<AppendRequest, AppendResult>,
        record: &SentRecord,
    ) {
        let (id, producer) = (record.id, call.request.producer);
        let Some((shard, position)) = self.positions.get(&id).copied() else {
            if let Some(at) = call.stored() {
                self.findings.add(ConsistencyRule::Stored, || {
                    format!(
                        "id {id} is lost, although the request that producer {producer} sent at {sent_at} was acknowledged at {at}"
                    )
                });
            }
            return;
        };
        if let Some(at) = call.refused() {
            self.findings.add(ConsistencyRule::Stored, || {
                format!(
                    "{shard} has id {id} at offset {position}, although the request that producer {producer} sent at {sent_at} was \
                     rejected at {at}"
                )
            });
        }
        if let Some(named) = record.shard.filter(|named| *named != shard) {
            let message =
                || format!("id {id}, sent at {sent_at} for {named}, is stored in {shard} at offset {position}");
            self.findings.add(ConsistencyRule::Stored, message);
        }
        let line = self.timelines.get_mut(&shard).expect("every stored record is in a shard with a timeline");
        let held = line.records[position].digest;
        if held != record.digest {
            let sent = record.digest;
            self.findings.add(ConsistencyRule::Stored, || {
                format!(
                    "id {id} at offset {position} of {shard} has digest {held:#x}, but producer {producer} sent {sent:#x} at \
                     {sent_at}"
                )
            });
        }
        line.add_lower_bound(position, sent_at, AppendedAfterEvidence::Sent { producer });
        if let Some(at) = call.stored() {
            line.add_upper_bound(position, at, StoredByEvidence::Stored { producer, sent: sent_at });
        }
    }

    /// Checks the record order within each request, per stream and shard.
    fn check_order(&mut self) {
        for (sent_at, call) in &self.history.appends {
            let mut lasts: BTreeMap<(u64, ShardId), (u64, usize)> = BTreeMap::new();
            for record in &call.request.records {
                let Some((shard, position)) = self.positions.get(&record.id).copied() else { continue };
                let last = lasts.insert((record.stream, shard), (record.id, position));
                if let Some((before, behind)) = last.filter(|(_, last)| *last > position) {
                    let (id, stream, producer) = (record.id, record.stream, call.request.producer);
                    self.findings.add(ConsistencyRule::Order, || {
                        format!(
                            "producer {producer} sent id {before} before id {id} in stream {stream} of its request at {sent_at}, \
                             but {shard} stores them at offsets {behind} and {position}"
                        )
                    });
                }
            }
        }
    }

    fn check_reads(&mut self) {
        for (began, call) in &self.history.reads {
            let ReadRequest { node, shard, from } = call.request;
            let (Some((returned, view)), Some(line)) = (&call.response, self.timelines.get_mut(&shard)) else {
                continue;
            };
            let message = format!("the read of {shard} on node {node} from offset {from}, from {began} to {returned},");
            let (held, end) = (line.records.len(), position(view.end));
            if end > held {
                let message = || format!("{message} reported end offset {end}, but the final end offset is {held}");
                self.findings.add(ConsistencyRule::Read, message);
            }
            if !view.ids.is_empty() && position(from).saturating_add(view.ids.len()) > end {
                let shown = view.ids.len();
                let message =
                    || format!("{message} returned {shown} records, which exceeds its reported end offset {end}");
                self.findings.add(ConsistencyRule::Read, message);
            }
            if let Some(difference) = difference(line.records, from, &view.ids) {
                self.findings.add(ConsistencyRule::Read, || format!("{message} {difference}"));
            }
            line.add_lower_bound(end, *began, AppendedAfterEvidence::MissingFromRead { node, end });
            if let Some(last) = end.min(held).checked_sub(1) {
                line.add_upper_bound(last, *returned, StoredByEvidence::Read { node, began: *began });
            }
        }
    }

    fn check_local_reads(&mut self) {
        for read in &self.history.local_reads {
            let (ReadRequest { node, shard, from }, at) = (read.request, read.returned);
            let Some(line) = self.timelines.get_mut(&shard) else { continue };
            if let Some(difference) = difference(line.records, from, &read.ids) {
                self.findings.add(ConsistencyRule::Read, || {
                    format!("the local read of {shard} on node {node} from offset {from}, at {at}, {difference}")
                });
            } else if let Some(last) = read.ids.len().checked_sub(1) {
                line.add_upper_bound(position(from).saturating_add(last), at, StoredByEvidence::Local { node });
            }
        }
    }

    fn check_searches(&mut self) {
        let stored = stored(self.history);
        for (began, call) in &self.history.searches {
            let (id, Some((returned, found))) = (call.request, &call.response) else { continue };
            if *found > 1 {
                let message = || format!("the search for id {id}, from {began} to {returned}, found it {found} times");
                self.findings.add(ConsistencyRule::Search, message);
            }
            self.check_found(ConsistencyRule::Search, id, *found > 0, (*began, *returned), &stored);
        }
        for (began, call) in &self.history.queries {
            let Some((returned, ReturnedAndOmittedRecords { found, missed })) = &call.response else { continue };
            for (ids, shown) in [(found, true), (missed, false)] {
                for id in ids {
                    self.check_found(ConsistencyRule::Query, *id, shown, (*began, *returned), &stored);
                }
            }
        }
    }

    /// Checks one record that a search or query returned or omitted.
    fn check_found(
        &mut self,
        rule: ConsistencyRule,
        id: u64,
        found: bool,
        call: (HistoryLogicalTime, HistoryLogicalTime),
        stored: &BTreeMap<u64, HistoryLogicalTime>,
    ) {
        let (began, returned) = call;
        let message = |what: &str| format!("the {rule} for id {id}, from {began} to {returned}, {what}");
        let Some((shard, position)) = self.positions.get(&id) else {
            if found {
                self.findings.add(rule, || message("found it, but it is not in the final content of any shard"));
            } else if let Some(at) = stored.get(&id).filter(|at| **at < began) {
                self.findings.add(rule, || message(&format!("did not find it, although it was acknowledged at {at}")));
            }
            return;
        };
        let line = self.timelines.get_mut(shard).expect("every stored record is in a shard with a timeline");
        if found {
            line.add_upper_bound(*position, returned, StoredByEvidence::Found { began });
        } else {
            line.add_lower_bound(*position, began, AppendedAfterEvidence::MissingFromSearch);
        }
    }

    fn check_tails(&mut self) {
        for (opened, tail) in &self.history.tails {
            self.check_tail(*opened, tail);
        }
    }

    fn check_tail(&mut self, opened: HistoryLogicalTime, tail: &RecordedTail) {
        let mut next = tail.start.clone();
        for shown in &tail.records {
            let (at, shard, offset, id) = (shown.at, shown.shard, shown.offset, shown.id);
            let passed = next.insert(shard, Offset(offset.0.saturating_add(1))).unwrap_or_default();
            let expected = self.next_wanted(tail, shard, passed);
            if offset != expected {
                let how = match offset {
                    _ if offset > expected => "skipped",
                    _ if offset < passed => "moved backwards instead of returning",
                    _ => "returned a non-matching record before",
                };
                self.findings.add(ConsistencyRule::Tail, || {
                    format!(
                        "the tail opened at {opened} {how} offset {expected} of {shard}: at {at} it returned offset {offset}"
                    )
                });
            }
            let Some(line) = self.timelines.get_mut(&shard) else { continue };
            if let Some(difference) = difference(line.records, offset, &[id]) {
                self.findings.add(ConsistencyRule::Tail, || {
                    format!("the tail opened at {opened}, in {shard} at {at}, {difference}")
                });
            } else {
                line.add_upper_bound(position(offset), at, StoredByEvidence::Tailed { opened });
            }
        }
        let Some((at, cursors)) = &tail.closed else { return };
        for (shard, cursor) in cursors {
            let reached = next.get(shard).copied().unwrap_or_default();
            if reached != *cursor {
                self.findings.add(ConsistencyRule::Tail, || {
                    format!(
                        "the tail opened at {opened} was closed at {at} with cursor {cursor} in {shard}, but had returned records \
                         up to offset {reached}"
                    )
                });
            }
        }
    }

    /// Returns the offset of the next record that a tail must return, at or after `from`.
    fn next_wanted(&self, tail: &RecordedTail, shard: ShardId, from: Offset) -> Offset {
        let Some(line) = self.timelines.get(&shard) else { return from };
        let is_wanted = |id: u64| tail.wanted.as_ref().map_or(id & EXTERNAL_ID_BIT == 0, |wanted| wanted.contains(&id));
        let held = line.records.iter().skip(position(from));
        let before = held.take_while(|held| !is_wanted(held.id)).count() as u64;
        Offset(from.0.saturating_add(before))
    }
}

/// Returns when each acknowledged record was acknowledged, by record id.
fn stored(history: &ClientHistory) -> BTreeMap<u64, HistoryLogicalTime> {
    let calls = history.appends.values().filter_map(|call| Some((call, call.stored()?)));
    calls.flat_map(|(call, at)| call.request.records.iter().map(move |record| (record.id, at))).collect()
}

/// Describes the first returned id that differs from the shard's content at its offset.
fn difference(records: &[StoredRecord], from: Offset, ids: &[u64]) -> Option<String> {
    let from = position(from);
    let held = |at: usize| from.checked_add(at).and_then(|at| records.get(at)).map(|held| held.id);
    let (at, id) = ids.iter().enumerate().find(|(at, id)| held(*at) != Some(**id))?;
    let offset = from.saturating_add(at);
    Some(match held(at) {
        Some(other) => format!("returned id {id} at offset {offset}, but the shard has id {other}"),
        None => format!("returned id {id} at offset {offset}, which is beyond the final end of the shard"),
    })
}

/// Converts an offset to an index, saturating at `usize::MAX`.
fn position(offset: Offset) -> usize {
    usize::try_from(offset.0).unwrap_or(usize::MAX)
}
