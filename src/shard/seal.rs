//! Encodes a shard's in-memory records (the head) as the blocks of a segment.
//!
//! A job is immutable and self-contained, so it can run on any thread. It sorts the records, encodes blocks, and verifies them by decoding
//! them and comparing with the applied records. The Raft log may be trimmed only after that. The caller does all file I/O, one block at a
//! time.
//!
//! Batches are decompressed whole, and at most `SEAL_RAW_BYTES_MAX` bytes of records are kept at a time. A larger head takes several
//! passes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::entry::{RaftPosition, SegmentMeta, ShardSnapshot, TierEntry};
use millpond_base::id::{ClusterVersion, Offset, RaftIndex, ShardId};
use millpond_base::limits::SEAL_RAW_BYTES_MAX;
use millpond_base::mutant;
use millpond_block::BlockFormat;
use millpond_block::l1::{BlockEncoder, SealedBlockReader};
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};

use super::keys::IdempotencyKeyList;
use super::streams::ActiveStreams;
use super::{HeadView, ShardError};

/// Returns the format in which seals and compactions encode blocks at this cluster version.
///
/// Each node passes the version that it has applied, which may lag but is never ahead of the cluster's. Replicas may therefore encode one
/// segment in different formats. Its record digest is the same in all of them.
pub fn block_format(version: ClusterVersion) -> BlockFormat {
    if version >= ClusterVersion::FIELD_FILTERS { BlockFormat::V4 } else { BlockFormat::V3 }
}

/// The in-memory records that a seal command writes to a segment, and the shard's state at that Raft entry for the snapshot.
#[derive(Clone, Debug)]
pub struct SealJob {
    pub(super) hold: RaftIndex,
    pub(super) compaction: Option<(Offset, Offset)>,
    pub(super) shard: ShardId,
    pub(super) position: RaftPosition,
    pub(super) first_offset: Offset,
    pub(super) next_offset: Offset,
    pub(super) time: u64,
    pub(super) keys: IdempotencyKeyList,
    pub(super) streams: ActiveStreams,
    pub(super) tier: Arc<Vec<TierEntry>>,
    pub(super) fence: RaftIndex,
    pub(super) batches: HeadView,
}

/// One encoded block of a segment.
#[derive(Clone, Debug)]
pub struct SealedBlock {
    /// The block's encoded bytes, which [`SealedBlockReader`] reads.
    pub bytes: Bytes,
    pub summary: RecordsSummary,
    /// The block's distinct streams, sorted.
    pub streams: Vec<Stream>,
}

/// The record hash and summary of a new segment whose blocks decoded to the expected records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifiedSegmentSummary {
    /// The sum of the hashes of all records. It is the same on every replica.
    pub digest: u128,
    /// The combined summary of all blocks.
    pub summary: RecordsSummary,
}

/// A reference to a record in the head, with the timestamp to sort by.
#[derive(Clone, Copy)]
struct HeadRowRef {
    timestamp: i64,
    batch: u32,
    row: u32,
}

impl SealJob {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the Raft index and term of the seal command, which is the last entry that the job covers.
    pub fn position(&self) -> RaftPosition {
        self.position
    }

    /// Returns the lowest offset that retention had not dropped at the seal.
    pub fn first_offset(&self) -> Offset {
        self.first_offset
    }

    /// Returns the lowest offset that was neither dropped nor in the tier at the seal.
    pub fn first_local(&self) -> Offset {
        super::tier::first_local(&self.tier, self.first_offset)
    }

    /// Returns the last entry that all responsive replicas had when the seal was proposed.
    pub fn hold(&self) -> RaftIndex {
        self.hold
    }

    /// Returns the first and last offset of the older segments to compact.
    pub fn compaction(&self) -> Option<(Offset, Offset)> {
        self.compaction
    }

    /// Returns the first and last offset of the sealed records. `None` means that there are none and no segment is written.
    pub fn offsets(&self) -> Option<(Offset, Offset)> {
        let last = Offset(self.next_offset.0.checked_sub(1)?);
        Some((self.batches.iter().next()?.base(), last))
    }

    pub fn batches(&self) -> &HeadView {
        &self.batches
    }

    /// Returns the shard's snapshot as of the seal command's Raft entry. `segments` must list all earlier segments and the one that this
    /// job wrote. Segments that were dropped or tiered by that entry are left out.
    pub fn snapshot(&self, mut segments: Vec<SegmentMeta>) -> ShardSnapshot {
        segments.retain(|segment| segment.to >= self.first_local());
        ShardSnapshot {
            shard: self.shard,
            position: self.position,
            first_offset: self.first_offset,
            next_offset: self.next_offset,
            time: self.time,
            segments,
            bundles: Vec::new(),
            tier: self.tier.to_vec(),
            fence: self.fence,
            keys: if mutant!(KeysNotInSnapshot) { Vec::new() } else { self.keys.encode() },
            streams: self.streams.encode(),
        }
    }

