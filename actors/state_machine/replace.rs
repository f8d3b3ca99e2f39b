//! Replaces a shard's segments after a compaction or a repair.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond::entry::segments_within;
use millpond::id::Offset;
use millpond::storage::segment::Segment;

use super::StateMachine;

impl StateMachine {
    /// Replaces the shard's segments that cover the same offsets as `by`. Does nothing if no run of segments matches exactly.
    pub fn replace(&mut self, by: &[Arc<Segment>]) {
        let Self::Shard(state_machine) = self else { return };
        let shared: Vec<_> = by.iter().map(|segment| state_machine.share_labels(segment)).collect();
        state_machine.replaced.extend(splice_segments(&mut state_machine.segments, &shared));
        if let (Some(first), Some(last)) = (by.first(), by.last()) {
            state_machine.unreadable.retain(|from| *from < first.meta().from || last.meta().to < *from);
        }
    }
}

/// Replaces the segments that cover exactly the offsets of `by`, and returns the offset ranges that no longer exist as a segment. Does
/// nothing if there is no exact match.
pub(super) fn splice_segments(segments: &mut Vec<Arc<Segment>>, by: &[Arc<Segment>]) -> BTreeSet<(Offset, Offset)> {
    let (Some(first), Some(last)) = (by.first(), by.last()) else { return BTreeSet::new() };
    let offsets = (first.meta().from, last.meta().to);
    let Some(mut within) = segments_within(segments, offsets, |segment| segment.meta()) else { return BTreeSet::new() };
    if millpond::mutant!(NeighbourMergedAway) && within.len() > 1 {
        within.end = segments.len().min(within.end + 1);
    }
    let stay: BTreeSet<_> = by.iter().map(|new| new.meta().offsets()).collect();
    let replaced = segments.splice(within, by.iter().cloned()).map(|old| old.meta().offsets());
    replaced.filter(|old| !stay.contains(old)).collect()
}
