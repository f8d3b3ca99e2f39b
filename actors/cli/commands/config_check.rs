//! `millpond config check`: loads the configuration as `serve` would and prints the effective settings.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args as ClapArgs, Subcommand};
use millpond_actors::host::settings;

/// Check configuration files
#[derive(ClapArgs, Debug)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Check(CheckArgs),
}

/// Validate a node file and its cluster file, and print the effective settings
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond config check cluster-config/three/node-1.toml
  millpond config check node.toml --json | jq .node.http
  millpond config check                          print the default settings

Exit codes: 0 valid, 1 invalid. The error names the file, line and column."#)]
struct CheckArgs {
    /// Node file to check; if omitted, the defaults are printed
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Print the settings as JSON
    #[arg(long)]
    json: bool,
    /// Only validate; print nothing on success
    #[arg(long, short, conflicts_with = "json")]
    quiet: bool,
}

pub(crate) fn run(args: Args) -> Result<ExitCode> {
    let Command::Check(args) = args.command;
    let config = settings::load(args.file.as_deref(), |_| {})?;
    if args.json {
        say!("{}", serde_json::to_string_pretty(&config)?)?;
    } else if !args.quiet {
        say!("# cluster settings fingerprint: {:016x}\n{}", config.cluster.fingerprint(), config.to_toml().trim_end())?;
    }
    Ok(ExitCode::SUCCESS)
}
