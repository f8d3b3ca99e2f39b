//! `millpond node check`: the conditions that a rolling restart and a Kubernetes Service need, and that `/ready` does not express.
//!
//! A node is ready before it has caught up, and no node is ready while one shard has no leader.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as ClapArgs, ValueEnum};
use millpond_api::health::{NodeProblem, ProblemCause};
use millpond_api::nodes::ClusterReport;
use millpond_api::replicas::ReplicaStatus;
use millpond_api::status::{DiskWatermark, StatusReport};
use millpond_core::consensus::RaftRole;
use millpond_core::id::NodeId;

use crate::cluster::admin::{cluster, member};
use crate::commands::{NodesArgs, fetch_json};

/// Check that a node has caught up, or that it should get requests
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  until millpond node check caught-up --node http://127.0.0.1:3102; do sleep 1; done
  millpond node check serving

Only the first --node is checked. The Helm chart uses these checks as its startup and readiness probes.

Exit codes: 0 the condition holds, 1 it does not, with the reason."#)]
pub(crate) struct Args {
    /// Condition to check
    #[arg(value_name = "CONDITION")]
    condition: Condition,
    #[command(flatten)]
    nodes: NodesArgs,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Condition {
    /// The node is ready or only lacks disk space, and the leaders report all its replicas as up to date, so another node may stop
    CaughtUp,
    /// The node is ready, or it reaches most others and its disk is full or a shard has no leader
    Serving,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    let node = args.nodes.with_nodes(args.nodes.urls().into_iter().take(1).collect());
    let status: StatusReport = fetch_json(&node, "/api/v1/status").await?;
    let is_stall = |problem: &&NodeProblem| problem.node == status.node && problem.cause == ProblemCause::DiskStalled;
    if let Some(stall) = status.problems.iter().find(is_stall) {
        bail!("the node is not ready: {}", stall.detail);
    }
    // A full node still serves queries, and equal disks fill up together.
    let is_full_but_connected =
        status.space.disk.mark == DiskWatermark::Refusing && reaches_majority(&cluster(&node).await?);
    match (args.condition, status.reason) {
        (Condition::CaughtUp, Some(reason)) if !is_full_but_connected => bail!("the node is not ready: {reason}"),
        (Condition::CaughtUp, _) => {
            check_replicas(&node).await?;
            say!("caught up")?;
        }
        (Condition::Serving, None) => say!("ready")?,
        (Condition::Serving, Some(reason)) if is_full_but_connected || is_outage_shared(&node).await? => {
            say!("serving, although {reason}")?;
        }
        (Condition::Serving, Some(reason)) => bail!("the node is not ready: {reason}"),
    }
    Ok(())
}

/// Returns true if a shard or the metadata group has no leader, and not because this node is cut off. No node would do better.
async fn is_outage_shared(node: &NodesArgs) -> Result<bool> {
    let replicas: Vec<ReplicaStatus> = fetch_json(node, "/api/v1/replicas").await?;
    Ok(replicas.iter().any(|replica| replica.leader.is_none()) && reaches_majority(&cluster(node).await?))
}

fn reaches_majority(cluster: &ClusterReport) -> bool {
    let members = || cluster.members();
    let reached = members().filter(|member| matches!(member.link.as_str(), "self" | "connected"));
    cluster.cluster.is_some() && reached.count() * 2 > members().count()
}

/// Asks the leaders, because a follower does not know how far behind it is.
async fn check_replicas(node: &NodesArgs) -> Result<()> {
    let cluster = cluster(node).await?;
    let lost = member(&cluster, cluster.seen_from.0)?.lost;
    ensure!(lost == 0, "{lost} lost replicas have not been rebuilt yet");
    let own: Vec<ReplicaStatus> = fetch_json(node, "/api/v1/replicas").await?;
    let mut leaders = BTreeMap::new();
    for leader in own.iter().filter(|own| follows(own)).filter_map(|own| own.leader).collect::<BTreeSet<_>>() {
        let url = member(&cluster, leader.0)?.url.clone().with_context(|| format!("node {leader} has no known URL"))?;
        leaders.insert(leader, fetch_json(&node.with_nodes(vec![url]), "/api/v1/replicas").await?);
    }
    let behind = own.iter().filter(|own| is_behind(own, &leaders)).map(|own| own.shard.to_string());
    let behind: Vec<String> = behind.collect();
    ensure!(behind.is_empty(), "the node has not caught up in {}", behind.join(", "));
    Ok(())
}

/// A learner is left out: it is part of a move, and no majority depends on it.
fn follows(own: &ReplicaStatus) -> bool {
    own.replica.is_some() && !matches!(own.role, RaftRole::Leader | RaftRole::Learner)
}

fn is_behind(own: &ReplicaStatus, leaders: &BTreeMap<NodeId, Vec<ReplicaStatus>>) -> bool {
    let of_leader = own.leader.and_then(|leader| leaders.get(&leader)).into_iter().flatten();
    let mut followers = of_leader.filter(|led| led.shard == own.shard).flat_map(|led| &led.followers);
    follows(own) && !followers.any(|follower| Some(follower.replica) == own.replica && follower.caught_up)
}

#[cfg(test)]
mod tests {
    use millpond_api::nodes::MemberReport;
    use millpond_api::replicas::FollowerStatus;
    use millpond_core::id::{RaftIndex, ReplicaId, ShardId};

    use millpond_api::nodes::MemberState;

    use super::*;
    use crate::cluster::admin::tests::{test_cluster, test_member};

    #[test]
    fn a_follower_is_behind_until_its_leader_says_otherwise() {
        let absent = ReplicaStatus::absent(ShardId(0));
        let own = ReplicaStatus { replica: Some(ReplicaId(7)), leader: Some(NodeId(2)), ..absent.clone() };
        let leaders = |shard, caught_up| {
            let (replica, node, matched) = (ReplicaId(7), NodeId(1), RaftIndex(0));
            let follower = FollowerStatus {
                replica,
                learner: false,
                caught_up,
                node,
                matched,
                active: true,
                needs_snapshot: false,
            };
            let led = ReplicaStatus { followers: vec![follower], ..ReplicaStatus::absent(ShardId(shard)) };
            BTreeMap::from([(NodeId(2), vec![led])])
        };
        assert!(!is_behind(&own, &leaders(0, true)));
        assert!(is_behind(&own, &leaders(0, false)));
        assert!(is_behind(&own, &leaders(1, true)));
        assert!(is_behind(&ReplicaStatus { leader: None, ..own.clone() }, &leaders(0, true)));
        assert!(!is_behind(&ReplicaStatus { role: RaftRole::Learner, ..own }, &leaders(0, false)));
        assert!(!is_behind(&absent, &leaders(0, false)));
    }

    #[test]
    fn removed_nodes_do_not_count_towards_the_majority() {
        let reaches = |nodes: &[(MemberState, &str)]| {
            let member = |(id, (state, link)): (u64, &(MemberState, &str))| MemberReport {
                state: *state,
                link: (*link).to_owned(),
                ..test_member(id, 0)
            };
            reaches_majority(&test_cluster((1..).zip(nodes).map(member).collect()))
        };
        let [own, up, down] = ["self", "connected", "suspected"].map(|link| (MemberState::Active, link));
        assert!(reaches(&[own, up, down, (MemberState::Removed, "none"), (MemberState::Removed, "none")]));
        assert!(!reaches(&[own, up, down, down]));
        assert!(!reaches(&[own, down, down]));
    }
}
