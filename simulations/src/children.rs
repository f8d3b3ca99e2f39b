//! Runs simulation cases in parallel, each in a child process of this binary.
//!
//! Each child has a wall-clock timeout, and only the end of its stderr is kept.

use std::ffi::OsString;
use std::io::Read;
use std::ops::ControlFlow;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;

use crate::outcome::SimulationRunOutput;

/// How much of the end of a child's stderr to keep.
const STDERR_BYTES_MAX: usize = 16 << 10;
/// Default timeout for a child process. A simulation run takes seconds, or up to about a minute in a debug build on a busy host.
const DEFAULT_TIMEOUT_SECONDS: u64 = 300;
/// Clock ticks per second in /proc. Linux fixes this at 100.
const CLOCK_TICKS: u64 = 100;

/// Options for child processes.
#[derive(Args, Clone, Debug)]
pub(crate) struct ChildProcessArgs {
    /// Number of parallel processes (default: number of CPU cores)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Wall-clock timeout per process; after it, the process is killed and its case fails
    #[arg(long, value_name = "SECONDS", default_value_t = DEFAULT_TIMEOUT_SECONDS, value_parser = clap::value_parser!(u64).range(1..))]
    patience: u64,
}

impl ChildProcessArgs {
    /// Returns the number of parallel processes.
    pub(crate) fn jobs(&self) -> usize {
        let cores = || thread::available_parallelism().map_or(1, usize::from);
        self.jobs.map_or_else(cores, usize::from)
    }

    /// Runs a case in a child process. `arguments` is a `run` or `replay` command line.
    ///
    /// # Errors
    /// Fails if the process cannot be started or waited for.
    pub(crate) fn run_child(&self, arguments: &[OsString]) -> Result<ChildExit> {
        let binary = std::env::current_exe().context("finding the path of this executable")?;
        let mut command = Command::new(binary);
        command.args(arguments).arg("--json").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("starting a child process")?;
        let (mut stdout, stderr) = (child.stdout.take().expect("piped"), child.stderr.take().expect("piped"));
        let (output, output_receiver) = mpsc::channel();
        thread::spawn(move || {
            let mut text = Vec::new();
            // A read error leaves an unparsable report, which is handled below.
            let _ = stdout.read_to_end(&mut text);
            let _ = output.send(text);
        });
        let errors = thread::spawn(move || read_tail(stderr));
        let output = output_receiver.recv_timeout(Duration::from_secs(self.patience)).ok();
        if output.is_none() {
            child.kill().context("killing a child process that timed out")?;
        }
        let status = child.wait().context("waiting for a child process")?;
        let errors = errors.join().unwrap_or_default();
        let Some(output) = output else { return Ok(ChildExit::Hung { after: self.patience, errors }) };
        let last = output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        match serde_json::from_slice(last) {
            Ok(outcome) if matches!(status.code(), Some(0 | 1)) => Ok(ChildExit::Finished(Box::new(outcome))),
            Ok(_) | Err(_) => Ok(ChildExit::Died { status: status.to_string(), errors }),
        }
    }

    /// Runs `work` on the items in parallel, and passes each result to `done` as it completes.
    ///
    /// Items are started in order. Once `done` breaks, no more are started, but running ones are still reported. So if an item is reported,
    /// all earlier items are too.
    pub(crate) fn for_each_parallel<T: Send, R: Send>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(&T) -> R + Sync,
        mut done: impl FnMut(T, R) -> ControlFlow<()>,
    ) {
        let (items, stopped) = (Mutex::new(items.fuse()), AtomicBool::new(false));
        let (send, receive) = mpsc::channel();
        let take = || items.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).next();
        let worker = |send: mpsc::Sender<(T, R)>| {
            while !stopped.load(Ordering::SeqCst)
                && let Some(item) = take()
            {
                let result = work(&item);
                if send.send((item, result)).is_err() {
                    break;
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..self.jobs() {
                let (send, worker) = (send.clone(), &worker);
                scope.spawn(move || worker(send));
            }
            drop(send);
            for (item, result) in receive {
                if done(item, result).is_break() {
                    stopped.store(true, Ordering::SeqCst);
                }
            }
        });
    }
}

/// How a child process exited.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ChildExit {
    /// The child ran its case and printed a report.
    Finished(Box<SimulationRunOutput>),
    /// The child exited without a report.
    Died {
        status: String,
        /// The end of the child process's stderr.
        errors: String,
    },
    /// The child timed out and was killed.
    Hung {
        /// The timeout, in seconds.
        after: u64,
        /// The end of the child process's stderr.
        errors: String,
    },
}

/// Whether a simulation run in a child process passed, or how it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunStatus {
    /// No invariant was violated.
    Passed,
    /// An invariant was violated.
    Violated,
    /// The process exited without a report.
    Died,
    /// The process timed out.
    Hung,
}

impl ChildExit {
    pub(crate) fn verdict(&self) -> RunStatus {
        match self {
            Self::Finished(outcome) if outcome.report.violations.is_empty() => RunStatus::Passed,
            Self::Finished(_) => RunStatus::Violated,
            Self::Died { .. } => RunStatus::Died,
            Self::Hung { .. } => RunStatus::Hung,
        }
    }
}

/// Returns the total CPU time of all child processes that have been waited for.
pub(crate) fn children_cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat").context("reading /proc/self/stat")?;
    // The command name is in parentheses and can contain any character, so parse from the last `)`.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
    Ok(Duration::from_millis((ticks(13) + ticks(14)) * 1_000 / CLOCK_TICKS))
}

/// Returns the end of the input. Reads until EOF so that the writer never blocks.
fn read_tail(mut from: impl Read) -> String {
    let (mut kept, mut part) = (Vec::new(), vec![0; STDERR_BYTES_MAX]);
    while let Ok(read @ 1..) = from.read(&mut part) {
        kept.extend_from_slice(&part[..read]);
        kept.drain(..kept.len().saturating_sub(STDERR_BYTES_MAX));
    }
    String::from_utf8_lossy(&kept).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn children(jobs: u16) -> ChildProcessArgs {
        ChildProcessArgs { jobs: Some(jobs), patience: 1 }
    }

    #[test]
    fn each_item_is_processed_once() {
        let mut done = Vec::new();
        children(4).for_each_parallel(
            0..100_u64,
            |item| item * item,
            |item, result| {
                done.push((item, result));
                ControlFlow::Continue(())
            },
        );
        done.sort_unstable();
        assert_eq!(done, (0..100).map(|item| (item, item * item)).collect::<Vec<_>>());
    }

    #[test]
    fn all_items_before_the_stopping_item_are_reported() {
        let mut done = Vec::new();
        children(4).for_each_parallel(
            0..u64::MAX,
            |item| *item,
            |item, _| {
                done.push(item);
                if item == 50 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        );
        done.sort_unstable();
        assert!(done.len() > 50 && done.iter().copied().eq(0..done.len() as u64), "{done:?}");
    }

    #[test]
    fn only_the_end_of_long_output_is_kept() {
        let text: String = (0..10_000).map(|number| format!("{number}\n")).collect();
        let kept = read_tail(text.as_bytes());
        assert!(kept.len() == STDERR_BYTES_MAX && kept.ends_with("9998\n9999\n"));
        assert_eq!(read_tail(&b""[..]), "");
    }
}
