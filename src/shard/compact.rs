//! Compaction of adjacent segments, as a k-way merge.
//!
//! Each input is already sorted by stream, time and offset, so only one block per segment is in memory. Lines stay split into templates and
//! values. Lines without a template, and lines that an older build split differently, are split again. The output is verified by decoding
//! it: its digest must equal the sum of the input digests in the manifest. The caller does all file I/O, one block at a time.

use std::ops::Range;

use bytes::Bytes;
use millpond_base::entry::SegmentMeta;
use millpond_base::id::ShardId;
use millpond_block::BlockFormat;
use millpond_block::l1::{BlockEncoder, SealedBlockReader, TokenizedRows};
use millpond_block::rows::{RecordsSummary, Stream};

use super::ShardError;
use super::seal::{RecordSetDigest, SealedBlock, VerifiedSegmentSummary, check_span, join_summaries, verify_block};

/// The sort order within a segment: stream, timestamp, offset.
type RecordSortKey<'r> = (&'r Stream, i64, u64);

/// Compacts segments, each given with its number of blocks. `read` returns a block by segment and block index, and `write` receives the
/// output blocks. No block is copied, so all of them have `format`, whatever the formats of the inputs. The output must not be registered
/// unless this returns `Ok`. Blocking.
///
/// # Errors
/// Fails if `read` or `write` fails, a block cannot be decoded, or the output does not match the inputs.
///
/// # Panics
/// Panics if the segments are not adjacent and in order.
pub fn compact<E: From<ShardError>>(
    shard: ShardId,
    format: BlockFormat,
    segments: &[(SegmentMeta, usize)],
    mut read: impl FnMut(usize, usize) -> Result<Bytes, E>,
    mut write: impl FnMut(SealedBlock) -> Result<(), E>,
) -> Result<VerifiedSegmentSummary, E> {
    let expected = SegmentMeta::joined(segments.iter().map(|(meta, _)| meta))
        .expect("compaction inputs must be adjacent and in order");
    let mut open = |segment: usize, block: usize| -> Result<TokenizedRows, E> {
        let rows = SealedBlockReader::open(read(segment, block)?).and_then(|block| block.tokenized_rows());
        Ok(rows.map_err(|source| ShardError::Unreadable { shard, source })?)
    };
    let mut cursors = Vec::with_capacity(segments.len());
    for (segment, (_, blocks)) in segments.iter().enumerate() {
        if *blocks > 0 {
            cursors.push(SegmentMergeCursor { segment, blocks: 1..*blocks, block: open(segment, 0)?, row: 0 });
        }
    }
    let (mut sealed, mut summary) = (RecordSetDigest::default(), None::<RecordsSummary>);
    let mut end_block = |encoder: &mut BlockEncoder| -> Result<(), E> {
        let block = verify_block(shard, encoder.finish(), &mut sealed)?;
        summary = Some(summary.map_or(block.summary, |all| join_summaries(all, block.summary)));
        write(block)
    };
    let (mut encoder, mut last) = (BlockEncoder::new(format), None::<Stream>);
    while let Some((at, run)) = next_run(&cursors) {
        let cursor = &mut cursors[at];
        // Reuse one label set for a stream across all inputs, because comparing it with itself is cheap.
        let stream =
            last.take().filter(|last| last == cursor.sort_key().0).unwrap_or_else(|| cursor.sort_key().0.clone());
        for row in run.clone() {
            encoder.push_tokenized(&stream, &cursor.block, row);
            if encoder.is_full() {
                end_block(&mut encoder)?;
            }
        }
        last = Some(stream);
        if !cursor.advance_to(run.end, &mut open)? {
            cursors.swap_remove(at);
        }
    }
    if !encoder.is_empty() {
        end_block(&mut encoder)?;
    }
    let rows = expected.to.0 - expected.from.0 + 1;
    match summary {
        Some(summary) if (sealed.sum, sealed.rows) == (expected.digest, rows) => {
            check_span(shard, Some(summary), expected.offsets())?;
            Ok(VerifiedSegmentSummary { digest: sealed.sum, summary })
        }
        Some(_) | None => Err(E::from(ShardError::VerificationFailed {
            shard,
            rows,
            expected: expected.digest,
            found_rows: sealed.rows,
            found: sealed.sum,
        })),
    }
}

/// The position in one input segment. It always points at a record.
struct SegmentMergeCursor {
    segment: usize,
    /// The blocks not yet read.
    blocks: Range<usize>,
    block: TokenizedRows,
    row: usize,
}

impl SegmentMergeCursor {
    /// Moves to `row`, or to the next block if this one is exhausted. Returns false at the end of the segment. Blocks are never empty.
    fn advance_to<E>(
        &mut self,
        row: usize,
        open: &mut impl FnMut(usize, usize) -> Result<TokenizedRows, E>,
    ) -> Result<bool, E> {
        self.row = row;
        if self.row == self.block.rows().len() {
            let Some(block) = self.blocks.next() else { return Ok(false) };
            (self.block, self.row) = (open(self.segment, block)?, 0);
        }
        Ok(true)
    }

    fn sort_key(&self) -> RecordSortKey<'_> {
        let stream = &self.block.rows().streams()[self.block.rows().stream_indexes()[self.row] as usize];
        (stream, self.block.rows().timestamp(self.row), self.block.rows().offset(self.row))
    }

    /// Returns the current row and the following rows of the same stream that sort before `until`.
    fn run(&self, until: Option<RecordSortKey<'_>>) -> Range<usize> {
        let (indexes, (stream, ..)) = (self.block.rows().stream_indexes(), self.sort_key());
        let bound = until.filter(|until| until.0 == stream).map(|(_, time, offset)| (time, offset));
        let within = |row: &usize| {
            let key = (self.block.rows().timestamp(*row), self.block.rows().offset(*row));
            indexes[*row] == indexes[self.row] && bound.is_none_or(|bound| key < bound)
        };
        let next = self.row + 1;
        self.row..next + (next..self.block.rows().len()).take_while(within).count()
    }
}

/// Returns the cursor with the smallest record, and its rows that sort before those of all other cursors.
fn next_run(cursors: &[SegmentMergeCursor]) -> Option<(usize, Range<usize>)> {
    let (at, _) = cursors.iter().enumerate().min_by_key(|(_, cursor)| cursor.sort_key())?;
    let others = cursors.iter().enumerate().filter(|(other, _)| *other != at);
    Some((at, cursors[at].run(others.map(|(_, cursor)| cursor.sort_key()).min())))
}
