//! `millpond crash`: makes an actor panic, to demonstrate that its supervisor restarts it.

use anyhow::{Context as _, Result};
use clap::Args as ClapArgs;
use serde_json::json;

use crate::cluster::admin::print_result;
use crate::cluster::{Policy, Request};
use crate::commands::{REQUEST_TIMEOUT, ResultArgs, percent_encode};

/// Make an actor panic, to test its supervision
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond crash shard-3/replica
  millpond crash log-writer --node http://127.0.0.1:3102
  millpond tree                                  list the actors, and see the restart and its reason

The node must have been started with `--fault-injection`.

Exit codes: 0 the node accepted the request, 1 it did not."#)]
pub(crate) struct Args {
    /// Actor name as shown by `millpond tree`, such as shard-3/replica
    #[arg(value_name = "ACTOR")]
    actor: String,
    #[command(flatten)]
    common: ResultArgs,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    // Do not fail over: an actor with the same name on another node is a different actor.
    let node = args.common.nodes.urls().into_iter().next().context("no node URL was given")?;
    let path = format!("/api/v1/tree/{}/crash", percent_encode(&args.actor));
    let client = args.common.nodes.with_nodes(vec![node.clone()]).connect(REQUEST_TIMEOUT)?;
    let answer = client.send(&Request::command(Policy::Unrepeatable, &path, &json!({}))).await?;
    print_result(args.common.json, &json!({ "actor": args.actor, "node": node, "crashed": true }), &answer.text())
}
