//! `millpond shard`: lists and adds shards, moves replicas and transfers leadership.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args as ClapArgs, Subcommand};
use millpond_api::nodes::ClusterReport;
use millpond_api::replicas::ReplicaStatus;
use millpond_api::shards::ShardView;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use serde_json::json;
use tokio::time::Instant;

use super::split_brain;
use crate::cluster::admin::{ClusterChangeProgress, cluster, confirm, post, print_result, wait};
use crate::commands::{NodesArgs, ResultArgs, fetch_json};
use crate::output::screen::OutputTerminal;
use crate::output::table::{Table, or_dash};

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long added shards may take to become writable.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the queried node may take to apply a committed move.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// List and add shards, move replicas and transfer leadership
#[derive(Subcommand, Debug)]
#[command(after_help = r#"Examples:
  millpond shard list
  millpond shard add --total 32
  millpond shard move 3 --from 1 --to 4
  millpond shard transfer-leader 3 --to 2
  millpond shard split-brain-check

Refer to a shard by its number. `metadata` is the Raft group that stores the cluster membership.

Exit codes: 0 success, 1 failure."#)]
pub(crate) enum Command {
    /// List each shard's leader, replicas and moves in progress
    #[command(
        visible_alias = "ls",
        after_help = "Example:\n  millpond shard list --json | jq '.[] | select(.leader == null)'"
    )]
    List(ResultArgs),
    Add(AddArgs),
    Move(MoveArgs),
    TransferLeader(TransferLeaderArgs),
    /// Check that all nodes agree on the leader of each shard
    #[command(after_help = r#"Example:
  millpond shard split-brain-check --node http://10.0.0.1:3100

Fails if two nodes lead a shard in the same term, if nodes disagree for longer than an election takes, or if a node does not
respond."#)]
    SplitBrainCheck(ResultArgs),
}

/// Add shards to the running cluster, without moving records
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond shard add --total 32     double the default 16 shards

The new shards start empty, on the nodes with the fewest replicas, and take a share of new records. Choose a multiple of
`shards` in the cluster file for an even load, and leave that setting unchanged.

Shards cannot be removed, and afterwards most writes take two commits instead of one. On a terminal, the command asks for
confirmation. It needs the admin role, and every node must be connected. It waits until the new shards take records, and is
safe to repeat.

