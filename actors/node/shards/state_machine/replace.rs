//! Replaces a shard's segments after a compaction or a repair.

use std::collections::BTreeSet;

use millpond_core::entry::SegmentMeta;
use millpond_core::id::Offset;
use millpond_core::storage::segment_list::{ListEntry, SegmentList, SegmentOpener};

use super::StateMachine;

impl StateMachine {
    /// Switches to repaired segments. They replace the segments and bundles that cover exactly the same offsets. If there are none, such as
    /// for one segment of a bundle, the entries stay and their files are opened again.
    pub fn replace(&mut self, by: &[SegmentMeta]) {
        let (Self::Shard(state_machine), Some(all)) = (self, SegmentMeta::joined(by)) else { return };
        let (segments, opener) = (&mut state_machine.segments, &state_machine.opener);
        let overlapping = segments.partition_point(|entry| entry.meta().to < all.from)
            ..segments.partition_point(|entry| entry.meta().from <= all.to);
        let reopen = |entry: &ListEntry| match entry {
            ListEntry::Segment(segment) => ListEntry::Segment(opener.segment(*segment.meta())),
            ListEntry::Bundle(bundle) => ListEntry::Bundle(opener.bundle(*bundle.meta())),
        };
        let reopened: Vec<_> = segments[overlapping.clone()].iter().map(reopen).collect();
        segments.splice(overlapping, reopened);
        state_machine.replaced.extend(splice_segments(segments, opener, by));
        state_machine.unreadable.retain(|from| *from < all.from || all.to < *from);
    }
}

/// Replaces the entries that cover exactly the offsets of `by`, and returns the offset ranges that no longer exist as a segment. Does
/// nothing if there is no exact match.
pub(super) fn splice_segments(
    segments: &mut SegmentList,
    opener: &SegmentOpener,
    by: &[SegmentMeta],
) -> BTreeSet<(Offset, Offset)> {
    let Some(mut within) = SegmentMeta::joined(by).and_then(|all| segments.covering(all.offsets())) else {
        return BTreeSet::new();
    };
    if millpond_core::mutant!(NeighbourMergedAway) && within.len() > 1 {
        within.end = segments.len().min(within.end + 1);
    }
    let stay: BTreeSet<_> = by.iter().map(SegmentMeta::offsets).collect();
    let replaced = segments.splice(within, by.iter().map(|meta| ListEntry::Segment(opener.segment(*meta))));
    let replaced = replaced.iter().filter_map(ListEntry::as_segment).map(|old| old.meta().offsets());
    replaced.filter(|old| !stay.contains(old)).collect()
}
