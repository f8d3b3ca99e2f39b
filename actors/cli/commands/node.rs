//! `millpond node`: lists, adds, replaces, drains and removes cluster members.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_api::nodes::{Applicant, ClusterReport, MemberReport, Membership, NodeReport};
use serde_json::json;

use super::admin::{Look, cluster, fitting, member, move_words, post, table, told, wait};
use super::screen::Screen;
use super::{CredentialsArgs, NodesArgs, ask, default_nodes, fetch, node_argument};

/// Timeout for a new member to catch up with the cluster metadata.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(120);
/// Columns to drop on a narrow terminal, in order.
const SPARED: [&str; 6] = ["ADDRESS", "METADATA", "ZONE", "NAME", "HTTP", "LEADS"];

/// List, add, drain and remove the nodes of a cluster
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond node list
  millpond node add http://10.0.0.4:3100 --to http://10.0.0.1:3100
  millpond node drain 2 && millpond node remove 2

A new node needs an empty data directory and a cluster.toml with the same name, shards, routing and cookie as the cluster.
That file must list the new node itself and existing members that it can contact.

Exit codes: 0 success, 1 failure."#)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    List(List),
    /// Add a running node that is not yet a member of any cluster
    Add(Come),
    /// Readmit a member that has lost its data directory
    Replace(Come),
    Drain(Drain),
    /// Cancel a drain, so that the node can hold replicas again
    #[command(after_help = "Example:\n  millpond node undrain 2")]
    Undrain(One),
    /// Permanently remove a drained node from the cluster
    #[command(after_help = r#"Example:
  millpond node drain 2 && millpond node remove 2

The ID of a removed node can never be reused."#)]
    Remove(One),
}

/// List the nodes, their replica and leader counts, and the replica moves in progress
#[derive(ClapArgs, Debug)]
#[command(
    visible_alias = "ls",
    after_help = r#"Example:
  millpond node list --json | jq '.nodes[] | select(.state == "draining")'

A narrow terminal omits the less important columns. Piped output and --json include all of them."#
)]
struct List {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the node's JSON response
    #[arg(long)]
    json: bool,
}

#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond node add http://10.0.0.4:3100 --to http://10.0.0.1:3100
  millpond node replace http://10.0.0.2:3100 --to http://10.0.0.1:3100

Both commands fetch the identity of the new node and register it with the cluster. Use `add` for a node ID that has never been
used. Use `replace` for a member that has restarted with an empty data directory: its old replicas are discarded and rebuilt.

In a secured cluster, a token or a certificate with the `operate` role is sufficient."#)]
struct Come {
    /// URL of the new node
    #[arg(value_name = "URL", value_parser = node_argument)]
    node: String,
    /// URL of an existing member; repeat it to fail over to the next member. Can also be set with MILLPOND_URL
    #[arg(long, value_name = "URL", default_values_t = default_nodes(), value_parser = node_argument)]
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

/// Move all replicas off a node
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond node drain 2

Waits until the node is empty. The drain continues if you interrupt the command; cancel it with `millpond node undrain 2`."#)]
struct Drain {
    #[command(flatten)]
    one: One,
    /// Do not wait until the node is empty
    #[arg(long)]
    no_wait: bool,
}

#[derive(ClapArgs, Debug)]
struct One {
    /// Node ID
    #[arg(value_name = "ID")]
    id: u64,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::List(args) => list(&args).await?,
        Command::Add(args) => add(&args).await?,
        Command::Replace(args) => replace(&args).await?,
        Command::Drain(args) => drain(&args).await?,
        Command::Undrain(args) => undrain(&args).await?,
        Command::Remove(args) => remove(&args).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: &List) -> Result<()> {
    let cluster = cluster(&args.nodes).await?;
    if args.json {
        say!("{}", serde_json::to_string_pretty(&cluster)?)?;
        return Ok(());
    }
    let screen = Screen::stdout();
    for (line, level) in lines(&cluster, screen.width()) {
        let line = level.map_or_else(|| screen.paint.safe(&line), |level| screen.paint.level(level, &line));
        say!("{line}")?;
    }
    Ok(())
}

/// Returns the output lines for the given terminal width, each with the log level that selects its colour.
fn lines(cluster: &ClusterReport, width: Option<usize>) -> Vec<(String, Option<&'static str>)> {
    let head = ["NODE", "NAME", "STATE", "LINK", "ZONE", "SHARDS", "LEADS", "METADATA", "ADDRESS", "HTTP"];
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
            member.state.clone(),
            member.link.clone(),
            member.zone.clone(),
            shards,
            member.leads.to_string(),
            if member.votes { "votes" } else { "follows" }.to_owned(),
            member.address.clone(),
            member.url.clone().unwrap_or_default(),
        ]
    };
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(cluster.nodes.iter().map(row));
    let level = |member: &MemberReport| match (member.state.as_str(), member.link.as_str()) {
        ("removed", _) => Some("debug"),
        (_, "suspected" | "refused" | "connecting" | "none") => Some("error"),
        ("active", _) => None,
        (_, _) => Some("warn"),
    };
    let levels = [Some("debug")].into_iter().chain(cluster.nodes.iter().map(level));
    let mut lines: Vec<_> = table(&fitting(rows, &SPARED, width)).into_iter().zip(levels).collect();
    for member in &cluster.nodes {
        let reason = member.reason.iter().map(|reason| (format!("node {}: {reason}", member.node), Some("error")));
        lines.extend(reason);
        let clock = member.clock_trouble().map(|said| (format!("node {}: {said}", member.node), Some("warn")));
        lines.extend(clock);
    }
    lines.extend(cluster.moves.iter().map(|under_way| (move_words(under_way), None)));
    lines.extend(cluster.upgrade.unfinished().map(|said| (format!("the cluster has {said}"), None)));
    lines
}

