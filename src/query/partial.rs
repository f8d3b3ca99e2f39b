//! Partial results: the data that one shard returns to the node that merges a query.

use std::collections::BTreeSet;

use millpond_base::id::{NodeId, RaftIndex, ShardId};
use millpond_base::label::{KAFKA_ENCODING_FIELD, Labels};
use millpond_base::limits::PARTIAL_BYTES_MAX;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::error::QueryError;
use super::fingerprints::FingerprintList;
use super::overview::PartialOverview;
use super::partition::BucketBounds;
use super::plan::{decode, encode};
use super::range::{PartialAggregate, PointRange};
use super::series::{SeriesKeys, key_of, pairs_of};
use super::split::{OffsetRange, PlannedRange};

/// Name-value pairs as sent between nodes. Labels are sorted by name.
pub type NameValuePairs = Vec<(String, String)>;

/// A conservative estimate of the memory used by a record or series, excluding its strings.
pub(super) const ITEM_BYTES: usize = 128;

/// Estimates the memory used by `pairs`.
pub(super) fn pairs_bytes(pairs: &NameValuePairs) -> usize {
    pairs.iter().map(|(name, value)| name.len() + value.len() + 48).sum()
}

pub(super) fn pairs(labels: &Labels) -> NameValuePairs {
    labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// A record that matched the query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialRecord {
    /// The record's stream, as an index into [`PartialRecords::streams`].
    pub stream: u32,
    pub offset: u64,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    pub line: String,
    /// Structured metadata, in the order it was sent.
    pub metadata: NameValuePairs,
    /// Labels extracted or set by the pipeline, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parsed: NameValuePairs,
}

/// The only parsed label of an unprocessed record. No stage can set it.
pub(crate) const UNPROCESSED: (&str, &str) = ("\0", "");

impl PartialRecord {
    /// Returns true for a record that has passed the pipeline, but has its stored line, labels and metadata.
    pub fn is_unprocessed(&self) -> bool {
        matches!(&self.parsed[..], [(name, _)] if name == UNPROCESSED.0)
    }
}

/// Returns true for a field which says that its Kafka message has other values than text.
pub fn lists_kafka_exceptions(name: &str, value: &str) -> bool {
    name == KAFKA_ENCODING_FIELD && value.contains('=')
}

/// Like [`lists_kafka_exceptions`], but only for those in which characters stand for bytes.
pub(crate) fn lists_binary_values(name: &str, value: &str) -> bool {
    name == KAFKA_ENCODING_FIELD && (value.contains("=binary") || value.contains("=hybrid"))
}

/// The stream of a matching record, with its labels after the pipeline has run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialStream {
    pub tenant: String,
    pub labels: NameValuePairs,
}

/// Matching records and their streams.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialRecords {
    /// The distinct streams.
    pub streams: Vec<PartialStream>,
    /// The records, in the requested order.
    pub records: Vec<PartialRecord>,
    /// False if the shard truncated its result, at the query's record limit or at the message size limit. The caller can then request the
    /// records after the last one.
    pub complete: bool,
    /// For reads by offset, the offset to continue from. All matching records before it are included.
    pub next: u64,
}

/// One shard's record or byte counts for one series of a metric query, as sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountSeries {
    pub labels: NameValuePairs,
    /// Pairs of an evaluation step's index and the count in its window, in ascending order. Steps with no records are omitted, but a byte
    /// count of 0 from empty lines is kept.
    pub points: Vec<(u32, u64)>,
}

/// One shard's counts for all series of a metric query. It is sent as a list of [`CountSeries`], and held without an allocation per series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CountTable {
    keys: SeriesKeys,
    /// The points of all series, and where those of each series end.
    points: Vec<(u32, u64)>,
    ends: Vec<usize>,
}

impl CountTable {
    /// Adds a series, unless `append_points` appends no point.
    pub fn push(&mut self, key: &[u8], append_points: impl FnOnce(&mut Vec<(u32, u64)>)) {
        let before = self.points.len();
        append_points(&mut self.points);
        if self.points.len() > before {
            self.keys.push(key);
            self.ends.push(self.points.len());
        }
    }

    pub fn keys(&self) -> &SeriesKeys {
        &self.keys
    }

    /// Returns the key and the points of each series.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &[(u32, u64)])> {
        let start = |series: usize| series.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.ends
            .iter()
            .enumerate()
            .map(move |(series, end)| (self.keys.get(series), &self.points[start(series)..*end]))
    }

    fn bytes(&self) -> usize {
        self.keys.bytes() + size_of_val(self.points.as_slice()) + size_of_val(self.ends.as_slice())
    }
}

