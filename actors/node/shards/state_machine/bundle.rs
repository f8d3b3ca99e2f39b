//! Chooses the segments of the next bundle, reads what its index needs from them, and registers it.

use std::ops::Range;
use std::sync::Arc;

use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::long_ids;
use millpond_core::compaction::CompactionPolicy;
use millpond_core::entry::{BundleMeta, SegmentMeta};
use millpond_core::id::{Offset, ShardId};
use millpond_core::query::ShardView;
use millpond_core::record::Stream;
use millpond_core::shard::ShardError;
use millpond_core::storage::segment::Segment;
use millpond_core::storage::segment_list::{ListEntry, SegmentHandle};

use super::{StateMachine, StateMachineError};

/// Returns the oldest segments of a view that are ready to be bundled, among those that `is_allowed` accepts.
pub fn next_bundle(
    view: &ShardView,
    policy: &CompactionPolicy,
    is_allowed: impl Fn(&SegmentMeta) -> bool,
) -> Option<Vec<Arc<SegmentHandle>>> {
    let tiered = view.segments.iter().take_while(|entry| entry.tiered().is_some()).last();
    let first = tiered.map_or(view.first, |last| Offset(last.meta().to.0 + 1));
    let is_candidate =
        |entry: &ListEntry| entry.as_segment().is_some() && entry.meta().from >= first && is_allowed(entry.meta());
    let mut later: usize = view.segments.iter().map(ListEntry::segment_count).sum();
    view.segments.chunk_by(|a, b| is_candidate(a) && is_candidate(b)).find_map(|run| {
        later -= run.iter().map(ListEntry::segment_count).sum::<usize>();
        let metas: Vec<SegmentMeta> =
            run.iter().filter(|entry| is_candidate(entry)).map(|entry| *entry.meta()).collect();
        run[policy.next_bundle(&metas, later)?].iter().map(|entry| entry.as_segment().cloned()).collect()
    })
}

/// What a bundle indexes about some blocks of a segment.
#[derive(Debug, Default)]
pub struct IndexedBlocks {
    pub streams: Vec<Stream>,
    /// The keys of the long IDs.
    pub keys: Vec<u64>,
}

/// Verifies and decodes blocks of a segment, and returns their streams and ID keys. Blocking.
pub fn index_blocks(
    shard: ShardId,
    segment: &Segment,
    blocks: Range<usize>,
) -> Result<IndexedBlocks, StateMachineError> {
    let mut found = IndexedBlocks::default();
    for block in blocks {
        let keys = SealedBlockReader::open(segment.read(block)?)
            .and_then(|block| long_ids::append_block_keys(&block, &mut found.keys));
        keys.map_err(|source| ShardError::Unreadable { shard, source })?;
        found.streams.extend(segment.streams_of(block).cloned());
    }
    found.keys.sort_unstable();
    found.keys.dedup();
    Ok(found)
}

impl StateMachine {
    /// Lists a bundle instead of its segments, and returns true on success. The list must still have these very handles: otherwise a
    /// compaction or repair has changed the files, or a restart has deleted the bundle's. None of the segments may be dropped or
    /// tiered, because a running seal may be deleting them.
    pub fn add_bundle(&mut self, bundle: BundleMeta, segments: &[Arc<SegmentHandle>]) -> bool {
        let Self::Shard(state_machine) = self else { return false };
        let Some(within) = state_machine.segments.covering(bundle.span.offsets()) else { return false };
        let listed = state_machine.segments[within.clone()].iter().map(|entry| entry.as_segment().map(Arc::as_ptr));
        if bundle.span.from < state_machine.shard.first_local()
            || !listed.eq(segments.iter().map(|segment| Some(Arc::as_ptr(segment))))
        {
            return false;
        }
        state_machine.segments.splice(within, [ListEntry::Bundle(state_machine.opener.bundle(bundle))]);
        true
    }
}
