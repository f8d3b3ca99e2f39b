//! `millpond shard split-brain-check`: compares the leader and term that each node reports for each Raft group.
//!
//! Two leaders in one term violate Raft's election safety, regardless of when each node was queried. Other disagreements are normal during
//! an election, so they are reported only if they persist.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use millpond_api::replicas::{ReplicaPhase, ReplicaStatus};
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId, Term};
use serde::Serialize;
use serde_json::json;

use crate::cluster::admin::formed_cluster;
use crate::commands::{NodesArgs, TextStyle, fetch_json};

/// How many times the nodes are polled before a disagreement about a leader is reported, and the interval between polls.
const POLLS: (usize, Duration) = (3, Duration::from_secs(2));

/// A problem found by the split-brain check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct SplitBrainFinding {
    /// The Raft group, or `None` if the problem concerns a node.
    shard: Option<String>,
    /// Whether there are two leaders in one term.
    split: bool,
    /// A description for the user.
    what: String,
}

pub(crate) async fn run(nodes: &NodesArgs, as_json: bool) -> Result<ExitCode> {
    let (mut findings, mut request) = poll_nodes(nodes).await?;
    for _ in 1..POLLS.0 {
        if findings.is_empty() || findings.iter().any(|finding| finding.split) {
            break;
        }
        tokio::time::sleep(POLLS.1).await;
        (findings, request) = poll_nodes(nodes).await?;
    }
    if as_json {
        say!("{}", json!({ "nodes": request, "findings": findings }))?;
    } else {
        let paint = TextStyle::stdout();
        for finding in &findings {
            say!("{}", paint.level(if finding.split { "critical" } else { "warn" }, &finding.what))?;
        }
        if findings.is_empty() {
            say!("{request} nodes agree on the leader and term of every Raft group")?;
        }
    }
    Ok(if findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Queries every member once. Returns the findings and the number of nodes that responded.
async fn poll_nodes(nodes: &NodesArgs) -> Result<(Vec<SplitBrainFinding>, usize)> {
    let cluster = formed_cluster(nodes).await?;
    let (mut views, mut findings) = (BTreeMap::new(), Vec::new());
    for member in cluster.members() {
        let request = match &member.url {
            Some(url) => fetch_json(&nodes.with_nodes(vec![url.clone()]), "/api/v1/replicas").await,
            None => Err(anyhow::anyhow!("node {} does not know its client URL", cluster.seen_from)),
        };
        match request {
            Ok(reports) => drop(views.insert(member.node, reports)),
            Err(error) => {
                let what = format!("node {} could not be queried: {error:#}", member.node);
                findings.push(SplitBrainFinding { shard: None, split: false, what });
            }
        }
    }
    findings.extend(compare(&views));
    Ok((findings, views.len()))
}

/// Returns the inconsistencies between the nodes' replica reports.
fn compare(views: &BTreeMap<NodeId, Vec<ReplicaStatus>>) -> Vec<SplitBrainFinding> {
    let mut groups: BTreeMap<ShardId, Vec<(NodeId, &ReplicaStatus)>> = BTreeMap::new();
    for (node, reports) in views {
        for report in reports.iter().filter(|report| report.phase == ReplicaPhase::Serving) {
            groups.entry(report.shard).or_default().push((*node, report));
        }
    }
    groups.into_iter().filter_map(|(shard, replicas)| compare_group(shard, &replicas)).collect()
}

fn compare_group(shard: ShardId, replicas: &[(NodeId, &ReplicaStatus)]) -> Option<SplitBrainFinding> {
    let mut leaders: BTreeMap<Term, Vec<String>> = BTreeMap::new();
    for (node, report) in replicas.iter().filter(|(_, report)| report.role == RaftRole::Leader) {
        let committed = format!("node {node} (commit index {}, last index {})", report.committed, report.appended);
        leaders.entry(report.term).or_default().push(committed);
    }
    let finding = |split, what| Some(SplitBrainFinding { shard: Some(shard.to_string()), split, what });
    if let Some((term, nodes)) = leaders.iter().find(|(_, nodes)| nodes.len() > 1) {
        let what = format!("SPLIT BRAIN: {shard} has {} leaders in term {term}: {}", nodes.len(), nodes.join(", "));
        return finding(true, what);
    }
    let terms: BTreeSet<Term> = replicas.iter().map(|(_, report)| report.term).collect();
    let followed: BTreeSet<Option<NodeId>> = replicas.iter().map(|(_, report)| report.leader).collect();
    if terms.len() <= 1 && followed.len() <= 1 && !followed.contains(&None) {
        return None;
    }
    let descriptions = replicas.iter().map(|(node, report)| {
        let leader = report.leader.map_or_else(|| "no leader".to_owned(), |leader| format!("node {leader} as leader"));
        format!("node {node} reports {leader} in term {} (commit index {})", report.term, report.committed)
    });
    finding(false, format!("{shard}: {}", descriptions.collect::<Vec<_>>().join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    fn report(role: RaftRole, term: u64, leader: Option<u64>) -> ReplicaStatus {
        let (term, leader) = (Term(term), leader.map(NodeId));
        ReplicaStatus { phase: ReplicaPhase::Serving, role, term, leader, ..ReplicaStatus::absent(SHARD) }
    }

    fn findings<const N: usize>(reports: [ReplicaStatus; N]) -> Vec<SplitBrainFinding> {
        compare(&(1..).map(NodeId).zip(reports.map(|report| vec![report])).collect())
    }

    #[test]
    fn agreement_on_one_leader_has_no_findings() {
        let follower = report(RaftRole::Follower, 4, Some(1));
        assert_eq!(findings([report(RaftRole::Leader, 4, Some(1)), follower.clone(), follower]), []);
    }

    #[test]
    fn two_leaders_in_one_term_are_a_split_brain() {
        let found = findings([report(RaftRole::Leader, 4, Some(1)), report(RaftRole::Leader, 4, Some(2))]);
        assert!(found.len() == 1 && found[0].split, "{found:?}");
        assert!(
            found[0].what.contains("2 leaders in term 4: node 1 (commit index 0, last index 0), node 2"),
            "{found:?}"
        );
    }

    #[test]
    fn a_deposed_leader_or_a_candidate_is_reported_but_is_not_a_split_brain() {
        let deposed = findings([report(RaftRole::Leader, 4, Some(1)), report(RaftRole::Leader, 5, Some(2))]);
        assert!(deposed.len() == 1 && !deposed[0].split);
        let alone = findings([report(RaftRole::Leader, 4, Some(1)), report(RaftRole::Candidate, 4, None)]);
        assert!(alone[0].what.ends_with("node 2 reports no leader in term 4 (commit index 0)"), "{alone:?}");
    }

    #[test]
    fn a_node_without_a_replica_is_ignored() {
        let absent = ReplicaStatus { phase: ReplicaPhase::Absent, ..report(RaftRole::Follower, 0, Some(7)) };
        assert_eq!(findings([report(RaftRole::Leader, 4, Some(1)), absent]), []);
    }
}
