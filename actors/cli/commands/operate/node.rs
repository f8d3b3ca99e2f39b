//! `millpond node`: lists, adds, replaces, drains and removes cluster members.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_api::nodes::{ClusterReport, JoinCandidate, MemberReport, MemberState, MembershipStatus, NodeReport};
use serde_json::json;

use super::{probes, shrink};
use crate::cluster::Request;
use crate::cluster::admin::{ClusterChangeProgress, cluster, describe_move, member, post, print_result, wait};
use crate::commands::{
    CredentialsArgs, NodesArgs, REQUEST_TIMEOUT, ReportArgs, ResultArgs, default_nodes, fetch_json, node_argument,
    pluralize,
};
use crate::output::screen::OutputTerminal;
use crate::output::table::Table;

/// Timeout for a new member to catch up with the cluster metadata.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Columns to drop on a narrow terminal, in order.
const OPTIONAL_COLUMNS: [&str; 6] = ["ADDRESS", "METADATA", "ZONE", "NAME", "HTTP", "LEADS"];

/// List, add, drain and remove the nodes of a cluster
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Examples:
  millpond node list
  millpond node add http://10.0.0.4:3100 --node http://10.0.0.1:3100
  millpond node drain 2 && millpond node remove 2

A new node needs an empty data directory and a cluster.toml with the same name, shards, routing and cookie as the cluster.
That file must list the new node itself and existing members that it can contact.

Exit codes: 0 success, 1 failure."#)]
pub(crate) enum Command {
    /// List the nodes, their replica and leader counts, and the replica moves in progress
    #[command(
        visible_alias = "ls",
        after_help = r#"Example:
  millpond node list --json | jq '.nodes[] | select(.state == "draining")'

A narrow terminal omits the less important columns. Piped output and --json include all of them."#
    )]
    List(ReportArgs),
    /// Add a running node that is not yet a member of any cluster
    Add(JoinArgs),
    /// Readmit a member that has lost its data directory
    Replace(ReplaceArgs),
    Drain(DrainArgs),
    /// Cancel a drain, so that the node can hold replicas again
    #[command(after_help = "Example:\n  millpond node undrain 2")]
    Undrain(NodeIdArgs),
    /// Permanently remove a drained node from the cluster
    #[command(after_help = r#"Example:
  millpond node drain 2 && millpond node remove 2

The ID of a removed node can never be reused."#)]
    Remove(NodeIdArgs),
    Shrink(shrink::Args),
    Check(probes::Args),
}

#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond node add http://10.0.0.4:3100 --node http://10.0.0.1:3100
  millpond node replace http://10.0.0.2:3100 --node http://10.0.0.1:3100

Both commands fetch the identity of the new node and register it with the cluster. Use `add` for a node ID that has never been
used. Use `replace` for a member that has restarted with an empty data directory: its old replicas are discarded and rebuilt.
With a replication factor of 1 they cannot be rebuilt, so `replace` refuses a node that has any.

In a secured cluster, a token or a certificate with the `operate` role is sufficient."#)]
pub(crate) struct JoinArgs {
    /// URL of the new node
    #[arg(value_name = "URL", value_parser = node_argument)]
    node: String,
    /// URL of an existing member; repeat it to fail over to the next member. Can also be set with MILLPOND_URL
    #[arg(long = "node", visible_alias = "to", value_name = "URL")]
    #[arg(default_values_t = default_nodes(), value_parser = node_argument)]
    to: Vec<String>,
    #[command(flatten)]
    credentials: CredentialsArgs,
    /// Do not wait for the node to catch up with the cluster
    #[arg(long)]
    no_wait: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(ClapArgs, Debug)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    join: JoinArgs,
    /// Proceed even if the old data directory has the only copy of some shards, which then stay unavailable for good
    #[arg(long)]
    accept_data_loss: bool,
}

/// Move all replicas off a node
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond node drain 2