impl FromIterator<CountSeries> for CountTable {
    fn from_iter<I: IntoIterator<Item = CountSeries>>(all: I) -> Self {
        let mut table = Self::default();
        for CountSeries { mut labels, points } in all {
            if !labels.is_sorted_by(|a, b| a.0 < b.0) {
                labels = pairs(&Labels::new(labels));
            }
            table.push(&key_of(labels.iter().map(|(name, value)| (&**name, &**value))), |out| out.extend(points));
        }
        table
    }
}

/// Decodes one series at a time. A list of all would take several times the memory that the query reserves for the table.
impl<'de> Deserialize<'de> for CountTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(CountTableVisitor)
    }
}

struct CountTableVisitor;

impl<'de> Visitor<'de> for CountTableVisitor {
    type Value = CountTable;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a list of series")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut all: A) -> Result<CountTable, A::Error> {
        std::iter::from_fn(|| all.next_element::<CountSeries>().transpose()).collect()
    }
}

impl Serialize for CountTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Structs are encoded as arrays, so a tuple has the same bytes as a `CountSeries`.
        serializer.collect_seq(self.iter().map(|(key, points)| (pairs_of(key).collect::<Vec<_>>(), points)))
    }
}

/// One shard's partial aggregates of unwrapped values for one series of a metric query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartialAggregateSeries {
    pub labels: NameValuePairs,
    /// Partial aggregates, each with the range of evaluation steps whose windows contain its samples. In ascending order.
    pub folds: Vec<(PointRange, PartialAggregate)>,
}

/// The data of a partial result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartialData {
    Records(PartialRecords),
    /// Counts per series, in no particular order.
    Counts(CountTable),
    /// Partial aggregates per series, in no particular order.
    Folds(Vec<PartialAggregateSeries>),
    /// Label names or values.
    Texts(BTreeSet<String>),
    /// Label sets.
    Series(BTreeSet<NameValuePairs>),
    /// The result of a volume, fields or patterns request.
    Overview(PartialOverview),
    /// The distinct series, for a partition that asks for nothing else.
    Fingerprints(FingerprintList),
}

/// Statistics on the data that a scan read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanStats {
    /// Records that matched the time range and stream selector.
    pub records: u64,
    /// The uncompressed size of the segment blocks and in-memory record batches that were read.
    pub bytes: u64,
    /// The number of segment blocks and in-memory record batches that were read.
    pub chunks: u64,
    /// The number of scanned records that were in the head (in memory, not yet in a segment).
    pub head_records: u64,
    /// The number of scanned bytes that were in the head (in memory, not yet in a segment).
    pub head_bytes: u64,
    /// The number of record batches that were read from the head (in memory, not yet in a segment).
    pub head_chunks: u64,
    /// Blocks that matched the time range and stream selector, whether or not they were read.
    pub blocks_matched: u64,
    /// In-memory record batches that matched the time range and stream selector, whether or not they were read.
    pub batches_matched: u64,
    /// The on-disk size of the blocks that were read.
    pub compressed: u64,
}

impl ScanStats {
    /// Adds another shard's statistics.
    pub fn add(&mut self, more: &Self) {
        saturating_add_all([
            (&mut self.records, more.records),
            (&mut self.bytes, more.bytes),
            (&mut self.chunks, more.chunks),
            (&mut self.head_records, more.head_records),
            (&mut self.head_bytes, more.head_bytes),
            (&mut self.head_chunks, more.head_chunks),
            (&mut self.blocks_matched, more.blocks_matched),
            (&mut self.batches_matched, more.batches_matched),
            (&mut self.compressed, more.compressed),
        ]);
    }
}

/// Adds each value to its sum. Saturates, because values from other nodes are untrusted.
fn saturating_add_all<const N: usize>(sums: [(&mut u64, u64); N]) {
    for (sum, more) in sums {
        *sum = sum.saturating_add(more);
    }
}

/// Counts the segments, blocks or batches that a scan considered, and those it skipped by reason. Each is counted under at most one reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipCounts {
    /// The number of segments, blocks or batches that the scan considered, including those it skipped.
    pub all: u64,
    /// The number skipped because they lie outside the query's time or offset range.
    pub out_of_range: u64,
    /// The number skipped because they contain no stream that matches the selector.
    pub of_other_streams: u64,
    /// The number skipped because a retention rule hides their records.
    pub hidden: u64,
    /// The number skipped because all their records sort past the query's record limit.
    pub beyond_limit: u64,
    /// The number skipped because they lack an identifier, such as a trace ID, or a field value that the query requires.
    pub without_ids: u64,
}

impl SkipCounts {
    fn add(&mut self, more: &Self) {
        saturating_add_all([
            (&mut self.all, more.all),
            (&mut self.out_of_range, more.out_of_range),
            (&mut self.of_other_streams, more.of_other_streams),
            (&mut self.hidden, more.hidden),
            (&mut self.beyond_limit, more.beyond_limit),
            (&mut self.without_ids, more.without_ids),
        ]);
    }
}

