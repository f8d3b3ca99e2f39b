//! Measures the agent as a process: the CPU time and memory that it needs to ship a file, and its CPU usage with many idle files.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use clap::Args as ClapArgs;
use millpond_client::{Client, http};
use tokio::time::sleep;

use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, ScratchDir, lines, start};

/// Targets: lines per CPU second, peak memory in MB, and the idle CPU usage in percent of a core.
const RATE_MIN: f64 = 150_000.0;
const MEMORY_MAX_MB: f64 = 50.0;
const IDLE_PERCENT_MAX: f64 = 1.0;
/// The agent checks a file more often for ten seconds after it has changed.
const SETTLING_TIME: Duration = Duration::from_secs(11);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The benchmark fails if no more lines are stored for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of lines to ship
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    lines: u32,
    /// Number of idle files
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=4_000))]
    files: u32,
    /// Duration of the idle measurement
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// A `send` or `agent` process, which is killed on drop.
struct Shipper(Child);

impl Drop for Shipper {
    fn drop(&mut self) {
        // These fail only if the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Shipper {
    /// Starts `command` on `input`, and gives its records the label `run`.
    fn start(command: &str, input: &Path, run: &str, url: &str, scratch: &ScratchDir) -> Result<Self> {
        let mut process = Command::new(std::env::current_exe().context("locating the millpond executable")?);
        process.arg(command).arg(input).args(["--node", url, "--label", &format!("run={run}")]);
        if command == "agent" {
            process.arg("--state").arg(scratch.0.join(format!("state-{run}")));
        }
        // The user's token and tenant are not meant for this cluster.
        process.env_clear();
        Ok(Self(process.stdin(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }

    fn read(&self, name: &str) -> Result<String> {
        let path = format!("/proc/{}/{name}", self.0.id());
        fs::read_to_string(&path).with_context(|| format!("reading {path}"))
    }

    /// Returns the CPU time in seconds. It can be read until the process has been waited for.
    fn cpu(&self) -> Result<f64> {
        let stat = self.read("stat")?;
        let fields = stat.rsplit(')').next().unwrap_or("").split_whitespace();
        let ticks: f64 = fields.skip(11).take(2).filter_map(|field| field.parse::<f64>().ok()).sum();
        Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
    }

    /// Returns the peak resident memory in MB, or 0 if the process has ended.
    fn peak_memory(&self) -> Result<f64> {
        let status = self.read("status")?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        Ok(line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok()).unwrap_or(0.0) * 1_024.0 / 1e6)
    }

    /// Waits until the node has exactly `count` records of the run, and returns the peak memory.
    async fn wait_for(&self, run: &str, count: u32, client: &Client) -> Result<f64> {
        let query = format!(r#"sum(count_over_time({{run="{run}"}}[1d]))"#);
        let (mut memory, mut stored, mut grew) = (0.0, 0.0, Instant::now());
        while stored < f64::from(count) {
            sleep(POLL_INTERVAL).await;
            memory = self.peak_memory()?.max(memory);
            let series = client.query_instant(&query, SystemTime::now()).await?;
            let found: f64 = series.iter().flat_map(|series| &series.samples).map(|sample| sample.value).sum();
            if found > stored {
                (stored, grew) = (found, Instant::now());
            }
            ensure!(grew.elapsed() < STALL_TIMEOUT, "only {stored} of {count} lines were stored in the run `{run}`");
        }
        ensure!(stored == f64::from(count), "{stored} records were stored for {count} lines in the run `{run}`");
        Ok(self.peak_memory()?.max(memory))
    }
}

/// Writes `count` lines that begin with the current time and `prefix`, and returns the size of the file.
fn write(path: &Path, prefix: &str, texts: &[String], count: u32) -> Result<u64> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let (mut file, time) = (BufWriter::new(File::create(path)?), jiff::Timestamp::now().to_string());
    for text in texts.iter().cycle().take(count as usize) {
        writeln!(file, "{time} {prefix}{text}")?;
    }
    Ok(file.into_inner()?.metadata()?.len())
}

fn pod_log(root: &Path, pod: u32) -> PathBuf {
    root.join(format!("var/log/pods/shop_cart-{pod}_0b1c/api/0.log"))
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    let scratch = ScratchDir::make(&args.common)?;
    let (input, described) = lines(&args.common)?;
    let texts: Vec<String> = input.into_iter().map(|line| line.text.replace('\n', " ")).collect();
    let cluster = start(&scratch, 1, 4, &http::Client::new(ATTEMPT_TIMEOUT)).await?;
    let (url, client) = (cluster.urls().concat(), Client::builder(cluster.urls()).build()?);
    let mut report =
        BenchReport::new("The agent: 1 node", format!("{} lines with timestamps, repeating {described}", args.lines));

    let inputs = [("text", scratch.0.join("app.log"), ""), ("pod", pod_log(&scratch.0, 0), "stdout F ")];
    for (kind, path, prefix) in inputs {
        let bytes = write(&path, prefix, &texts, args.lines)?;
        let mut figures = Vec::new();
        for command in ["send", "agent"] {
            let run = format!("{command}-{kind}");
            let shipper = Shipper::start(command, &path, &run, &url, &scratch)?;
            let memory = shipper.wait_for(&run, args.lines, &client).await?;
            figures.push((f64::from(args.lines) / shipper.cpu()?.max(0.01), memory));
        }
        let (send, agent, name) =
            (figures[0], figures[1], format!("{kind} log of {} bytes per line", bytes / u64::from(args.lines)));
        report.figure(&format!("baseline: lines per CPU second of `send`, {name}"), send.0, "");
        report.figure_over(&format!("lines per CPU second, {name}"), agent.0, "", send.0).at_least(RATE_MIN);
        report.figure(&format!("baseline: peak memory of `send`, {kind} log"), send.1, "MB");
        report.figure_over(&format!("peak memory, {kind} log"), agent.1, "MB", send.1).at_most(MEMORY_MAX_MB);
        fs::remove_file(path)?;
    }
    measure_idle(args, &texts, &scratch, (&url, &client), &mut report).await?;
    Ok(report)
}

/// Runs two agents side by side: one on a directory of files, and one on pods, which have two directories each.
async fn measure_idle(
    args: &Args,
    texts: &[String],
    scratch: &ScratchDir,
    (url, client): (&str, &Client),
    report: &mut BenchReport,
) -> Result<()> {
    let (flat, pods) = (scratch.0.join("files"), scratch.0.join("pods"));
    let paths: Vec<PathBuf> = (0..args.files).map(|file| flat.join(format!("app{file}.log"))).collect();
    for (file, path) in (0..).zip(&paths) {
        write(path, "", texts, 1)?;
        write(&pod_log(&pods, file), "stdout F ", texts, 1)?;
    }
    let mut agents = Vec::new();
    for (run, directory) in [("files", &flat), ("pods", &pods)] {
        let agent = Shipper::start("agent", directory, run, url, scratch)?;
        agent.wait_for(run, args.files, client).await?;
        agents.push((run, agent));
    }
    sleep(SETTLING_TIME).await;
    let before = agents.iter().map(|(_, agent)| agent.cpu()).collect::<Result<Vec<_>>>()?;
    let (began, mut quickest) = (Instant::now(), Duration::MAX);
    for _ in 0..args.seconds {
        sleep(Duration::from_secs(1)).await;
        let pass = Instant::now();
        paths.iter().try_for_each(|path| path.metadata().map(drop))?;
        quickest = quickest.min(pass.elapsed());
    }
    let (baseline, count) = (quickest.as_secs_f64() * 100.0, args.files);
    report.figure(&format!("baseline: CPU usage of one `stat` per second on {count} files"), baseline, "% of a core");
    for ((run, agent), before) in agents.iter().zip(before) {
        let percent = (agent.cpu()? - before) / began.elapsed().as_secs_f64() * 100.0;
        report
            .figure_over(&format!("CPU usage with {count} idle {run}"), percent, "% of a core", baseline)
            .at_most(IDLE_PERCENT_MAX);
        report
            .figure(&format!("peak memory with {count} idle {run}"), agent.peak_memory()?, "MB")
            .at_most(MEMORY_MAX_MB);
    }
    Ok(())
}