Waits until the node is empty. The drain continues if you interrupt the command; cancel it with `millpond node undrain 2`."#)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    one: NodeIdArgs,
    /// Do not wait until the node is empty
    #[arg(long)]
    no_wait: bool,
}

#[derive(ClapArgs, Debug)]
pub(crate) struct NodeIdArgs {
    /// Node ID
    #[arg(value_name = "ID")]
    id: u64,
    #[command(flatten)]
    common: ResultArgs,
}

pub(crate) async fn run(command: Command) -> Result<()> {
    match command {
        Command::List(args) => list(&args).await,
        Command::Add(args) => add(&args).await,
        Command::Replace(args) => replace(&args).await,
        Command::Drain(args) => drain(&args).await,
        Command::Undrain(args) => undrain(&args).await,
        Command::Remove(args) => remove(&args).await,
        Command::Shrink(args) => shrink::run(&args).await,
        Command::Check(args) => probes::run(&args).await,
    }
}

async fn list(args: &ReportArgs) -> Result<()> {
    let cluster = cluster(&args.nodes).await?;
    if cluster.copies == 0 {
        eprintln!("node {} has not formed or joined a cluster yet; ask another node", cluster.seen_from);
    }
    if args.json {
        say!("{}", serde_json::to_string_pretty(&cluster)?)?;
        return Ok(());
    }
    let screen = OutputTerminal::stdout();
    for (line, level) in lines(&cluster, screen.width()) {
        say!("{}", screen.paint.level(level.unwrap_or_default(), &line))?;
    }
    Ok(())
}

/// Returns the output lines for the given terminal width, each with the log level that selects its colour.
fn lines(cluster: &ClusterReport, width: Option<usize>) -> Vec<(String, Option<&'static str>)> {
    let header = ["NODE", "NAME", "STATE", "LINK", "ZONE", "SHARDS", "LEADS", "METADATA", "ADDRESS", "HTTP"];
    let row = |member: &MemberReport| {
        let mut shards = member.replicas.to_string();
        if member.joining > 0 {
            shards.push_str(&format!("+{}", member.joining));
        }
        if member.lost > 0 {
            shards.push_str(&format!(" ({} lost)", member.lost));
        }
        vec![
            member.node.to_string(),
            member.name.clone().unwrap_or_default(),
            member.state.to_string(),
            member.link.clone(),
            member.zone.clone(),
            shards,
            member.leads.to_string(),
            if member.votes { "votes" } else { "follows" }.to_owned(),
            member.address.clone(),
            member.url.clone().unwrap_or_default(),
        ]
    };
    let table = Table::left_aligned(header).with_rows(cluster.nodes.iter().map(row));
    let level = |member: &MemberReport| match (member.state, member.link.as_str()) {
        (MemberState::Removed, _) => Some("debug"),
        (_, "suspected" | "refused" | "connecting" | "none") => Some("error"),
        (MemberState::Active, _) => None,
        (_, _) => Some("warn"),
    };
    let levels = [Some("debug")].into_iter().chain(cluster.nodes.iter().map(level));
    let mut lines: Vec<_> = table.fit(&OPTIONAL_COLUMNS, width).lines().into_iter().zip(levels).collect();
    for member in &cluster.nodes {
        let reason = member.reason.iter().map(|reason| (format!("node {}: {reason}", member.node), Some("error")));
        lines.extend(reason);
        let clock =
            member.clock_skew_warning().map(|message| (format!("node {}: {message}", member.node), Some("warn")));
        lines.extend(clock);
    }
    lines.extend(cluster.moves.iter().map(|under_way| (describe_move(under_way), None)));
    lines.extend(cluster.upgrade.unfinished().map(|message| (format!("the cluster has {message}"), None)));
    lines
}

impl JoinArgs {
    fn new_node(&self) -> NodesArgs {
        NodesArgs::new(vec![self.node.clone()], self.credentials.clone())
    }

