//! Records everything that clients sent, and when it was acknowledged. This is the reference evaluator's input during faults.

use std::collections::BTreeSet;

use crate::reference::ReferenceRecord;

/// A logical timestamp that orders acknowledgements and queries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LogicalTime(u64);

/// All sent records, by id. Each record's `position` is shard zero and its id, because the real shard and offset are unknown here.
#[derive(Debug, Default)]
pub(super) struct SentRecords {
    now: LogicalTime,
    records: Vec<(ReferenceRecord, Option<LogicalTime>)>,
    by_time: BTreeSet<(i64, u64)>,
}

impl SentRecords {
    /// Adds a sent record. Ids must be consecutive, starting at zero.
    pub(super) fn sent(&mut self, record: ReferenceRecord) {
        let id = record.position.1;
        assert_eq!(id, self.records.len() as u64, "record ids must be consecutive");
        self.by_time.insert((record.timestamp, id));
        self.records.push((record, None));
    }

    /// Marks a record as acknowledged.
    pub(super) fn stored(&mut self, id: u64) {
        let now = self.tick();
        if let Some((_, stored)) = usize::try_from(id).ok().and_then(|at| self.records.get_mut(at)) {
            *stored = Some(now);
        }
    }

    /// Advances the logical clock and returns the new time.
    pub(super) fn tick(&mut self) -> LogicalTime {
        self.now.0 += 1;
        self.now
    }

    pub(super) fn record(&self, id: u64) -> Option<&ReferenceRecord> {
        usize::try_from(id).ok().and_then(|at| self.records.get(at)).map(|(record, _)| record)
    }

    pub(super) fn count(&self) -> u64 {
        self.records.len() as u64
    }

    /// Returns all records in id order.
    pub(super) fn records(&self) -> impl Iterator<Item = &ReferenceRecord> {
        self.records.iter().map(|(record, _)| record)
    }

    /// Returns the records with timestamps in `[from, to)` in time order, and whether each was acknowledged before the logical time
    /// `before`.
    pub(super) fn between(
        &self,
        from: i64,
        to: i64,
        before: LogicalTime,
    ) -> impl Iterator<Item = (&ReferenceRecord, bool)> {
        self.by_time.range((from, 0)..(to, 0)).map(move |(_, id)| {
            let (record, stored) = &self.records[usize::try_from(*id).expect("an id is a valid index")];
            (record, stored.is_some_and(|at| at < before))
        })
    }
}
