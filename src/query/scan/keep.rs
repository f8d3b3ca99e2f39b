//! Collects the first matching records in a given order, from chunks that may arrive in any order. The result is limited by record count
//! and by the message size between nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_base::limits::PARTIAL_BYTES;
use millpond_base::mutant;
use millpond_block::picked::Picked;
use millpond_block::rows::{Projection, Rows, Stream, Summary};

use super::chunk::Chunk;
use super::{Pace, Paced, Taken};
use crate::error::QueryError;
use crate::partial::{FoundRecord, FoundRecords, FoundStream, Pairs, pairs};
use crate::pipeline::{Origin, Pipeline, Processed, Record};

/// A conservative estimate of a record's encoded size, excluding its strings.
const RECORD_BYTES: usize = 64;
/// The encoding overhead of one string.
const TEXT_BYTES: usize = 5;

/// The order in which records are returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Oldest,
    Newest,
    Offset,
}

/// A sort key, where smaller comes first. The offset makes it unique within a shard.
pub(super) type Key = (i64, u64);

impl Order {
    pub(super) fn key(self, timestamp: i64, offset: u64) -> Key {
        match self {
            Self::Oldest => (timestamp, offset),
            // Bitwise complement reverses the order and cannot overflow.
            Self::Newest => (!timestamp, !offset),
            Self::Offset => (0, offset),
        }
    }

    /// Returns the smallest key that a record in the chunk can have.
    pub(super) fn first(self, chunk: &Summary) -> Key {
        match self {
            Self::Oldest | Self::Offset => self.key(chunk.min_timestamp, chunk.first_offset),
            Self::Newest => self.key(chunk.max_timestamp, chunk.last_offset),
        }
    }
}

/// The order, range and limit of the records to collect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wanted {
    pub(super) order: Order,
    /// An inclusive start and an optional exclusive end.
    pub(super) time: (i64, Option<i64>),
    pub(super) from: u64,
    pub(super) after: Option<Key>,
    pub(super) limit: usize,
}

struct Kept {
    key: Key,
    offset: u64,
    timestamp: i64,
    stream: u32,
    line: String,
    metadata: Pairs,
    parsed: Pairs,
}

impl Kept {
    fn bytes(&self) -> usize {
        let pairs = self.metadata.iter().chain(&self.parsed);
        RECORD_BYTES + self.line.len() + pairs.map(|(n, v)| n.len() + v.len() + 2 * TEXT_BYTES).sum::<usize>()
    }
}

pub(super) struct Keeper {
    wanted: Wanted,
    pipeline: Arc<Pipeline>,
    /// Sorted by key only after truncation.
    kept: Vec<Kept>,
    /// The estimated encoded size of the records and all streams.
    bytes: usize,
    /// Records at or after this key are discarded.
    bound: Option<Key>,
    streams: Vec<Stream>,
    indexes: BTreeMap<Stream, u32>,
}

impl Keeper {
    pub(super) fn new(wanted: Wanted, pipeline: Pipeline) -> Self {
        let pipeline = Arc::new(pipeline);
        let (kept, streams, indexes) = (Vec::new(), Vec::new(), BTreeMap::new());
        Self { wanted, pipeline, kept, bytes: 0, bound: None, streams, indexes }
    }

    pub(super) fn order(&self) -> Order {
        self.wanted.order
    }

    /// Returns true if no record of a chunk that starts at `first` can be in the result.
    pub(super) fn is_beyond(&self, first: Key) -> bool {
        self.bound.is_some_and(|bound| first >= bound || mutant!(LateRecordsPassedOver))
    }

    pub(super) fn may_hold(&self, chunk: &Summary) -> bool {
        let (start, end) = self.wanted.time;
        chunk.max_timestamp >= start
            && end.is_none_or(|end| chunk.min_timestamp < end)
            && chunk.last_offset >= self.wanted.from
    }