    /// Returns the URLs of the cluster's existing members. Excludes the joining node, which MILLPOND_URL may also list.
    fn cluster(&self) -> NodesArgs {
        let others: Vec<String> = self.to.iter().filter(|url| **url != self.node).cloned().collect();
        self.new_node().with_nodes(if others.is_empty() { self.to.clone() } else { others })
    }

    /// Fetches the new node's membership from an unauthenticated route, because a node has no tokens until it has joined.
    async fn membership(&self) -> Result<MembershipStatus> {
        let answer = self.new_node().connect(REQUEST_TIMEOUT)?.send(&Request::get("/livez?format=json")).await;
        let answer =
            answer.with_context(|| format!("cannot get the identity of {}; check that it is running", self.node))?;
        match serde_json::from_slice(&answer.body) {
            Ok(membership) => Ok(membership),
            // Older nodes respond to `/livez` with plain `ok` instead of JSON.
            Err(_) => Ok(self.report().await?.membership()),
        }
    }

    async fn report(&self) -> Result<NodeReport> {
        fetch_json(&self.new_node(), "/api/v1/node")
            .await
            .with_context(|| format!("cannot get the identity of {}", self.node))
    }

    /// Returns the identity of the new node and the state of the cluster that it is to join.
    async fn identify(&self) -> Result<(JoinCandidate, ClusterReport)> {
        let membership = self.membership().await?;
        let target = cluster(&self.cluster()).await?;
        ensure!(target.cluster.is_some(), "node {} has not formed a cluster yet", target.seen_from);
        if let MembershipStatus::None(applicant) = membership {
            return Ok((applicant, target));
        }
        let report = self.report().await;
        let report =
            report.context("the node already belongs to a cluster; a new node needs an empty data directory")?;
        check_cluster(&report, &target)?;
        Ok((report.join_candidate(), target))
    }
}

async fn add(args: &JoinArgs) -> Result<()> {
    let (applicant, _) = args.identify().await?;
    let JoinCandidate { node, store: data_dir, address, zone, .. } = &applicant;
    ensure!(!address.is_empty(), "node {node} does not report a peer address");
    let body = json!({ "node": node, "store": data_dir, "address": address, "zone": zone });
    post(&args.cluster(), "/api/v1/nodes", &body).await?;
    finish_join(args, &applicant, "was added to the cluster").await
}

async fn replace(ReplaceArgs { join: args, accept_data_loss }: &ReplaceArgs) -> Result<()> {
    let (applicant, target) = args.identify().await?;
    let JoinCandidate { node, store: data_dir, .. } = &applicant;
    let message = replacement_outcome(&target, &applicant, *accept_data_loss)?;
    post(&args.cluster(), &format!("/api/v1/nodes/{node}/replace"), &json!({ "store": data_dir })).await?;
    finish_join(args, &applicant, &message).await
}

/// Says what a replacement does to the node. Fails if it gives up the only copy of a shard, unless that is accepted.
fn replacement_outcome(cluster: &ClusterReport, applicant: &JoinCandidate, accept_data_loss: bool) -> Result<String> {
    const REJOINED: &str = "rejoined the cluster with a new data directory";
    let member = member(cluster, applicant.node.0)?;
    // If the directory is already on record, the command is being retried, and the node's replicas are in that directory.
    let discarded = if member.store == applicant.store { 0 } else { member.replicas };
    if cluster.copies > 1 || discarded + member.lost == 0 {
        return Ok(REJOINED.to_owned());
    }
    let shards = pluralize((discarded + member.lost) as u64, "shards");
    let (node, restore) = (member.node, "restore a backup into a new cluster");
    ensure!(
        accept_data_loss || discarded > 0,
        "node {node} has already been replaced, and the only copy of {shards} is lost: {restore}"
    );
    ensure!(
        accept_data_loss,
        "the old data directory of node {node} has the only copy of {shards}, because the replication factor is 1: start the \
         node with that directory, or {restore}. --accept-data-loss readmits the node, but makes the loss permanent"
    );
    Ok(format!("{REJOINED}; the only copy of {shards} is lost"))
}

