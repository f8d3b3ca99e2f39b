//! Looks up the input segments of a compaction and writes its output.

use std::sync::Arc;

use millpond_core::block::BlockFormat;
use millpond_core::id::{Offset, ShardId};
use millpond_core::shard::{self, SealedBlock};
use millpond_core::storage::disk::Disk;
use millpond_core::storage::segment::{self, Segment, SegmentWriter};
use millpond_core::storage::segment_list::SegmentHandle;

use super::seal::SealInput;
use super::{StateMachine, StateMachineError};

impl StateMachine {
    /// Excludes the segment that contains `offset` from compaction until it is repaired.
    pub fn mark_unreadable(&mut self, offset: Offset) {
        let Self::Shard(state_machine) = self else { return };
        state_machine.unreadable.extend(state_machine.segments.entry_at(offset).map(|entry| entry.meta().from));
    }

    /// Returns the segments that a seal compacts. Returns `None` if it requests no compaction, or if its range does not match two or more
    /// whole segments outside of bundles.
    pub fn compaction_inputs(&self, work: &SealInput) -> Option<Vec<Arc<SegmentHandle>>> {
        let (Self::Shard(state_machine), SealInput::Shard(job)) = (self, work) else { return None };
        let within = state_machine.segments.covering(job.compaction()?).filter(|within| within.len() > 1)?;
        state_machine.segments[within].iter().map(|entry| entry.as_segment().cloned()).collect()
    }
}

/// Writes the records of several segments to a new one and verifies it. The inputs are not changed. Blocking.
///
/// # Errors
/// Fails on a disk or verification error, and removes the unfinished file.
pub fn compact(
    disk: &Arc<dyn Disk>,
    shard: ShardId,
    format: BlockFormat,
    segments: &[Arc<Segment>],
) -> Result<Arc<Segment>, StateMachineError> {
    let of: Vec<_> = segments.iter().map(|segment| (*segment.meta(), segment.blocks().len())).collect();
    let from = of.first().map_or(Offset(0), |(first, _)| first.from);
    let mut writer = SegmentWriter::create(&**disk, shard, from)?;
    let read = |segment: usize, block: usize| segments[segment].read(block).map_err(StateMachineError::from);
    let merged = shard::compact(shard, format, &of, read, |SealedBlock { bytes, summary, streams }| {
        writer.push(&bytes, summary, &streams).map_err(StateMachineError::from)
    });
    let merged = merged.and_then(|proof| {
        let meta = writer.finish(proof.digest)?;
        Ok(Arc::new(Segment::open(&**disk, shard, &meta)?))
    });
    if merged.is_err() {
        segment::remove_unfinished(&**disk, shard, from)?;
    }
    merged
}