    pub(super) fn pipeline(&self) -> &Pipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Collects the matching records of a chunk.
    pub(super) fn read(&mut self, chunk: &Chunk<'_>, pace: Paced<'_>) -> Result<Taken, QueryError> {
        let (start, end) = self.wanted.time;
        let mut rows = chunk.pick(&(start..=end.map_or(i64::MAX, |end| end - 1)))?;
        self.leave_known(chunk, &mut rows)?;
        let seen = rows.len() as u64;
        chunk.narrow(&self.pipeline, &mut rows)?;
        if chunk.judge(&self.pipeline, &mut rows)? {
            self.first(chunk, &mut rows)?;
        }
        Ok(Taken { seen, left: self.work(chunk, rows, pace)? })
    }

    /// Collects rows that passed the leading filters. Returns the rows that are still unprocessed.
    pub(super) fn work(
        &mut self,
        chunk: &Chunk<'_>,
        mut picked: Picked,
        pace: Paced<'_>,
    ) -> Result<Picked, QueryError> {
        if picked.is_empty() {
            return Ok(picked);
        }
        let rows = chunk.rows(&picked, Projection::ALL)?;
        let mut order: Vec<usize> = (0..rows.len()).collect();
        order.sort_unstable_by_key(|row| self.wanted.order.key(rows.timestamp(*row), rows.offset(*row)));
        let done = self.keep(&rows, &order, pace)?;
        let mut left = vec![false; order.len()];
        order[done..].iter().for_each(|row| left[*row] = true);
        let mut left = left.into_iter();
        picked.retain(|_| left.next().unwrap_or(false));
        Ok(picked)
    }

    /// Removes rows that an earlier request returned, that are below the start offset, or that are at or after the cutoff.
    fn leave_known(&self, chunk: &Chunk<'_>, rows: &mut Picked) -> Result<(), QueryError> {
        let Wanted { order, from, after, .. } = self.wanted;
        let is_free = after.is_none() && self.bound.is_none() && from <= chunk.span.first_offset;
        if is_free || rows.is_empty() {
            return Ok(());
        }
        let (times, offsets) = (chunk.read(chunk.records.timestamps())?, chunk.read(chunk.records.offsets())?);
        rows.retain(|row| {
            let key = order.key(times[row], offsets[row]);
            offsets[row] >= from && after.is_none_or(|after| key > after) && self.bound.is_none_or(|bound| key < bound)
        });
        Ok(())
    }

    /// Removes the rows past the limit before decoding them. Valid only if every row passes the whole pipeline.
    fn first(&mut self, chunk: &Chunk<'_>, rows: &mut Picked) -> Result<(), QueryError> {
        let Wanted { order, limit, .. } = self.wanted;
        if rows.len() <= limit {
            return Ok(());
        }
        let (times, offsets) = (chunk.read(chunk.records.timestamps())?, chunk.read(chunk.records.offsets())?);
        let mut keys: Vec<Key> = rows.iter().map(|row| order.key(times[row], offsets[row])).collect();
        let bound = *keys.select_nth_unstable(limit).1;
        rows.retain(|row| order.key(times[row], offsets[row]) < bound);
        self.leave_out(bound);
        Ok(())
    }

