//! Senders on the stream protocols: half of the seeds have them, and in most of those an operator limits the streams of one.

use super::Dice;
use crate::case::{Operation, Planned, Senders};

/// The senders of a seed, if it has any, and the limit.
pub(super) fn draw(seed: u64) -> (Option<Senders>, Option<Planned>) {
    let mut dice = Dice::new(seed, "senders");
    if dice.one_in(2) {
        return (None, None);
    }
    let senders = Senders { pause_ms: dice.scaled(250, 1_500), unusable_times: !dice.one_in(4) };
    let operation = Operation::LimitStreams { streams: *dice.pick(&[1, 2, 3]) };
    let limit = Planned { at_ms: dice.between(500, 4_000), operation };
    (Some(senders), (!dice.one_in(4)).then_some(limit))
}
