//! `logql`: differential test of the query engine against the reference evaluator.

use std::ops::Range;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_simulations::reference::check::{self, EvaluatorComparisonReport, EvaluatorMismatch};
use millpond_simulations::reference::generate::{self, DataSet};

/// Compare the query engine with a reference evaluator, on random records and queries
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations logql --data lines --seeds 0..5000    run 175,000 queries of all kinds
  millpond-simulations logql --data wide --seeds 0..1000     run 70,000 queries on records with many fields
  millpond-simulations logql --seeds 7 --show 100            print all differences for one seed

Exit codes: 0 all results match, 1 some differ, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..300")]
    seeds: Range<u64>,
    /// Generate only this kind of records, instead of both kinds for each seed
    #[arg(long, value_name = "KIND")]
    data: Option<DataSet>,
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

impl Args {
    fn data_sets(&self) -> &[DataSet] {
        if self.data.is_some() { self.data.as_slice() } else { &DataSet::ALL }
    }
}

/// Returns a query of the seed whose result is wrong with the injected bug and right without it, if there is one.
#[cfg(debug_assertions)]
pub(super) fn detect(mutant: &str, data_sets: &[DataSet], seed: u64) -> Result<Option<EvaluatorMismatch>> {
    for data in data_sets {
        millpond_core::mutant::plant(mutant)?;
        let with_mutant = check::run(*data, seed);
        millpond_core::mutant::unplant();
        let differences = with_mutant?.differences;
        if differences.is_empty() {
            continue;
        }
        let without = check::run(*data, seed)?.differences;
        let found = differences.into_iter().find(|new| without.iter().all(|old| old.number != new.number));
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

#[cfg(not(debug_assertions))]
pub(super) fn detect(_: &str, _: &[DataSet], _: u64) -> Result<Option<EvaluatorMismatch>> {
    anyhow::bail!("cannot inject bugs: {}", super::mutants::HOW_TO_BUILD)
}

/// Prints the first seed that detects each injected bug.
#[cfg(debug_assertions)]
fn mutants(args: &Args) -> Result<ExitCode> {
    let mut all = true;
    for name in &millpond_core::mutant::query_mutants() {
        let found = args.seeds.clone().find_map(|seed| detect(name, args.data_sets(), seed).transpose()).transpose()?;
        all &= found.is_some();
        match found {
            Some(EvaluatorMismatch { data, seed, query, .. }) => {
                output!("{name:<28} {:<5} seed {seed:>4}  {query}\n", data.name());
            }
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
        for data in args.data_sets() {
            total += check::run(*data, seed)?;
        }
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
            "{} data, seed {}, query {}: {}\n{:?}\n{}\n\n",
            difference.data.name(),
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
    let percent = 100 * total.non_empty / total.queries.max(1);
    output!("results    {} non-empty ({percent}%), {} expected to fail\n", total.non_empty, total.failed);
    output!("in passes  {}, of which {} with sketches\n", total.in_passes, total.sketched);
    // Queries on wide records use only part of LogQL.
    if let Some((count, name)) = rarest.filter(|_| args.data != Some(DataSet::Wide)) {
        output!("rarest     {name}, {count} times\n");
    }
    output!("differ     {}\n", total.differences.len());
    Ok(if total.differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
