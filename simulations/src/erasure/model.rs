//! Decides which erasable records a query must return, and which it must not.
//!
//! A request certainly covers the matching records that were acknowledged before it began. It may also cover those that were sent before
//! it returned.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use millpond_core::query::ast::LogExpr;
use xxhash_rust::xxh3::xxh3_64;

use crate::reference::{ReferenceRecord, apply_pipeline};

/// The start of the word that identifies a record in its line.
pub(super) const RECORD_MARK: &str = "erasable-";
/// The values of the label `vault`.
pub(super) const VAULTS: [&str; 5] = ["a", "b", "c", "d", EXPIRING_VAULT];
/// The stream to which the retention rule applies.
pub(crate) const EXPIRING_VAULT: &str = "brief";

/// Orders the events of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(u64);

#[derive(Debug)]
pub(super) struct ErasableRecord {
    pub(super) record: ReferenceRecord,
    sent: Moment,
    pub(super) acknowledged: Option<Moment>,
}

impl ErasableRecord {
    pub(super) fn vault(&self) -> &str {
        &self.record.labels["vault"]
    }
}

/// One attempt to create a delete request.
#[derive(Debug)]
pub(super) struct ModelRequest {
    logs: LogExpr,
    time: RangeInclusive<i64>,
    began: Moment,
    pub(super) returned: Option<Moment>,
    pub(super) confirmed: Option<Moment>,
    /// When it was first seen past its grace period.
    pub(super) erasing: Option<Moment>,
    pub(super) done: Option<Moment>,
    pub(super) may_be_cancelled: bool,
    /// Since when it is known to have been refused, lost or cancelled.
    pub(super) void: Option<Moment>,
}

impl ModelRequest {
    fn matches(&self, erasable: &ErasableRecord) -> bool {
        self.time.contains(&erasable.record.timestamp) && apply_pipeline(&erasable.record, &self.logs).is_some()
    }

    fn must_cover(&self, erasable: &ErasableRecord) -> bool {
        erasable.acknowledged.is_some_and(|at| at < self.began) && self.matches(erasable)
    }

    fn may_cover(&self, erasable: &ErasableRecord) -> bool {
        self.returned.is_none_or(|at| erasable.sent < at) && self.matches(erasable)
    }
}

/// What is known about a query at the time of its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) began: Moment,
    /// Whether it reads a replica that may be stale. Only a request that is done binds it.
    pub(super) is_local: bool,
    /// The retention rule must hide the records before the first of these times, and may hide those before the second.
    pub(super) cutoffs: (i64, i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expectation {
    Present,
    Absent,
    Either,
}

#[derive(Debug, Default)]
pub(super) struct ErasureModel {
    now: Moment,
    /// The records, by their number.
    pub(super) records: Vec<ErasableRecord>,
    pub(super) requests: Vec<ModelRequest>,
}

/// Returns the word that identifies a record.
fn word(number: usize) -> String {
    format!("{RECORD_MARK}{number}-{:016x}", xxh3_64(&(number as u64).to_le_bytes()))
}

/// Returns the number of the record whose word `text` starts with.
pub(super) fn number_at(text: &[u8]) -> Option<usize> {
    let digits = text.strip_prefix(RECORD_MARK.as_bytes())?.split(|byte| *byte == b'-').next()?;
    let number = str::from_utf8(digits).ok()?.parse().ok()?;
    text.starts_with(word(number).as_bytes()).then_some(number)
}

impl ErasureModel {
    pub(super) fn tick(&mut self) -> Moment {
        self.now.0 += 1;
        self.now
    }

    /// Creates a record that is about to be sent, and returns its number.
    pub(super) fn send(&mut self, vault: &str, timestamp: i64) -> usize {
        let (number, sent) = (self.records.len(), self.tick());
        let owner = ["ann", "bob", "cat", "dan"][number % 4];
        let labels = [("service_name", "vault"), ("vault", vault)];
        let record = ReferenceRecord {
            timestamp,
            position: (0, number as u64),
            labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            metadata: vec![("user".to_owned(), format!("u{}", number % 3))],
            line: format!("key={} owner={owner}", word(number)),
        };
        self.records.push(ErasableRecord { record, sent, acknowledged: None });
        number
    }

    /// Returns the number of the record with this line, if it was sent.
    pub(super) fn identify(&self, line: &str) -> Option<usize> {
        let number = number_at(line.strip_prefix("key=")?.as_bytes())?;
        (self.records.get(number)?.record.line == line).then_some(number)
    }

    /// Adds a request that is about to be made, and returns its number.
    pub(super) fn begin_request(&mut self, logs: LogExpr, time: RangeInclusive<i64>) -> usize {
        let began = self.tick();
        self.requests.push(ModelRequest {
            logs,
            time,
            began,
            returned: None,
            confirmed: None,
            erasing: None,
            done: None,
            may_be_cancelled: false,
            void: None,
        });
        self.requests.len() - 1
    }

    /// Returns the records that must be gone once a request is done.
    pub(super) fn covered_by(&self, request: usize) -> BTreeSet<usize> {
        (0..self.records.len()).filter(|number| self.requests[request].must_cover(&self.records[*number])).collect()
    }

    pub(super) fn expect(&self, erasable: &ErasableRecord, reading: Reading) -> Expectation {
        let is_past = |moment: Option<Moment>| moment.is_some_and(|at| at < reading.began);
        let is_binding = |request: &ModelRequest| {
            let is_hiding = is_past(request.erasing) || is_past(request.confirmed) && !request.may_be_cancelled;
            if reading.is_local { is_past(request.done) } else { is_hiding }
        };
        let expired = |cutoff: i64| erasable.vault() == EXPIRING_VAULT && erasable.record.timestamp < cutoff;
        let requests = || self.requests.iter().filter(|request| !is_past(request.void));
        if expired(reading.cutoffs.0) || requests().any(|request| is_binding(request) && request.must_cover(erasable)) {
            return Expectation::Absent;
        }
        let may_be_hidden = expired(reading.cutoffs.1) || requests().any(|request| request.may_cover(erasable));
        if is_past(erasable.acknowledged) && !may_be_hidden { Expectation::Present } else { Expectation::Either }
    }
}
