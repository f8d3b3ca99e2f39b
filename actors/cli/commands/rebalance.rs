//! `millpond rebalance`: shows or starts the replica moves that balance the cluster.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond::id::NodeId;
use millpond_api::moves::WishReport;
use serde_json::json;

use super::admin::{Look, cluster, post, table, told, wait};
use super::{NodesArgs, ask};

/// Balance replicas and bytes across nodes and zones, and replace lost replicas
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond rebalance --dry-run     show the moves that would start now
  millpond rebalance               start moves until the cluster is balanced, and wait for them

The cluster rebalances automatically unless cluster.toml sets `rebalance = false`. Only a few moves run at a time, so that
the transfers do not delay writes.

Exit codes: 0 no moves remain or the plan was shown, 1 the cluster did not accept the request."#)]
pub(crate) struct Args {
    /// Show the planned moves without starting them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    if args.dry_run {
        let wishes: Vec<WishReport> = ask(&args.nodes, "/api/v1/rebalance").await?;
        if args.json {
            say!("{}", serde_json::to_string(&wishes)?)?;
        } else {
            lines(&wishes).iter().try_for_each(|line| say!("{line}"))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut still = 0;
    let said = wait(None, async || {
        let wishes: Vec<WishReport> = ask(&args.nodes, "/api/v1/rebalance").await?;
        let under_way = cluster(&args.nodes).await?.moves.len();
        // The plan can be briefly empty between two moves, because it is based on slightly stale reports.
        still = if wishes.is_empty() && under_way == 0 { still + 1 } else { 0 };
        if still > LOOKS_AT_REST {
            return Ok(Look::Done("no moves remaining".to_owned()));
        }
        if !wishes.is_empty() {
            post(&args.nodes, "/api/v1/rebalance", &json!({})).await?;
        }
        Ok(Look::Wait(format!("{under_way} moves in progress, {} planned", wishes.len())))
    })
    .await?;
    told(args.json, &json!({ "done": true }), &said)?;
    Ok(ExitCode::SUCCESS)
}

/// Number of consecutive idle polls, half a second apart, after which rebalancing counts as finished.
const LOOKS_AT_REST: u32 = 6;

fn lines(wishes: &[WishReport]) -> Vec<String> {
    if wishes.is_empty() {
        return vec!["no moves needed".to_owned()];
    }
    let node = |node: Option<NodeId>| node.map_or_else(|| "-".to_owned(), |node| node.to_string());
    let head = ["SHARD", "FROM", "TO", "WHY"].map(str::to_owned).to_vec();
    let row = |wish: &WishReport| vec![wish.shard.clone(), node(wish.from), node(wish.to), wish.why.clone()];
    table(&[vec![head], wishes.iter().map(row).collect()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_printed_as_a_table_and_an_empty_plan_as_a_message() {
        let wish =
            |shard: &str, from, to, why: &str| WishReport { shard: shard.to_owned(), from, to, why: why.to_owned() };
        let wishes = [
            wish("shard-3", Some(NodeId(1)), Some(NodeId(4)), "rebalance"),
            wish("shard-12", None, Some(NodeId(5)), "replication"),
        ];
        assert_eq!(
            lines(&wishes),
            ["SHARD     FROM  TO  WHY", "shard-3   1     4   rebalance", "shard-12  -     5   replication"]
        );
        assert_eq!(lines(&[]), ["no moves needed"]);
    }
}