Exit codes: 0 the shards take records, 1 they do not."#)]
pub(crate) struct AddArgs {
    /// Number of shards that the cluster has afterwards
    #[arg(long, value_name = "SHARDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::SHARDS_MAX)))]
    total: u32,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// Move a replica from one node to another
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond shard move 3 --from 1 --to 4

Waits until the new replica is a voter and the old one is removed. The move continues if you interrupt the command."#)]
pub(crate) struct MoveArgs {
    /// Shard number, or `metadata`
    #[arg(value_name = "SHARD", value_parser = shard_argument)]
    shard: ShardId,
    /// Node to remove the replica from
    #[arg(long, value_name = "ID")]
    from: u64,
    /// Node to add the replica to
    #[arg(long, value_name = "ID")]
    to: u64,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Do not wait for the move to finish
    #[arg(long)]
    no_wait: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// Transfer the leadership of a shard to another replica
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Example:
  millpond shard transfer-leader 3 --to 2

The cluster rebalances leadership later. To keep a node from leading any shard, drain it."#)]
pub(crate) struct TransferLeaderArgs {
    /// Shard number, or `metadata`
    #[arg(value_name = "SHARD", value_parser = shard_argument)]
    shard: ShardId,
    /// Node that becomes the leader
    #[arg(long, value_name = "ID")]
    to: u64,
    #[command(flatten)]
    common: ResultArgs,
}

/// Parses `3`, `shard-3` or `metadata`.
fn shard_argument(text: &str) -> Result<ShardId, String> {
    if text == ShardId::METADATA.to_string() {
        return Ok(ShardId::METADATA);
    }
    let number = text.strip_prefix("shard-").unwrap_or(text).parse().ok().filter(|number| *number < u32::MAX);
    number.map(ShardId).ok_or_else(|| format!("`{text}` is not a shard; use a shard number or `metadata`"))
}

/// Formats a shard as a URL path segment.
fn path(shard: ShardId) -> String {
    if shard == ShardId::METADATA { shard.to_string() } else { shard.0.to_string() }
}

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::List(args) => list(&args).await?,
        Command::Add(args) => add(&args).await?,
        Command::Move(args) => begin_move(&args).await?,
        Command::TransferLeader(args) => transfer_leader(&args).await?,
        Command::SplitBrainCheck(ResultArgs { nodes, json }) => return split_brain::run(&nodes, json).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn list(args: &ResultArgs) -> Result<()> {
    if args.json {
        let shards: serde_json::Value = fetch_json(&args.nodes, "/api/v1/shards").await?;
        say!("{}", serde_json::to_string_pretty(&shards)?)?;
        return Ok(());
    }
    let mut shards: Vec<ShardView> = fetch_json(&args.nodes, "/api/v1/shards").await?;
    shards.sort_by_key(|shard| shard.shard);
    let cluster = cluster(&args.nodes).await?;
    let screen = OutputTerminal::stdout();
    let mut text = Vec::new();
    for (line, level) in lines(&shards, &cluster) {
        writeln!(text, "{}", screen.paint.level(level.unwrap_or_default(), &line))?;
    }
    Ok(screen.show(&text, true)?)
}

/// Returns the output lines, each with the log level that selects its colour.
fn lines(shards: &[ShardView], cluster: &ClusterReport) -> Vec<(String, Option<&'static str>)> {
    let mut table = Table::left_aligned(["SHARD", "LEADER", "NODES", "MOVE"]);
    let mut levels = vec![Some("debug")];
    for shard in shards {
        let nodes: Vec<String> = shard.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let moves = cluster.moves.iter().filter(|under_way| under_way.shard == ShardId(shard.shard).to_string());
        let moves = moves.map(|it| format!("{} to {} ({}): {}", or_dash(it.from), or_dash(it.to), it.why, it.stage));
        table.push([
            shard.shard.to_string(),
            shard.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
            nodes.join(" "),
            moves.collect::<Vec<_>>().join(", "),
        ]);
        let few = shard.replicas.len() < cluster.copies as usize;
        levels.push(if shard.leader.is_none() {
            Some("error")
        } else if few {
            Some("warn")
        } else {
            None
        });
    }
    table.lines().into_iter().zip(levels).collect()
}

async fn add(args: &AddArgs) -> Result<()> {
    let total = args.total;
    confirm(args.yes, "Shards cannot be removed, and most writes will take two commits instead of one.")?;
    post(&args.nodes, "/api/v1/shards", &json!({ "total": total })).await?;
    let look = async || {
        let shards: Vec<serde_json::Value> = fetch_json(&args.nodes, "/api/v1/shards").await?;
        let writable = shards.iter().filter(|shard| shard["writable"] == true).count();
        Ok(if writable >= total as usize {
            ClusterChangeProgress::Done(format!("the cluster has {writable} shards"))
        } else {
            ClusterChangeProgress::Wait(format!(
                "{writable} of {total} shards take records; the rest will once they have leaders and every node is up \
                 (see `millpond status`)"
            ))
        })
    };
    let message = wait(Some(OPEN_TIMEOUT), look).await?;
    print_result(args.json, &json!({ "total": total }), &message)
}

async fn begin_move(args: &MoveArgs) -> Result<()> {
    let &MoveArgs { shard, from, to, .. } = args;
    post(&args.nodes, &format!("/api/v1/shards/{}/move", path(shard)), &json!({ "from": from, "to": to })).await?;
    let value = json!({ "shard": shard.to_string(), "from": from, "to": to, "over": !args.no_wait });
    if args.no_wait {
        return print_result(args.json, &value, &format!("started moving {shard} from node {from} to node {to}"));
    }
    let (mut seen, began) = (false, Instant::now());
    let look = async || {
        let cluster = cluster(&args.nodes).await?;
        let holds = holds(&args.nodes, &cluster, shard, NodeId(to)).await?;
        let under_way = cluster.moves.iter().find(|under_way| under_way.shard == shard.to_string());
        seen |= under_way.is_some();
        Ok(match under_way {
            Some(under_way) => ClusterChangeProgress::Wait(format!("move {}: {}", under_way.id, under_way.stage)),
            None if holds => ClusterChangeProgress::Done(format!("{shard} has moved from node {from} to node {to}")),
            None if seen || began.elapsed() > APPLY_TIMEOUT => {
                ClusterChangeProgress::Failed(format!("the move of {shard} was aborted"))
            }
            None => ClusterChangeProgress::Wait(format!("node {} does not know about the move yet", cluster.seen_from)),
        })
    };
    let message = wait(None, look).await?;
    print_result(args.json, &value, &message)
}

/// Returns true if the node has a replica of the group that is a voter or about to become one.
async fn holds(nodes: &NodesArgs, cluster: &ClusterReport, shard: ShardId, node: NodeId) -> Result<bool> {
    if shard == ShardId::METADATA {
        return Ok(cluster.nodes.iter().any(|member| member.node == node && member.votes));
    }
    let shards: Vec<ShardView> = fetch_json(nodes, "/api/v1/shards").await?;
    let of = shards.iter().filter(|view| view.shard == shard.0).flat_map(|view| &view.replicas);
    Ok(of.into_iter().any(|replica| replica.node == node.0))
}

async fn transfer_leader(args: &TransferLeaderArgs) -> Result<()> {
    let &TransferLeaderArgs { shard, to, .. } = args;
    post(&args.common.nodes, &format!("/api/v1/shards/{}/transfer-leader", path(shard)), &json!({ "to": to })).await?;
    let look = async || {
        let reports: Vec<ReplicaStatus> = fetch_json(&args.common.nodes, "/api/v1/replicas").await?;
        let leader = reports.iter().find(|report| report.shard == shard).and_then(|report| report.leader);
        Ok(match leader {
            Some(leader) if leader.0 == to => ClusterChangeProgress::Done(format!("node {to} leads {shard}")),
            Some(leader) => ClusterChangeProgress::Wait(format!("node {leader} leads {shard}")),
            None => ClusterChangeProgress::Wait(format!("{shard} has no leader")),
        })
    };
    let message = wait(Some(TRANSFER_TIMEOUT), look).await?;
    print_result(args.common.json, &json!({ "shard": shard.to_string(), "leader": to }), &message)
}

#[cfg(test)]
mod tests {
    use millpond_api::moves::MoveReport;
    use millpond_api::shards::ApiReplicaStatus;

