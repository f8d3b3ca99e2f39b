//! Seeds in which the WAL runs out of disk space.
//!
//! The WAL allocates its files ahead, so a full disk reaches it only after up to three segments of further entries. With the usual
//! segments that is far more than clients send during a fault. These seeds have small segments, and a disk that stays full for seconds.

use super::Dice;
use crate::case::{Fault, Knobs, Timed};

const KIB: u64 = 1 << 10;
/// One seed in so many has a shortage.
const ONE_IN: u64 = 5;
/// The smallest segment still has a reserve for two of the largest operations that may use it.
const SEGMENT_BYTES: (u64, u64) = (4 * millpond::limits::WAL_RESERVE_OP_BYTES_MAX, 48 * KIB);
/// By then most clusters have formed and store records.
const FROM_MS: u64 = 2_500;
const FULL_MS: (u64, u64) = (3_000, 10_000);

/// A shortage whose faults are yet to be drawn.
pub(super) struct Shortage(Dice);

impl Shortage {
    /// Whether a seed has one. If so, its WAL segments are made small, with everything that must fit into one.
    pub(super) fn draw(seed: u64, knobs: &mut Knobs) -> Option<Self> {
        let mut dice = Dice::new(seed, "shortage");
        if !dice.one_in(ONE_IN) {
            return None;
        }
        knobs.wal_segment_bytes = dice.scaled(SEGMENT_BYTES.0, SEGMENT_BYTES.1);
        let quarter = usize::try_from(knobs.wal_segment_bytes / 4).expect("a few KiB");
        for bytes in [&mut knobs.request_bytes, &mut knobs.part_bytes, &mut knobs.entry_bytes, &mut knobs.group_bytes] {
            *bytes = quarter.min(*bytes);
        }
        Some(Self(dice))
    }

    /// The disk of one node fills up, or those of several. Half of these nodes restart before there is room again.
    pub(super) fn faults(mut self, nodes: u64, from_ms: u64, busy_ms: u64) -> Vec<Timed> {
        let dice = &mut self.0;
        let from_ms = from_ms.max(FROM_MS);
        let count = if dice.one_in(3) { dice.between(1, nodes) } else { 1 };
        let mut faults = Vec::new();
        for (node, _) in dice.shuffled((1..=nodes).collect()).into_iter().zip(0..count) {
            let for_ms = dice.between(FULL_MS.0, FULL_MS.1);
            let at_ms = dice.between(from_ms, busy_ms.saturating_sub(for_ms).max(from_ms));
            faults.push(Timed { at_ms, fault: Fault::FullDisk { node, for_ms } });
            let down_ms = dice.scaled(20, 1_000);
            let fault = match dice.below(4) {
                0 => Fault::Kill { node, down_ms },
                1 => Fault::Crash { node, down_ms },
                _ => continue,
            };
            faults.push(Timed { at_ms: at_ms + dice.between(for_ms / 3, for_ms), fault });
        }
        faults
    }
}
