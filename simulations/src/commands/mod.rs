//! The subcommands, one module each, and their shared helpers.

pub(crate) mod fuzz;
pub(crate) mod groups;
pub(crate) mod logql;
pub(crate) mod meta;
pub(crate) mod mutants;
pub(crate) mod replay;
pub(crate) mod run;
pub(crate) mod shrink;
pub(crate) mod spool;
pub(crate) mod sweep;
pub(crate) mod wal;

use std::ffi::OsString;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use millpond_simulations::case::SimulationCase;
use millpond_simulations::picture::Picture;

use crate::children::ChildExit;
use crate::failure;
use crate::outcome;

/// Cluster size options.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct NodesArgs {
    /// Number of nodes in the cluster
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub(crate) nodes: u64,
}

/// Output directory options.
#[derive(Args, Clone, Debug)]
pub(crate) struct OutputDirArgs {
    /// Directory for the saved cases (plans), traces and fuzz inputs of failures
    #[arg(long, value_name = "DIR", default_value = "target/simulations")]
    pub(crate) out: PathBuf,
}

/// Options for running one case in this process.
#[derive(Args, Clone, Debug)]
pub(crate) struct RunCaseArgs {
    /// Write every line of the trace to this file
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Write a page that shows the run to this file: faults, leaders, replica moves, writes and the supervision trees
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print one JSON object with the case, the report, and the counts of clock and random calls that bypassed the simulation
    #[arg(long)]
    json: bool,
}

/// Runs a case in this process and prints the result. `again` is the command that reproduces it.
pub(crate) fn run_and_report(case: SimulationCase, args: &RunCaseArgs, again: &str) -> Result<ExitCode> {
    if let Some(mutant) = &case.mutant {
        mutants::ensure_exists(mutant)?;
    }
    let (outcome, picture) =
        outcome::run_case(case, args.trace.as_deref(), args.html.is_some().then(Picture::default))?;
    let drawn = args.html.as_ref().map(|path| {
        let title = format!("Seed {} with {} nodes", outcome.case.seed, outcome.case.nodes);
        let page = picture.context("cannot draw the run")?.page(&title, again);
        fs::write(path, page).with_context(|| format!("writing {}", path.display()))
    });
    let passed = outcome.report.violations.is_empty();
    if args.json {
        output!("{}\n", serde_json::to_string(&outcome).expect("plain data"));
    } else if passed {
        let (case, report) = (&outcome.case, &outcome.report);
        let seconds = report.virtual_ms as f64 / 1e3;
        output!(
            "passed     seed {} with {} nodes: {} faults in {seconds:.1} simulated seconds\n",
            case.seed,
            case.nodes,
            case.faults.len()
        );
        output!("trace      {} lines, digest {:016x}\n", report.lines, report.digest);
        let seen: Vec<String> = report.seen.iter().map(|(name, count)| format!("{name} {count}")).collect();
        output!("seen       {}\n", seen.join(", "));
        output!("process    {} getrandom calls, {} clock reads\n", outcome.random_calls, outcome.clock_calls);
    } else {
        let case = outcome.case.clone();
        output!("{}", failure::describe(&case, &ChildExit::Finished(Box::new(outcome)), again));
    }
    drawn.transpose()?;
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads a simulation case from a JSON file (a plan).
pub(crate) fn read_case(path: &Path) -> Result<SimulationCase> {
    let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a valid simulation plan file", path.display()))
}

/// Returns the arguments that make a child process generate and run this case.
pub(crate) fn run_arguments(case: &SimulationCase) -> Vec<OsString> {
    let mut arguments = vec!["run".to_owned(), "--seed".to_owned(), case.seed.to_string()];
    arguments.extend(["--nodes".to_owned(), case.nodes.to_string()]);
    arguments.extend(case.mutant.iter().flat_map(|name| ["--mutant".to_owned(), name.clone()]));
    arguments.into_iter().map(OsString::from).collect()
}

/// Returns a progress bar, which is only visible on a terminal.
pub(crate) fn progress(length: u64, unit: &str) -> ProgressBar {
    let bar = ProgressBar::new(length);
    let template = format!("{{bar:40}} {{pos}}/{{len}} {unit}, {{elapsed}}, {{eta}} left {{msg}}");
    bar.set_style(ProgressStyle::with_template(&template).expect("a valid template"));
    bar.enable_steady_tick(Duration::from_millis(500));
    bar
}

/// Runs the seeds of `command` in this process until one fails, and returns their number.
fn for_each_seed(seeds: &Range<u64>, command: &str, mut run: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    let count = seeds.end - seeds.start;
    let bar = progress(count, "seeds");
    for seed in seeds.clone() {
        run(seed).with_context(|| format!("seed {seed} failed ({} {command} --seeds {seed})", failure::cargo_run()))?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(count)
}

/// Parses a half-open range `A..B` or a single seed.
pub(crate) fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?} is not a valid seed: {error}"));
    let seeds = match text.split_once("..") {
        Some((from, to)) => number(from)?..number(to)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };
    if seeds.is_empty() { Err(format!("the range {text} is empty; use A..B, where B is excluded")) } else { Ok(seeds) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_as_a_half_open_range_or_a_single_number() {
        assert_eq!(seeds("3..7"), Ok(3..7));
        assert_eq!(seeds("7"), Ok(7..8));
        assert!(seeds("7..3").is_err() && seeds("7..7").is_err() && seeds("x").is_err() && seeds("1..x").is_err());
    }
}
