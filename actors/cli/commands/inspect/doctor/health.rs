//! The faults that nodes report about themselves and each other. A sick node may not respond, so any node's word counts.

use millpond_api::health::{NodeProblem, ProblemCause};
use millpond_core::id::NodeId;

use super::finding::{Check, Finding, Problem};
use super::node_checks::free_space;
use super::observe::Observations;

const SECTION: &str = "OPERATIONS.md#sick-node";

/// Returns one problem for each cause. A node's own description is the most recent, so it is preferred.
fn problems(seen: &Observations, node: NodeId) -> Vec<&NodeProblem> {
    let (own, others): (Vec<_>, Vec<_>) = seen.responding().partition(|(id, _)| *id == node);
    let mut distinct: Vec<&NodeProblem> = Vec::new();
    for problem in own.into_iter().chain(others).flat_map(|(_, reporter)| &reporter.status.problems) {
        if problem.node == node && distinct.iter().all(|known| known.cause != problem.cause) {
            distinct.push(problem);
        }
    }
    distinct
}

pub(super) fn has(seen: &Observations, node: NodeId, cause: ProblemCause) -> bool {
    problems(seen, node).iter().any(|problem| problem.cause == cause)
}

pub(super) fn check(seen: &Observations, node: NodeId) -> impl Iterator<Item = Finding> {
    let has_responded = seen.nodes.get(&node).is_some_and(Result::is_ok);
    problems(seen, node).into_iter().filter_map(move |NodeProblem { cause, detail, .. }| match cause {
        ProblemCause::DiskStalled => Some(repair_disk(seen, Check::Disk.error(detail))),
        ProblemCause::DiskSlow => Some(repair_disk(seen, Check::Disk.warning(detail))),
        ProblemCause::DiskFull => (!has_responded).then(|| free_space(Check::Disk.error(detail), seen)),
        // A node that responds lists its links, which `reachability` reports with their errors.
        ProblemCause::LinkBroken => (!has_responded).then(|| {
            Check::Reachability.error(detail).fix("Check the firewall and the routes between these nodes.", SECTION)
        }),
        // `reachability` tells a dead node from one that only this peer cannot reach. Recovering is not a fault.
        ProblemCause::Unreachable | ProblemCause::Recovering => None,
        ProblemCause::Other => {
            Some(Check::Readiness.warning(detail).fix("Run `doctor` from the build that the node runs.", SECTION))
        }
    })
}

fn repair_disk(seen: &Observations, problem: Problem) -> Finding {
    const CHECK: &str = "Check the node's volume, and the kernel log of its host.";
    let otherwise = if seen.cluster.copies > 1 { " If the disk does not recover, replace the node." } else { "" };
    problem.fix(format!("{CHECK}{otherwise}"), SECTION).without_majority(CHECK)
}
