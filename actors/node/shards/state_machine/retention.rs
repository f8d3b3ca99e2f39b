//! Removes the segments that retention expired from a shard's segment list, and counts them.

use millpond_core::entry::SegmentMeta;
use millpond_core::id::Offset;
use millpond_core::storage::segment_list::ListEntry;

use super::{ShardStateMachine, StateMachine};

/// Totals of the segments that retention removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedSegments {
    pub segments: u64,
    /// Total file size.
    pub bytes: u64,
}

impl StateMachine {
    /// Returns the lowest offset that retention has not dropped.
    pub fn first_offset(&self) -> Offset {
        match self {
            Self::Shard(state_machine) => state_machine.shard.first_offset(),
            Self::Metadata(_) => Offset(0),
        }
    }

    /// Returns the stamp of the newest applied entry, in milliseconds. The metadata group has none.
    pub fn shard_time(&self) -> Option<u64> {
        if let Self::Shard(state_machine) = self { Some(state_machine.shard.shard_time()) } else { None }
    }

    /// Returns the offset below which every listed file has expired or is in the tier.
    pub fn first_needed(&self) -> Offset {
        let Self::Shard(ShardStateMachine { shard, segments, .. }) = self else { return Offset(0) };
        let obsolete = segments.iter().map(ListEntry::meta).take_while(|meta| meta.to < shard.first_local());
        obsolete.last().map_or(Offset(0), |meta| Offset(meta.to.0 + 1))
    }

    /// Returns the segments and the spans of the bundles that retention has not dropped, tiered or local, in offset order.
    pub fn retained_segments(&self) -> impl Iterator<Item = &SegmentMeta> + Clone {
        let entries = if let Self::Shard(state_machine) = self { Some(state_machine.entries()) } else { None };
        let first = self.first_offset();
        entries.into_iter().flatten().map(ListEntry::meta).skip_while(move |meta| meta.to < first)
    }

    /// Returns the number and size of the segments that retention has removed since the state machine was restored.
    pub fn dropped(&self) -> DroppedSegments {
        match self {
            Self::Shard(state_machine) => state_machine.dropped,
            Self::Metadata(_) => DroppedSegments::default(),
        }
    }
}

impl ShardStateMachine {
    /// Removes the local files that end before `first_local`. Those that end before `first` have expired, and are counted.
    pub(super) fn unregister_below(&mut self, first: Offset, first_local: Offset) -> DroppedSegments {
        let gone = self.segments.partition_point(|segment| segment.meta().to < first_local);
        let mut gone = self.segments.splice(0..gone, []);
        gone.retain(|entry| entry.meta().to < first);
        let segments = gone.iter().map(|entry| entry.segment_count() as u64).sum();
        let bytes = gone.iter().map(|entry| entry.meta().bytes).sum();
        self.dropped.segments += segments;
        self.dropped.bytes += bytes;
        DroppedSegments { segments, bytes }
    }
}
