//! Generates cases in which the WAL runs out of disk space.
//!
//! The WAL preallocates its files, so it only notices a full disk after writing up to three more files. With normal file sizes, that is far
//! more than clients send during a fault. These cases use small WAL files and keep the disk full for seconds.

use super::SimRng;
use crate::case::{Fault, SimulationKnobs, TimedFault};

const KIB: u64 = 1 << 10;
/// In one of this many seeds, the WAL runs out of disk space.
const ONE_IN: u64 = 5;
/// Range of the WAL file size. Even at the smallest size, the space that the WAL reserves for a full disk fits two of the largest writes
/// that may use it.
const WAL_FILE_BYTES: (u64, u64) = (4 * millpond_core::limits::WAL_RESERVE_OP_BYTES_MAX, 48 * KIB);
/// Earliest fault time. Most clusters have formed and are storing records by then.
const FROM_MS: u64 = 2_500;
const FULL_MS: (u64, u64) = (3_000, 10_000);

/// Marks a run in which disks fill up, and holds the random generator for those faults.
pub(super) struct DiskFullFaultGenerator(SimRng);

impl DiskFullFaultGenerator {
    /// Decides whether disks fill up in this seed's run. If so, shrinks the WAL files and all sizes that must fit in one.
    pub(super) fn generate(seed: u64, knobs: &mut SimulationKnobs) -> Option<Self> {
        let mut rng = SimRng::new(seed, "shortage");
        if !rng.one_in(ONE_IN) {
            return None;
        }
        knobs.wal_segment_bytes = rng.log_uniform(WAL_FILE_BYTES.0, WAL_FILE_BYTES.1);
        let quarter = usize::try_from(knobs.wal_segment_bytes / 4).expect("a few KiB");
        for bytes in [&mut knobs.request_bytes, &mut knobs.part_bytes, &mut knobs.entry_bytes, &mut knobs.group_bytes] {
            *bytes = quarter.min(*bytes);
        }
        Some(Self(rng))
    }

    /// Generates full-disk faults on one or more nodes. Half of these nodes restart while their disk is full.
    pub(super) fn faults(mut self, nodes: u64, from_ms: u64, busy_ms: u64) -> Vec<TimedFault> {
        let rng = &mut self.0;
        let from_ms = from_ms.max(FROM_MS);
        let count = if rng.one_in(3) { rng.between(1, nodes) } else { 1 };
        let mut faults = Vec::new();
        for (node, _) in rng.shuffled((1..=nodes).collect()).into_iter().zip(0..count) {
            let for_ms = rng.between(FULL_MS.0, FULL_MS.1);
            let at_ms = rng.between(from_ms, busy_ms.saturating_sub(for_ms).max(from_ms));
            faults.push(TimedFault { at_ms, fault: Fault::FullDisk { node, for_ms } });
            let down_ms = rng.log_uniform(20, 1_000);
            let fault = match rng.below(4) {
                0 => Fault::Kill { node, down_ms },
                1 => Fault::Crash { node, down_ms },
                _ => continue,
            };
            faults.push(TimedFault { at_ms: at_ms + rng.between(for_ms / 3, for_ms), fault });
        }
        faults
    }
}
