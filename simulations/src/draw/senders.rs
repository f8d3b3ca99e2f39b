//! Generates the settings of the stream protocol senders. Half of the seeds have them, and most of those also limit one sender's streams.

use super::Dice;
use crate::case::{Operation, Planned, Senders};

/// Returns the sender settings and the stream limit operation, if the seed has them.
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
