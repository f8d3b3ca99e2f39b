//! Generates shard additions, in a quarter of the seeds. The writers of those seeds also repeat earlier requests, so that retries cross each
//! addition even if no fault delays them.

use super::SimRng;
use crate::case::{OperatorAction, SimulationKnobs, TimedOperatorAction};

/// Earliest time of an addition. The cluster has usually formed and stored records by then.
const FROM_MS: u64 = 2_500;
/// Minimum number of streams per writer, so that some of them move to the new shards.
const STREAMS_MIN: u32 = 4;

/// Generates one or two additions for a seed, or none. They start in the first half of the writes, because faults often delay them.
pub(super) fn generate(seed: u64, knobs: &mut SimulationKnobs, busy_ms: u64) -> Vec<TimedOperatorAction> {
    let mut rng = SimRng::new(seed, "added shards");
    if !rng.one_in(4) {
        return Vec::new();
    }
    knobs.resend_after_ms = Some(rng.between(200, 4_000));
    knobs.streams = knobs.streams.max(STREAMS_MIN);
    let (mut total, mut at_ms) = (knobs.shards, FROM_MS);
    let addition = |_| {
        total += *rng.pick(&[1, knobs.shards]);
        at_ms = rng.between(at_ms, at_ms.max(busy_ms / 2));
        TimedOperatorAction { at_ms, operation: OperatorAction::AddShards { total } }
    };
    (0..SimRng::new(seed, "additions").between(1, 2)).map(addition).collect()
}
