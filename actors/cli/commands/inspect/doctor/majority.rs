//! Whether the cluster has a majority. Without one it can commit no change, so most remedies would fail.

use millpond_api::health::ProblemCause;
use millpond_api::moves::{MoveReport, MoveStage};
use millpond_api::nodes::{ClusterReport, MemberReport};
use millpond_core::id::{NodeId, ShardId};

use super::finding::{Check, Finding, name_nodes};
use super::health;
use super::observe::{Observations, is_linked};

const LOCAL_READS: &str = "Meanwhile, `millpond query --stale` reads one node's own records; a secured node needs `stale_reads = true` and an admin.";

/// Returns the members that are down or have lost their data.
pub(super) fn missing(seen: &Observations) -> Vec<NodeId> {
    let is_missing = |member: &&MemberReport| {
        member.new_store.is_some() || !seen.runs(member.node) || seen.other_cluster(member.node).is_some()
    };
    seen.members().filter(is_missing).map(|member| member.node).collect()
}

/// Returns true if a node is being added to the metadata group, and has no vote yet.
fn is_learner(seen: &Observations, node: NodeId) -> bool {
    let adds = |it: &&MoveReport| it.shard == ShardId::METADATA.to_string() && it.to == Some(node) && it.from != it.to;
    let step = seen.cluster.moves.iter().find(adds).and_then(|it| it.step.as_ref());
    matches!(step, Some(MoveStage::Starting | MoveStage::Copying | MoveStage::CatchingUp { .. }))
}

/// Returns a finding if the metadata group or a shard lacks a majority.
pub(super) fn check(seen: &Observations) -> Option<Finding> {
    seen.cluster.cluster.as_ref()?;
    let has_leaderless = seen.responding().all(|(_, node)| node.count("millpond_leaderless_shards").is_some());
    // A replacement has no vote in the groups that have not been rebuilt on it.
    let (down, is_empty) = (missing(seen), |member: &MemberReport| has_leaderless && member.lost > 0);
    let missing = seen.members().filter(|member| down.contains(&member.node) || is_empty(member));
    let missing: Vec<NodeId> = missing.map(|member| member.node).collect();
    let voters = seen.members().filter(|member| member.votes && !is_learner(seen, member.node));
    let voters: Vec<NodeId> = voters.map(|member| member.node).collect();
    let left: Vec<NodeId> = voters.iter().copied().filter(|voter| !missing.contains(voter)).collect();
    let copies = seen.cluster.copies as usize;
    // A recovery cannot bring back the only copy of a shard.
    let lacks_replicas = has_leaderless && copies > 1 && missing.len() * 2 > copies;
    if !missing.is_empty() && (left.len() * 2 <= voters.len() || lacks_replicas) {
        let missing = name_nodes(&missing);
        let action = format!(
            "Bring back {missing} with the data. {LOCAL_READS} Only if that data is gone for good, stop all nodes and run \
             `millpond recover` on a survivor. It first shows what may be lost."
        );
        let problem = Check::Majority.error(format!("there is no majority without {missing}"));
        return Some(problem.fix(action, "OPERATIONS.md#recover-from-a-lost-majority"));
    }
    let is_stalled = |voter: &NodeId| health::has(seen, *voter, ProblemCause::DiskStalled);
    let (stalled, left): (Vec<NodeId>, Vec<NodeId>) = left.into_iter().partition(is_stalled);
    if !stalled.is_empty() && left.len() * 2 <= voters.len() {
        let problem =
            Check::Majority.error(format!("there is no majority while the disk hangs on {}", name_nodes(&stalled)));
        return Some(problem.fix("Repair the storage, and keep its data.", "OPERATIONS.md#sick-node"));
    }
    let reaches_most = |view: &ClusterReport| {
        view.nodes.iter().filter(|link| left.contains(&link.node) && is_linked(link)).count() * 2 > voters.len()
    };
    (has_leaderless && !seen.responding().any(|(_, node)| reaches_most(&node.view))).then(|| {
        Check::Majority.error("enough nodes run, but none is connected to a majority").fix(
            format!("Repair the connections between the nodes; no recovery is needed. {LOCAL_READS}"),
            "OPERATIONS.md#shard-without-a-leader",
        )
    })
}
