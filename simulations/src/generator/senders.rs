//! Generates the settings of the clients that send over long-lived connections, such as syslog and Fluent. Half of the seeds have these
//! clients, and most of those also limit one client's number of log streams.

use super::SimRng;
use crate::case::{OperatorAction, StreamingClientKnobs, TimedOperatorAction};

/// Returns the settings of the syslog, GELF, Fluent and journald clients, and the operator action that limits the number of log streams of
/// one client's tenant. Either is `None` if this seed's run does not use it.
pub(super) fn generate(seed: u64) -> (Option<StreamingClientKnobs>, Option<TimedOperatorAction>) {
    let mut rng = SimRng::new(seed, "senders");
    if rng.one_in(2) {
        return (None, None);
    }
    let senders = StreamingClientKnobs { pause_ms: rng.log_uniform(250, 1_500), unusable_times: !rng.one_in(4) };
    let operation = OperatorAction::LimitStreams { streams: *rng.pick(&[1, 2, 3]) };
    let limit = TimedOperatorAction { at_ms: rng.between(500, 4_000), operation };
    (Some(senders), (!rng.one_in(4)).then_some(limit))
}
