//! Tokens and limits: in half of the seeds operators give out a few tokens, take some of them back, and limit a tenant.

use super::Dice;
use crate::case::{Operation, Planned};

/// From when on: mostly the cluster has formed.
const FROM_MS: u64 = 2_000;
/// Tokens at most.
const TOKENS_MAX: u64 = 4;

/// What operators do about access.
pub(super) fn draw(seed: u64, busy_ms: u64) -> Vec<Planned> {
    let mut dice = Dice::new(seed, "access");
    if dice.one_in(2) {
        return Vec::new();
    }
    let mut planned = Vec::new();
    for token in 1..=dice.between(1, TOKENS_MAX) {
        let made_ms = dice.between(FROM_MS, busy_ms);
        planned.push(Planned { at_ms: made_ms, operation: Operation::CreateToken { token } });
        if !dice.one_in(3) {
            let at_ms = dice.between(made_ms, busy_ms);
            planned.push(Planned { at_ms, operation: Operation::RevokeToken { token } });
        }
    }
    let operation = Operation::LimitTenant { rate: dice.scaled(100, 100_000) };
    planned.push(Planned { at_ms: dice.between(FROM_MS, busy_ms), operation });
    // The plan ends before `busy_ms`: from then on the cluster is left alone.
    planned.retain(|planned| planned.at_ms < busy_ms);
    planned
}