    use super::*;
    use crate::cluster::admin::tests::{test_cluster, test_member};

    #[test]
    fn a_shard_is_parsed_by_number_or_name() {
        assert_eq!(shard_argument("3"), Ok(ShardId(3)));
        assert_eq!(shard_argument("shard-3"), Ok(ShardId(3)));
        assert_eq!(shard_argument("metadata").map(path), Ok("metadata".to_owned()));
        assert_eq!(path(ShardId(3)), "3");
        assert!(shard_argument("4294967295").is_err() && shard_argument("first").is_err());
    }

    #[test]
    fn leaderless_and_under_replicated_shards_are_highlighted() {
        let view = |shard, leader, nodes: &[u64]| ShardView {
            shard,
            replicas: nodes.iter().map(|node| ApiReplicaStatus { node: *node, role: String::new() }).collect(),
            leader,
            leader_url: None,
            next_offset: 0,
        };
        let moves = vec![MoveReport {
            id: 1,
            shard: "shard-1".to_owned(),
            from: None,
            to: Some(NodeId(3)),
            why: "replication".to_owned(),
            stage: "caught up".to_owned(),
            step: None,
            copy: None,
        }];
        let cluster = ClusterReport { moves, ..test_cluster(vec![test_member(1, 3)]) };
        let shards = [view(0, Some(1), &[1, 2, 3]), view(1, Some(2), &[1, 2]), view(2, None, &[1, 2, 3])];
        let lines = lines(&shards, &cluster);
        let levels: Vec<_> = lines.iter().map(|(_, level)| *level).collect();
        assert_eq!(levels, [Some("debug"), None, Some("warn"), Some("error")]);
        assert_eq!(lines[2].0, "1      2       1 2    - to 3 (replication): caught up");
    }
}
