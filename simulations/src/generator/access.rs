//! Generates access control operations. In half of the seeds, operators create a few tokens, revoke some, and rate-limit a tenant.

use super::SimRng;
use crate::case::{OperatorAction, TimedOperatorAction};

/// Earliest time of a token or rate limit change. The cluster has usually formed by then.
const FROM_MS: u64 = 2_000;
const TOKENS_MAX: u64 = 4;

pub(super) fn generate(seed: u64, busy_ms: u64) -> Vec<TimedOperatorAction> {
    let mut rng = SimRng::new(seed, "access");
    if rng.one_in(2) {
        return Vec::new();
    }
    let mut planned = Vec::new();
    for token in 1..=rng.between(1, TOKENS_MAX) {
        let made_ms = rng.between(FROM_MS, busy_ms);
        planned.push(TimedOperatorAction { at_ms: made_ms, operation: OperatorAction::CreateToken { token } });
        if !rng.one_in(3) {
            let at_ms = rng.between(made_ms, busy_ms);
            planned.push(TimedOperatorAction { at_ms, operation: OperatorAction::RevokeToken { token } });
        }
    }
    let operation = OperatorAction::LimitTenant { rate: rng.log_uniform(100, 100_000) };
    planned.push(TimedOperatorAction { at_ms: rng.between(FROM_MS, busy_ms), operation });
    // No operator action may start after `busy_ms`, when faults are healed and the cluster must converge.
    planned.retain(|planned| planned.at_ms < busy_ms);
    planned
}
