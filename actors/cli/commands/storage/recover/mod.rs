//! `millpond recover`: makes a new cluster from the surviving data directories, after showing what may be missing.

pub(super) mod attach;
mod report;

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use futures_util::future::join_all;
use millpond_actors::recovery::{self, Progress, RecoveryPlan, Situation};
use millpond_actors::runtime::host::settings;
use millpond_core::cluster::ClusterState;
use millpond_core::config::{BackupStoreUrl, Config};
use millpond_core::limits;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::backup::{ProgressReporter, store_argument};
use crate::cluster::admin::confirm;
use crate::commands::{NodeFileArgs, now};

/// Make a working cluster from the surviving data directories, after a majority is lost for good
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond recover --config node-1.toml --dry-run            show what would be kept and what may be missing
  millpond recover --config node-1.toml                      recover from node 1 alone
  millpond recover --config node-1.toml --from /mnt/node-4   also use the directory of a second survivor

Stop the node, and run this on its host, as its user and with its credentials for the stores. Its data directory becomes a new
cluster of one node, with the records, tokens, rules, delete requests and tier. Then start it, and add empty nodes with
`millpond node add`. The old nodes can never rejoin. If they can be repaired, do that instead: it loses nothing.

If the command is interrupted, run it again. If no node survives, see `millpond store attach` and `millpond restore`.

Exit codes: 0 recovered, now or earlier, 1 failure or refusal, 2 usage error."#)]
pub(crate) struct Args {
    #[command(flatten)]
    node: StoppedNodeArgs,
    /// Data directory of another surviving node, mounted writable or copied here; repeat it for each
    #[arg(long, value_name = "DIR")]
    from: Vec<PathBuf>,
    /// Also apply the delete requests in this backup store, which the survivors may not know
    #[arg(long, value_name = "URL", value_parser = store_argument)]
    backup_store: Vec<BackupStoreUrl>,
    /// Go on without a backup store and its delete requests, or leave copying the tier to `millpond tier repair`
    #[arg(long, value_name = "URL", value_parser = store_argument)]
    skip_store: Vec<BackupStoreUrl>,
    /// Go on although a shard has no surviving replica, files are damaged or outdated, or the tier is unreadable
    #[arg(long)]
    accept_data_loss: bool,
    /// Go on although something listens at a lost node's address, such as its empty replacement
    #[arg(long)]
    ignore_running: bool,
    /// Show the report, and stop
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

#[derive(ClapArgs, Debug)]
struct StoppedNodeArgs {
    #[command(flatten)]
    file: NodeFileArgs,
    /// Data directory, if it is not the one in the configuration
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Node ID, if it is not the one in the configuration
    #[arg(long, value_name = "N")]
    id: Option<u64>,
}

impl StoppedNodeArgs {
    fn config(&self) -> Result<Config> {
        Ok(settings::load(self.file.path().as_deref(), |node| {
            node.data = self.data.clone().or(node.data.take());
            node.id = self.id.map(millpond_core::id::NodeId).or(node.id);
            // The command does not listen, and the node may get the setting from its own command line.
            node.insecure = Some(true);
        })?)
    }
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let cluster = match recovery::open(args.node.config()?, &args.from)? {
        Situation::Unrecovered(plan) => recover(*plan, &args).await?,
        Situation::Interrupted(_) if args.dry_run => {
            say!("a confirmed recovery was interrupted; run this command without --dry-run to finish it")?;
            None
        }
        Situation::Interrupted(interrupted) => Some(interrupted.finish()?),
        Situation::Recovered(cluster) => {
            say!("this directory was already recovered; nothing was changed")?;
            Some(*cluster)
        }
    };
    cluster.as_ref().map(report::next_steps).transpose()?;
    Ok(ExitCode::SUCCESS)
}

async fn recover(mut plan: RecoveryPlan, args: &Args) -> Result<Option<ClusterState>> {
    if !args.ignore_running {
        check_stopped(&plan).await?;
    }
    plan.inspect(&args.backup_store, &args.skip_store, now(), &mut Steps::default()).await?;
    // A closed pipe would otherwise count as success.
    report::show(&plan).map_err(|error| anyhow::anyhow!("cannot show the report, so nothing was changed: {error}"))?;
    if args.dry_run {
        say!("\ndry run: nothing was changed")?;
        return Ok(None);
    }
    ensure!(
        args.accept_data_loss || plan.shards.iter().all(|shard| shard.source.is_some() && !shard.has_damage()),
        "some shards are lost, damaged or overtaken by retention; add the other survivors with --from, or pass --accept-data-loss. Nothing was changed"
    );
    ensure!(
        args.accept_data_loss || !plan.is_tier_unread || plan.tier_url.is_none(),
        "without the tier, the uploads that the survivors missed cannot be found; wait until it is readable, or pass --accept-data-loss. \
         Nothing was changed"
    );
    ensure!(
        args.accept_data_loss || plan.missed_deletes.is_empty(),
        "erased records may return, as the report says; pass --accept-data-loss, and repeat those requests before you let clients in. \
         Nothing was changed"
    );
    ensure!(
        args.yes || io::stdin().is_terminal(),
        "there is no terminal to ask on; pass --yes to recover. Nothing was changed"
    );
    confirm(args.yes, "\nThis cannot be undone, and the lost nodes can never rejoin.")?;
    let executed = plan.execute(now(), &mut Steps::default()).await;
    let (cluster, corrupt) =
        executed.context("the recovery is unfinished, and continues if you run this command again")?;
    for object in corrupt {
        eprintln!("warning: the tier's object {object} is corrupt; rebuild it with `millpond tier repair`");
    }
    Ok(Some(cluster))
}

/// Fails if a node that is to be given up accepts connections.
async fn check_stopped(plan: &RecoveryPlan) -> Result<()> {
    let probes = plan.lost_nodes().into_iter().map(|(node, address)| async move {
        let connected = timeout(limits::RECOVERY_PROBE_DEADLINE, TcpStream::connect(&address)).await;
        matches!(connected, Ok(Ok(_))).then(|| format!("node {node} at {address}"))
    });
    let running: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    ensure!(
        running.is_empty(),
        "still running: {}. If such a node has its data, stop it and add its directory with --from. If it is an empty replacement, \
         pass --ignore-running",
        running.join(", ")
    );
    Ok(())
}

/// Shows the progress of one step after another.
#[derive(Default)]
struct Steps {
    reporter: Option<ProgressReporter>,
    done: u64,
    total: u64,
}

impl Progress for Steps {
    fn begin(&mut self, step: &'static str, total: u64) {
        *self = Self { reporter: Some(ProgressReporter::new(step)), done: 0, total };
    }

    fn advance(&mut self, bytes: u64) {
        self.done = self.total.min(self.done + bytes);
        if let Some(reporter) = &mut self.reporter {
            reporter.show(self.done, self.total, "safe to interrupt");
        }
    }
}

impl Drop for Steps {
    fn drop(&mut self) {
        self.reporter.iter().for_each(ProgressReporter::end);
    }
}
