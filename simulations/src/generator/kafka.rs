//! Generates Kafka clients, and faults that hit their coordinator, in a third of the seeds.

use super::SimRng;
use super::damage::FORMED_MS;
use crate::case::{Fault, KafkaKnobs, SimulationCase, TimedFault};

/// Adds the settings and faults of Kafka clients to a case, or leaves it unchanged.
pub(super) fn add_to(case: &mut SimulationCase) {
    let mut rng = SimRng::new(case.seed, "kafka");
    if !rng.one_in(3) {
        return;
    }
    case.knobs.kafka = Some(KafkaKnobs {
        produce_pause_ms: rng.between(150, 400),
        consume_pause_ms: rng.between(100, 400),
        session_ms: rng.between(1_500, 4_000),
    });
    if rng.one_in(2) {
        let at_ms = rng.between(FORMED_MS.max(case.busy_ms / 3), case.busy_ms - 1);
        let down_ms = rng.log_uniform(500, 6_000).min(case.busy_ms - at_ms);
        let fault = if rng.one_in(3) { Fault::PanicCoordinator } else { Fault::KillCoordinator { down_ms } };
        case.faults.push(TimedFault { at_ms, fault });
        case.faults.sort_by_key(|timed| timed.at_ms);
    }
}
