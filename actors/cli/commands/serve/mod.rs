//! `millpond serve`: runs a node until it is stopped by a signal or fails.

mod pod;
mod systemd;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use futures_util::future::OptionFuture;
use millpond_actors::boot::node::NodeHandle;
use millpond_actors::boot::preflight;
use millpond_actors::boot::{self, BootError};
use millpond_actors::runtime::env::ExitReason;
use millpond_actors::runtime::host::settings::{self, SettingsError};
use millpond_actors::runtime::host::system::StopSignals;
use millpond_actors::runtime::host::telemetry;
use millpond_actors::runtime::supervision::RootExit;
use millpond_api::config::ProblemEffect;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::BuildVersions;
use millpond_core::config::{Config, NodeConfigFile, ServerLogFormat, TlsMode};
use millpond_core::id::NodeId;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::pod::LaterPod;
use super::{NodeFileArgs, now};

/// Invalid configuration (`EX_CONFIG` in sysexits.h).
const EX_CONFIG: u8 = 78;
/// A temporary failure, such as a port in use (`EX_TEMPFAIL` in sysexits.h).
const EX_TEMPFAIL: u8 = 75;

/// Run a node
#[derive(Parser, Clone, Debug)]
#[command(after_help = r#"Examples:
  millpond serve                                             one node on 127.0.0.1:3100, data in ./millpond-data
  millpond serve --data /var/lib/millpond
  millpond serve --config cluster-config/three/node-1.toml   one of three nodes; start node-2 and node-3 the same way

Environment variables override the files: MILLPOND_NODE__KEY and MILLPOND_CLUSTER__KEY, with `__` between a table and its key, as in
MILLPOND_CLUSTER__RETENTION__AGE=30d. With the suffix __FILE, the value is read from a file.

SIGTERM and SIGINT stop the node gracefully. SIGHUP reloads the configuration; see `millpond config reload --help`.

Exit codes:
   0  stopped by SIGTERM or SIGINT, after transferring leadership and finishing open requests
  70  an actor exhausted its restart budget
  74  the write-ahead log could not be written or synced; restart the node to run recovery
  75  an address or the data directory is in use, or a stale data directory needs a restart
  76  the data directory is damaged, or is not the one that the cluster has on record for this node
  78  the configuration is invalid"#)]
pub(crate) struct Args {
    #[command(flatten)]
    file: NodeFileArgs,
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
        settings::load(self.file.path().as_deref(), |node| self.apply_overrides(node))
    }

    /// Applies the command-line flags, which override the file and the environment.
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

pub(crate) async fn run(mut args: Args) -> anyhow::Result<ExitCode> {
    if args.die_with_parent {
        let kill = Some(rustix::process::Signal::KILL);
        rustix::process::set_parent_process_death_signal(kill).context("cannot set the parent death signal")?;
    }
    // Install the handlers first, so that no signal triggers its default action. As process 1, the default is to ignore it.
    let mut signals = StopSignals::listen().context("cannot listen for signals")?;
    let hangup = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let mut config = match args.settings() {
        Ok(config) => config,
        Err(error) => return Ok(report_settings_error(&error)),
    };
    telemetry::start(&config.node).context("cannot start logging")?;
    let problems = preflight::check(&config, now());
    preflight::log(&problems);
    if let Some(problem) = problems.iter().find(|problem| problem.effect == ProblemEffect::PreventsStart) {
        eprintln!("error: {problem}");
        return Ok(ExitCode::from(EX_CONFIG));
    }
    let pod = LaterPod::of(&config);
    if let Some(pod) = &pod {
        let id = tokio::select! {
            id = pod.identify() => id,
            _ = signals.next() => return Ok(ExitCode::SUCCESS),
        };
        match id {
            Ok(id) => args.id = Some(id.0),
            Err(error) => return Ok(report_boot_error(&error)),
        }
        match args.settings() {
            Ok(identified) => config = identified,
            Err(error) => return Ok(report_settings_error(&error)),
        }
    }
    let (http, name) = (config.node.http, config.node.name.clone());
    let scheme = if config.node.tls.as_ref().is_some_and(|tls| tls.clients != TlsMode::Off) { "https" } else { "http" };
    let running = match boot::boot(config, BuildVersions::default()).await {
        Ok(running) => running,
        Err(error) => return Ok(report_boot_error(&error)),
    };
    running.reloader().set_source(move || args.settings().map_err(|error| error.to_string()));
    tracing::info!(node = name.as_str(), url = %format!("{scheme}://{http}"), "serving");
    systemd::notify("READY=1");
    Ok(serve(running, pod, signals, hangup).await)
}

async fn serve(
    mut running: NodeHandle,
    pod: Option<LaterPod>,
    mut signals: StopSignals,
    mut hangup: Signal,
) -> ExitCode {
    let context = running.context().clone();
    let mut removed = std::pin::pin!(async {
        if OptionFuture::from(pod.as_ref().map(|pod| pod.join(&context))).await != Some(false) {
            std::future::pending::<()>().await;
        }
    });
    let outcome = loop {
        tokio::select! {
            outcome = running.outcome() => break outcome,
            signal = signals.next() => break stop(running, signal).await,
            _ = hangup.recv() => {
                systemd::notify("RELOADING=1");
                // The reloader logs the outcome.
                drop(running.reloader().reload().await);
                systemd::notify("READY=1");
            }
            () = &mut removed => {
                eprintln!("error: the cluster has removed node {}; restart this pod to get a new id", context.env.node);
                return ExitCode::from(EX_TEMPFAIL);
            }
        }
    };
    match outcome {
        RootExit::Stopped => ExitCode::SUCCESS,
        RootExit::Failed(reason) => {
            telemetry::print_exit_reason(&format!("error: the node stopped: {reason}"));
            ExitCode::from(ExitReason::Supervision as u8)
        }
    }
}

fn report_settings_error(error: &SettingsError) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(EX_CONFIG)
}

async fn stop(running: NodeHandle, signal: &str) -> RootExit {
    systemd::notify("STOPPING=1");
    tracing::info!(signal, "stopping: transferring leadership to other nodes");
    let outcome = running.stop(signal).await;
    tracing::info!("stopped");
    outcome
}

fn report_boot_error(error: &BootError) -> ExitCode {
    eprintln!("error: {error}");
    tracing::error!(%error, "the node failed to start");
    match (error, error.class()) {
        (BootError::ShardCount { .. } | BootError::Tls(_), _) => ExitCode::from(EX_CONFIG),
        (BootError::DataDir(_) | BootError::Listen { .. }, _) | (_, ErrorClass::Retry) => ExitCode::from(EX_TEMPFAIL),
        (error, _) if error.disk_error().is_some() => ExitCode::from(ExitReason::Wal as u8),
        (BootError::Actors(_), _) => ExitCode::from(ExitReason::Supervision as u8),
        (_, ErrorClass::Refuse | ErrorClass::Fatal) => ExitCode::from(ExitReason::BadDataDir as u8),
    }
}
