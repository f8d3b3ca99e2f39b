//! `millpond replication`: changes the replication factor.

use anyhow::Result;
use clap::Args as ClapArgs;
use clap::builder::PossibleValuesParser;
use serde_json::json;

use crate::cluster::admin::{confirm, post, print_result};
use crate::commands::NodesArgs;

/// Set the replication factor to 1, 3 or 5
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond replication 5     add replicas on nodes that have none, one move at a time
  millpond shard list        show the progress

The cluster must have at least as many active nodes as the replication factor. On a terminal, setting it to 1 asks for
confirmation.

Exit codes: 0 the change was committed, 1 it was not."#)]
pub(crate) struct Args {
    /// Number of replicas of each shard
    #[arg(value_name = "COPIES", value_parser = PossibleValuesParser::new(["1", "3", "5"]))]
    replication_factor: String,
    #[command(flatten)]
    nodes: NodesArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let replication_factor: u32 = args.replication_factor.parse()?;
    if replication_factor == 1 {
        confirm(args.yes, "With a replication factor of 1, losing a node loses its records.")?;
    }
    post(&args.nodes, "/api/v1/replication", &json!({ "copies": replication_factor })).await?;
    print_result(
        args.json,
        &json!({ "copies": replication_factor }),
        &format!("replication factor set to {replication_factor}"),
    )
}
