//! Generates changes of a pipeline in a fifth of the seeds, and in half of those that upgrade or add shards.

use super::SimRng;
use crate::case::{OperatorAction, PipelineKnobs, SimulationCase};

/// Adds the settings of pipelines to a case, or leaves it unchanged.
pub(super) fn add_to(case: &mut SimulationCase) {
    let mut rng = SimRng::new(case.seed, "pipelines");
    let grows = case.operations.iter().any(|timed| matches!(timed.operation, OperatorAction::AddShards { .. }));
    if rng.one_in(if case.upgrades || grows { 2 } else { 5 }) {
        case.knobs.pipelines =
            Some(PipelineKnobs { change_pause_ms: rng.between(300, 1_500), write_pause_ms: rng.between(200, 500) });
    }
}