impl Come {
    fn newcomer(&self) -> NodesArgs {
        NodesArgs::new(vec![self.node.clone()], self.credentials.clone())
    }

    /// Returns the existing members. Excludes the new node, which MILLPOND_URL may also list.
    fn cluster(&self) -> NodesArgs {
        let others: Vec<String> = self.to.iter().filter(|url| **url != self.node).cloned().collect();
        self.newcomer().others(if others.is_empty() { self.to.clone() } else { others })
    }

    /// Fetches the new node's membership from an unauthenticated route, because a node has no tokens until it has joined.
    async fn membership(&self) -> Result<Membership> {
        let answer = fetch(&self.newcomer(), "/livez?format=json").await;
        let answer =
            answer.with_context(|| format!("cannot get the identity of {}; check that it is running", self.node))?;
        match serde_json::from_slice(&answer) {
            Ok(membership) => Ok(membership),
            // Older versions respond with plain `ok`.
            Err(_) => Ok(self.report().await?.membership()),
        }
    }

    async fn report(&self) -> Result<NodeReport> {
        ask(&self.newcomer(), "/api/v1/node").await.with_context(|| format!("cannot get the identity of {}", self.node))
    }

    /// Returns the identity of the new node and the state of the cluster that it is to join.
    async fn introduce(&self) -> Result<(Applicant, ClusterReport)> {
        let membership = self.membership().await?;
        let target = cluster(&self.cluster()).await?;
        ensure!(target.cluster.is_some(), "node {} has not formed a cluster yet", target.seen_from);
        if let Membership::None(applicant) = membership {
            return Ok((applicant, target));
        }
        let report = self.report().await;
        let report =
            report.context("the node already belongs to a cluster; a new node needs an empty data directory")?;
        check_cluster(&report, &target)?;
        Ok((report.applicant(), target))
    }
}

async fn add(args: &Come) -> Result<()> {
    let (applicant, _) = args.introduce().await?;
    let Applicant { node, store, address, zone, .. } = &applicant;
    ensure!(!address.is_empty(), "node {node} does not report a peer address");
    let body = json!({ "node": node, "store": store, "address": address, "zone": zone });
    post(&args.cluster(), "/api/v1/nodes", &body).await?;
    come(args, &applicant, "was added to the cluster").await
}

async fn replace(args: &Come) -> Result<()> {
    let (applicant, target) = args.introduce().await?;
    let Applicant { node, store, .. } = &applicant;
    member(&target, node.0)?;
    post(&args.cluster(), &format!("/api/v1/nodes/{node}/replace"), &json!({ "store": store })).await?;
    come(args, &applicant, "rejoined the cluster with a new data directory").await
}

