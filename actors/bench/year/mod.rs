//! Measures whether costs follow the work or the history, on a cluster with the segment, block and stream counts of a year of logs.
//!
//! `history` defines the records, `files` writes their segments, and `install` puts them under a `cluster`. `costs` measures what must not
//! grow with the history, `searches` measures queries over much of it, and `query` runs and checks one query.

mod cluster;
mod costs;
mod files;
mod history;
mod install;
mod query;
mod searches;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::system::now;
use millpond_actors::runtime::timestamp;
use millpond_core::text::human_bytes;
use millpond_testbed::local::disk_bytes;
use tokio::time::Instant;

use self::cluster::YearCluster;
use self::files::HistoryFiles;
use self::history::{History, PODS, SHARDS};
use self::query::WrongAnswer;
use super::{BenchReport, CommonBenchArgs, ScratchDir, column_medians};

/// A measurement is not repeated once it has taken this long.
const REPEAT_FOR: Duration = Duration::from_secs(20);

#[derive(ClapArgs, Debug)]
#[command(
    after_help = r#"The history has the counts of 100 GB a day, but one record in each block. A year needs about 7 GB of disk. A measurement that fails
or times out is listed as FAILED, and the others continue. A wrong answer makes the command fail.

Examples:
  millpond bench year
  millpond bench year --days 10                             a quick run
  millpond bench year --binary ./millpond-old --unbundled   measure a build that has no bundles"#
)]
pub(super) struct Args {
    /// Days of history
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(10..=3_650))]
    days: u32,
    /// Run the nodes from this executable instead of the current one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// List every segment in the snapshots, as cluster version 5 does. Newer nodes then bundle them in the background
    #[arg(long)]
    unbundled: bool,
    /// Timeout for one measurement
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = timestamp::parse_duration)]
    patience: Duration,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    ensure!(args.common.input.is_none(), "this benchmark generates its own records: remove --input");
    let scratch = ScratchDir::make(&args.common)?;
    let executable = match &args.binary {
        Some(binary) => binary.clone(),
        None => std::env::current_exe().context("locating the millpond executable")?,
    };
    let (all, began) = (History::before(now(), args.days), Instant::now());
    let tenth = all.newest((args.days + 5) / 10);
    eprintln!("writing {} segments", all.segments());
    let files = HistoryFiles::write(&all, scratch.0.join("history"), !args.unbundled)?;
    let mut report = BenchReport::new(format!("A long history: 3 nodes, {SHARDS} shards"), describe(&all, args));
    report.figure("time to write the history", began.elapsed().as_secs_f64(), "s");
    report.figure("disk usage of the history, which the nodes share", disk_bytes(files.dir()) as f64 / 1e6, "MB");
    let mut sizes = Vec::new();
    for (history, is_all) in [(&tenth, false), (&all, true)] {
        let mut run = Measurer { report: &mut report, days: history.days().len(), patience: args.patience, began };
        let dir = scratch.0.join(format!("cluster-{}", run.days));
        let mut cluster = YearCluster::form(executable.clone(), dir.clone()).await?;
        install::install(&mut cluster, &files, history)?;
        let mut measured = costs::Costs::default();
        if run.attempt("start of the cluster", cluster.start_all()).await.is_some() {
            measured.measure_workload(&mut run, &mut cluster, history).await;
            if is_all {
                searches::measure(&mut run, &mut cluster, history).await;
            }
            measured.measure_restarts(&mut run, &mut cluster).await;
        }
        sizes.push((run.days, measured));
        drop(cluster);
        std::fs::remove_dir_all(&dir).with_context(|| format!("removing {}", dir.display()))?;
    }
    costs::report(&mut report, &sizes[0], &sizes[1]);
    report.figure("duration of the benchmark, without deleting the history", began.elapsed().as_secs_f64(), "s");
    Ok(report)
}

fn describe(history: &History, args: &Args) -> String {
    format!(
        "{} days in {} {} segments, each with 32 blocks of one record and a nominal size of {}; {PODS} new pods a day; the nodes share \
         the files through hard links",
        args.days,
        history.segments(),
        if args.unbundled { "unbundled" } else { "bundled" },
        human_bytes(history::NOMINAL_SEGMENT_BYTES),
    )
}

/// Runs the measurements on one size of the history, and reports those that fail.
struct Measurer<'a> {
    report: &'a mut BenchReport,
    days: usize,
    patience: Duration,
    began: Instant,
}

impl Measurer<'_> {
    /// Returns the result of a measurement, or `None` after reporting why there is none.
    async fn attempt<T>(&mut self, what: &str, measurement: impl Future<Output = Result<T>>) -> Option<T> {
        let what = format!("{what}, {}", days(self.days));
        eprintln!("{:>6.1} s  {what}", self.began.elapsed().as_secs_f64());
        match tokio::time::timeout(self.patience, measurement).await {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) if error.is::<WrongAnswer>() => self.report.wrong(format!("{what}: {error:#}")),
            Ok(Err(error)) => self.report.failed(&format!("{what}: {error:#}")),
            Err(_) => self.report.failed(&format!("{what}: timed out after {:?}", self.patience)),
        }
        None
    }
}

fn days(count: usize) -> String {
    millpond_core::text::pluralize(count as u64, "days")
}

/// Takes up to `times` samples, fewer if they are slow, and returns the median of each of their values.
async fn medians<const N: usize>(times: usize, mut sample: impl AsyncFnMut() -> Result<[f64; N]>) -> Result<[f64; N]> {
    let (began, mut samples) = (Instant::now(), vec![sample().await?]);
    while samples.len() < times && began.elapsed() < REPEAT_FOR {
        samples.push(sample().await?);
    }
    Ok(column_medians(samples))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failure_or_timeout_is_a_missed_target_and_only_a_wrong_answer_fails_the_benchmark() {
        let mut report = BenchReport::new("year", "nothing");
        let mut run =
            Measurer { report: &mut report, days: 3, patience: Duration::from_secs(1), began: Instant::now() };
        assert_eq!(run.attempt("good", async { Ok(1) }).await, Some(1));
        assert_eq!(run.attempt("slow", std::future::pending::<Result<u8>>()).await, None);
        assert_eq!(run.attempt::<u8>("broken", async { Err(anyhow!("no leader")) }).await, None);
        assert!(run.report.is_correct() && run.report.misses() == 2);
        run.attempt::<u8>("wrong", async { Err(WrongAnswer("2 records".to_owned()).into()) }).await;
        let text = report.text();
        assert!(
            text.contains("FAILED: slow, 3 days: timed out after 1s\nFAILED: broken, 3 days: no leader\n"),
            "{text}"
        );
        assert!(!report.is_correct() && text.ends_with("WRONG: wrong, 3 days: 2 records\n"), "{text}");
    }
}
