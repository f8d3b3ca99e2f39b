//! Generates rolling upgrades. In a quarter of the seeds, all nodes start on an older build and are upgraded one by one, and some are
//! temporarily downgraded again. An operator tries to finish the upgrade at a random time, often too early.

use millpond_core::id::ClusterVersion;

use super::SimRng;
use crate::case::{OperatorAction, TimedOperatorAction};

/// Earliest upgrade time. The cluster has usually formed by then.
const FROM_MS: u64 = 2_000;
/// Minimum time between the last upgrade step and the end of client writes, so that the step has an effect.
const LAST_MS: u64 = 3_000;

/// Chooses the newest cluster version of the older build: the first one, or the one before the newest.
pub(super) fn older_version(seed: u64) -> ClusterVersion {
    *SimRng::new(seed, "older version").pick(&[ClusterVersion::FIRST, ClusterVersion(ClusterVersion::NEWEST.0 - 1)])
}

/// Generates the upgrade operations for a seed, or none if it has no upgrade.
pub(super) fn generate(seed: u64, nodes: u64, busy_ms: u64) -> Vec<TimedOperatorAction> {
    let mut rng = SimRng::new(seed, "upgrade");
    if !rng.one_in(4) {
        return Vec::new();
    }
    let step_ms = (busy_ms - FROM_MS - LAST_MS) / (nodes + 2);
    let mut planned = Vec::new();
    for (position, node) in (0..).zip(rng.shuffled((1..=nodes).collect())) {
        let at_ms = FROM_MS + position * step_ms + rng.below(step_ms);
        planned.push(TimedOperatorAction { at_ms, operation: OperatorAction::Exchange { node, newer: true } });
        if rng.one_in(4) {
            let (back_ms, again_ms) = (at_ms + rng.below(step_ms), at_ms + step_ms + rng.below(step_ms));
            planned.push(TimedOperatorAction {
                at_ms: back_ms,
                operation: OperatorAction::Exchange { node, newer: false },
            });
            planned.push(TimedOperatorAction {
                at_ms: again_ms,
                operation: OperatorAction::Exchange { node, newer: true },
            });
        }
    }
    let at_ms = rng.between(FROM_MS, busy_ms - LAST_MS);
    planned.push(TimedOperatorAction { at_ms, operation: OperatorAction::FinishUpgrade });
    planned
}
