//! Checks that the records of one shard have consistent linearization points.
//!
//! Each offset has one point, and the points increase with the offsets. Every observation bounds a point: a record missing from a read was
//! appended after the read started, and a record included in it was present before the read returned.
//!
//! Valid points exist if and only if no offset has a lower bound at or above the upper bound of the same or a later offset. Each point can
//! then be placed just above the highest lower bound up to its offset.

use millpond_core::id::{NodeId, ShardId};

use super::violations::{ConsistencyRule, ConsistencyViolations};
use super::{HistoryLogicalTime, StoredRecord};

/// The evidence that a record was appended after a given point in the history.
#[derive(Clone, Copy, Debug)]
pub(super) enum AppendedAfterEvidence {
    /// The client first sent the record at this logical time, so it cannot have been appended earlier.
    Sent { producer: u64 },
    /// A read that started at this logical time reported the shard's end offset as `end`, so the record was not stored yet.
    MissingFromRead { node: NodeId, end: usize },
    /// A search or log query started at this logical time and omitted the record.
    MissingFromSearch,
}

/// The evidence that a record was already stored by a given point in the history.
#[derive(Clone, Copy, Debug)]
pub(super) enum StoredByEvidence {
    /// The record's request was acknowledged.
    Stored { producer: u64, sent: HistoryLogicalTime },
    /// A read reported an end offset after the record.
    Read { node: NodeId, began: HistoryLogicalTime },
    /// A search or log query returned the record.
    Found { began: HistoryLogicalTime },
    /// A local read returned the record.
    Local { node: NodeId },
    /// A tail returned the record.
    Tailed { opened: HistoryLogicalTime },
}

/// The range of logical times that contains a record's linearization point.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinearizationWindow {
    pub(super) after: HistoryLogicalTime,
    pub(super) by: Option<HistoryLogicalTime>,
}

/// The records of one shard, with the bounds on their linearization points.
#[derive(Debug)]
pub(super) struct ShardTimeline<'a> {
    shard: ShardId,
    pub(super) records: &'a [StoredRecord],
    after: Vec<Option<(HistoryLogicalTime, AppendedAfterEvidence)>>,
    by: Vec<Option<(HistoryLogicalTime, StoredByEvidence)>>,
}

impl<'a> ShardTimeline<'a> {
    pub(super) fn new(shard: ShardId, records: &'a [StoredRecord]) -> Self {
        Self { shard, records, after: vec![None; records.len()], by: vec![None; records.len()] }
    }

    /// Notes that the record at `position` was appended after `event`. Does nothing if there is no such record.
    pub(super) fn add_lower_bound(&mut self, position: usize, event: HistoryLogicalTime, why: AppendedAfterEvidence) {
        if let Some(bound) = self.after.get_mut(position)
            && bound.is_none_or(|(highest, _)| highest < event)
        {
            *bound = Some((event, why));
        }
    }

    /// Notes that the record at `position` was stored by `event`. Does nothing if there is no such record.
    pub(super) fn add_upper_bound(&mut self, position: usize, event: HistoryLogicalTime, why: StoredByEvidence) {
        if let Some(bound) = self.by.get_mut(position)
            && bound.is_none_or(|(lowest, _)| lowest > event)
        {
            *bound = Some((event, why));
        }
    }

    /// Reports each contradiction between the earliest and latest possible linearization points of the records, once. If there is none,
    /// returns each record's possible range.
    pub(super) fn check(&self, findings: &mut ConsistencyViolations) -> Option<Vec<LinearizationWindow>> {
        let mut windows = Vec::with_capacity(self.records.len());
        let mut highest: Option<(usize, HistoryLogicalTime, AppendedAfterEvidence)> = None;
        let (mut reported, mut consistent) = (false, true);
        for (position, (after, by)) in self.after.iter().zip(&self.by).enumerate() {
            if let Some((event, why)) = *after
                && highest.is_none_or(|(_, highest, _)| highest < event)
            {
                (highest, reported) = (Some((position, event, why)), false);
            }
            windows.push(LinearizationWindow {
                after: highest.map_or(HistoryLogicalTime::default(), |(_, event, _)| event),
                by: None,
            });
            let (Some(lower), Some((event, why))) = (highest, *by) else { continue };
            if lower.1 >= event && !reported {
                (reported, consistent) = (true, false);
                findings.add(ConsistencyRule::Linearizable, || self.contradiction(lower, (position, event, why)));
            }
        }
        let mut lowest: Option<HistoryLogicalTime> = None;
        for (window, by) in windows.iter_mut().zip(&self.by).rev() {
            lowest = lowest.into_iter().chain(by.map(|(event, _)| event)).min();
            window.by = lowest;
        }
        consistent.then_some(windows)
    }

    fn contradiction(
        &self,
        lower: (usize, HistoryLogicalTime, AppendedAfterEvidence),
        upper: (usize, HistoryLogicalTime, StoredByEvidence),
    ) -> String {
        let (at, after, why_after) = lower;
        let (behind, by, why_by) = upper;
        let late = match why_after {
            AppendedAfterEvidence::Sent { producer } => format!("producer {producer} sent it then"),
            AppendedAfterEvidence::MissingFromRead { node, end } => {
                format!("a read on node {node} that began then reported end offset {end}")
            }
            AppendedAfterEvidence::MissingFromSearch => "a search that began then did not find it".to_owned(),
        };
        let early = match why_by {
            StoredByEvidence::Stored { producer, sent } => {
                format!("the request that producer {producer} sent at {sent} was acknowledged")
            }
            StoredByEvidence::Read { node, began } => {
                format!("a read on node {node} that began at {began} included it")
            }
            StoredByEvidence::Found { began } => format!("a search that began at {began} found it"),
            StoredByEvidence::Local { node } => format!("node {node} returned it from its local replica"),
            StoredByEvidence::Tailed { opened } => format!("the tail opened at {opened} returned it"),
        };
        let (shard, id) = (self.shard, self.records[at].id);
        let there = match at == behind {
            true => "it was already present".to_owned(),
            false => format!("the later id {} at offset {behind} was already present", self.records[behind].id),
        };
        format!("in {shard} id {id} at offset {at} was appended after {after} ({late}), but {there} by {by} ({early})")
    }
}
