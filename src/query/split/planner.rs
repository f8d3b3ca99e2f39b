//! Cuts a shard into ranges and assigns them to replicas.
//!
//! The offsets are divided into stripes whose size is a power of two, and the stripes go to the replicas in turn. A segment's replica thus
//! follows from its offset and not from the query's time range, so a refresh finds it in the same caches. A replica that would exceed its
//! share of the bytes passes its newest segments on to others.
//!
//! Ranges end at segment boundaries. Most blocks of a segment span all of its offsets, so both sides of a cut would have to read them.

use millpond_base::id::{NodeId, ShardId};
use millpond_base::limits::{SPLIT_RANGES_MAX, SPLIT_SHARE_PERCENT};
use millpond_block::rows::RecordsSummary;

use super::{OffsetRange, PlannedRange, SplitPolicy};

/// Returns ranges that cover the offsets `whole` of a shard, or none if there would be only one.
///
/// `pieces` are the bundles, segments and batches that the query may have to read, in offset order. `already_read` gives the bytes that
/// a replica has read for this query before.
pub(crate) fn plan_ranges(
    shard: ShardId,
    whole: OffsetRange,
    pieces: &[RecordsSummary],
    policy: &SplitPolicy,
    already_read: Option<(NodeId, u64)>,
) -> Vec<PlannedRange> {
    if policy.replicas.is_empty() {
        return Vec::new();
    }
    let shift = stripe_shift(pieces, (policy.ranges as usize).clamp(1, SPLIT_RANGES_MAX));
    let read_by = |node: &NodeId| already_read.filter(|(reader, _)| reader == node).map_or(0, |(_, bytes)| bytes);
    let mut loads = ReplicaLoads::new(policy.replicas.iter().map(read_by).collect(), pieces);
    let (mut ranges, mut previous) = (Vec::<PlannedRange>::new(), None);
    for piece in pieces {
        let stripe = piece.first_offset >> shift;
        let preferred = (stripe.wrapping_add(u64::from(shard.0)) % policy.replicas.len() as u64) as usize;
        let replica = policy.replicas[loads.assign(preferred, piece.raw_bytes)];
        let is_new = previous.replace((stripe, replica)) != Some((stripe, replica));
        let RecordsSummary { min_timestamp, max_timestamp, .. } = *piece;
        match ranges.last_mut() {
            None => ranges.push(PlannedRange { offsets: whole, replica, min_timestamp, max_timestamp }),
            Some(last) if is_new => {
                last.offsets.end = piece.first_offset;
                let offsets = OffsetRange { start: piece.first_offset, ..whole };
                ranges.push(PlannedRange { offsets, replica, min_timestamp, max_timestamp });
            }
            Some(last) => {
                last.min_timestamp = last.min_timestamp.min(min_timestamp);
                last.max_timestamp = last.max_timestamp.max(max_timestamp);
            }
        }
    }
    if ranges.len() > 1 { ranges } else { Vec::new() }
}

/// Returns the base-2 logarithm of the stripe size that gives about `ranges` ranges.
fn stripe_shift(pieces: &[RecordsSummary], ranges: usize) -> u32 {
    let records: u64 = pieces.iter().map(|piece| piece.rows).sum();
    let least = (records / ranges as u64).checked_ilog2().map_or(0, |log| log + 1);
    // Late records can scatter the pieces of a time range over many more stripes than they would fill.
    let stripes = |shift: u32| pieces.chunk_by(|a, b| a.first_offset >> shift == b.first_offset >> shift).count();
    (least..u64::BITS).find(|shift| stripes(*shift) <= 2 * ranges).unwrap_or(u64::BITS - 1)
}

/// The bytes assigned to each replica. None exceeds `share`, or else an equal part by more than one piece.
struct ReplicaLoads {
    bytes: Vec<u64>,
    share: u64,
    /// Whether the replica has passed on a piece. It then passes on all later ones, so that small pieces do not fragment the ranges.
    is_full: Vec<bool>,
    latest: usize,
}

impl ReplicaLoads {
    fn new(bytes: Vec<u64>, pieces: &[RecordsSummary]) -> Self {
        let total: u64 = pieces.iter().map(|piece| piece.raw_bytes).chain(bytes.iter().copied()).sum();
        let share = total.saturating_mul(SPLIT_SHARE_PERCENT).div_ceil(100 * bytes.len() as u64);
        Self { is_full: vec![false; bytes.len()], bytes, share, latest: 0 }
    }

