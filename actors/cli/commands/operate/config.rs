//! `millpond config`: checks a configuration as `serve` would load it, and makes running nodes reload theirs.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args as ClapArgs, Subcommand};
use millpond_actors::boot::preflight;
use millpond_actors::runtime::host::settings;
use millpond_api::config::{ConfigProblem, ProblemEffect, ReloadReport};
use serde_json::json;

use crate::cluster::admin::{formed_cluster, post};
use crate::commands::{NodeFileArgs, NodesArgs, format_error_chain, now};

/// Check configuration files, or reload them on running nodes
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Check(CheckArgs),
    Reload(ReloadArgs),
}

/// Validate a node file and its cluster file, and print the effective settings
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond config check cluster-config/three/node-1.toml
  millpond config check node.toml --json | jq .node.http
  millpond config check node.toml --strict -q    before a start, as the node's user
  millpond config check                          print the default settings

MILLPOND_NODE__* and MILLPOND_CLUSTER__* variables apply as they do for `serve`.

The command also reads the files that the settings name, and checks the usage, names and validity of each certificate and its chain.
Without --strict, their problems are warnings, so that you can check the settings on a host that lacks the keys.

Exit codes: 0 valid, 1 invalid. The error names the file, line and column."#)]
pub(crate) struct CheckArgs {
    /// Node file to check; defaults to MILLPOND_CONFIG
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// The same as FILE, as `serve` spells it
    #[arg(long, short, value_name = "FILE", conflicts_with = "file")]
    config: Option<PathBuf>,
    /// Print the settings as JSON
    #[arg(long)]
    json: bool,
    /// Only validate; print nothing on success
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
    /// Also fail if a certificate, key or other file that the settings name is missing or unusable
    #[arg(long)]
    strict: bool,
}

/// Make nodes read their configuration again, and report what still needs a restart
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond config reload                 every node in --node or MILLPOND_URL
  millpond config reload --all           every member of the cluster

Each node reads its own files, as it does on SIGHUP. It applies most limits, retention, the log level, issuers, client certificate
permissions, and allowed hosts and origins. If a file is invalid, the node changes nothing.

Exit codes: 0 every node reloaded, 1 a node did not, 3 every node reloaded but some settings need a restart."#)]
pub(crate) struct ReloadArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Reload every member of the cluster, at the URL that it advertises
    #[arg(long)]
    all: bool,
    /// Print one JSON object for each node that reloaded
    #[arg(long)]
    json: bool,
}

const NEEDS_RESTART: u8 = 3;

pub(crate) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Check(args) => check(args),
        Command::Reload(args) => reload(&args).await,
    }
}

async fn reload(args: &ReloadArgs) -> Result<ExitCode> {
    let mut urls = args.nodes.urls();
    if args.all {
        let cluster = formed_cluster(&args.nodes).await?;
        let known = cluster
            .members()
            .map(|member| member.url.clone().with_context(|| format!("the URL of node {} is not known", member.node)));
        urls = known.collect::<Result<_>>()?;
    }
    let (mut failed, mut needs_restart) = (false, false);
    for url in urls {
        let response = post(&args.nodes.with_nodes(vec![url.clone()]), "/api/v1/config/reload", &json!({})).await;
        match response.and_then(|body| Ok(serde_json::from_slice::<ReloadReport>(&body)?)) {
            Ok(report) => {
                needs_restart |= !report.needs_restart.is_empty();
                say!("{}", if args.json { serde_json::to_string(&report)? } else { describe(&report) })?;
                report.problems.iter().for_each(|problem| eprintln!("warning: node {}: {problem}", report.node));
            }
            Err(error) => {
                failed = true;
                eprintln!("error: {url}: {}", format_error_chain(&error));
            }
        }
    }
    Ok(ExitCode::from(if failed { 1 } else { u8::from(needs_restart) * NEEDS_RESTART }))
}

fn describe(ReloadReport { node, applied, needs_restart, .. }: &ReloadReport) -> String {
    let applied = if applied.is_empty() { "no changes".to_owned() } else { applied.join(", ") };
    match needs_restart.as_slice() {
        [] => format!("node {node} applied {applied}"),
        keys => format!("node {node} applied {applied}; restart it to apply {}", keys.join(", ")),
    }
}

fn check(args: CheckArgs) -> Result<ExitCode> {
    let config = settings::load(NodeFileArgs { config: args.file.or(args.config) }.path().as_deref(), |_| {})?;
    let problems = preflight::check(&config, now());
    let fails = |problem: &ConfigProblem| args.strict && problem.effect != ProblemEffect::Warning;
    // The problems come last, where the settings do not push them off the screen.
    if args.json {
        say!("{}", serde_json::to_string_pretty(&config)?)?;
    } else if !args.quiet {
        say!("# cluster settings fingerprint: {:016x}\n{}", config.cluster.fingerprint(), config.to_toml().trim_end())?;
    }
    for problem in &problems {
        eprintln!("{}: {problem}", if fails(problem) { "error" } else { "warning" });
    }
    Ok(ExitCode::from(u8::from(problems.iter().any(fails))))
}