/// Fails if the node belongs to another cluster. If it already belongs to this one, the command is being retried.
fn check_cluster(report: &NodeReport, target: &ClusterReport) -> Result<()> {
    match (&report.cluster, &target.cluster) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            bail!("node {} belongs to cluster {ours}, not {theirs}: start it with an empty data directory", report.node)
        }
        (_, _) => Ok(()),
    }
}

async fn come(args: &Come, applicant: &Applicant, words: &str) -> Result<()> {
    let node = applicant.node;
    if !args.no_wait {
        let look = async || Ok(joined(applicant, &args.membership().await?, &cluster(&args.cluster()).await?));
        let waited = wait(Some(FOLLOWS_WITHIN), look).await;
        waited.with_context(|| format!("node {node} {words}, but has not caught up yet"))?;
    }
    told(
        args.json,
        &json!({ "node": node, "store": applicant.store, "follows": !args.no_wait }),
        &format!("node {node} {words}"),
    )?;
    Ok(())
}

/// Checks whether the node is connected to the cluster and has caught up with its metadata.
fn joined(node: &Applicant, membership: &Membership, cluster: &ClusterReport) -> Look {
    let id = node.node;
    let Ok(member) = member(cluster, id.0) else {
        return Look::Wait(format!("node {} does not know about node {id} yet", cluster.seen_from));
    };
    if member.store != node.store {
        return Look::Wait(format!(
            "node {} still has the old data directory of node {id} on record",
            cluster.seen_from
        ));
    }
    let connected = ["connected", "self"].contains(&member.link.as_str());
    match (membership, connected) {
        (Membership::None(Applicant { waits: Some(waits), .. }), _) => Look::Wait(format!("node {id}: {waits}")),
        (_, false) => {
            let reason = member.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
            Look::Wait(format!("link from node {} to node {id}: {}{reason}", cluster.seen_from, member.link))
        }
        (Membership::None(_) | Membership::Joining, true) => {
            Look::Wait(format!("node {id} is catching up with the cluster metadata"))
        }
        (Membership::Member, true) => Look::Done(format!("node {id} has caught up")),
    }
}

async fn drain(Drain { one, no_wait }: &Drain) -> Result<()> {
    let id = one.id;
    post(&one.nodes, &format!("/api/v1/nodes/{id}/drain"), &json!({})).await?;
    if *no_wait {
        // The drain is committed, so failing to fetch the cluster state is not an error.
        let seen = cluster(&one.nodes).await.ok();
        let why = seen.and_then(|seen| nowhere(&seen, member(&seen, id).ok()?));
        let more = why.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        let words = format!("node {id} is draining{more}");
        told(one.json, &json!({ "node": id, "draining": true, "waits": why }), &words)?;
        return Ok(());
    }
    let mut most = None;
    let look = async || Ok(drained(&cluster(&one.nodes).await?, id, &mut most));
    let said = wait(None, look).await?;
    told(one.json, &json!({ "node": id, "empty": true }), &said)?;
    Ok(())
}

/// Checks whether a node is empty. `most` tracks the highest replica count seen since the drain began.
fn drained(cluster: &ClusterReport, id: u64, most: &mut Option<usize>) -> Look {
    let member = match member(cluster, id) {
        Ok(member) => member,
        Err(error) => return Look::Failed(error.to_string()),
    };
    if member.state == "active" {
        return match most {
            Some(_) => Look::Failed(format!("the drain of node {id} was cancelled")),
            None => Look::Wait(format!("node {} does not know about the drain yet", cluster.seen_from)),
        };
    }
    let moves = cluster.moves.iter().filter(|under_way| under_way.from == Some(member.node));
    let moves: Vec<_> = moves.map(|under_way| format!("{} ({})", under_way.shard, under_way.stage)).collect();
    if member.is_empty() && moves.is_empty() {
        return Look::Done(format!("node {id} is empty; remove it with `millpond node remove {id}`"));
    }
    let left = member.replicas + member.lost + member.joining + usize::from(member.votes);
    let all = *most.insert(left.max(most.unwrap_or(0)));
    let under_way = if moves.is_empty() {
        nowhere(cluster, member).unwrap_or_else(|| "no moves in progress".to_owned())
    } else {
        moves.join(", ")
    };
    Look::Wait(format!("{left} of {all} replicas left on node {id}; {under_way}"))
}

