//! Collects the first matching records in a given order, from batches and blocks that may arrive in any order. The result is limited by
//! record count and by the message size between nodes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use millpond_base::mutant;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};
use millpond_block::selection::RowSelection;

use super::chunk::OpenChunk;
use super::{ChunkProgress, ScanControl, ScanControlFn};
use crate::error::QueryError;
use crate::partial::{
    NameValuePairs, PartialRecord, PartialRecords, PartialStream, UNPROCESSED, lists_kafka_exceptions, pairs,
    pairs_bytes,
};
use crate::pipeline::{ColumnarPlan, LabelOrigin, LogPipeline, PipelineInput, ProcessedRecord};

/// A conservative estimate of a record's encoded size, excluding its strings.
const RECORD_BYTES: usize = 64;
/// The bytes that encoding adds to each string in a shard's result.
const TEXT_BYTES: usize = 5;

/// The order in which records are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordOrder {
    Oldest,
    Newest,
    Offset,
}

/// A sort key, where smaller comes first. The offset makes it unique within a shard.
pub(super) type SortKey = (i64, u64);

impl RecordOrder {
    pub(super) fn key(self, timestamp: i64, offset: u64) -> SortKey {
        match self {
            Self::Oldest => (timestamp, offset),
            // Bitwise complement reverses the order and cannot overflow.
            Self::Newest => (!timestamp, !offset),
            Self::Offset => (0, offset),
        }
    }

    /// Returns the smallest key that a record in the chunk can have.
    pub(super) fn first(self, chunk: &RecordsSummary) -> SortKey {
        match self {
            Self::Oldest | Self::Offset => self.key(chunk.min_timestamp, chunk.first_offset),
            Self::Newest => self.key(chunk.max_timestamp, chunk.last_offset),
        }
    }
}

/// The order, range and limit of the records to collect.
#[derive(Clone, Copy, Debug)]
pub(super) struct CollectOptions {
    pub(super) order: RecordOrder,
    /// The time range: an inclusive start and an optional exclusive end.
    pub(super) time: (i64, Option<i64>),
    pub(super) from: u64,
    pub(super) after: Option<SortKey>,
    pub(super) limit: usize,
    /// The estimated size at which the result is truncated.
    pub(super) bytes_max: usize,
    /// See [`crate::plan::OffsetQuery::FOR_FEED`].
    pub(super) is_feed: bool,
}

struct CollectedRecord {
    key: SortKey,
    offset: u64,
    timestamp: i64,
    stream: u32,
    line: String,
    metadata: NameValuePairs,
    parsed: NameValuePairs,
}

impl CollectedRecord {
    /// Short fields take several times their encoded size in memory, and the result must fit there too.
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.line.len() + pairs_bytes(&self.metadata) + pairs_bytes(&self.parsed)
    }
}

pub(super) struct RecordCollector {
    options: CollectOptions,
    pipeline: Arc<LogPipeline>,
    plan: ColumnarPlan,
    /// The records collected so far. They are sorted only when the list may need truncating, and at the end of the scan.
    kept: Vec<CollectedRecord>,
    /// The estimated size in bytes of the collected records and their streams' labels. It is at least their encoded size.
    bytes: usize,
    /// The sort key at which the result was truncated. Records at or after it are discarded.
    cutoff: Option<SortKey>,
    streams: Vec<Stream>,
    indexes: BTreeMap<Stream, u32>,
}

impl RecordCollector {
    pub(super) fn new(options: CollectOptions, pipeline: LogPipeline) -> Self {
        let (plan, pipeline) = (ColumnarPlan::for_logs(&pipeline), Arc::new(pipeline));
        let (kept, streams, indexes) = (Vec::new(), Vec::new(), BTreeMap::new());
        Self { options, pipeline, plan, kept, bytes: 0, cutoff: None, streams, indexes }
    }

    pub(super) fn order(&self) -> RecordOrder {
        self.options.order
    }

