//! `millpond serve`: runs a node until it is stopped by a signal or fails.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use millpond::class::ErrorClass;
use millpond::cluster::BuildVersions;
use millpond::config::{Config, NodeConfigFile, ServerLogFormat, TlsMode};
use millpond::id::NodeId;
use millpond_actors::boot::{self, BootError};
use millpond_actors::env::ExitReason;
use millpond_actors::host::settings::{self, SettingsError};
use millpond_actors::host::telemetry;
use millpond_actors::node::NodeHandle;
use millpond_actors::supervision::RootExit;
use tokio::signal::unix::{SignalKind, signal};

/// Invalid configuration (`EX_CONFIG` in sysexits.h).
const EX_CONFIG: u8 = 78;
/// A temporary failure, such as a port in use (`EX_TEMPFAIL` in sysexits.h).
const EX_TEMPFAIL: u8 = 75;

/// Run a node
#[derive(Parser, Debug)]
#[command(after_help = r#"Examples:
  millpond serve                                             one node on 127.0.0.1:3100, data in ./millpond-data
  millpond serve --data /var/lib/millpond
  millpond serve --config cluster-config/three/node-1.toml   one of three nodes; start node-2 and node-3 the same way

SIGTERM and SIGINT stop the node gracefully. SIGHUP rereads the configuration and logs what a restart would change.

Exit codes:
   0  stopped by SIGTERM or SIGINT, after transferring leadership and finishing open requests
  70  an actor exhausted its restart budget
  74  the write-ahead log could not be written or synced; restart the node to run recovery
  75  an address or the data directory is in use, or a stale data directory needs a restart
  76  the data directory is damaged, or is not the one that the cluster has on record for this node
  78  the configuration is invalid"#)]
pub(crate) struct Args {
    /// Node configuration file; if omitted, runs a single node with default settings
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Node ID
    #[arg(long, value_name = "N")]
    id: Option<u64>,
    /// Address to listen on for HTTP
    #[arg(long, value_name = "ADDRESS:PORT")]
    http: Option<std::net::SocketAddr>,
    /// Allow listening on non-loopback addresses without TLS or authentication
    #[arg(long)]
    insecure: bool,
    /// Enable fault injection with `millpond crash`
    #[arg(long)]
    fault_injection: bool,
    /// Format of the node's own log output
    #[arg(long, value_name = "auto|pretty|json", value_parser = log_format)]
    log_format: Option<ServerLogFormat>,
    /// Exit when the parent process exits
    #[arg(long, hide = true)]
    die_with_parent: bool,
}

fn log_format(text: &str) -> Result<ServerLogFormat, String> {
    match text {
        "auto" => Ok(ServerLogFormat::Auto),
        "pretty" => Ok(ServerLogFormat::Pretty),
        "json" => Ok(ServerLogFormat::Json),
        other => Err(format!("`{other}` is not a log format; use auto, pretty or json")),
    }
}

impl Args {
    fn settings(&self) -> Result<Config, SettingsError> {
        settings::load(self.config.as_deref(), |node| self.apply_overrides(node))
    }

    /// Applies the command-line flags, which override the file.
    fn apply_overrides(&self, node: &mut NodeConfigFile) {
        node.data = self.data.clone().or(node.data.take());
        node.id = self.id.map(NodeId).or(node.id);
        node.http = self.http.or(node.http);
        node.log_format = self.log_format.or(node.log_format);
        if self.insecure {
            node.insecure = Some(true);
        }
        if self.fault_injection {
            node.fault_injection = Some(true);
        }
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    if args.die_with_parent {
        let kill = Some(rustix::process::Signal::KILL);
        rustix::process::set_parent_process_death_signal(kill).context("cannot set the parent death signal")?;
    }
    let config = match args.settings() {
        Ok(config) => config,
        Err(error) => {
            eprintln!("error: {error}");
            return Ok(ExitCode::from(EX_CONFIG));
        }
    };
    telemetry::start(config.node.log_format).context("cannot start logging")?;
    serve(&args, config).await
}

async fn serve(args: &Args, config: Config) -> anyhow::Result<ExitCode> {
    let (http, name) = (config.node.http, config.node.name.clone());
    let scheme = if config.node.tls.as_ref().is_some_and(|tls| tls.clients != TlsMode::Off) { "https" } else { "http" };
    // Install the handlers before starting the node, so that no signal triggers its default action.
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let mut hangup = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let active_config = config.to_toml();
    let mut running = match boot::boot(config, BuildVersions::default()).await {
        Ok(running) => running,
        Err(error) => return Ok(report_boot_error(&error)),
    };
    tracing::info!(node = name.as_str(), url = %format!("{scheme}://{http}"), "serving");
    let outcome = loop {
        tokio::select! {
            outcome = running.outcome() => break outcome,
            _ = terminate.recv() => break stop(running, "SIGTERM").await,
            _ = interrupt.recv() => break stop(running, "SIGINT").await,
            _ = hangup.recv() => recheck_config(args, &active_config),
        }
    };
    match outcome {
        RootExit::Stopped => Ok(ExitCode::SUCCESS),
        RootExit::Failed(reason) => {
            eprintln!("error: the node stopped: {reason}");
            Ok(ExitCode::from(ExitReason::Supervision as u8))
        }
    }
}

/// Rereads the configuration on SIGHUP (`systemctl reload`) and logs the changes. They take effect at the next start.
fn recheck_config(args: &Args, active_config: &str) {
    match args.settings() {
        Ok(config) => {
            let read = config.to_toml();
            let changed: Vec<&str> =
                read.lines().filter(|line| !active_config.lines().any(|known| known == *line)).collect();
            if changed.is_empty() {
                tracing::info!("the configuration is unchanged");
            } else {
                tracing::info!(
                    changed = changed.join(", "),
                    "the configuration has changed; restart the node to apply it"
                );
            }
        }
        Err(error) => tracing::warn!(%error, "the configuration is invalid; the node keeps its current settings"),
    }
}

async fn stop(running: NodeHandle, signal: &str) -> RootExit {
    tracing::info!(signal, "stopping: transferring leadership to other nodes");
    let outcome = running.stop(signal).await;
    tracing::info!("stopped");
    outcome
}

fn report_boot_error(error: &BootError) -> ExitCode {
    eprintln!("error: {error}");
    tracing::error!(%error, "the node failed to start");
    match (error, error.class()) {
        (BootError::ShardCount { .. } | BootError::Tls(_) | BootError::KeyFile(_), _) => ExitCode::from(EX_CONFIG),
        (BootError::DataDir(_) | BootError::Listen { .. }, _) | (_, ErrorClass::Retry) => ExitCode::from(EX_TEMPFAIL),
        (_, ErrorClass::Refuse | ErrorClass::Fatal) => ExitCode::from(ExitReason::BadDataDir as u8),
    }
}
