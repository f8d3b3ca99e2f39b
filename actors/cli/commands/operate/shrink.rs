//! `millpond node shrink`: drains and removes the nodes of the pods that a StatefulSet is about to lose.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_api::nodes::{ClusterReport, MemberReport, MemberState};
use millpond_core::config::StatefulSet;
use millpond_core::id::NodeId;
use serde_json::json;

use super::node::drain_status;
use crate::cluster::admin::{ClusterChangeProgress, formed_cluster, member, post, wait};
use crate::commands::NodesArgs;

/// The time for a cluster to respond, which may be restarting or forming.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for an empty pod to stop, well above the chart's grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// Drain the last pods of a StatefulSet, before it is scaled down
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example, to go from five pods to three:
  millpond node shrink 3                 drains pods 3 and 4, and waits until they are empty
  kubectl scale statefulset millpond --replicas 3
  millpond node shrink 3 --remove        waits until they have stopped, and removes them

The Helm chart runs these commands itself. Both can be repeated. `millpond node undrain ID` cancels a drain."#)]
pub(crate) struct Args {
    /// Number of pods to keep
    #[arg(value_name = "PODS")]
    pods: u64,
    /// Also wait until the drained pods have stopped, and remove them from the cluster
    #[arg(long)]
    remove: bool,
    /// Do nothing unless this file exists, for a hook that also runs before the installation
    #[arg(long, value_name = "FILE")]
    if_exists: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodesArgs,
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    if let Some(file) = &args.if_exists
        && !file.try_exists().with_context(|| format!("cannot look for {}", file.display()))?
    {
        return Ok(say!("nothing to drain: {} does not exist", file.display())?);
    }
    let mut leaving = Vec::new();
    let find = async || {
        let cluster = formed_cluster(&args.nodes).await?;
        Ok(match leaving_nodes(&cluster, args.pods) {
            Ok(nodes) => {
                leaving = nodes;
                ClusterChangeProgress::Done(String::new())
            }
            Err(error) => ClusterChangeProgress::Failed(error.to_string()),
        })
    };
    wait(Some(CLUSTER_TIMEOUT), find).await?;
    // Start all drains first, so that no replica moves to a node that leaves next.
    for node in &leaving {
        post(&args.nodes, &format!("/api/v1/nodes/{node}/drain"), &json!({})).await?;
        say!("node {node} is draining")?;
    }
    for node in &leaving {
        // The output of a hook is not a terminal, so progress takes a line for each change.
        let (mut most, mut shown) = (None, String::new());
        let drained = async || {
            let status = drain_status(&formed_cluster(&args.nodes).await?, node.0, &mut most);
            if let ClusterChangeProgress::Wait(message) = &status
                && *message != shown
            {
                say!("{message}")?;
                shown.clone_from(message);
            }
            Ok(status)
        };
        wait(None, drained).await?;
        say!("node {node} is empty")?;
    }
    for node in leaving.iter().filter(|_| args.remove) {
        remove(&args.nodes, *node).await?;
    }
    if leaving.is_empty() {
        say!("no node belongs to a pod from {} on", args.pods)?;
    }
    Ok(())
}

/// Returns the members whose pods are not among the first `pods`.
fn leaving_nodes(cluster: &ClusterReport, pods: u64) -> Result<Vec<NodeId>> {
    let members = cluster.members();
    let (leaving, staying): (Vec<_>, Vec<_>) = members.partition(|member| StatefulSet::ordinal(member.node) >= pods);
    let is_pod = |member: &&MemberReport| {
        let pod = member.address.split('.').next().unwrap_or_default();
        pod.ends_with(&format!("-{}", StatefulSet::ordinal(member.node)))
    };
    ensure!(leaving.iter().all(is_pod), "the cluster is not a StatefulSet: use `millpond node drain` instead");
    let (active, copies) =
        (staying.iter().filter(|member| member.state == MemberState::Active).count(), cluster.copies as usize);
    ensure!(
        leaving.is_empty() || active >= copies,
        "each shard needs {copies} replicas, but only {active} active nodes would remain: keep more pods"
    );
    Ok(leaving.iter().map(|member| member.node).collect())
}

/// Removes a node once it has stopped. A pod that is restarted after its removal would join again.
async fn remove(nodes: &NodesArgs, node: NodeId) -> Result<()> {
    say!("waiting until node {node} has stopped")?;
    let stopped = async || {
        Ok(match member(&formed_cluster(nodes).await?, node.0)?.link.as_str() {
            "self" | "connected" => ClusterChangeProgress::Wait(format!("node {node} is still running")),
            _ => ClusterChangeProgress::Done(String::new()),
        })
    };
    wait(Some(STOP_TIMEOUT), stopped).await.context("scale the StatefulSet down first")?;
    // The pod that stopped may have led the metadata group.
    let removed = async || {
        post(nodes, &format!("/api/v1/nodes/{node}/remove"), &json!({})).await?;
        Ok(ClusterChangeProgress::Done(format!("node {node} was removed from the cluster")))
    };
    Ok(say!("{}", wait(Some(CLUSTER_TIMEOUT), removed).await?)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::admin::tests::{test_cluster, test_member};

    fn pod(id: u64, state: MemberState) -> MemberReport {
        let address = format!("logs-{}.peers:4100", StatefulSet::ordinal(NodeId(id)));
        MemberReport { address, state, ..test_member(id, 0) }
    }

    #[test]
    fn the_nodes_of_the_last_pods_leave_if_enough_others_remain() {
        let mut nodes = [1, 2, 3, 104].map(|id| pod(id, MemberState::Active)).to_vec();
        nodes.extend([pod(4, MemberState::Removed), pod(5, MemberState::Draining)]);
        let cluster = test_cluster(nodes);
        assert_eq!(leaving_nodes(&cluster, 3).unwrap(), [NodeId(104), NodeId(5)]);
        assert_eq!(leaving_nodes(&cluster, 5).unwrap(), []);
        assert!(leaving_nodes(&cluster, 2).unwrap_err().to_string().contains("only 2 active nodes"));
    }

    #[test]
    fn a_cluster_of_listed_nodes_is_not_shrunk() {
        let cluster = test_cluster((1..=4).map(|id| test_member(id, 0)).collect());
        assert!(leaving_nodes(&cluster, 3).unwrap_err().to_string().contains("not a StatefulSet"));
    }
}