    /// Returns true if more records have been found than the result can hold.
    pub(super) fn is_full(&self) -> bool {
        self.cutoff.is_some()
    }

    /// Returns true if a batch or block whose smallest sort key is `first` lies entirely past the point where the result was truncated.
    pub(super) fn is_past_cutoff(&self, first: SortKey) -> bool {
        self.cutoff.is_some_and(|bound| first >= bound || mutant!(LateRecordsPassedOver))
    }

    pub(super) fn may_hold(&self, chunk: &RecordsSummary) -> bool {
        let (start, end) = self.options.time;
        chunk.max_timestamp >= start
            && end.is_none_or(|end| chunk.min_timestamp < end)
            && chunk.last_offset >= self.options.from
    }

    pub(super) fn pipeline(&self) -> &LogPipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.plan.bytes()
    }

    /// Collects the matching records of a chunk.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        control: ScanControlFn<'_>,
    ) -> Result<ChunkProgress, QueryError> {
        let (start, end) = self.options.time;
        let mut rows = chunk.select_rows(&(start..=end.map_or(i64::MAX, |end| end - 1)))?;
        self.remove_out_of_range(chunk, &mut rows)?;
        let matched = rows.len() as u64;
        chunk.apply_leading_filters(&self.pipeline, &mut self.plan, &mut rows)?;
        if rows.is_empty() || self.pipeline.has_only_leading_filters() {
            self.limit_rows(chunk, &mut rows)?;
        } else {
            let mut columns = chunk.with_location(self.plan.run(&self.pipeline, &chunk.records, &rows))?;
            if columns.deferred().is_empty() {
                rows = RowSelection::of_rows(columns.rows());
                self.limit_rows(chunk, &mut rows)?;
            } else {
                columns.defer_all();
                rows = columns.deferred();
            }
        }
        Ok(ChunkProgress { matched, remaining: self.process_rows(chunk, rows, control)? })
    }

    /// Runs the pipeline on rows that passed its leading filters, and collects the output. Returns the rows that are still
    /// unprocessed.
    pub(super) fn process_rows(
        &mut self,
        chunk: &OpenChunk<'_>,
        mut picked: RowSelection,
        control: ScanControlFn<'_>,
    ) -> Result<RowSelection, QueryError> {
        if picked.is_empty() {
            return Ok(picked);
        }
        let rows = chunk.decode_rows(&picked, ColumnProjection::ALL)?;
        let mut order: Vec<usize> = (0..rows.len()).collect();
        order.sort_unstable_by_key(|row| self.options.order.key(rows.timestamp(*row), rows.offset(*row)));
        let done = self.collect_rows(&rows, &order, control)?;
        let mut left = vec![false; order.len()];
        order[done..].iter().for_each(|row| left[*row] = true);
        let mut left = left.into_iter();
        picked.retain(|_| left.next().unwrap_or(false));
        Ok(picked)
    }

    /// Removes rows that an earlier request returned, that are below the start offset, or that sort past the point where the result was
    /// truncated.
    fn remove_out_of_range(&self, chunk: &OpenChunk<'_>, rows: &mut RowSelection) -> Result<(), QueryError> {
        let CollectOptions { order, from, after, .. } = self.options;
        let is_free = after.is_none() && self.cutoff.is_none() && from <= chunk.span.first_offset;
        if is_free || rows.is_empty() {
            return Ok(());
        }
        let (times, offsets) =
            (chunk.with_location(chunk.records.timestamps())?, chunk.with_location(chunk.records.offsets())?);
        rows.retain(|row| {
            let key = order.key(times[row], offsets[row]);
            offsets[row] >= from && after.is_none_or(|after| key > after) && self.cutoff.is_none_or(|bound| key < bound)
        });
        Ok(())
    }

    /// Removes the rows past the limit before decoding them. Valid only if every row passes the whole pipeline.
    fn limit_rows(&mut self, chunk: &OpenChunk<'_>, rows: &mut RowSelection) -> Result<(), QueryError> {
        let CollectOptions { order, limit, .. } = self.options;
        if rows.len() <= limit {
            return Ok(());
        }
        let (times, offsets) =
            (chunk.with_location(chunk.records.timestamps())?, chunk.with_location(chunk.records.offsets())?);
        if chunk.records.is_time_sorted() && order != RecordOrder::Offset {
            // Each stream's rows are in key order, so only those at one end can be within the limit, or be the first beyond it.
            *rows = stream_ends(&chunk.records.by_stream(rows).collect::<Vec<_>>(), order, limit as u32 + 1);
        }
        let mut keys: Vec<SortKey> = rows.iter().map(|row| order.key(times[row], offsets[row])).collect();
        let bound = *keys.select_nth_unstable(limit).1;
        rows.retain(|row| order.key(times[row], offsets[row]) < bound);
        self.lower_cutoff(bound);
        Ok(())
    }

    /// Runs the remaining stages on the rows in `order` and collects those that pass. Returns the number of rows handled.
    ///
    /// # Errors
    /// `QueryError::Cancelled` if the scan was stopped. The collected records are then incomplete.
    fn collect_rows(
        &mut self,
        rows: &DecodedRows,
        order: &[usize],
        control: ScanControlFn<'_>,
    ) -> Result<usize, QueryError> {
        let pipeline = Arc::clone(&self.pipeline);
        let mut indexes: Vec<Option<u32>> = vec![None; rows.streams().len()];
        let (mut bytes, mut count, mut done) = (0, 0, order.len());
        for (position, row) in order.iter().copied().enumerate() {
            let (timestamp, offset) = (rows.timestamp(row), rows.offset(row));
            let key = self.options.order.key(timestamp, offset);
            if bytes >= self.options.bytes_max || count >= self.options.limit {
                self.lower_cutoff(key);
                break;
            }
            let at = rows.stream_indexes()[row] as usize;
            let metadata = rows.metadata(row);
            let kept = if pipeline.has_only_leading_filters() {
                let stream = *indexes[at].get_or_insert_with(|| self.index(&rows.streams()[at]));
                let (line, metadata) = (rows.line(row).to_owned(), owned(metadata));
                CollectedRecord { key, offset, timestamp, stream, line, metadata, parsed: Vec::new() }
            } else {
                match control() {
                    ScanControl::Continue => {}
                    ScanControl::Pause => {
                        done = position;
                        break;
                    }
                    ScanControl::Stop => return Err(QueryError::Cancelled),
                }
                let metadata: Vec<(&str, &str)> = metadata.collect();
                let record =
                    PipelineInput { timestamp, line: rows.line(row), labels: rows.stream(row), metadata: &metadata };
                let Some(ProcessedRecord { line, fields, .. }) = pipeline.run(&record) else { continue };
                if self.options.is_feed && metadata.iter().any(|(name, value)| lists_kafka_exceptions(name, value)) {
                    let stream = *indexes[at].get_or_insert_with(|| self.index(&rows.streams()[at]));
                    let (metadata, parsed) = (owned(metadata.iter().copied()), owned([UNPROCESSED].into_iter()));
                    CollectedRecord { key, offset, timestamp, stream, line: record.line.to_owned(), metadata, parsed }
                } else {
                    let stream = match fields.stream() {
                        None => *indexes[at].get_or_insert_with(|| self.index(&rows.streams()[at])),
                        Some(labels) => self.index(&Stream { tenant: rows.streams()[at].tenant.clone(), labels }),
                    };
                    let (metadata, parsed) = (fields.metadata(), owned(fields.with_origin(LabelOrigin::Parsed)));
                    CollectedRecord { key, offset, timestamp, stream, line: line.into_owned(), metadata, parsed }
                }
            };
            bytes += kept.bytes();
            count += 1;
            self.kept.push(kept);
        }
        self.bytes += bytes;
        // Sort and truncate only when a limit may apply. A shard may hold thousands of single-record batches in memory, and sorting after
        // each would be slow.
        if self.cutoff.is_some() || self.kept.len() > self.options.limit || self.bytes >= self.options.bytes_max {
            self.truncate();
        }
        Ok(done)
    }

    fn index(&mut self, stream: &Stream) -> u32 {
        if let Some(index) = self.indexes.get(stream) {
            return *index;
        }
        let index = u32::try_from(self.streams.len()).expect("a shard's stream count fits in a u32");
        self.bytes += stream_bytes(stream);
        self.streams.push(stream.clone());
        self.indexes.insert(stream.clone(), index);
        index
    }

    fn lower_cutoff(&mut self, key: SortKey) {
        self.cutoff = Some(self.cutoff.map_or(key, |bound| bound.min(key)));
    }

    /// Sorts the records and drops those past the record limit, the message size limit or an earlier truncation point.
    fn truncate(&mut self) {
        self.kept.sort_by_key(|kept| kept.key);
        let mut bytes = 0;
        let mut sent = vec![false; self.streams.len()];
        let past = self.kept.iter().enumerate().position(|(at, kept)| {
            let past = at >= self.options.limit
                || bytes >= self.options.bytes_max
                || self.cutoff.is_some_and(|bound| kept.key >= bound);
            bytes += kept.bytes();
            if !std::mem::replace(&mut sent[kept.stream as usize], true) {
                bytes += stream_bytes(&self.streams[kept.stream as usize]);
            }
            past
        });
        if let Some(past) = past {
            self.lower_cutoff(self.kept[past].key);
            self.bytes -= self.kept.drain(past..).map(|kept| kept.bytes()).sum::<usize>();
        }
    }

    /// Returns the collected records. `end` is the shard's end offset (exclusive).
    pub(super) fn finish(mut self, end: u64) -> PartialRecords {
        self.kept.sort_by_key(|kept| kept.key);
        let next = match self.cutoff {
            Some((_, offset)) if self.options.order == RecordOrder::Offset => offset,
            Some(_) | None => end.max(self.options.from),
        };
        let mut found = PartialRecords { complete: self.cutoff.is_none(), next, ..PartialRecords::default() };
        let mut indexes: Vec<Option<u32>> = vec![None; self.streams.len()];
        for kept in self.kept {
            let stream = *indexes[kept.stream as usize].get_or_insert_with(|| {
                let stream = &self.streams[kept.stream as usize];
                found.streams.push(PartialStream { tenant: stream.tenant.to_string(), labels: pairs(&stream.labels) });
                u32::try_from(found.streams.len() - 1).expect("there are no more streams than records")
            });
            let CollectedRecord { offset, timestamp, line, metadata, parsed, .. } = kept;
            found.records.push(PartialRecord { stream, offset, timestamp, line, metadata, parsed });
        }
        found
    }
}

/// Keeps each stream's first `count` rows in the given order. `runs` holds pairs of stream index and row range, in row order.
fn stream_ends(runs: &[(u32, Range<u32>)], order: RecordOrder, count: u32) -> RowSelection {
    let mut kept = RowSelection::default();
    for runs in runs.chunk_by(|a, b| a.0 == b.0) {
        let total: u32 = runs.iter().map(|(_, run)| run.end - run.start).sum();
        let (mut skipped, mut left) =
            (if order == RecordOrder::Newest { total.saturating_sub(count) } else { 0 }, count);
        for (_, run) in runs {
            let start = run.end.min(run.start + skipped);
            let end = run.end.min(start + left);
            (skipped, left) = (skipped - (start - run.start), left - (end - start));
            kept.push(start..end);
        }
    }
    kept
}

fn owned<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> NameValuePairs {
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn stream_bytes(stream: &Stream) -> usize {
    let labels: usize = stream.labels.iter().map(|(n, v)| n.len() + v.len() + 2 * TEXT_BYTES).sum();
    RECORD_BYTES + stream.tenant.len() + labels
}
