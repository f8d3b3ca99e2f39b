//! `replay`: runs a saved simulation case (a plan file) in this process.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;

use super::RunCaseArgs;
use crate::failure;

/// Run a saved simulation case (a plan file) and check all invariants
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations replay target/simulations/seed-7.json
  millpond-simulations replay target/simulations/shrunk-seed-7.json --trace seed-7.trace

A plan is a JSON file with the seed, node count, knobs and faults. `sweep` saves one for each failing seed, and `shrink`
saves a minimized one. You can edit a plan to remove, move or add faults.

Exit codes: 0 passed, 1 an invariant was violated or the file is not a valid plan, 2 usage error."#)]
pub(crate) struct Args {
    /// The JSON file with the saved simulation case
    #[arg(value_name = "PLAN")]
    plan: PathBuf,
    #[command(flatten)]
    play: RunCaseArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    super::run_and_report(super::read_case(&args.plan)?, &args.play, &failure::replay_command(&args.plan))
}