    /// Encodes and verifies the blocks, and passes each to `write`. Returns `None` if there are no records. The output must not be
    /// registered unless this returns `Ok`. Blocking.
    pub fn encode<E: From<ShardError>>(
        &self,
        format: BlockFormat,
        write: impl FnMut(SealedBlock) -> Result<(), E>,
    ) -> Result<Option<VerifiedSegmentSummary>, E> {
        self.encode_in_sets(format, SEAL_RAW_BYTES_MAX as u64, write)
    }

    pub(super) fn encode_in_sets<E: From<ShardError>>(
        &self,
        format: BlockFormat,
        set_bytes: u64,
        mut write: impl FnMut(SealedBlock) -> Result<(), E>,
    ) -> Result<Option<VerifiedSegmentSummary>, E> {
        let batches: Vec<_> = self.batches.iter().collect();
        if batches.is_empty() {
            return Ok(None);
        }
        let mut sorted = self.sort()?;
        let mut applied = RecordSetDigest::default();
        let mut sealed = RecordSetDigest::default();
        let mut encoder = BlockEncoder::new(format);
        let mut summary: Option<RecordsSummary> = None;
        for set in sorted.sets(set_bytes) {
            let kept = self.decompress(&mut sorted, &set, (set.start == 0).then_some(&mut applied))?;
            let mut stream = sorted.stream_at(set.start);
            for at in set.clone() {
                if at == sorted.ends[stream] {
                    stream = sorted.stream_at(at);
                }
                let row_ref = sorted.row_refs[at];
                let (rows, row) = (&kept[row_ref.batch as usize], row_ref.row as usize);
                let metadata = rows.metadata_bytes(row);
                let stream = &sorted.streams[stream];
                encoder.push(stream, rows.offset(row), row_ref.timestamp, rows.line(row).as_bytes(), metadata);
                if encoder.is_full() || at + 1 == set.end {
                    let block = verify_block(self.shard, encoder.finish(), &mut sealed)?;
                    summary = Some(summary.map_or(block.summary, |all| join_summaries(all, block.summary)));
                    write(block)?;
                }
            }
        }
        let summary = summary.expect("every batch has a record");
        if applied != sealed || Some((Offset(summary.first_offset), Offset(summary.last_offset))) != self.offsets() {
            return Err(E::from(ShardError::VerificationFailed {
                shard: self.shard,
                rows: applied.rows,
                expected: applied.sum,
                found_rows: sealed.rows,
                found: sealed.sum,
            }));
        }
        Ok(Some(VerifiedSegmentSummary { digest: sealed.sum, summary }))
    }

    /// Returns the order-independent hash of the records to be sealed, which [`SealJob::encode`] verifies its blocks against.
    pub fn digest(&self) -> Result<u128, ShardError> {
        let mut applied = RecordSetDigest::default();
        for batch in self.batches.iter() {
            let rows = batch.rows(ColumnProjection::ALL).map_err(|source| self.damaged(batch.base(), source))?;
            applied.add(rows.digest(), rows.len() as u64);
        }
        Ok(applied.sum)
    }

    fn damaged(&self, offset: Offset, source: millpond_block::BlockError) -> ShardError {
        ShardError::Damaged { shard: self.shard, offset, source }
    }

    fn sort(&self) -> Result<SortedRows, ShardError> {
        let mut ranks: BTreeMap<&Stream, usize> = BTreeMap::new();
        for batch in self.batches.iter() {
            ranks.extend(batch.streams().iter().map(|stream| (stream, 0)));
        }
        for (rank, (_, slot)) in ranks.iter_mut().enumerate() {
            *slot = rank;
        }
        let mut by_stream: Vec<Vec<HeadRowRef>> = vec![Vec::new(); ranks.len()];
        let mut costs = Vec::new();
        let mut starts = Vec::new();
        let mut total = 0;
        for (number, batch) in self.batches.iter().enumerate() {
            let rows = batch.rows(ColumnProjection::default()).map_err(|source| self.damaged(batch.base(), source))?;
            let local: Vec<usize> = rows.streams().iter().map(|stream| ranks[stream]).collect();
            let number = u32::try_from(number).expect("a head has fewer than 2^32 batches");
            for (row, stream) in (0_u32..).zip(rows.stream_indexes()) {
                let row_ref = HeadRowRef { timestamp: rows.timestamp(row as usize), batch: number, row };
                by_stream[local[*stream as usize]].push(row_ref);
            }
            costs.push(batch.summary().raw_bytes / rows.len() as u64);
            starts.push(total);
            total += rows.len();
        }
        let mut row_refs = Vec::with_capacity(total);
        let mut ends = Vec::with_capacity(by_stream.len());
        for mut stream in by_stream {
            // The sort is stable, so equal timestamps stay in offset order. Sorted input takes one pass.
            stream.sort_by_key(|row_ref| row_ref.timestamp);
            row_refs.append(&mut stream);
            ends.push(row_refs.len());
        }
        assert_eq!(row_refs.len(), total, "sorting the head changed the number of records");
        let mut ranked = vec![0; total];
        for (at, row_ref) in row_refs.iter().enumerate() {
            ranked[starts[row_ref.batch as usize] + row_ref.row as usize] = at;
        }
        let streams = ranks.into_keys().cloned().collect();
        Ok(SortedRows { streams, row_refs, ends, ranked, starts, costs })
    }