/// Returns an explanation if too few other nodes are active to take over the node's replicas.
fn nowhere(cluster: &ClusterReport, member: &MemberReport) -> Option<String> {
    let id = member.node;
    let others = cluster.nodes.iter().filter(|other| other.node != id && other.state == "active").count();
    let copies = cluster.copies as usize;
    (member.replicas + member.lost > 0 && others < copies).then(|| {
        format!(
            "its replicas cannot be moved, because each shard needs {copies} replicas and only {others} other nodes are active: add \
             a node with `millpond node add`, or cancel the drain with `millpond node undrain {id}`"
        )
    })
}

async fn undrain(args: &One) -> Result<()> {
    post(&args.nodes, &format!("/api/v1/nodes/{}/undrain", args.id), &json!({})).await?;
    told(
        args.json,
        &json!({ "node": args.id, "draining": false }),
        &format!("node {} can hold replicas again", args.id),
    )?;
    Ok(())
}

async fn remove(args: &One) -> Result<()> {
    let id = args.id;
    if let Err(error) = post(&args.nodes, &format!("/api/v1/nodes/{id}/remove"), &json!({})).await {
        let hint = cluster(&args.nodes).await.ok().and_then(|cluster| in_the_way(&cluster, id));
        return Err(match hint {
            Some(hint) => anyhow::anyhow!("{error}; {hint}"),
            None => error,
        });
    }
    told(
        args.json,
        &json!({ "node": id, "removed": true }),
        &format!("node {id} was removed from the cluster; stop its process"),
    )?;
    Ok(())
}

/// Describes what prevents the removal of a node, if anything.
fn in_the_way(cluster: &ClusterReport, id: u64) -> Option<String> {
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
        (false, _) if member.state == "draining" => Some(format!("{held}: the drain is still in progress")),
        (false, _) => Some(format!("{held}: run `millpond node drain {id}` first")),
    }
}

#[cfg(test)]
mod tests {
    use millpond::id::{Boot, NodeId};
    use millpond_api::moves::MoveReport;

    use super::*;
    use crate::commands::admin::tests::{a_cluster, a_member};

    fn new_node() -> NodeReport {
        NodeReport {
            node: NodeId(4),
            name: "four".to_owned(),
            version: String::new(),
            store: "0".repeat(32),
            boot: Boot(1),
            address: "127.0.0.1:4104".to_owned(),
            http: "127.0.0.1:3104".to_owned(),
            zone: String::new(),
            cluster: Some("c".to_owned()),
            phase: "member".to_owned(),
            waits: None,
            state: Some("active".to_owned()),
        }
    }

    fn a_move(from: u64) -> MoveReport {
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
        let waits = |look: Look, word: &str| matches!(&look, Look::Wait(said) if said.contains(word));
        let joined = |node: &NodeReport, cluster: &ClusterReport| {
            joined(&node.clone().applicant(), &node.clone().membership(), cluster)
        };
        let (node, known) = (new_node(), a_cluster(vec![a_member(4, 0)]));
        assert!(waits(joined(&node, &a_cluster(vec![])), "does not know about node 4"));
        let blank = NodeReport { cluster: None, waits: Some("waiting for node 1".to_owned()), ..node.clone() };
        assert!(waits(joined(&blank, &known), "waiting for node 1"));
        let apart = MemberReport { link: "refused".to_owned(), reason: Some("why".to_owned()), ..a_member(4, 0) };
        assert!(waits(joined(&node, &a_cluster(vec![apart])), "refused: why"));
        assert!(waits(joined(&NodeReport { state: None, ..node.clone() }, &known), "is catching up"));
        let replaced = MemberReport { store: "1".repeat(32), ..a_member(4, 0) };
        assert!(waits(joined(&node, &a_cluster(vec![replaced])), "old data directory"));
        assert_eq!(joined(&node, &known), Look::Done("node 4 has caught up".to_owned()));
    }

