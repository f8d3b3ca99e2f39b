//! Generates operator mistakes, in a third of the seeds that have faults: restoring a stale data directory, deleting the WAL, changing the
//! shard count, cloning a host, or setting a clock hours back. If a node loses its data directory, an operator usually readmits it.

use super::SimRng;
use super::damage::FORMED_MS;
use super::faults::FAR_JUMP_MS;
use crate::case::{Fault, OperatorAction, TimedFault, TimedOperatorAction};

/// Minimum time between a simulated operator mistake and the end of client writes, so that the mistake has an effect.
const LAST_MS: u64 = 500;
const MISTAKES_MAX: u64 = 2;
/// Range from which the minimum delay between copying a data directory and restoring the stale copy is chosen.
const AFTER_MS: (u64, u64) = (500, 6_000);

/// Generates operator mistakes for a seed, and the actions that repair them. `far` is true if a node's clock already jumps by hours. A
/// second such jump is not allowed, because two wrong clocks out of three would be a majority.
pub(super) fn generate(
    seed: u64,
    nodes: u64,
    busy_ms: u64,
    mut far: bool,
) -> (Vec<TimedFault>, Vec<TimedOperatorAction>) {
    let mut rng = SimRng::new(seed, "mistakes");
    let (mut faults, mut operations) = (Vec::new(), Vec::new());
    if !rng.one_in(3) {
        return (faults, operations);
    }
    for _ in 0..rng.between(1, MISTAKES_MAX) {
        let (at_ms, node) = (rng.between(FORMED_MS, busy_ms - LAST_MS), rng.between(1, nodes));
        let fault = match rng.below(5) {
            0 => Fault::PutBack { node, after_ms: rng.log_uniform(AFTER_MS.0, AFTER_MS.1) },
            1 => Fault::LoseLog { node },
            2 => Fault::OtherShards { node },
            3 => Fault::Clone { node },
            _ if far => continue,
            _ => {
                far = true;
                let behind_ms =
                    i64::try_from(rng.log_uniform(FAR_JUMP_MS.0, FAR_JUMP_MS.1)).expect("a jump of days fits in i64");
                Fault::ClockJump { node, by_ms: -behind_ms }
            }
        };
        if matches!(fault, Fault::PutBack { .. } | Fault::LoseLog { .. }) && !rng.one_in(4) {
            let planned = TimedOperatorAction {
                at_ms: at_ms + rng.log_uniform(100, 6_000),
                operation: OperatorAction::ReplaceStore { node },
            };
            operations.extend(Some(planned).filter(|planned| planned.at_ms < busy_ms));
        }
        faults.push(TimedFault { at_ms, fault });
    }
    (faults, operations)
}
