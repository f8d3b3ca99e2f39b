//! `wal`: tests one WAL against a model.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_simulations::wal;

/// Test the WAL on a disk with lost writes, torn writes and bit flips
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations wal --seeds 0..1000
  millpond-simulations wal --seeds 7 --steps 3000

Exit codes: 0 the WAL matched the model, 1 it did not, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..100")]
    seeds: Range<u64>,
    /// Steps per seed
    #[arg(long, default_value_t = wal::STEPS)]
    steps: u32,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut total = wal::WalRunSummary::default();
    let count = super::for_each_seed(&args.seeds, &format!("wal --steps {}", args.steps), |seed| {
        wal::run(seed, args.steps).map(|summary| total += summary)
    })?;
    output!("{count} seeds passed: {total:?}\n");
    Ok(ExitCode::SUCCESS)
}