/// Fails if the node belongs to another cluster. If it already belongs to this one, the command is being retried.
fn check_cluster(report: &NodeReport, target: &ClusterReport) -> Result<()> {
    match (&report.cluster, &target.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            bail!(
                "node {} belongs to cluster {ours}, not {theirs}: start it with an empty data directory, and a cluster file that \
                 lists the other nodes. Back up its records first if you need them",
                report.node
            )
        }
        (_, _) => Ok(()),
    }
}

async fn finish_join(args: &JoinArgs, applicant: &JoinCandidate, message: &str) -> Result<()> {
    let node = applicant.node;
    if !args.no_wait {
        let look = async || Ok(join_status(applicant, &args.membership().await?, &cluster(&args.cluster()).await?));
        let waited = wait(Some(CATCH_UP_TIMEOUT), look).await;
        waited.with_context(|| format!("node {node} {message}, but has not caught up yet"))?;
    }
    print_result(
        args.json,
        &json!({ "node": node, "store": applicant.store, "follows": !args.no_wait }),
        &format!("node {node} {message}"),
    )
}

/// Checks whether the node is connected to the cluster and has caught up with its metadata.
fn join_status(node: &JoinCandidate, membership: &MembershipStatus, cluster: &ClusterReport) -> ClusterChangeProgress {
    let id = node.node;
    let Ok(member) = member(cluster, id.0) else {
        return ClusterChangeProgress::Wait(format!("node {} does not know about node {id} yet", cluster.seen_from));
    };
    if member.store != node.store {
        return ClusterChangeProgress::Wait(format!(
            "node {} still has the old data directory of node {id} on record",
            cluster.seen_from
        ));
    }
    let connected = ["connected", "self"].contains(&member.link.as_str());
    match (membership, connected) {
        (MembershipStatus::None(JoinCandidate { waits: Some(waits), .. }), _) => {
            ClusterChangeProgress::Wait(format!("node {id}: {waits}"))
        }
        (_, false) => {
            let reason = member.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
            ClusterChangeProgress::Wait(format!(
                "link from node {} to node {id}: {}{reason}",
                cluster.seen_from, member.link
            ))
        }
        (MembershipStatus::None(_) | MembershipStatus::Joining, true) => {
            ClusterChangeProgress::Wait(format!("node {id} is catching up with the cluster metadata"))
        }
        (MembershipStatus::Member, true) => ClusterChangeProgress::Done(format!("node {id} has caught up")),
    }
}

async fn drain(DrainArgs { one, no_wait }: &DrainArgs) -> Result<()> {
    let id = one.id;
    post(&one.common.nodes, &format!("/api/v1/nodes/{id}/drain"), &json!({})).await?;
    if *no_wait {
        // The drain is committed, so failing to fetch the cluster state is not an error.
        let seen = cluster(&one.common.nodes).await.ok();
        let why = seen.and_then(|seen| drain_blocker(&seen, member(&seen, id).ok()?));
        let more = why.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        let words = format!("node {id} is draining{more}");
        return print_result(one.common.json, &json!({ "node": id, "draining": true, "waits": why }), &words);
    }
    let mut most = None;
    let look = async || Ok(drain_status(&cluster(&one.common.nodes).await?, id, &mut most));
    let message = wait(None, look).await?;
    print_result(one.common.json, &json!({ "node": id, "empty": true }), &message)
}

