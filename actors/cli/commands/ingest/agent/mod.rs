//! `millpond agent`: follows log files and the journal, and ships them through a disk spool. The work is done by `millpond_agent`.

mod config;
mod log;
pub(crate) mod state;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::telemetry;
use millpond_actors::runtime::supervision::RestartPolicy;
use millpond_agent::metrics;
use millpond_agent::shipper::{Shipper, ShipperSettings};
use millpond_agent::sources::SourceSettings;
use millpond_agent::tree::AgentTree;
use millpond_core::access::check_tenant;
use millpond_core::config::Config;
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use self::config::SourceArgs;
use self::log::AgentLog;
use crate::commands::{TenantScopedNodesArgs, bytes_argument, format_error_chain, state_dir};

/// Room for a few batches, so that reading and sending overlap.
const SPOOL_BYTES_MIN: u64 = 1 << 20;
/// The end of the URL that other shippers are configured with.
const PUSH_PATH: &str = "/loki/api/v1/push";

/// Collect log files, container logs and the journal, and store each line once
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond agent                              this host's logs: /var/log, containers and the journal
  millpond agent '/var/log/app/*.log'         a glob; quote it, so that new files are found
  millpond agent --journal -l env=prod /logs  the journal and a directory, with a label
  millpond agent --start-at end /logs         only lines that are written from now on
  millpond agent --node a:3100 --node b:3100  balance over two nodes
  millpond agent --config agent.toml --listen 127.0.0.1:3110

A configuration file gives each source its own labels and parsing:
  labels = { env = "prod" }
  [[files]]
  paths = ["/var/log/shop/*.log"]
  labels = { service_name = "shop" }
  multiline = '^\d{4}-'
  ignore_older = "7d"
  [journal]
  units = ["nginx.service"]

Files are parsed as by `millpond send`. Each batch is written to a spool in the state directory before it is
sent, so a crash or an outage of the cluster neither loses nor doubles lines. When the spool is full, reading pauses.
To send everything again, stop the agent and delete the state directory.

Exit codes: 0 stopped by SIGTERM or SIGINT, 1 failure, 2 usage error or invalid configuration."#)]
pub(crate) struct Args {
    #[command(flatten)]
    sources: SourceArgs,
    /// Directory for the spool and the read positions [default: `agent` in systemd's state directory, or ~/.local/state/millpond/agent]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Size of the spool at which reading pauses; batches are stored compressed
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = spool_size_argument)]
    spool_size: u64,
    /// Serve /metrics, /ready and /livez on this address, such as 127.0.0.1:3110, without authentication
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

fn spool_size_argument(text: &str) -> Result<u64, String> {
    let bytes = bytes_argument(text)?;
    if bytes < SPOOL_BYTES_MIN { Err("the spool needs at least 1MiB".to_owned()) } else { Ok(bytes) }
}

fn usage_error(error: &anyhow::Error) -> Result<ExitCode> {
    eprintln!("error: {}", format_error_chain(error));
    Ok(ExitCode::from(2))
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let dir = args.state.clone().unwrap_or_else(|| state_dir().join("agent"));
    let sources = match check_destination(&args.nodes).and_then(|()| args.sources.settings(&dir)) {
        Ok(sources) => sources,
        Err(error) => return usage_error(&error),
    };
    let (mut tree, hangup) = (AgentTree::new()?, signal(SignalKind::hangup())?);
    let (log, nodes) = (Arc::new(AgentLog::default()), args.nodes.nodes_with_tenant());
    let attempts = Arc::clone(&log);
    let client = nodes.client_builder()?.retry_for(Duration::MAX).retry_unauthorized(true);
    let client = client.on_retry(move |failure| attempts.failed_attempt(failure)).build()?;
    let (spool, recovery) = state::open_spool(&dir, args.spool_size)?;
    let settings = ShipperSettings { sources: sources.clone(), ..ShipperSettings::default() };
    let ((failures, failed), spool_dir) = (mpsc::channel(1), dir.clone());
    let report = move |event| match state::removal_message(&event, &spool_dir) {
        // If the channel is full, the agent is already exiting.
        Some(message) => drop(failures.try_send(message)),
        None => log.event(&event),
    };
    let shipper = match Shipper::new(settings, spool, client.clone(), report) {
        Ok(shipper) => shipper,
        Err(error) => return usage_error(&error.into()),
    };
    tree.add_shipper("", &shipper);
    let mut listen = None;
    if let Some(address) = args.listen {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address}; choose another with --listen"))?;
        listen = Some(listener.local_addr()?);
        let endpoint = metrics::Endpoint::new(listener, &shipper, client, tree.handle());
        // A failure of the endpoint does not affect shipping.
        tree.add("metrics", RestartPolicy::ISOLATED, move || Arc::clone(&endpoint).serve());
    }
    telemetry::start(&Config::single().node)?;
    log_start(&sources, &nodes.urls(), &dir, listen, shipper.status().spool.records);
    log::recovery(recovery);
    tree.run_until(first_failure(failed, hangup)).await?;
    let status = shipper.status();
    let (sent, refused, spooled) = (status.sent_records, status.refused_records, status.spool.records);
    tracing::info!(sent, refused, spooled, "agent stopped");
    Ok(ExitCode::SUCCESS)
}

/// Rejects a tenant or URL to which no push can succeed, because the agent would retry forever.
fn check_destination(args: &TenantScopedNodesArgs) -> Result<()> {
    let (nodes, tenant) = args.nodes_and_tenant()?;
    if let Some(tenant) = tenant.filter(|tenant| check_tenant(tenant).is_err()) {
        bail!("`{tenant}` is not a valid tenant name; the agent writes to exactly one tenant");
    }
    match nodes.urls().iter().find_map(|url| url.strip_suffix(PUSH_PATH)) {
        Some(node) => bail!("a node's URL must not end with {PUSH_PATH}: use --node {node}"),
        None => Ok(()),
    }
}

/// Waits for a failure that ends the agent. Meanwhile it answers SIGHUP, which would otherwise kill the process.
async fn first_failure(mut failed: mpsc::Receiver<String>, mut hangup: Signal) -> anyhow::Error {
    loop {
        tokio::select! {
            Some(message) = failed.recv() => return anyhow!(message),
            _ = hangup.recv() => tracing::warn!("SIGHUP is ignored; restart the agent to apply a new configuration"),
        }
    }
}

fn log_start(sources: &SourceSettings, nodes: &[String], state: &Path, listen: Option<SocketAddr>, spooled: u64) {
    let paths: Vec<&str> = sources.files.iter().flat_map(|files| &files.paths).map(String::as_str).collect();
    tracing::info!(
        files = paths.join(" "),
        journal = sources.journal.is_some(),
        nodes = nodes.join(" "),
        state = %state.display(),
        spooled,
        listen = listen.map(tracing::field::display),
        "agent started"
    );
}
