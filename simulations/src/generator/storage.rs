//! Generates the tier, the faults of its object store, delete requests and retention rules. A third of the seeds have a tier, a third
//! erase records, and half of each have both.

use super::SimRng;
use super::damage::FORMED_MS;
use super::faults::{is_loss, node_of};
use crate::case::{
    ErasureKnobs, Fault, OperatorAction, PlannedDelete, RuleKnobs, SimulationCase, StorageKnobs, StoreMistake,
    TierKnobs, TimedFault,
};

const MATCHERS: [&str; 4] = ["vault=\"a\"", "vault=~\"b|c\"", "vault=~\".+\"", "service_name=~\".+\""];
const STAGES: [&str; 7] = [
    "",
    "",
    "|= \"owner=ann\"",
    "|~ \"owner=(bob|cat)\"",
    "!= \"owner=dan\"",
    "| logfmt | owner=\"cat\"",
    "| user=\"u1\"",
];
/// Earliest time of a delete request. Most clusters have stored records by then.
const DELETES_FROM_MS: u64 = 3_000;

/// Adds the settings and faults of the tier and of erasure to a case, or leaves it unchanged.
pub(super) fn add_to(case: &mut SimulationCase) {
    let mut rng = SimRng::new(case.seed, "storage");
    let (has_tier, erases) = match rng.below(6) {
        0 => (true, false),
        1 => (false, true),
        2 => (true, true),
        _ => return,
    };
    let tier = has_tier.then(|| tier(&mut SimRng::new(case.seed, "tier")));
    let erasure = erases.then(|| erasure(&mut SimRng::new(case.seed, "erasure"), case));
    let head_age_ms = (!rng.one_in(4)).then(|| rng.between(1_000, 3_000));
    let mistake = has_tier.then(|| mistake(&mut SimRng::new(case.seed, "store mistake")));
    case.knobs.storage = Some(StorageKnobs { head_age_ms, tier, erasure, mistake });
    let lost: Vec<u64> =
        case.faults.iter().filter(|timed| is_loss(&timed.fault)).filter_map(|timed| node_of(&timed.fault)).collect();
    let nodes: Vec<u64> = (1..=case.nodes).filter(|node| !lost.contains(node)).collect();
    let from_ms = if lost.is_empty() { DELETES_FROM_MS } else { FORMED_MS };
    for _ in 0..if nodes.is_empty() { 0 } else { rng.below(if has_tier { 7 } else { 3 }) } {
        let at_ms = rng.between(from_ms, case.busy_ms - 1);
        let (node, for_ms) = (*rng.pick(&nodes), rng.log_uniform(500, 16_000).min(case.busy_ms - at_ms));
        case.faults.push(TimedFault { at_ms, fault: fault(&mut rng, has_tier, node, for_ms) });
    }
    case.faults.sort_by_key(|timed| timed.at_ms);
}

fn tier(rng: &mut SimRng) -> TierKnobs {
    TierKnobs {
        after_ms: rng.edge_biased(1_000, 6_000, 1_000),
        cache_bytes: *rng.pick(&[0, 8 << 10, 64 << 10, 16 << 20]),
        latency_ms: rng.edge_biased(1, 100, 10),
        is_down_after_faults: rng.one_in(4),
    }
}

fn mistake(rng: &mut SimRng) -> StoreMistake {
    let copy = StoreMistake::Copy { is_renamed: rng.one_in(2) };
    *rng.pick(&[copy, StoreMistake::Rollback, StoreMistake::EmptyMount, StoreMistake::RetentionTypo])
}

fn fault(rng: &mut SimRng, has_tier: bool, node: u64, for_ms: u64) -> Fault {
    match if has_tier { rng.below(8) } else { 0 } {
        0 => {
            let job = rng.pick(&["tierer", "eraser", "purger", "deletes", "describer"]);
            Fault::Panic { node, actor: format!("storage/{job}"), times: 1 }
        }
        1 => Fault::FillingDisk { node, for_ms },
        2 | 3 => Fault::StoreOutage { node: rng.one_in(2).then_some(node), hangs: rng.one_in(2), for_ms },
        _ => {
            let mut rate = || *rng.pick(&[0, 20, 100, 250]);
            Fault::StoreErrors { fail: rate(), hang: rate() / 5, unanswered: rate(), for_ms }
        }
    }
}

fn erasure(rng: &mut SimRng, case: &SimulationCase) -> ErasureKnobs {
    let grace_ms = *rng.pick(&[0, 500, 2_000, 5_000]);
    let deletes = (0..rng.between(1, 4)).map(|_| delete(rng, case.busy_ms, grace_ms)).collect();
    // The repair starts with a bit flip, which must not hit the last intact replica.
    let is_fragile = case.faults.iter().any(|timed| matches!(timed.fault, Fault::FlipBit { .. }))
        || case.operations.iter().any(|planned| planned.operation == OperatorAction::SetReplication { copies: 1 });
    ErasureKnobs {
        pause_ms: rng.log_uniform(150, 600),
        grace_ms,
        deletes,
        rule: rng
            .one_in(3)
            .then(|| RuleKnobs { age_ms: rng.between(2_000, 8_000), free_after_ms: *rng.pick(&[0, 3_000]) }),
        repairing_node: (rng.one_in(2) && !is_fragile).then(|| rng.between(1, case.nodes)),
    }
}

fn delete(rng: &mut SimRng, busy_ms: u64, grace_ms: u64) -> PlannedDelete {
    let at_ms = rng.between(DELETES_FROM_MS, busy_ms * 3 / 4);
    let range_ms = rng.one_in(3).then(|| {
        let first = rng.below(at_ms);
        (first, first + rng.log_uniform(500, 16_000))
    });
    PlannedDelete {
        at_ms,
        matchers: (*rng.pick(&MATCHERS)).to_owned(),
        stages: (*rng.pick(&STAGES)).to_owned(),
        range_ms,
        cancel_after_ms: rng.one_in(3).then(|| rng.below(grace_ms + 500)),
    }
}