/// Counts of the segments, blocks and batches that a scan skipped without reading them, by reason. A segment counts as skipped if all of
/// its blocks are. Its reason is `hidden` if that applies to any block, and otherwise `of_other_streams` if that applies to any block.
/// Blocks are counted only in the segments whose index the scan read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruningStats {
    pub segments: SkipCounts,
    pub blocks: SkipCounts,
    /// The skip counts for record batches in the head (in memory, not yet in a segment).
    pub batches: SkipCounts,
}

impl PruningStats {
    pub fn add(&mut self, more: &Self) {
        self.segments.add(&more.segments);
        self.blocks.add(&more.blocks);
        self.batches.add(&more.batches);
    }
}

/// Counts the segments whose results a scan took from the result cache, and those that it had to read although it used the cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultCacheCounts {
    pub hits: u64,
    pub misses: u64,
}

impl ResultCacheCounts {
    pub fn add(&mut self, more: &Self) {
        saturating_add_all([(&mut self.hits, more.hits), (&mut self.misses, more.misses)]);
    }
}

/// The part of a result that only reads with [`ReadOptions`](super::split::ReadOptions) have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOutcome {
    pub cache: ResultCacheCounts,
    /// If the read was split, the ranges to read instead, in offset order. The result then has no data.
    pub ranges: Vec<PlannedRange>,
    /// Omitted if empty, which it always is before the cluster version `TIERING`.
    #[serde(default, skip_serializing_if = "StorageOutcome::is_default")]
    pub storage: StorageOutcome,
}

/// What a read found out about deletes and the tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageOutcome {
    /// The shard's fence. Other replicas that read for the same query must have applied it too.
    pub fence: RaftIndex,
    pub tier: TierReadCounts,
}

impl StorageOutcome {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A scan's reads from the tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierReadCounts {
    /// The ranged reads sent to the object store.
    pub requests: u64,
    /// The bytes that they returned.
    pub bytes: u64,
    /// The bytes that came from the node's cache instead.
    pub cached_bytes: u64,
}

impl TierReadCounts {
    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.cached_bytes = self.cached_bytes.saturating_add(other.cached_bytes);
    }
}

impl ReadOutcome {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The replica that produced a partial result, and its timings in microseconds. The scan has no clock, so its caller fills this in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardReadInfo {
    /// The node whose replica was read.
    pub node: Option<NodeId>,
    /// Whether the replica was read as the leader.
    pub leads: bool,
    /// The round-trip time of the shard request in microseconds, measured by the node that merges the query.
    pub asked: u64,
    /// The microseconds spent getting a consistent view of the shard's head and segments from the replica.
    pub view: u64,
    /// The microseconds that the shard's scan spent waiting for a worker thread.
    pub waited: u64,
    /// The microseconds spent scanning the shard.
    pub scanned: u64,
    /// The range that was read, if not the whole shard. The node that merges the query knows it, so it is not sent.
    #[serde(skip)]
    pub offsets: Option<OffsetRange>,
}

impl ShardReadInfo {
    /// Adds the timings of another partial result.
    pub fn add_times(&mut self, more: &Self) {
        saturating_add_all([
            (&mut self.asked, more.asked),
            (&mut self.view, more.view),
            (&mut self.waited, more.waited),
            (&mut self.scanned, more.scanned),
        ]);
    }
}

/// One shard's partial result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartialResult {
    pub shard: ShardId,
    /// The shard's end offset (exclusive). The scan covered all records before it.
    pub end: u64,
    pub seen: ScanStats,
    pub weighed: PruningStats,
    pub made: ShardReadInfo,
    pub found: PartialData,
    /// Omitted if empty, so that older versions can decode the result.
    #[serde(default, skip_serializing_if = "ReadOutcome::is_default")]
    pub outcome: ReadOutcome,
    /// Sent only if the request asked for them.
    #[serde(default, skip_serializing)]
    pub bounds: BucketBounds,
}

impl PartialResult {
    /// Creates a result without statistics.
    pub fn new(shard: ShardId, end: u64, found: PartialData) -> Self {
        let (seen, weighed, made, outcome, bounds) = Default::default();
        Self { shard, end, seen, weighed, made, found, outcome, bounds }
    }

    /// Estimates the memory used by the result.
    pub fn bytes(&self) -> usize {
        self.found_bytes() + self.bounds.bytes()
    }