    /// Runs the remaining stages on the rows in `order` and collects those that pass. Returns the number of rows handled.
    ///
    /// # Errors
    /// `QueryError::Cancelled` if the scan was stopped. The collected records are then incomplete.
    fn keep(&mut self, rows: &Rows, order: &[usize], pace: Paced<'_>) -> Result<usize, QueryError> {
        let pipeline = Arc::clone(&self.pipeline);
        let mut indexes: Vec<Option<u32>> = vec![None; rows.streams().len()];
        let (mut bytes, mut count, mut done) = (0, 0, order.len());
        for (position, row) in order.iter().copied().enumerate() {
            let (timestamp, offset) = (rows.timestamp(row), rows.offset(row));
            let key = self.wanted.order.key(timestamp, offset);
            if bytes >= PARTIAL_BYTES || count >= self.wanted.limit {
                self.leave_out(key);
                break;
            }
            let at = rows.stream_indexes()[row] as usize;
            let metadata = rows.metadata(row);
            let kept = if pipeline.is_plain() {
                let stream = *indexes[at].get_or_insert_with(|| self.index(&rows.streams()[at]));
                let (line, metadata) = (rows.line(row).to_owned(), owned(metadata));
                Kept { key, offset, timestamp, stream, line, metadata, parsed: Vec::new() }
            } else {
                match pace() {
                    Pace::GoOn => {}
                    Pace::Pause => {
                        done = position;
                        break;
                    }
                    Pace::Stop => return Err(QueryError::Cancelled),
                }
                let metadata: Vec<(&str, &str)> = metadata.collect();
                let record = Record { timestamp, line: rows.line(row), labels: rows.stream(row), metadata: &metadata };
                let Some(Processed { line, fields }) = pipeline.run(&record) else { continue };
                let stream = match fields.stream() {
                    None => *indexes[at].get_or_insert_with(|| self.index(&rows.streams()[at])),
                    Some(labels) => self.index(&Stream { tenant: rows.streams()[at].tenant.clone(), labels }),
                };
                let (metadata, parsed) = (owned(fields.of(Origin::Metadata)), owned(fields.of(Origin::Parsed)));
                Kept { key, offset, timestamp, stream, line: line.into_owned(), metadata, parsed }
            };
            bytes += kept.bytes();
            count += 1;
            self.kept.push(kept);
        }
        self.bytes += bytes;
        // Avoid sorting after every chunk, because a head may have thousands of single-record batches.
        if self.bound.is_some() || self.kept.len() > self.wanted.limit || self.bytes >= PARTIAL_BYTES {
            self.cut();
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

    fn leave_out(&mut self, key: Key) {
        self.bound = Some(self.bound.map_or(key, |bound| bound.min(key)));
    }

    /// Sorts the records and drops those past the limit, the message size or the existing cutoff.
    fn cut(&mut self) {
        self.kept.sort_by_key(|kept| kept.key);
        let mut bytes = 0;
        let mut sent = vec![false; self.streams.len()];
        let past = self.kept.iter().enumerate().position(|(at, kept)| {
            let past =
                at >= self.wanted.limit || bytes >= PARTIAL_BYTES || self.bound.is_some_and(|bound| kept.key >= bound);
            bytes += kept.bytes();
            if !std::mem::replace(&mut sent[kept.stream as usize], true) {
                bytes += stream_bytes(&self.streams[kept.stream as usize]);
            }
            past
        });
        if let Some(past) = past {
            self.leave_out(self.kept[past].key);
            self.bytes -= self.kept.drain(past..).map(|kept| kept.bytes()).sum::<usize>();
        }
    }

    /// Returns the collected records. `end` is the shard's end offset (exclusive).
    pub(super) fn finish(mut self, end: u64) -> FoundRecords {
        self.kept.sort_by_key(|kept| kept.key);
        let next = match self.bound {
            Some((_, offset)) if self.wanted.order == Order::Offset => offset,
            Some(_) | None => end.max(self.wanted.from),
        };
        let mut found = FoundRecords { complete: self.bound.is_none(), next, ..FoundRecords::default() };
        let mut indexes: Vec<Option<u32>> = vec![None; self.streams.len()];
        for kept in self.kept {
            let stream = *indexes[kept.stream as usize].get_or_insert_with(|| {
                let stream = &self.streams[kept.stream as usize];
                found.streams.push(FoundStream { tenant: stream.tenant.to_string(), labels: pairs(&stream.labels) });
                u32::try_from(found.streams.len() - 1).expect("there are no more streams than records")
            });
            let Kept { offset, timestamp, line, metadata, parsed, .. } = kept;
            found.records.push(FoundRecord { stream, offset, timestamp, line, metadata, parsed });
        }
        found
    }
}

fn owned<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Pairs {
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn stream_bytes(stream: &Stream) -> usize {
    let labels: usize = stream.labels.iter().map(|(n, v)| n.len() + v.len() + 2 * TEXT_BYTES).sum();
    RECORD_BYTES + stream.tenant.len() + labels
}