/// Checks whether a node is empty. `most` tracks the highest replica count seen since the drain began.
pub(super) fn drain_status(cluster: &ClusterReport, id: u64, most: &mut Option<usize>) -> ClusterChangeProgress {
    let member = match member(cluster, id) {
        Ok(member) => member,
        Err(error) => return ClusterChangeProgress::Failed(error.to_string()),
    };
    if member.state == MemberState::Active {
        return match most {
            Some(_) => ClusterChangeProgress::Failed(format!("the drain of node {id} was cancelled")),
            None => {
                ClusterChangeProgress::Wait(format!("node {} does not know about the drain yet", cluster.seen_from))
            }
        };
    }
    let moves = cluster.moves.iter().filter(|under_way| under_way.from == Some(member.node));
    let moves: Vec<_> = moves.map(|under_way| format!("{} ({})", under_way.shard, under_way.stage)).collect();
    if member.is_empty() && moves.is_empty() {
        return ClusterChangeProgress::Done(format!("node {id} is empty; remove it with `millpond node remove {id}`"));
    }
    let left = member.replicas + member.lost + member.joining + usize::from(member.votes);
    let all = *most.insert(left.max(most.unwrap_or(0)));
    let under_way = if moves.is_empty() {
        drain_blocker(cluster, member).unwrap_or_else(|| "no moves in progress".to_owned())
    } else {
        moves.join(", ")
    };
    ClusterChangeProgress::Wait(format!("{left} of {all} replicas left on node {id}; {under_way}"))
}

/// Returns an explanation if too few other nodes are active to take over the node's replicas.
fn drain_blocker(cluster: &ClusterReport, member: &MemberReport) -> Option<String> {
    let id = member.node;
    let others = cluster.nodes.iter().filter(|other| other.node != id && other.state == MemberState::Active).count();
    let replicas = cluster.copies as usize;
    (member.replicas + member.lost > 0 && others < replicas).then(|| {
        format!(
            "its replicas cannot be moved, because each shard needs {replicas} replicas and only {others} other nodes are active: add \
             a node with `millpond node add`, or cancel the drain with `millpond node undrain {id}`"
        )
    })
}

async fn undrain(args: &NodeIdArgs) -> Result<()> {
    post(&args.common.nodes, &format!("/api/v1/nodes/{}/undrain", args.id), &json!({})).await?;
    print_result(
        args.common.json,
        &json!({ "node": args.id, "draining": false }),
        &format!("node {} can hold replicas again", args.id),
    )
}

async fn remove(args: &NodeIdArgs) -> Result<()> {
    let id = args.id;
    if let Err(error) = post(&args.common.nodes, &format!("/api/v1/nodes/{id}/remove"), &json!({})).await {
        let hint = cluster(&args.common.nodes).await.ok().and_then(|cluster| removal_blocker(&cluster, id));
        return Err(match hint {
            Some(hint) => anyhow::anyhow!("{error}; {hint}"),
            None => error,
        });
    }
    print_result(
        args.common.json,
        &json!({ "node": id, "removed": true }),
        &format!("node {id} was removed from the cluster; stop its process"),
    )
}

/// Describes what prevents the removal of a node, if anything.
fn removal_blocker(cluster: &ClusterReport, id: u64) -> Option<String> {
    let member = member(cluster, id).ok()?;
    let moves: Vec<_> = cluster
        .moves
        .iter()
        .filter(|under_way| [under_way.from, under_way.to].contains(&Some(member.node)))
        .map(|under_way| format!("move {} of {}", under_way.id, under_way.shard))
        .collect();
    let metadata = if member.votes { " and a vote in the metadata group" } else { "" };
    let held = format!("it holds {} shards{metadata}", member.replicas + member.lost);
    match (member.is_empty(), moves.is_empty()) {
        (true, true) => None,
        (true, false) => Some(format!("wait for {}", moves.join(", "))),
        (false, _) if member.state == MemberState::Draining => Some(format!("{held}: the drain is still in progress")),
        (false, _) => Some(format!("{held}: run `millpond node drain {id}` first")),
    }
}

#[cfg(test)]
mod tests {
    use millpond_api::moves::MoveReport;
    use millpond_core::id::{BootId, NodeId};

    use super::*;
    use crate::cluster::admin::tests::{test_cluster, test_member};

