//! The list of a shard's bundles in the tier, and the policy that chooses the next one.
//!
//! The tier holds a prefix of the shard. Replicas may have cut their segments differently, so a bundle or a local segment may begin within
//! its predecessor. Readers take the shared offsets from the predecessor.

use std::sync::Arc;
use std::time::Duration;

use millpond_base::compaction::CompactionPolicy;
use millpond_base::entry::{SegmentMeta, TierEntry, is_recovery_gap};
use millpond_base::id::{Offset, Term};
use millpond_base::limits::{STORED_TIME_AHEAD_MAX, TIER_SETTLE_MAX};
use millpond_base::time::nanos;

use super::Shard;

impl Shard {
    /// Returns the bundles in the tier, in offset order.
    pub fn tier(&self) -> &Arc<Vec<TierEntry>> {
        &self.tier
    }

    /// Returns the lowest offset that is neither in the tier nor dropped. Local files below it are not needed.
    pub fn first_local(&self) -> Offset {
        first_local(&self.tier, self.first_offset)
    }

    /// Adds a bundle that continues the tier, or replaces the one with the same records. Returns false if it does neither.
    ///
    /// A later leader removes the unlisted objects of earlier terms, so the entry must have the term in which they were uploaded.
    pub(super) fn apply_tier(&mut self, term: Term, entry: TierEntry) -> bool {
        let (span, first) = (entry.bundle.span, self.first_local());
        if entry.term != term || span.to >= self.cut_offset {
            return false;
        }
        let records = |span: &SegmentMeta| (span.offsets(), span.digest);
        if let Some(at) = self.tier.iter().position(|old| records(&old.bundle.span) == records(&span)) {
            Arc::make_mut(&mut self.tier)[at] = entry;
            return true;
        }
        let continues = span.overlaps((first, first)) || is_recovery_gap(first, span.from);
        if continues {
            Arc::make_mut(&mut self.tier).push(entry);
        }
        continues
    }

    /// Removes the bundles that retention has dropped.
    pub(super) fn drop_expired_tier(&mut self) {
        let expired = self.tier.partition_point(|entry| entry.bundle.span.to < self.first_offset);
        if expired > 0 {
            Arc::make_mut(&mut self.tier).drain(..expired);
        }
    }
}

/// Returns the lowest offset that is neither in `tier` nor below `first`.
pub fn first_local(tier: &[TierEntry], first: Offset) -> Offset {
    tier.last().map_or(first, |last| first.max(Offset(last.bundle.span.to.0.saturating_add(1))))
}

/// Decides when a shard's oldest local segments move to the tier.
#[derive(Clone, Copy, Debug)]
pub struct TierPolicy {
    pub after: Duration,
    /// The wall-clock time, in nanoseconds since the Unix epoch.
    pub now: i64,
    /// The time since the shard last got a segment.
    pub unchanged_for: Duration,
    /// Whether the disk of a replica is filling, so that age does not matter.
    pub is_disk_filling: bool,
}

impl TierPolicy {
    fn is_older_than(&self, span: &SegmentMeta, age: Duration) -> bool {
        u128::try_from(self.now.saturating_sub(span.max_timestamp)).is_ok_and(|found| found > age.as_nanos())
    }

    /// Returns true if a bundle or segment is old enough. One that a wrong clock has dated must not hold back those behind it.
    pub fn is_due(&self, span: &SegmentMeta) -> bool {
        let is_misdated = span.max_timestamp.saturating_sub(self.now) > nanos(STORED_TIME_AHEAD_MAX);
        self.is_disk_filling || is_misdated || self.is_older_than(span, self.after)
    }

    /// Returns how many of the shard's oldest local `segments` form the next bundle, or 0 if they should wait. None of them is in a bundle.
    /// `is_followed` says whether a bundle comes after them.
    ///
    /// Segments wait for the rest of their compaction window, but at most for another `after`.
    pub fn next_run(&self, compaction: &CompactionPolicy, segments: &[SegmentMeta], is_followed: bool) -> usize {
        let Some(oldest) = segments.first() else { return 0 };
        let run = &segments[..compaction.bundle_len(segments)];
        if self.is_disk_filling {
            return run.len();
        }
        let due = run.iter().take_while(|segment| self.is_due(segment)).count();
        let is_settled = self.unchanged_for >= self.after.min(TIER_SETTLE_MAX);
        let is_ready = match due {
            0 => return 0,
            _ if due < run.len() => self.is_older_than(oldest, 2 * self.after),
            _ => due < segments.len() || is_followed || is_settled,
        };
        let compacts = compaction.next(segments, false).is_some_and(|(from, _)| from <= run[due - 1].to);
        if is_ready && (is_settled || !compacts) { due } else { 0 }
    }
}
