//! `millpond upgrade`: finalizes a rolling upgrade.

use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use serde_json::json;

use crate::cluster::admin::{cluster, post_within, print_result};
use crate::commands::ResultArgs;

/// The node first looks for the newest backup in each store, which may be slow to list.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Finish a rolling upgrade once every node runs the new version
#[derive(Subcommand, Debug)]
#[command(
    after_help = r#"Upgrade one node at a time: stop it, start it with the new binary, and wait until `millpond status` reports that it is ready.
Until you finish the upgrade, the cluster writes only formats that the previous version can read, so any node can be downgraded.

Examples:
  millpond node list          show which nodes still need to be upgraded
  millpond upgrade finish     finish the upgrade; nodes can no longer be downgraded

Exit codes: 0 the upgrade is finished, 1 it is not."#
)]
pub(crate) enum Command {
    /// Enable the features of the new version. After this, nodes cannot be downgraded
    #[command(after_help = r#"Example:
  millpond upgrade finish

Every node must be connected and run the new version. After an upgrade from 0.2.0, this makes the cluster the owner of its tier and
backup stores. To rehearse it on a copy, first give that copy another cluster name and another `tier.url`."#)]
    Finish(ResultArgs),
}

pub(crate) async fn run(command: Command) -> Result<()> {
    let Command::Finish(args) = command;
    post_within(TIMEOUT, &args.nodes, "/api/v1/upgrade/finish", &json!({})).await?;
    let cluster_version = cluster(&args.nodes).await?.upgrade.newest;
    print_result(
        args.json,
        &json!({ "level": cluster_version }),
        &format!("the upgrade is finished: the cluster version is {cluster_version}"),
    )
}