    fn new_node() -> NodeReport {
        NodeReport {
            node: NodeId(4),
            name: "four".to_owned(),
            version: String::new(),
            store: "0".repeat(32),
            boot: BootId(1),
            address: "127.0.0.1:4104".to_owned(),
            http: "127.0.0.1:3104".to_owned(),
            zone: String::new(),
            cluster: Some("c".to_owned()),
            phase: "member".to_owned(),
            waits: None,
            state: Some(MemberState::Active),
        }
    }

    fn test_move(from: u64) -> MoveReport {
        MoveReport {
            id: 5,
            shard: "shard-3".to_owned(),
            from: Some(NodeId(from)),
            to: Some(NodeId(1)),
            why: "drain".to_owned(),
            stage: "copying a snapshot".to_owned(),
            step: None,
            copy: None,
        }
    }

    #[test]
    fn a_node_has_joined_once_it_is_known_connected_and_caught_up() {
        let waits = |look: ClusterChangeProgress, word: &str| matches!(&look, ClusterChangeProgress::Wait(message) if message.contains(word));
        let join_status = |node: &NodeReport, cluster: &ClusterReport| {
            join_status(&node.clone().join_candidate(), &node.clone().membership(), cluster)
        };
        let (node, known) = (new_node(), test_cluster(vec![test_member(4, 0)]));
        assert!(waits(join_status(&node, &test_cluster(vec![])), "does not know about node 4"));
        let blank = NodeReport { cluster: None, waits: Some("waiting for node 1".to_owned()), ..node.clone() };
        assert!(waits(join_status(&blank, &known), "waiting for node 1"));
        let apart = MemberReport { link: "refused".to_owned(), reason: Some("why".to_owned()), ..test_member(4, 0) };
        assert!(waits(join_status(&node, &test_cluster(vec![apart])), "refused: why"));
        assert!(waits(join_status(&NodeReport { state: None, ..node.clone() }, &known), "is catching up"));
        let replaced = MemberReport { store: "1".repeat(32), ..test_member(4, 0) };
        assert!(waits(join_status(&node, &test_cluster(vec![replaced])), "old data directory"));
        assert_eq!(join_status(&node, &known), ClusterChangeProgress::Done("node 4 has caught up".to_owned()));
    }

    #[test]
    fn a_replacement_gives_up_the_only_copy_of_a_shard_only_if_the_loss_is_accepted() {
        let outcome = |copies, member, accepted| {
            let cluster = ClusterReport { copies, ..test_cluster(vec![member]) };
            replacement_outcome(&cluster, &new_node().join_candidate(), accepted).map_err(|error| error.to_string())
        };
        let wiped = |replicas| MemberReport { store: "1".repeat(32), ..test_member(4, replicas) };
        assert!(outcome(1, wiped(2), false).unwrap_err().contains("--accept-data-loss"));
        assert!(outcome(1, wiped(2), true).unwrap().ends_with("the only copy of 2 shards is lost"));
        let replaced = MemberReport { lost: 2, ..test_member(4, 0) };
        assert!(outcome(1, replaced, false).unwrap_err().contains("already been replaced"));
        for (copies, member) in [(3, wiped(2)), (1, wiped(0)), (1, test_member(4, 2))] {
            assert!(outcome(copies, member, false).unwrap().ends_with("a new data directory"));
        }
    }

    #[test]
    fn a_node_of_another_cluster_is_not_added() {
        let target = test_cluster(vec![]);
        assert!(check_cluster(&new_node(), &target).is_ok());
        assert!(check_cluster(&NodeReport { cluster: None, ..new_node() }, &target).is_ok());
        let other = NodeReport { cluster: Some("d".to_owned()), ..new_node() };
        assert!(check_cluster(&other, &target).unwrap_err().to_string().contains("empty data directory"));
    }

