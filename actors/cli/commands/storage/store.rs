//! `millpond store`: changes which stores a cluster uses, or overrides a safeguard against losing data.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args as ClapArgs, Subcommand};
use millpond_core::config::BackupStoreUrl;
use serde_json::{Value, json};

use super::LISTING_TIMEOUT;
use super::backup::store_argument;
use super::recover::attach;
use super::restore::LaterDeletes;
use crate::cluster::admin::{confirm, post_within};
use crate::commands::NodesArgs;
use crate::output::escape::escaped;

/// Attach, adopt, move or detach a tier or backup store, or apply a stricter retention now
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond store attach --config node-1.toml            after every node is lost
  millpond store adopt s3://bucket/tier                 after an attachment, a rollback or a rename of the cluster
  millpond store move s3://bucket/tier s3://new/tier    after the objects were copied
  millpond store detach s3://bucket/tier                in a staging copy
  millpond store expire                                 after `config reload --all`, to free the space today

Exit codes: 0 success, 1 failure, 2 usage error."#)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Attach(attach::Args),
    /// Make this cluster the owner of its tier, of a former tier or of a backup store
    ///
    /// Any other cluster that uses it then stops changing it. Objects in the tier that this cluster does not list, and all of a former
    /// tier, are removed after `retention.free_after` (a day by default), or by the next delete request.
    /// Never run this in a staging copy.
    Adopt {
        /// Path or URL of the store, exactly as the error or `delete status` names it
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        /// Whether to apply the store's delete requests that this cluster does not know. Required if there are any
        #[arg(long, value_name = "CHOICE")]
        later_deletes: Option<LaterDeletes>,
        /// Go on although the store is empty or damaged, the tier has records that this cluster lacks or would erase, or all of a former tier would be removed
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Use a copy of the tier or of a backup store, and leave the original as it is
    ///
    /// For the tier, first set `tier.url` to the new URL and restart each node, which stops all changes to the tier. Then copy every
    /// object. The command fails if the copy lacks an object or has another size of it.
    Move {
        /// URL that the cluster uses
        #[arg(value_name = "FROM", value_parser = store_argument)]
        from: BackupStoreUrl,
        /// Path or URL of the copy
        #[arg(value_name = "TO", value_parser = store_argument)]
        to: BackupStoreUrl,
        /// Go on although the original is gone, so that the copy cannot be compared with it. If a tier's copy lacks objects, then adopt and repair it
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        nodes: NodesArgs,
    },
    /// Stop using the tier, a former tier or a backup store, and leave it as it is
    ///
    /// The tiered records leave this cluster for good. First change `tier.url` or remove `[tier]`, and restart each node.
    Detach {
        /// Path or URL of the store
        #[arg(value_name = "URL", value_parser = store_argument)]
        url: BackupStoreUrl,
        /// Go on although no other cluster could attach the tier afterwards
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove what has expired after a stricter retention or a jump of the clocks, without waiting a day
    ///
    /// Reload every node first: the command is refused while their retention settings differ. This also ends the wait of
    /// new rules and tenant limits for Kafka's consumers. After a jump, it restarts the grace periods of delete requests.
    Expire(ChangeArgs),
}

#[derive(ClapArgs, Debug)]
struct ChangeArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    nodes: NodesArgs,
}

impl ChangeArgs {
    async fn send(&self, danger: &str, route: &str, body: Value) -> Result<Value> {
        confirm(self.yes, danger)?;
        Ok(serde_json::from_slice(&post_within(LISTING_TIMEOUT, &self.nodes, route, &body).await?)?)
    }
}

const FOREIGN_DATA: &str = "it also has records of another cluster, and this one neither reads nor deletes them; \
     to get them back, see `millpond store attach --help` for a tier, and `millpond restore --help` for backups";

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    match args.command {
        Command::Attach(args) => attach::run(&args).await?,
        Command::Adopt { url, later_deletes, accept_data_loss, change } => {
            let danger = format!("This cluster will remove data from {url} that another may still need.");
            let body =
                json!({ "url": url.as_str(), "later_deletes": later_deletes, "accept_data_loss": accept_data_loss });
            let adopted = change.send(&danger, "/api/v1/stores/adopt", body).await?;
            say!("this cluster owns {url}")?;
            if adopted["has_foreign_data"] == true {
                say!("{FOREIGN_DATA}")?;
            }
            if let Some(id) = adopted["newest_backup"].as_str().map(escaped) {
                say!("the latest backup is {id}; if a copy made it, back up now, and delete the copy's backups")?;
            }
            for store in
                adopted["unread_stores"].as_array().into_iter().flatten().filter_map(Value::as_str).map(escaped)
            {
                say!(
                    "the delete requests in {store} could not be read, so deleted records may be visible; adopt it once it is back"
                )?;
            }
            let renewed = "has a new grace period; if it was cancelled before, or a copy made it, cancel it";
            let unapplied = "was not applied, because no store that the node can read has its query; repeat it";
            for (field, advice) in [("renewed_deletes", renewed), ("unapplied_deletes", unapplied)] {
                for request in adopted[field].as_array().into_iter().flatten().filter_map(Value::as_str) {
                    say!("this delete request {advice}:\n{}", escaped(request))?;
                }
            }
        }
        Command::Move { from, to, accept_data_loss, nodes } => {
            let body = json!({ "from": from.as_str(), "to": to.as_str(), "accept_data_loss": accept_data_loss });
            let moved: Value =
                serde_json::from_slice(&post_within(LISTING_TIMEOUT, &nodes, "/api/v1/stores/move", &body).await?)?;
            if moved["compared"] == false {
                eprintln!(
                    "warning: {from} is empty or did not respond, so the copy may be incomplete; check it with `millpond tier repair --dry-run` or `millpond backup verify`"
                );
            }
            say!(
                "this cluster uses {to}; deletes no longer reach {from}, so verify the copy and remove the original, unless another cluster uses it"
            )?;
        }
        Command::Detach { url, accept_data_loss, change } => {
            let danger = format!("This cluster will no longer read the records in {url}, or delete any there.");
            let body = json!({ "url": url.as_str(), "accept_data_loss": accept_data_loss });
            change.send(&danger, "/api/v1/stores/detach", body).await?;
            say!(
                "this cluster no longer uses {url}; deletes do not reach it, so restoring or attaching it brings their records back"
            )?;
        }
        Command::Expire(change) => {
            let danger = "This removes the records beyond the retention limits for good; `millpond doctor` says what waits. Kafka's \
                 consumers will skip what new rules and tenant limits hide.";
            ensure!(change.yes || std::io::stdin().is_terminal(), "{danger} Without a terminal, pass --yes");
            change.send(danger, "/api/v1/stores/expire", json!({})).await?;
            say!("the node's retention limits are in force")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
