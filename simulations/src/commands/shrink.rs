//! `shrink`: finds the smallest simulation case that still fails in the same way.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args as ClapArgs;
use indicatif::ProgressBar;
use millpond_simulations::case::SimulationCase;
use millpond_simulations::generator;
use millpond_simulations::shrink::{CandidateRunner, shrink};
use tempfile::TempDir;

use super::NodesArgs;
use crate::children::{ChildExit, ChildProcessArgs, RunStatus};
use crate::failure;

/// Minimize a failing case and save it as a plan
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations shrink --seed 7
  millpond-simulations shrink target/simulations/seed-7.json --out simulations/plans/lost-vote.json

Removes faults by delta debugging, then shortens the run and removes clients. Each attempt runs in its own process.
A smaller plan is kept if it fails in the same way as the original: a violation, a process that dies, or a hang.

Exit codes: 0 a failing plan was saved, 1 the case passes or an attempt could not be run, 2 usage error."#)]
pub(crate) struct Args {
    /// The JSON file with the failing simulation case
    #[arg(value_name = "PLAN", required_unless_present = "seed", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    /// A failing seed, instead of a plan file
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[command(flatten)]
    cluster: NodesArgs,
    /// The bug to inject, with --seed
    #[arg(long, value_name = "NAME", requires = "seed")]
    mutant: Option<String>,
    /// Output file for the minimized plan (default: target/simulations/shrunk-seed-N.json)
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Maximum number of runs
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    attempts: u32,
    #[command(flatten)]
    children: ChildProcessArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let case = match (&args.plan, args.seed) {
        (Some(plan), _) => super::read_case(plan)?,
        (None, Some(seed)) => {
            SimulationCase { mutant: args.mutant.clone(), ..generator::generate_case(seed, args.cluster.nodes) }
        }
        (None, None) => unreachable!("clap requires a plan or a seed"),
    };
    let dir = tempfile::tempdir()?;
    let ending = play(args, dir.path(), "first", &case)?;
    let verdict = ending.verdict();
    if verdict == RunStatus::Passed {
        bail!("nothing to shrink: the case passes");
    }
    let faults = case.faults.len();
    eprintln!("seed {} with {faults} faults: {}", case.seed, failure::first_violation(&ending));
    let bar = super::progress(u64::from(args.attempts), "attempts");
    let mut attempts = ShrinkCandidateRunner { args, dir, verdict, bar: bar.clone(), last: ending, batch: 0 };
    let shrunk = shrink(case, args.attempts, &mut attempts)?;
    bar.finish_and_clear();
    let path = match &args.out {
        Some(path) => {
            failure::write(path, &shrunk.case)?;
            path.clone()
        }
        None => failure::save_plan(Path::new("target/simulations"), "shrunk-", &shrunk.case)?,
    };
    output!("{}", failure::describe(&shrunk.case, &attempts.last, &failure::replay_command(&path)));
    let state =
        if shrunk.is_minimal { "no smaller case fails" } else { "ran out of attempts, a smaller case may exist" };
    output!("shrunk     {faults} faults to {} in {} attempts: {state}\n", shrunk.case.faults.len(), shrunk.attempts);
    Ok(ExitCode::SUCCESS)
}

/// Runs a case in a child process.
fn play(args: &Args, dir: &Path, name: &str, case: &SimulationCase) -> Result<ChildExit> {
    let path = dir.join(format!("{name}.json"));
    failure::write(&path, case)?;
    args.children.run_child(&["replay".into(), path.into()])
}

/// Runs smaller variants of a failing case in parallel child processes.
struct ShrinkCandidateRunner<'a> {
    args: &'a Args,
    dir: TempDir,
    /// How the original case fails.
    verdict: RunStatus,
    bar: ProgressBar,
    /// The result of the smallest failing case so far.
    last: ChildExit,
    batch: u64,
}

impl CandidateRunner for ShrinkCandidateRunner<'_> {
    type Error = anyhow::Error;

    fn first_failing(&mut self, candidates: &[SimulationCase]) -> Result<Option<usize>> {
        self.batch += 1;
        let (mut found, mut first_error): (Option<(usize, ChildExit)>, _) = (None, None);
        let name = |at: usize| format!("{}-{at}", self.batch);
        self.args.children.for_each_parallel(
            candidates.iter().enumerate(),
            |(at, case)| play(self.args, self.dir.path(), &name(*at), case),
            |(at, case), ending| {
                self.bar.inc(1);
                match ending {
                    Ok(ending) if ending.verdict() == self.verdict => {
                        if found.as_ref().is_none_or(|(first, _)| at < *first) {
                            self.bar.set_message(format!("{} faults", case.faults.len()));
                            found = Some((at, ending));
                        }
                    }
                    Ok(_) => {}
                    Err(error) => first_error = Some(error),
                }
                if found.is_some() || first_error.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        );
        first_error.map_or(Ok(()), Err)?;
        Ok(found.map(|(at, ending)| {
            self.last = ending;
            at
        }))
    }
}
