//! Merging: what sealed segments become that follow one on the other. Their blocks are in the order of stream, time and
//! offset already, so the records of all come in that order by always taking the least; of each segment one block is in
//! memory. Its lines go on as templates and values. Those without a template, and those that an older build cut otherwise, are cut again.
//! What comes out is proven by decoding: its records must add up to the digests that the manifest names.
//! It does not know files: blocks come from the caller and go to it, one by one.

use std::ops::Range;

use bytes::Bytes;

use super::ShardError;
use super::seal::{Digest, Proof, SealedBlock, check_span, join, prove};
use crate::block::l1::{CutRows, Encoder, L1};
use crate::block::rows::{Stream, Summary};
use crate::entry::SegmentMeta;
use crate::id::ShardId;

/// Where a record stands in a segment.
type SortKey<'r> = (&'r Stream, i64, u64);

/// Merges segments, each with the number of its blocks. `read` gives a block by the numbers of segment and block, `write`
/// takes those of the merged one. Blocking. Until it returned `Ok` nothing that was written may be registered.
///
/// # Errors
/// What `read` and `write` say; `ShardError` where a block does not decode, or the records are not those of the segments.
///
/// # Panics
/// Where the segments do not follow one on the other.
pub fn merge<E: From<ShardError>>(
    shard: ShardId,
    segments: &[(SegmentMeta, usize)],
    mut read: impl FnMut(usize, usize) -> Result<Bytes, E>,
    mut write: impl FnMut(SealedBlock) -> Result<(), E>,
) -> Result<Proof, E> {
    let expected = SegmentMeta::joined(segments.iter().map(|(meta, _)| meta)).expect("neighbours, in order");
    let mut open = |segment: usize, block: usize| -> Result<CutRows, E> {
        let rows = L1::open(read(segment, block)?).and_then(|block| block.cut_rows());
        Ok(rows.map_err(|source| ShardError::Unreadable { shard, source })?)
    };
    let mut cursors = Vec::with_capacity(segments.len());
    for (segment, (_, blocks)) in segments.iter().enumerate() {
        if *blocks > 0 {
            cursors.push(Cursor { segment, blocks: 1..*blocks, block: open(segment, 0)?, row: 0 });
        }
    }
    let (mut sealed, mut summary) = (Digest::default(), None::<Summary>);
    let mut end_block = |encoder: &mut Encoder| -> Result<(), E> {
        let block = prove(shard, encoder.finish(), &mut sealed)?;
        summary = Some(summary.map_or(block.summary, |all| join(all, block.summary)));
        write(block)
    };
    let (mut encoder, mut last) = (Encoder::new(), None::<Stream>);
    while let Some((at, run)) = next_run(&cursors) {
        let cursor = &mut cursors[at];
        // One copy of the labels for all their records, wherever they come from: to compare it with itself is cheap.
        let stream = last.take().filter(|last| last == cursor.place().0).unwrap_or_else(|| cursor.place().0.clone());
        for row in run.clone() {
            encoder.push_cut(&stream, &cursor.block, row);
            if encoder.is_full() {
                end_block(&mut encoder)?;
            }
        }
        last = Some(stream);
        if !cursor.pass(run.end, &mut open)? {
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
            Ok(Proof { digest: sealed.sum, summary })
        }
        Some(_) | None => Err(E::from(ShardError::Unproven {
            shard,
            rows,
            expected: expected.digest,
            found_rows: sealed.rows,
            found: sealed.sum,
        })),
    }
}

/// The records of one segment that were not taken yet; there is at least one.
struct Cursor {
    segment: usize,
    /// Blocks that were not read yet.
    blocks: Range<usize>,
    block: CutRows,
    row: usize,
}

impl Cursor {
    /// Goes on at a row; whether there is one, there or in the next block, of which each has rows.
    fn pass<E>(&mut self, row: usize, open: &mut impl FnMut(usize, usize) -> Result<CutRows, E>) -> Result<bool, E> {
        self.row = row;
        if self.row == self.block.rows().len() {
            let Some(block) = self.blocks.next() else { return Ok(false) };
            (self.block, self.row) = (open(self.segment, block)?, 0);
        }
        Ok(true)
    }

    fn place(&self) -> SortKey<'_> {
        let stream = &self.block.rows().streams()[self.block.rows().stream_indexes()[self.row] as usize];
        (stream, self.block.rows().timestamp(self.row), self.block.rows().offset(self.row))
    }

    /// The row at hand, and those of its stream behind it that come before a place.
    fn run(&self, until: Option<SortKey<'_>>) -> Range<usize> {
        let (indexes, (stream, ..)) = (self.block.rows().stream_indexes(), self.place());
        let bound = until.filter(|until| until.0 == stream).map(|(_, time, offset)| (time, offset));
        let within = |row: &usize| {
            let place = (self.block.rows().timestamp(*row), self.block.rows().offset(*row));
            indexes[*row] == indexes[self.row] && bound.is_none_or(|bound| place < bound)
        };
        let next = self.row + 1;
        self.row..next + (next..self.block.rows().len()).take_while(within).count()
    }
}

/// The cursor that holds the least record, and its rows that come before those of all others.
fn next_run(cursors: &[Cursor]) -> Option<(usize, Range<usize>)> {
    let (at, _) = cursors.iter().enumerate().min_by_key(|(_, cursor)| cursor.place())?;
    let others = cursors.iter().enumerate().filter(|(other, _)| *other != at);
    Some((at, cursors[at].run(others.map(|(_, cursor)| cursor.place()).min())))
}
