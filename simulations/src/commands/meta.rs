//! `meta`: checks that the simulation is deterministic. A failure here is a bug in the simulation.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args as ClapArgs;
use millpond_simulations::case::SimulationCase;
use millpond_simulations::generator;

use super::{NodesArgs, OutputDirArgs};
use crate::children::{ChildExit, ChildProcessArgs, RunStatus};
use crate::failure;

/// Check determinism: run each seed in two processes and compare the traces byte by byte
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond-simulations meta --seeds 0..20
  millpond-simulations meta --seeds 7 --nodes 5

If two traces differ, the first differing line is printed and both files are kept. Identical traces are deleted.
A seed that has the same violation in both runs passes this check.

Exit codes: 0 all traces are identical, 1 some differ or a process died or hung, 2 usage error."#)]
pub(crate) struct Args {
    /// Seeds to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds, default_value = "0..20")]
    seeds: Range<u64>,
    #[command(flatten)]
    cluster: NodesArgs,
    #[command(flatten)]
    children: ChildProcessArgs,
    #[command(flatten)]
    dir: OutputDirArgs,
}

/// The result of comparing two runs of one case.
enum DeterminismResult {
    Identical { verdict: RunStatus },
    Differ(String),
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let dir = &args.dir.out;
    fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    let count = args.seeds.end - args.seeds.start;
    let bar = super::progress(count, "seeds");
    let (mut alike, mut broken, mut differing, mut first_error) = (0_u64, 0_u64, 0_u64, None);
    let cases = args.seeds.clone().map(|seed| generator::generate_case(seed, args.cluster.nodes));
    args.children.for_each_parallel(
        cases,
        |case| run_twice(args, case),
        |case, outcome| {
            bar.inc(1);
            match outcome {
                Ok(DeterminismResult::Identical { verdict }) => {
                    alike += 1;
                    broken += u64::from(verdict == RunStatus::Violated);
                }
                Ok(DeterminismResult::Differ(how)) => {
                    differing += 1;
                    bar.suspend(|| output!("seed {}: {how}\n", case.seed));
                }
                Err(error) => first_error = Some(error),
            }
            if first_error.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    );
    bar.finish_and_clear();
    first_error.map_or(Ok(()), Err)?;
    output!("{alike} seeds were deterministic, {differing} were not; {broken} had the same violation in both runs\n");
    Ok(if differing == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn run_twice(args: &Args, case: &SimulationCase) -> Result<DeterminismResult> {
    let path = |which: &str| args.dir.out.join(format!("seed-{}-nodes-{}-{which}.trace", case.seed, case.nodes));
    let paths = [path("first"), path("second")];
    let mut endings = Vec::new();
    for path in &paths {
        let mut arguments = super::run_arguments(case);
        arguments.extend(["--trace".into(), path.into()]);
        endings.push(args.children.run_child(&arguments)?);
        if !matches!(endings.last(), Some(ChildExit::Finished(_))) {
            break;
        }
    }
    let ([first, second], [ChildExit::Finished(one), ChildExit::Finished(other)]) = (&paths, endings.as_slice()) else {
        let failed = endings
            .iter()
            .find(|ending| !matches!(ending, ChildExit::Finished(_)))
            .expect("one of the runs has no report");
        return Ok(DeterminismResult::Differ(failure::describe(case, failed, &failure::run_command(case))));
    };
    if let Some(difference) = difference(first, second)? {
        return Ok(DeterminismResult::Differ(difference));
    }
    if one.report != other.report {
        return Ok(DeterminismResult::Differ(format!(
            "the traces are identical, but the reports differ:\n  {one:?}\n  {other:?}"
        )));
    }
    paths.iter().try_for_each(|path| fs::remove_file(path).with_context(|| format!("removing {}", path.display())))?;
    Ok(DeterminismResult::Identical { verdict: endings[0].verdict() })
}

/// Describes the first line in which two files differ, if any.
fn difference(first: &Path, second: &Path) -> Result<Option<String>> {
    let (mut one, mut other) = (open(first)?, open(second)?);
    let (mut line, mut its, mut theirs) = (0_u64, Vec::new(), Vec::new());
    loop {
        line += 1;
        its.clear();
        theirs.clear();
        one.read_until(b'\n', &mut its).with_context(|| format!("reading {}", first.display()))?;
        other.read_until(b'\n', &mut theirs).with_context(|| format!("reading {}", second.display()))?;
        if its != theirs {
            let show = |line: &[u8]| match line {
                [] => "(end of file)".to_owned(),
                [..] => String::from_utf8_lossy(line).trim_end().to_owned(),
            };
            return Ok(Some(format!(
                "line {line} differs\n  {}\n    {}\n  {}\n    {}",
                first.display(),
                show(&its),
                second.display(),
                show(&theirs)
            )));
        }
        if its.is_empty() {
            return Ok(None);
        }
    }
}

fn open(path: &Path) -> Result<BufReader<File>> {
    Ok(BufReader::new(File::open(path).with_context(|| format!("opening {}", path.display()))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_differing_line_is_reported_even_if_one_trace_ends_early() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::write(&path, text).unwrap();
            path
        };
        let trace = file("a", "one\ntwo\nthree\n");
        assert_eq!(difference(&trace, &file("b", "one\ntwo\nthree\n")).unwrap(), None);
        let message = difference(&trace, &file("c", "one\nzwei\nthree\n")).unwrap().unwrap();
        assert!(
            message.starts_with("line 2 differs\n") && message.contains("    two\n") && message.ends_with("zwei"),
            "{message}"
        );
        let message = difference(&file("d", "one\ntwo\n"), &trace).unwrap().unwrap();
        assert!(message.starts_with("line 3 differs\n") && message.contains("(end of file)"), "{message}");
    }
}
