//! `groups`: tests the coordinator of consumer groups between model consumers and a catalogue.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_simulations::coordinator;

/// Test that consumer groups keep their offsets and become stable, under stalls, lost responses and failovers
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations groups --seeds 0..300
  millpond-simulations groups --seeds 7

Exit codes: 0 every check passed, 1 a check failed, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..300")]
    seeds: Range<u64>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut total = coordinator::Coverage::new();
    let count = super::for_each_seed(&args.seeds, "groups", |seed| {
        coordinator::run(seed)?.into_iter().for_each(|(what, times)| *total.entry(what).or_default() += times);
        Ok(())
    })?;
    let seen: Vec<String> = total.iter().map(|(what, times)| format!("{what} {times}")).collect();
    output!("{count} seeds passed: {}\n", seen.join(", "));
    Ok(ExitCode::SUCCESS)
}
