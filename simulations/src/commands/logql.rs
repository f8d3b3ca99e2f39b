//! `logql`: differential test of the query engine against the reference evaluator.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_simulations::reference::check::{self, EvaluatorComparisonReport};
use millpond_simulations::reference::generate;

/// Compare the query engine with a reference evaluator, on random records and queries
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations logql --seeds 0..5000          run 100,000 queries
  millpond-simulations logql --seeds 7 --show 100     print all differences for one seed

Exit codes: 0 all results match, 1 some differ, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run, with 20 queries each: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..300")]
    seeds: Range<u64>,
    /// Maximum number of differences to print
    #[arg(long, value_name = "N", default_value_t = 10)]
    show: usize,
    /// Print how often each LogQL construct was generated
    #[arg(long)]
    count: bool,
    /// Inject each query engine bug in turn, and find the first seed that detects it (debug builds only)
    #[arg(long)]
    mutants: bool,
}

/// Prints the first seed that detects each injected bug.
#[cfg(debug_assertions)]
fn mutants(args: &Args) -> Result<ExitCode> {
    let mut all = true;
    for name in millpond::mutant::QUERY_MUTANTS {
        millpond::mutant::plant(name)?;
        let mut found = None;
        for seed in args.seeds.clone() {
            if let Some(difference) = check::run(seed)?.differences.into_iter().next() {
                found = Some(difference);
                break;
            }
        }
        all &= found.is_some();
        match found {
            Some(difference) => output!("{name:<28} seed {:>4}  {}\n", difference.seed, difference.query),
            None => output!("{name:<28} was not detected\n"),
        }
    }
    Ok(if all { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(not(debug_assertions))]
fn mutants(_: &Args) -> Result<ExitCode> {
    anyhow::bail!("cannot inject bugs: {}", super::mutants::HOW_TO_BUILD)
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    if args.mutants {
        return mutants(args);
    }
    let bar = super::progress(args.seeds.end - args.seeds.start, "seeds");
    let mut total = EvaluatorComparisonReport::default();
    for seed in args.seeds.clone() {
        total += check::run(seed)?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    if args.count {
        for construct in generate::constructs() {
            output!("{:>8}  {construct}\n", total.constructs.get(&construct).copied().unwrap_or(0));
        }
    }
    for difference in total.differences.iter().take(args.show) {
        output!(
            "seed {}, query {}: {}\n{:?}\n{}\n\n",
            difference.seed,
            difference.number,
            difference.query,
            difference.ask,
            difference.what
        );
    }
    let rarest =
        generate::constructs().into_iter().map(|name| (total.constructs.get(&name).copied().unwrap_or(0), name)).min();
    output!("queries    {}\n", total.queries);
    output!("results    {} non-empty, {} failed in both evaluators\n", total.non_empty, total.failed);
    if let Some((count, name)) = rarest {
        output!("rarest     {name}, {count} times\n");
    }
    output!("differ     {}\n", total.differences.len());
    Ok(if total.differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
