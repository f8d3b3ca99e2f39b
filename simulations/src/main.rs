//! The `millpond-simulations` binary.

/// Like `print!`, but ignores write errors such as a pipe closed by `head`. The exit code still reports the result.
macro_rules! output {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = write!(std::io::stdout(), $($text)*);
    }};
}

mod children;
mod commands;
mod failure;
mod outcome;
mod trace_file;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use commands::{fuzz, groups, logql, meta, mutants, replay, run, shrink, spool, sweep, wal};

/// Deterministic simulation tests for Millpond: run whole clusters under faults, reproducible by seed
#[derive(Parser, Debug)]
#[command(name = "millpond-simulations", max_term_width = 120, arg_required_else_help = true)]
#[command(after_help = r#"Examples (after `cargo run -p millpond-simulations --`):
  run --seed 7                   run a three-node cluster with the faults of one seed
  sweep --seeds 0..200           run many seeds on all cores
  replay target/simulations/seed-7.json
                                 rerun a saved failure
  shrink --seed 7                minimize a failing seed
  logql --seeds 0..100           compare the query engine with a reference evaluator
  fuzz --target parser --seeds 0..100000
                                 fuzz one target
  meta --seeds 0..20             check that runs are deterministic

Exit codes for all commands: 0 passed, 1 an invariant was violated or the command failed, 2 usage error."#)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Run(run::Args),
    Sweep(sweep::Args),
    Replay(replay::Args),
    Shrink(shrink::Args),
    Meta(meta::Args),
    Mutants(mutants::Args),
    Wal(wal::Args),
    Spool(spool::Args),
    Groups(groups::Args),
    Logql(logql::Args),
    Fuzz(fuzz::Args),
}

fn main() -> ExitCode {
    // Make clocks and randomness deterministic before anything uses them. The real seed is set after parsing the command line.
    if std::env::args_os().nth(1).is_some_and(|command| command == "run" || command == "replay") {
        millpond_shim::freeze(0);
    }
    let outcome = match CommandLine::parse().command {
        Command::Run(args) => run::run(args),
        Command::Sweep(args) => sweep::run(&args),
        Command::Replay(args) => replay::run(&args),
        Command::Shrink(args) => shrink::run(&args),
        Command::Meta(args) => meta::run(&args),
        Command::Mutants(args) => mutants::run(&args),
        Command::Wal(args) => wal::run(&args),
        Command::Spool(args) => spool::run(&args),
        Command::Groups(args) => groups::run(&args),
        Command::Logql(args) => logql::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        CommandLine::command().debug_assert();
    }
}