    #[test]
    fn a_drain_finishes_when_no_replicas_or_moves_remain() {
        let mut most = None;
        let received = drain_status(&test_cluster(vec![test_member(2, 0)]), 2, &mut most);
        assert!(
            matches!(&received, ClusterChangeProgress::Wait(message) if message.contains("does not know about the drain")),
            "{received:?}"
        );
        let draining =
            |replicas, votes| MemberReport { state: MemberState::Draining, votes, ..test_member(2, replicas) };
        let others = || [1, 3, 4].map(|id| test_member(id, 3)).to_vec();
        let mut look = |replicas, votes, moves: Vec<MoveReport>| {
            let nodes = [others(), vec![draining(replicas, votes)]].concat();
            drain_status(&ClusterReport { moves, ..test_cluster(nodes) }, 2, &mut most)
        };
        assert_eq!(
            look(3, true, vec![]),
            ClusterChangeProgress::Wait("4 of 4 replicas left on node 2; no moves in progress".to_owned())
        );
        let ClusterChangeProgress::Wait(message) = look(1, false, vec![test_move(2)]) else {
            panic!("the drain should still be in progress")
        };
        assert_eq!(message, "1 of 4 replicas left on node 2; shard-3 (copying a snapshot)");
        assert!(matches!(look(0, false, vec![test_move(2)]), ClusterChangeProgress::Wait(_)));
        assert!(matches!(look(0, false, vec![test_move(3)]), ClusterChangeProgress::Done(_)));
        let ended = test_cluster(vec![test_member(2, 1)]);
        assert!(
            matches!(drain_status(&ended, 2, &mut most), ClusterChangeProgress::Failed(message) if message.contains("was cancelled"))
        );
    }

    #[test]
    fn a_drain_without_enough_target_nodes_suggests_a_fix() {
        let look = |others: &[u64], replicas| {
            let draining = MemberReport { state: MemberState::Draining, ..test_member(2, replicas) };
            let nodes = others.iter().map(|id| test_member(*id, 3)).chain([draining]).collect();
            let ClusterChangeProgress::Wait(message) = drain_status(&test_cluster(nodes), 2, &mut None) else {
                panic!("the drain should still be in progress")
            };
            message
        };
        let message = look(&[1, 3], 3);
        assert!(
            message.contains("3 replicas and only 2 other nodes are active") && message.contains("undrain 2"),
            "{message}"
        );
        assert!(look(&[1, 3, 4], 3).ends_with("no moves in progress"));
    }

    #[test]
    fn a_blocked_removal_reports_the_reason() {
        let way =
            |member: MemberReport, moves| removal_blocker(&ClusterReport { moves, ..test_cluster(vec![member]) }, 2);
        assert_eq!(way(test_member(2, 3), vec![]).unwrap(), "it holds 3 shards: run `millpond node drain 2` first");
        let draining = MemberReport { state: MemberState::Draining, votes: true, ..test_member(2, 0) };
        assert!(way(draining, vec![]).unwrap().contains("a vote in the metadata group: the drain"));
        assert_eq!(way(test_member(2, 0), vec![test_move(2)]).unwrap(), "wait for move 5 of shard-3");
        assert_eq!(way(test_member(2, 0), vec![]), None);
    }

    #[test]
    fn the_list_shows_moves_and_why_a_node_is_not_connected() {
        let (link, reason) = ("refused".to_owned(), Some("another store".to_owned()));
        let apart = MemberReport { link, reason, lost: 3, joining: 2, ..test_member(2, 1) };
        let cluster = ClusterReport { moves: vec![test_move(2)], ..test_cluster(vec![test_member(1, 2), apart]) };
        let lines = lines(&cluster, None);
        assert_eq!(lines.len(), 5);
        assert!(lines[0].0.starts_with("NODE") && lines[1].1.is_none() && lines[2].1 == Some("error"));
        assert!(lines[2].0.contains("1+2 (3 lost)"), "{}", lines[2].0);
        assert_eq!(lines[3].0, "node 2: another store");
        assert_eq!(lines[4].0, "move 5 of shard-3 from node 2 to node 1 (drain): copying a snapshot");
    }
}