    fn found_bytes(&self) -> usize {
        let set = |pairs: &NameValuePairs| pairs_bytes(pairs) + ITEM_BYTES;
        match &self.found {
            PartialData::Records(found) => {
                let records = found.records.iter();
                let records =
                    records.map(|record| record.line.len() + set(&record.metadata) + pairs_bytes(&record.parsed));
                records.sum::<usize>() + found.streams.iter().map(|stream| set(&stream.labels)).sum::<usize>()
            }
            PartialData::Counts(table) => table.bytes(),
            PartialData::Fingerprints(list) => list.bytes(),
            PartialData::Folds(series) => {
                let folds =
                    |series: &PartialAggregateSeries| series.folds.iter().map(|(_, fold)| fold.bytes()).sum::<usize>();
                series.iter().map(|series| folds(series) + set(&series.labels)).sum()
            }
            PartialData::Texts(texts) => texts.iter().map(|text| text.len() + ITEM_BYTES).sum(),
            PartialData::Series(sets) => sets.iter().map(set).sum(),
            // Volume, field and pattern results are small but deeply nested, so use the encoded size as the estimate.
            PartialData::Overview(found) => encode(found).len(),
        }
    }

    /// Encodes the result for another node. Fails with `QueryError::AnswerTooLarge` if it exceeds the message size limit.
    pub fn encode(&self) -> Result<Vec<u8>, QueryError> {
        let Self { shard, end, seen, weighed, made, found, outcome, bounds } = self;
        // Fields are positional, so an empty `outcome` must be written if another field follows it.
        let mut bytes = if bounds.bytes() > 0 {
            encode(&(shard, end, seen, weighed, made, found, outcome, bounds))
        } else {
            encode(self)
        };
        // Release the spare capacity, because the buffer may be queued for a while.
        bytes.shrink_to_fit();
        if bytes.len() > PARTIAL_BYTES_MAX {
            return Err(QueryError::AnswerTooLarge { shard: self.shard, bytes: bytes.len(), max: PARTIAL_BYTES_MAX });
        }
        Ok(bytes)
    }

    /// Decodes a result from another node. Fails with `QueryError::Codec` if it is invalid or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, QueryError> {
        let partial: Self = decode("partial result", bytes)?;
        let invalid = |why: &str| {
            let (what, version) = ("partial result".to_owned(), bytes.first().copied());
            Err(QueryError::Codec { what, version, why: why.to_owned() })
        };
        if let PartialData::Records(found) = &partial.found
            && found.records.iter().any(|record| record.stream as usize >= found.streams.len())
        {
            return invalid("a record has an invalid stream index");
        }
        let offsets = || partial.outcome.ranges.iter().map(|range| range.offsets);
        let next_starts = offsets().skip(1).map(|next| next.start).chain([partial.end]);
        if offsets().zip(next_starts).any(|(range, next)| range.start >= range.end || range.end != next) {
            return invalid("its ranges overlap or leave a gap");
        }
        Ok(partial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_has_a_seventh_field_only_if_it_was_split_or_cached() {
        let mut partial = PartialResult::new(ShardId(0), 9, PartialData::Counts(CountTable::default()));
        assert_eq!(partial.encode().unwrap()[1], 0x96);
        let range = |(start, end)| {
            let offsets = OffsetRange { start, end };
            PlannedRange { offsets, replica: NodeId(1), min_timestamp: 0, max_timestamp: 0 }
        };
        partial.outcome.ranges = [(0, 4), (4, 9)].map(range).into();
        assert_eq!(PartialResult::decode(&partial.encode().unwrap()).unwrap(), partial);
        for invalid in [[(0, 5), (4, 9)], [(0, 3), (4, 9)], [(0, 4), (4, 8)], [(5, 4), (4, 9)]] {
            partial.outcome.ranges = invalid.map(range).into();
            assert!(PartialResult::decode(&partial.encode().unwrap()).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn adding_statistics_saturates() {
        let absurd = ScanStats { records: u64::MAX, compressed: u64::MAX - 1, ..ScanStats::default() };
        let mut seen = ScanStats { bytes: 3, ..absurd };
        seen.add(&ScanStats { bytes: 4, ..absurd });
        assert_eq!(seen, ScanStats { records: u64::MAX, compressed: u64::MAX, bytes: 7, ..ScanStats::default() });
        let blocks = SkipCounts { all: u64::MAX, hidden: 1, ..SkipCounts::default() };
        let mut weighed = PruningStats { blocks, ..PruningStats::default() };
        weighed.add(&weighed.clone());
        assert_eq!(weighed.blocks, SkipCounts { hidden: 2, ..blocks });
        let mut made = ShardReadInfo { asked: u64::MAX, view: 1, ..ShardReadInfo::default() };
        made.add_times(&made.clone());
        assert_eq!((made.asked, made.view), (u64::MAX, 2));
    }
}