    /// Assigns a piece of `size` bytes, and returns the index of its replica.
    fn assign(&mut self, preferred: usize, size: u64) -> usize {
        let fits = |replica: usize| self.bytes[replica] + size <= self.share;
        self.is_full[preferred] |= !fits(preferred);
        if !self.is_full[preferred] {
            self.latest = preferred;
        } else if !fits(self.latest) {
            self.latest = (0..self.bytes.len()).min_by_key(|replica| self.bytes[*replica]).unwrap_or(preferred);
        }
        self.bytes[self.latest] += size;
        self.latest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn policy(ranges: u32) -> SplitPolicy {
        SplitPolicy { replicas: (1..=3).map(NodeId).collect(), ranges, bytes_min: 1 }
    }

    /// Returns pieces with the given gap before them, rows and bytes. A record's timestamp is its offset.
    fn pieces(sizes: impl IntoIterator<Item = (u64, u64, u64)>) -> Vec<RecordsSummary> {
        let mut next = 0;
        let piece = |(gap, rows, raw_bytes)| {
            let first_offset = next + gap;
            next = first_offset + rows;
            let (min_timestamp, max_timestamp) = (first_offset as i64, next as i64 - 1);
            RecordsSummary { first_offset, last_offset: next - 1, rows, min_timestamp, max_timestamp, raw_bytes }
        };
        sizes.into_iter().map(piece).collect()
    }

    fn range_of<'a>(plan: &'a [PlannedRange], piece: &RecordsSummary) -> &'a PlannedRange {
        plan.iter().find(|range| range.offsets.covers(piece)).unwrap()
    }

    proptest! {
        #[test]
        fn ranges_cover_the_shard_once_and_no_replica_gets_over_40_percent(
            sizes in prop::collection::vec(
                (prop_oneof![9 => Just(0), 1 => 0_u64..1_000_000], 1_u64..5_000, 50_u64..100), 20..400,
            ),
            ranges in 6_u32..64,
            probed in 0_u64..250,
        ) {
            let pieces = pieces(sizes);
            let whole = OffsetRange { start: 0, end: pieces.last().unwrap().last_offset + 9 };
            let plan = plan_ranges(ShardId(1), whole, &pieces, &policy(ranges), Some((NodeId(2), probed)));
            prop_assert_eq!((plan[0].offsets.start, plan.last().unwrap().offsets.end), (whole.start, whole.end));
            prop_assert!(plan.windows(2).all(|pair| pair[0].offsets.end == pair[1].offsets.start));
            prop_assert!(plan.len() <= 2 * ranges as usize + 9, "{} ranges", plan.len());
            let mut loads = [0, probed, 0];
            for piece in &pieces {
                let range = range_of(&plan, piece);
                prop_assert!(range.min_timestamp <= piece.min_timestamp && piece.max_timestamp <= range.max_timestamp);
                loads[range.replica.0 as usize - 1] += piece.raw_bytes;
            }
            let total: u64 = loads.iter().sum();
            prop_assert!(loads.iter().all(|load| load * 100 <= total * 40), "{loads:?}");
        }
    }

    #[test]
    fn a_sliding_time_range_moves_few_segments_to_other_replicas() {
        let all = pieces((0..1_000_u64).map(|at| (0, 90_000 + at * 7_919 % 20_000, 1_000 + at * 31 % 200)));
        for ranges in [6, 24] {
            let plan = |from| plan_ranges(ShardId(0), OffsetRange::ALL, &all[from..from + 330], &policy(ranges), None);
            let moved = |from: usize| {
                let (before, after) = (plan(from), plan(from + 1));
                let has_moved =
                    |piece: &&RecordsSummary| range_of(&before, piece).replica != range_of(&after, piece).replica;
                all[from + 1..from + 330].iter().filter(has_moved).count()
            };
            let moves: usize = (0..600).map(moved).sum();
            assert!(moves <= 600 * 330 / 100, "{moves} moves with {ranges} ranges");
        }
    }

    #[test]
    fn a_single_piece_is_not_split() {
        assert_eq!(plan_ranges(ShardId(0), OffsetRange::ALL, &pieces([(0, 9, 9)]), &policy(6), None), []);
    }
}