    /// Decompresses the batches and keeps the rows whose sorted position is in `set`. Updates `sorted` to refer to the kept rows.
    fn decompress(
        &self,
        sorted: &mut SortedRows,
        set: &std::ops::Range<usize>,
        mut applied: Option<&mut RecordSetDigest>,
    ) -> Result<Vec<DecodedRows>, ShardError> {
        let mut kept = Vec::with_capacity(sorted.starts.len());
        for (batch, start) in self.batches.iter().zip(&sorted.starts) {
            let rows = batch.rows(ColumnProjection::ALL).map_err(|source| self.damaged(batch.base(), source))?;
            if let Some(applied) = &mut applied {
                applied.add(rows.digest(), rows.len() as u64);
            }
            let ranked = &sorted.ranked[*start..*start + rows.len()];
            if ranked.iter().all(|at| set.contains(at)) {
                kept.push(rows);
                continue;
            }
            let mut picked = Vec::new();
            for (row, at) in ranked.iter().enumerate().filter(|(_, at)| set.contains(at)) {
                sorted.row_refs[*at].row = u32::try_from(picked.len()).expect("a batch has fewer than 2^32 rows");
                picked.push(row);
            }
            kept.push(rows.pick(&picked));
        }
        Ok(kept)
    }
}

/// Decodes a sealed block and adds its records to the digest `sealed`.
pub(super) fn verify_block(
    shard: ShardId,
    bytes: Bytes,
    sealed: &mut RecordSetDigest,
) -> Result<SealedBlock, ShardError> {
    let unreadable = |source| ShardError::Unreadable { shard, source };
    let block = SealedBlockReader::open(bytes.clone()).map_err(unreadable)?;
    sealed.add(block.digest().map_err(unreadable)?, block.summary().rows);
    Ok(SealedBlock { bytes, summary: block.summary(), streams: block.streams().to_vec() })
}

/// Fails unless blocks with this combined summary span exactly `offsets`. The segment's file name is derived from the summary.
pub(super) fn check_span(
    shard: ShardId,
    summary: Option<RecordsSummary>,
    offsets: (Offset, Offset),
) -> Result<(), ShardError> {
    if summary.is_some_and(|summary| (Offset(summary.first_offset), Offset(summary.last_offset)) == offsets) {
        return Ok(());
    }
    Err(ShardError::Unreadable { shard, source: millpond_block::BlockError::Malformed { part: "offsets" } })
}

/// References to the records being sealed, sorted by stream, timestamp and offset.
struct SortedRows {
    streams: Vec<Stream>,
    row_refs: Vec<HeadRowRef>,
    /// For each stream, the end of its rows in `row_refs`.
    ends: Vec<usize>,
    /// For each row, in batch order, its position in `row_refs`.
    ranked: Vec<usize>,
    /// For each batch, the start of its rows in `ranked`.
    starts: Vec<usize>,
    /// For each batch, the average raw bytes per row.
    costs: Vec<u64>,
}

impl SortedRows {
    fn stream_at(&self, at: usize) -> usize {
        self.ends.partition_point(|end| *end <= at)
    }

    /// Splits the sorted rows into ranges of about `set_bytes` uncompressed bytes. Encoding one range at a time bounds the memory use.
    fn sets(&self, set_bytes: u64) -> Vec<std::ops::Range<usize>> {
        let mut sets = Vec::new();
        let (mut start, mut bytes) = (0, 0);
        for (at, row_ref) in self.row_refs.iter().enumerate() {
            bytes += self.costs[row_ref.batch as usize];
            if bytes >= set_bytes {
                sets.push(start..at + 1);
                (start, bytes) = (at + 1, 0);
            }
        }
        if start < self.row_refs.len() {
            sets.push(start..self.row_refs.len());
        }
        sets
    }
}

/// A hash of a set of records that does not depend on their order. It is a sum, so a duplicate record counts twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordSetDigest {
    pub(super) sum: u128,
    pub(super) rows: u64,
}

impl RecordSetDigest {
    fn add(&mut self, sum: u128, rows: u64) {
        self.sum = self.sum.wrapping_add(sum);
        self.rows += rows;
    }
}

pub(super) fn join_summaries(a: RecordsSummary, b: RecordsSummary) -> RecordsSummary {
    RecordsSummary {
        first_offset: a.first_offset.min(b.first_offset),
        last_offset: a.last_offset.max(b.last_offset),
        rows: a.rows + b.rows,
        min_timestamp: a.min_timestamp.min(b.min_timestamp),
        max_timestamp: a.max_timestamp.max(b.max_timestamp),
        raw_bytes: a.raw_bytes + b.raw_bytes,
    }
}
