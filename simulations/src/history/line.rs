//! Checks that the records of one shard have consistent linearization points.
//!
//! Each offset has one point, and the points increase with the offsets. Every observation bounds a point: a record missing from a read was
//! appended after the read started, and a record included in it was present before the read returned.
//!
//! Valid points exist if and only if no offset has a lower bound at or above the upper bound of the same or a later offset. Each point can
//! then be placed just above the highest lower bound up to its offset.

use millpond::id::{NodeId, ShardId};

use super::finding::{Findings, Rule};
use super::{Event, Held};

/// The reason for a lower bound: why a record was appended after an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum After {
    /// The record was sent at that event.
    Sent { producer: u64 },
    /// A read that started at that event ended at offset `end`, before the record.
    Unread { node: NodeId, end: usize },
    /// A search that started at that event did not find the record.
    Unfound,
}

/// The reason for an upper bound: why a record was present by an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum By {
    /// The record's request was acknowledged.
    Stored { producer: u64, sent: Event },
    /// A read reported an end offset after the record.
    Read { node: NodeId, began: Event },
    /// A search found the record.
    Found { began: Event },
    /// A local read returned the record.
    Local { node: NodeId },
    /// A tail returned the record.
    Tailed { opened: Event },
}

/// The range of events that contains a record's linearization point.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) after: Event,
    pub(super) by: Option<Event>,
}

/// The records of one shard, with the bounds on their linearization points.
#[derive(Debug)]
pub(super) struct Line<'a> {
    shard: ShardId,
    pub(super) records: &'a [Held],
    after: Vec<Option<(Event, After)>>,
    by: Vec<Option<(Event, By)>>,
}

impl<'a> Line<'a> {
    pub(super) fn new(shard: ShardId, records: &'a [Held]) -> Self {
        Self { shard, records, after: vec![None; records.len()], by: vec![None; records.len()] }
    }

    /// Adds a lower bound for the record at `position`. Does nothing if there is no such record.
    pub(super) fn came_after(&mut self, position: usize, event: Event, why: After) {
        if let Some(bound) = self.after.get_mut(position)
            && bound.is_none_or(|(highest, _)| highest < event)
        {
            *bound = Some((event, why));
        }
    }

    /// Adds an upper bound for the record at `position`. Does nothing if there is no such record.
    pub(super) fn was_there_by(&mut self, position: usize, event: Event, why: By) {
        if let Some(bound) = self.by.get_mut(position)
            && bound.is_none_or(|(lowest, _)| lowest > event)
        {
            *bound = Some((event, why));
        }
    }

    /// Reports each lower bound that contradicts an upper bound, once. Returns the window of each record if there is no contradiction.
    pub(super) fn check(&self, findings: &mut Findings) -> Option<Vec<Window>> {
        let mut windows = Vec::with_capacity(self.records.len());
        let mut highest: Option<(usize, Event, After)> = None;
        let (mut told, mut sound) = (false, true);
        for (position, (after, by)) in self.after.iter().zip(&self.by).enumerate() {
            if let Some((event, why)) = *after
                && highest.is_none_or(|(_, highest, _)| highest < event)
            {
                (highest, told) = (Some((position, event, why)), false);
            }
            windows.push(Window { after: highest.map_or(Event::default(), |(_, event, _)| event), by: None });
            let (Some(lower), Some((event, why))) = (highest, *by) else { continue };
            if lower.1 >= event && !told {
                (told, sound) = (true, false);
                findings.add(Rule::Linearizable, || self.contradiction(lower, (position, event, why)));
            }
        }
        let mut lowest: Option<Event> = None;
        for (window, by) in windows.iter_mut().zip(&self.by).rev() {
            lowest = lowest.into_iter().chain(by.map(|(event, _)| event)).min();
            window.by = lowest;
        }
        sound.then_some(windows)
    }

    fn contradiction(&self, lower: (usize, Event, After), upper: (usize, Event, By)) -> String {
        let (at, after, why_after) = lower;
        let (behind, by, why_by) = upper;
        let late = match why_after {
            After::Sent { producer } => format!("producer {producer} sent it then"),
            After::Unread { node, end } => format!("a read on node {node} that began then reported end offset {end}"),
            After::Unfound => "a search that began then did not find it".to_owned(),
        };
        let early = match why_by {
            By::Stored { producer, sent } => {
                format!("the request that producer {producer} sent at {sent} was acknowledged")
            }
            By::Read { node, began } => format!("a read on node {node} that began at {began} included it"),
            By::Found { began } => format!("a search that began at {began} found it"),
            By::Local { node } => format!("node {node} returned it from its local replica"),
            By::Tailed { opened } => format!("the tail opened at {opened} returned it"),
        };
        let (shard, id) = (self.shard, self.records[at].id);
        let there = match at == behind {
            true => "it was already present".to_owned(),
            false => format!("the later id {} at offset {behind} was already present", self.records[behind].id),
        };
        format!("in {shard} id {id} at offset {at} was appended after {after} ({late}), but {there} by {by} ({early})")
    }
}
