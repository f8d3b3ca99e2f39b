//! Paces the drops by a retention that still waits, while full disks stop writes. It may be a mistake, so a segment goes only if it is
//! among the node's oldest, and if earlier drops have made room. They make none while a file system snapshot keeps the blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_base::entry::SegmentMeta;
use millpond_base::id::{NodeId, Offset};
use millpond_base::limits;
use millpond_base::time::nanos;

/// Whether the disks of a shard's voters let it store records on a majority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskRoom {
    Enough,
    /// That depends on a voter that is absent.
    Unknown,
    Lacking(FullDisks),
}

/// The full disks that stop a shard's writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FullDisks {
    pub free_bytes: BTreeMap<NodeId, u64>,
    /// How many of them must get room.
    pub needed: usize,
}

impl FullDisks {
    fn have_gained(&self, before: &Self, bytes: u64) -> bool {
        let gains = self.free_bytes.iter().filter_map(|(node, free)| free.checked_sub(*before.free_bytes.get(node)?));
        gains.filter(|gain| *gain >= bytes).count() >= self.needed
    }
}

/// What a replica tells the node's others. The lowest offer counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropOffer {
    /// Its drops have made no room, so theirs would not either.
    Paused,
    /// The newest timestamp in the segment that it would drop next.
    Segment(i64),
}

/// The early drops of one shard, since full disks last began to stop its writes.
#[derive(Clone, Debug, Default)]
pub(super) struct EarlyDrops {
    /// The node's lowest offer, and the uptime at which that last changed.
    oldest: Option<(DropOffer, Duration)>,
    /// The end of the last dropped segment, and the uptime of its drop.
    last: Option<(Offset, Duration)>,
    /// The bytes whose drop has yet to show on the full disks, and their free bytes before them.
    unproven: Option<(u64, FullDisks)>,
    /// How many times in a row that never showed.
    failures: u32,
}

impl EarlyDrops {
    pub(super) fn offer(&mut self, segment: &SegmentMeta, disks: &FullDisks, now: Duration) -> DropOffer {
        if self.failures > 0 && !self.has_made_room(disks, now) {
            DropOffer::Paused
        } else {
            DropOffer::Segment(segment.max_timestamp)
        }
    }

    /// Returns true if `segment` is to go now. `oldest` is the lowest offer of the node's replicas.
    pub(super) fn admit(&mut self, segment: &SegmentMeta, oldest: DropOffer, disks: &FullDisks, now: Duration) -> bool {
        // The last proposal may have been lost.
        if self.last.is_some_and(|(to, _)| to == segment.to) {
            return true;
        }
        if !self.has_made_room(disks, now) || !self.is_next(segment, oldest, now) {
            return false;
        }
        self.unproven.get_or_insert_with(|| (0, disks.clone())).0 += segment.bytes;
        self.last = Some((segment.to, now));
        true
    }

    /// The first check only gives the other replicas time for their offers. An older shard that is stuck holds up no other for long.
    fn is_next(&mut self, segment: &SegmentMeta, oldest: DropOffer, now: Duration) -> bool {
        let since = self.oldest.filter(|(known, _)| *known == oldest).map_or(now, |(_, since)| since);
        let has_waited = self.oldest.replace((oldest, since)).is_some();
        let DropOffer::Segment(oldest) = oldest else { return false };
        has_waited
            && (segment.max_timestamp <= oldest.saturating_add(nanos(limits::COMPACTION_WINDOW))
                || now >= since + limits::EARLY_DROP_PATIENCE)
    }

    /// Other writes may hide the gain, so a failure only delays the next drop, by more each time.
    fn has_made_room(&mut self, disks: &FullDisks, now: Duration) -> bool {
        let Some(((bytes, before), (_, at))) = self.unproven.as_ref().zip(self.last) else { return true };
        if *bytes < limits::EARLY_DROP_MEASURABLE_BYTES {
            return true;
        }
        let (first, factor) = limits::EARLY_DROP_BACKOFF;
        if disks.have_gained(before, bytes / 2) {
            self.failures = 0;
        } else if now >= at + first * factor.saturating_pow(self.failures) {
            self.failures += 1;
        } else {
            return false;
        }
        self.unproven = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = limits::EARLY_DROP_MEASURABLE_BYTES;

    fn segment(day: u64) -> SegmentMeta {
        let (from, max_timestamp) = (Offset(day), nanos(limits::COMPACTION_WINDOW) * i64::try_from(day).unwrap());
        SegmentMeta { from, to: from, bytes: BYTES, hash: 0, digest: 0, min_timestamp: 0, max_timestamp, raw_bytes: 0 }
    }

    #[test]
    fn drops_that_make_room_on_too_few_disks_become_rare() {
        for (gaining, expected) in [(2, 3_599), (1, 4), (0, 4)] {
            let (mut drops, mut dropped, mut offer) = (EarlyDrops::default(), 0, DropOffer::Paused);
            for now in (0..3_600).map(Duration::from_secs) {
                let next = segment(dropped);
                let free = |node| (NodeId(node), if node <= gaining { dropped * BYTES } else { 0 });
                let disks = FullDisks { free_bytes: (1..=3).map(free).collect(), needed: 2 };
                offer = drops.offer(&next, &disks, now);
                dropped += u64::from(drops.admit(&next, offer, &disks, now));
            }
            assert_eq!(dropped, expected);
            assert_eq!(offer == DropOffer::Paused, gaining < 2);
        }
    }

    #[test]
    fn a_recent_segment_waits_for_as_long_as_older_ones_are_dropped_or_paused_in_other_shards() {
        let (mut drops, mut now) = (EarlyDrops::default(), Duration::ZERO);
        let (day, paused) = (|day| DropOffer::Segment(segment(day).max_timestamp), DropOffer::Paused);
        for (oldest, goes) in
            [(day(0), false), (day(1), false), (paused, false), (paused, false), (day(2), false), (day(2), true)]
        {
            assert_eq!(drops.admit(&segment(9), oldest, &FullDisks::default(), now), goes);
            now += limits::EARLY_DROP_PATIENCE;
        }
    }
}
