//! Builds a segment from blocks that the leader encoded. All blocks are verified before any is written.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::id::{Offset, ShardId};
use millpond_core::shard::{SealedBlock, verify_fetched};
use millpond_core::storage::disk::Disk;
use millpond_core::storage::segment::{Segment, SegmentWriter};
use millpond_core::storage::segment_list::SegmentHandle;

use super::{StateMachine, StateMachineError};

impl StateMachine {
    /// Returns the shard's durable segment with this first and last offset, unless it is in a bundle.
    pub fn segment(&self, offsets: (Offset, Offset)) -> Option<Arc<SegmentHandle>> {
        let Self::Shard(state_machine) = self else { return None };
        let entry = state_machine.segments.entry_at(offsets.0)?;
        entry.as_segment().filter(|segment| segment.meta().offsets() == offsets).cloned()
    }
}

/// Verifies the blocks against `offsets` and `digest`, then writes them as a segment. Blocking.
pub fn write_leader_segment(
    disk: &dyn Disk,
    shard: ShardId,
    offsets: (Offset, Offset),
    digest: u128,
    blocks: Vec<Bytes>,
) -> Result<Arc<Segment>, StateMachineError> {
    let blocks = verify_fetched(shard, offsets, digest, blocks)?;
    let mut writer = SegmentWriter::create(disk, shard, offsets.0)?;
    for SealedBlock { bytes, summary, streams } in blocks {
        writer.push(&bytes, summary, &streams)?;
    }
    let meta = writer.finish(digest)?;
    Ok(Arc::new(Segment::open(disk, shard, &meta)?))
}
