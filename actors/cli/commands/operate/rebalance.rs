//! `millpond rebalance`: shows or starts the replica moves that balance the cluster.

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_api::moves::ProposedMoveReport;
use serde_json::json;

use crate::cluster::Refusal;
use crate::cluster::admin::{ClusterChangeProgress, cluster, post, print_result, wait};
use crate::commands::{ResultArgs, fetch_json};
use crate::output::table::{Table, or_dash};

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
    common: ResultArgs,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    if args.dry_run {
        let proposed: Vec<ProposedMoveReport> = fetch_json(&args.common.nodes, "/api/v1/rebalance").await?;
        if args.common.json {
            say!("{}", serde_json::to_string(&proposed)?)?;
        } else {
            lines(&proposed).iter().try_for_each(|line| say!("{line}"))?;
        }
        return Ok(());
    }
    let mut idle_polls = 0;
    let message = wait(None, async || {
        let proposed: Vec<ProposedMoveReport> = match fetch_json(&args.common.nodes, "/api/v1/rebalance").await {
            Err(error) if Refusal::of(&error).is_some() => return Ok(ClusterChangeProgress::Failed(error.to_string())),
            outcome => outcome?,
        };
        let under_way = cluster(&args.common.nodes).await?.moves.len();
        // The list of planned moves can be briefly empty between two moves, because it is based on slightly stale node reports.
        idle_polls = if proposed.is_empty() && under_way == 0 { idle_polls + 1 } else { 0 };
        if idle_polls > IDLE_POLLS {
            return Ok(ClusterChangeProgress::Done("no moves remaining".to_owned()));
        }
        if !proposed.is_empty() {
            post(&args.common.nodes, "/api/v1/rebalance", &json!({})).await?;
        }
        Ok(ClusterChangeProgress::Wait(format!("{under_way} moves in progress, {} planned", proposed.len())))
    })
    .await?;
    print_result(args.common.json, &json!({ "done": true }), &message)
}

/// Rebalancing counts as finished once more than this many consecutive polls, half a second apart, find no planned or running move.
const IDLE_POLLS: u32 = 6;

fn lines(proposed: &[ProposedMoveReport]) -> Vec<String> {
    if proposed.is_empty() {
        return vec!["no moves needed".to_owned()];
    }
    let row = |proposed_move: &ProposedMoveReport| {
        vec![
            proposed_move.shard.clone(),
            or_dash(proposed_move.from),
            or_dash(proposed_move.to),
            proposed_move.why.clone(),
        ]
    };
    Table::left_aligned(["SHARD", "FROM", "TO", "WHY"]).with_rows(proposed.iter().map(row)).lines()
}

#[cfg(test)]
mod tests {
    use millpond_core::id::NodeId;

    use super::*;

    #[test]
    fn a_plan_is_printed_as_a_table_and_an_empty_plan_as_a_message() {
        let proposed_move = |shard: &str, from, to, why: &str| ProposedMoveReport {
            shard: shard.to_owned(),
            from,
            to,
            why: why.to_owned(),
        };
        let proposed = [
            proposed_move("shard-3", Some(NodeId(1)), Some(NodeId(4)), "rebalance"),
            proposed_move("shard-12", None, Some(NodeId(5)), "replication"),
        ];
        assert_eq!(
            lines(&proposed),
            ["SHARD     FROM  TO  WHY", "shard-3   1     4   rebalance", "shard-12  -     5   replication"]
        );
        assert_eq!(lines(&[]), ["no moves needed"]);
    }
}
