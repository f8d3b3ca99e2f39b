//! The records of the history. Each is a function of its shard, day and number, so that answers can be computed without storing anything.

use std::ops::Range;

use millpond_core::access::SINGLE_TENANT;
use millpond_core::label::Labels;
use millpond_core::record::Stream;
use xxhash_rust::xxh3::xxh3_128_with_seed;

pub(super) const SHARDS: u32 = 16;
/// The pods that run on one day. All are replaced at midnight.
pub(super) const PODS: u32 = 5_000;
/// The uncompressed size that a segment claims. Compaction leaves a segment of this size alone.
pub(super) const NOMINAL_SEGMENT_BYTES: u64 = 128 << 20;
/// The records of a segment, each in its own block.
pub(super) const SEGMENT_RECORDS: u32 = 32;
/// The number of full segments in 100 GB.
const SEGMENTS_PER_DAY: u32 = 745;
const SERVICES: u32 = 50;
pub(super) const HOUR: i64 = 3_600_000_000_000;
pub(super) const DAY: i64 = 24 * HOUR;

/// Whole UTC days of records. They end at midnight, so that the counts do not depend on the time of day.
#[derive(Clone, Debug)]
pub(super) struct History {
    /// The start of day 0, in nanoseconds since the Unix epoch.
    origin: i64,
    days: Range<u32>,
}

/// One record of the history.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistoryRecord {
    pub(super) offset: u64,
    pub(super) timestamp: i64,
    /// The number of the record's pod within its day.
    pub(super) pod: u32,
    /// Random bits, which are also the trace id in the record's field.
    bits: u128,
}

impl History {
    /// Returns the history of the days that ended before `now`.
    pub(super) fn before(now: i64, days: u32) -> Self {
        Self { origin: (now / DAY - i64::from(days)) * DAY, days: 0..days }
    }

    /// Returns the newest days of this history, with the same records.
    pub(super) fn newest(&self, days: u32) -> Self {
        Self { origin: self.origin, days: self.days.end - days..self.days.end }
    }

    pub(super) fn days(&self) -> Range<u32> {
        self.days.clone()
    }

    pub(super) fn start(&self) -> i64 {
        self.start_of(self.days.start)
    }

    pub(super) fn end(&self) -> i64 {
        self.start_of(self.days.end)
    }

    fn start_of(&self, day: u32) -> i64 {
        self.origin + i64::from(day) * DAY
    }

    pub(super) fn segments(&self) -> usize {
        self.days.len() * SEGMENTS_PER_DAY as usize
    }

    /// Returns the offsets of a shard's records.
    pub(super) fn offsets(&self, shard: u32) -> Range<u64> {
        let first = |day: u32| u64::from(day) * u64::from(records_per_day(shard));
        first(self.days.start)..first(self.days.end)
    }

    /// Returns a shard's records of one day, in offset order. They are evenly spaced, and its pods take turns.
    pub(super) fn records(&self, shard: u32, day: u32) -> impl Iterator<Item = HistoryRecord> + use<> {
        let (count, pods, start) = (records_per_day(shard), (PODS - shard).div_ceil(SHARDS), self.start_of(day));
        (0..count).map(move |number| {
            let offset = u64::from(day) * u64::from(count) + u64::from(number);
            HistoryRecord {
                offset,
                timestamp: start + (2 * i64::from(number) + 1) * DAY / (2 * i64::from(count)),
                pod: number % pods * SHARDS + shard,
                bits: xxh3_128_with_seed(&offset.to_le_bytes(), shard.into()),
            }
        })
    }

    /// Returns the number of failed requests with a timestamp later than `after`.
    pub(super) fn failures_after(&self, after: i64) -> u64 {
        let days = self.days().filter(|day| self.start_of(day + 1) > after);
        let records = days.flat_map(|day| (0..SHARDS).flat_map(move |shard| self.records(shard, day)));
        records.filter(|record| record.timestamp > after && record.has_failed()).count() as u64
    }
}

fn records_per_day(shard: u32) -> u32 {
    (SEGMENTS_PER_DAY - shard).div_ceil(SHARDS) * SEGMENT_RECORDS
}

/// Returns the service and name of a pod.
pub(super) fn pod_labels(day: u32, pod: u32) -> [(&'static str, String); 2] {
    let service = format!("app-{}", pod % SERVICES);
    [("pod", format!("{service}-{day:03x}-{pod:04}")), ("service_name", service)]
}

pub(super) fn pod_stream(day: u32, pod: u32) -> Stream {
    Stream { tenant: SINGLE_TENANT.into(), labels: Labels::new(pod_labels(day, pod)) }
}

impl HistoryRecord {
    fn has_failed(&self) -> bool {
        self.bits.is_multiple_of(11)
    }

    /// Returns the value of the field `trace_id`.
    pub(super) fn trace_id(&self) -> String {
        format!("{:032x}", self.bits)
    }

    /// Returns the trace id that one line in eight mentions. It occurs nowhere else.
    pub(super) fn id_in_line(&self) -> Option<String> {
        self.bits.is_multiple_of(8).then(|| format!("{:032x}", xxh3_128_with_seed(&self.bits.to_le_bytes(), 0)))
    }

    pub(super) fn line(&self) -> String {
        let outcome = if self.has_failed() { "failed" } else { "done" };
        let cause = self.id_in_line().map(|id| format!(" after {id}")).unwrap_or_default();
        format!("order {} {outcome}{cause}", self.bits % 997)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_year_has_the_segments_blocks_and_pods_of_100_gb_a_day() {
        let year = History::before(20_000 * DAY + 5, 365);
        let blocks: u64 = (0..SHARDS).map(|shard| year.offsets(shard).end).sum();
        assert_eq!((year.segments(), blocks, year.end()), (271_925, 8_701_600, 20_000 * DAY));
        let day: Vec<HistoryRecord> = (0..SHARDS).flat_map(|shard| year.records(shard, 364)).collect();
        assert_eq!(day.iter().map(|record| record.pod).collect::<BTreeSet<_>>(), (0..PODS).collect());
        assert_eq!(day.iter().map(HistoryRecord::trace_id).collect::<BTreeSet<_>>().len(), day.len());
        assert!(day.iter().all(|record| (year.end() - DAY..year.end()).contains(&record.timestamp)));
        let failed = day.iter().filter(|record| record.line().contains("failed")).count() as u64;
        assert_eq!([year.failures_after(year.end() - DAY), year.newest(1).failures_after(0)], [failed; 2]);
    }
}
