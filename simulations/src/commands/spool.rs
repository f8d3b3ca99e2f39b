//! `spool`: tests the agent's spool between model files and a model cluster.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_simulations::spool;

/// Test that the agent's spool stores each line once, under power losses, a full disk and lost responses
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations spool --seeds 0..300
  millpond-simulations spool --seeds 7 --steps 10000

Exit codes: 0 each line was stored once, 1 a check failed, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..300")]
    seeds: Range<u64>,
    /// Steps per seed
    #[arg(long, default_value_t = spool::STEPS)]
    steps: u32,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut total = spool::SpoolRunSummary::default();
    let count = super::for_each_seed(&args.seeds, &format!("spool --steps {}", args.steps), |seed| {
        spool::run(seed, args.steps).map(|summary| total += summary)
    })?;
    output!("{count} seeds passed: {total:?}\n");
    Ok(ExitCode::SUCCESS)
}