    #[test]
    fn a_node_of_another_cluster_is_not_added() {
        let target = a_cluster(vec![]);
        assert!(check_cluster(&new_node(), &target).is_ok());
        assert!(check_cluster(&NodeReport { cluster: None, ..new_node() }, &target).is_ok());
        let other = NodeReport { cluster: Some("d".to_owned()), ..new_node() };
        assert!(check_cluster(&other, &target).unwrap_err().to_string().contains("empty data directory"));
    }

    #[test]
    fn a_drain_finishes_when_no_replicas_or_moves_remain() {
        let mut most = None;
        let heard = drained(&a_cluster(vec![a_member(2, 0)]), 2, &mut most);
        assert!(matches!(&heard, Look::Wait(said) if said.contains("does not know about the drain")), "{heard:?}");
        let draining = |replicas, votes| MemberReport { state: "draining".to_owned(), votes, ..a_member(2, replicas) };
        let others = || [1, 3, 4].map(|id| a_member(id, 3)).to_vec();
        let mut look = |replicas, votes, moves: Vec<MoveReport>| {
            let nodes = [others(), vec![draining(replicas, votes)]].concat();
            drained(&ClusterReport { moves, ..a_cluster(nodes) }, 2, &mut most)
        };
        assert_eq!(
            look(3, true, vec![]),
            Look::Wait("4 of 4 replicas left on node 2; no moves in progress".to_owned())
        );
        let Look::Wait(said) = look(1, false, vec![a_move(2)]) else { panic!("the drain should still be in progress") };
        assert_eq!(said, "1 of 4 replicas left on node 2; shard-3 (copying a snapshot)");
        assert!(matches!(look(0, false, vec![a_move(2)]), Look::Wait(_)));
        assert!(matches!(look(0, false, vec![a_move(3)]), Look::Done(_)));
        let ended = a_cluster(vec![a_member(2, 1)]);
        assert!(matches!(drained(&ended, 2, &mut most), Look::Failed(said) if said.contains("was cancelled")));
    }

    #[test]
    fn a_drain_without_enough_target_nodes_suggests_a_fix() {
        let look = |others: &[u64], replicas| {
            let draining = MemberReport { state: "draining".to_owned(), ..a_member(2, replicas) };
            let nodes = others.iter().map(|id| a_member(*id, 3)).chain([draining]).collect();
            let Look::Wait(said) = drained(&a_cluster(nodes), 2, &mut None) else {
                panic!("the drain should still be in progress")
            };
            said
        };
        let said = look(&[1, 3], 3);
        assert!(said.contains("3 replicas and only 2 other nodes are active") && said.contains("undrain 2"), "{said}");
        assert!(look(&[1, 3, 4], 3).ends_with("no moves in progress"));
    }

    #[test]
    fn a_blocked_removal_reports_the_reason() {
        let way = |member: MemberReport, moves| in_the_way(&ClusterReport { moves, ..a_cluster(vec![member]) }, 2);
        assert_eq!(way(a_member(2, 3), vec![]).unwrap(), "it holds 3 shards: run `millpond node drain 2` first");
        let draining = MemberReport { state: "draining".to_owned(), votes: true, ..a_member(2, 0) };
        assert!(way(draining, vec![]).unwrap().contains("a vote in the metadata group: the drain"));
        assert_eq!(way(a_member(2, 0), vec![a_move(2)]).unwrap(), "wait for move 5 of shard-3");
        assert_eq!(way(a_member(2, 0), vec![]), None);
    }

    #[test]
    fn the_list_shows_moves_and_why_a_node_is_not_connected() {
        let (link, reason) = ("refused".to_owned(), Some("another store".to_owned()));
        let apart = MemberReport { link, reason, lost: 3, joining: 2, ..a_member(2, 1) };
        let cluster = ClusterReport { moves: vec![a_move(2)], ..a_cluster(vec![a_member(1, 2), apart]) };
        let lines = lines(&cluster, None);
        assert_eq!(lines.len(), 5);
        assert!(lines[0].0.starts_with("NODE") && lines[1].1.is_none() && lines[2].1 == Some("error"));
        assert!(lines[2].0.contains("1+2 (3 lost)"), "{}", lines[2].0);
        assert_eq!(lines[3].0, "node 2: another store");
        assert_eq!(lines[4].0, "move 5 of shard-3 from node 2 to node 1 (drain): copying a snapshot");
    }
}
