//! Helpers for commands that change the cluster: requests, confirmation, and polling for completion.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use millpond_api::moves::MoveReport;
use millpond_api::nodes::{ClusterReport, MemberReport};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{Policy, Request};
use crate::commands::{NodesArgs, fetch_json};

/// Timeout for a change to be committed. Longer than the node's own timeout, so that the node's error is shown.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Posts a change whose repetition has no effect or is rejected, and returns the response body.
pub(crate) async fn post(nodes: &NodesArgs, path: &str, body: &Value) -> Result<Bytes> {
    post_within(CHANGE_TIMEOUT, nodes, path, body).await
}

pub(crate) async fn post_within(timeout: Duration, nodes: &NodesArgs, path: &str, body: &Value) -> Result<Bytes> {
    let client = nodes.connect(timeout)?;
    let response = client.send(&Request::command(Policy::Repeatable, path, body)).await;
    Ok(client.advise(response, "the change may still have been applied")?.body)
}

/// Returns the cluster state as seen by the first node that responds, or by another if that one is in no cluster.
pub(crate) async fn cluster(nodes: &NodesArgs) -> Result<ClusterReport> {
    let first: ClusterReport = fetch_json(nodes, "/api/v1/nodes").await?;
    Ok(if first.copies > 0 { first } else { formed_cluster(nodes).await.unwrap_or(first) })
}

/// Returns the cluster state as seen by the first member that responds. A node that has lost its data responds, but knows nothing.
pub(crate) async fn formed_cluster(nodes: &NodesArgs) -> Result<ClusterReport> {
    let ask = async |url: String| {
        let report: ClusterReport = fetch_json(&nodes.with_nodes(vec![url.clone()]), "/api/v1/nodes").await?;
        ensure!(report.copies > 0, "{url} has not formed or joined a cluster yet");
        Ok(report)
    };
    Ok(futures_util::future::select_ok(nodes.urls().into_iter().map(|url| Box::pin(ask(url)))).await?.0)
}

pub(crate) fn member(cluster: &ClusterReport, node: u64) -> Result<&MemberReport> {
    let found = cluster.nodes.iter().find(|member| member.node.0 == node);
    found.ok_or_else(|| anyhow!("node {node} is not a member of the cluster, according to node {}", cluster.seen_from))
}

/// Describes a replica move and its progress in one line.
pub(crate) fn describe_move(MoveReport { id, shard, from, to, why, stage, .. }: &MoveReport) -> String {
    let position = |what: &str, node: &Option<_>| node.map_or(String::new(), |node| format!(" {what} node {node}"));
    format!("move {id} of {shard}{}{} ({why}): {stage}", position("from", from), position("to", to))
}

/// The result of one check while waiting for a cluster change to finish, with a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterChangeProgress {
    Done(String),
    Wait(String),
    /// The cluster change that the command is waiting for can no longer finish.
    Failed(String),
}

/// Asks the user to confirm a dangerous operation. Skips the prompt if `yes` is set or standard input is not a terminal.
pub(crate) fn confirm(yes: bool, danger: &str) -> Result<()> {
    if yes || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    eprint!("{danger} Continue? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("reading the confirmation")?;
    ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "cancelled; nothing was changed");
    Ok(())
}

/// Polls until done, failed or timed out, showing progress on a terminal. Errors are retried, because nodes may be restarting.
pub(crate) async fn wait(
    timeout: Option<Duration>,
    mut poll: impl AsyncFnMut() -> Result<ClusterChangeProgress>,
) -> Result<String> {
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    bar.set_style(ProgressStyle::with_template("{spinner} {elapsed} {msg}").expect("a valid template"));
    let began = Instant::now();
    loop {
        let message = match poll().await {
            Ok(ClusterChangeProgress::Done(message)) => return Ok(message),
            Ok(ClusterChangeProgress::Failed(message)) => bail!("{message}"),
            Ok(ClusterChangeProgress::Wait(message)) => message,
            Err(error) => format!("{error:#}"),
        };
        if let Some(timeout) = timeout.filter(|timeout| began.elapsed() >= *timeout) {
            bail!("timed out after {} s: {message}", timeout.as_secs());
        }
        bar.set_message(message);
        bar.tick();
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints `value` if `json` is set, and the message otherwise.
pub(crate) fn print_result(json: bool, value: &Value, message: &str) -> Result<()> {
    if json {
        say!("{value}")?;
    } else {
        say!("{message}")?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use millpond_api::nodes::{MemberState, UpgradeReport};
    use millpond_core::id::NodeId;

    use super::*;

    /// Returns an active, connected member with the given number of replicas.
    pub(crate) fn test_member(node: u64, replicas: usize) -> MemberReport {
        MemberReport {
            node: NodeId(node),
            name: None,
            state: MemberState::Active,
            zone: String::new(),
            address: format!("127.0.0.1:41{node:02}"),
            url: Some(format!("http://127.0.0.1:31{node:02}")),
            store: "0".repeat(32),
            replicas,
            lost: 0,
            joining: 0,
            leads: 0,
            votes: false,
            link: "connected".to_owned(),
            reason: None,
            clock_ahead_ms: 0,
            new_store: None,
        }
    }

    pub(crate) fn test_cluster(nodes: Vec<MemberReport>) -> ClusterReport {
        let (cluster, moves) = (Some("c".to_owned()), Vec::new());
        ClusterReport {
            seen_from: NodeId(1),
            cluster,
            epoch: 1,
            copies: 3,
            nodes,
            moves,
            upgrade: UpgradeReport::default(),
        }
    }

    #[test]
    fn looking_up_an_unknown_node_is_an_error() {
        let cluster = test_cluster(vec![test_member(2, 1)]);
        assert_eq!(member(&cluster, 2).unwrap().replicas, 1);
        assert!(member(&cluster, 7).unwrap_err().to_string().starts_with("node 7 is not a member"));
    }
}
