//! `fuzz`: runs generated inputs through one target, for a range of seeds or a CPU time limit.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args as ClapArgs;
use millpond_simulations::fuzz::{FuzzFinding, FuzzInputResult, FuzzTarget, Fuzzer, THREAD};

use report::FuzzReport;

mod report;

/// Stack size of the fuzz thread, equal to that of a real node's threads.
const STACK_BYTES: usize = 2 << 20;
/// Number of inputs between checks of CPU time and memory.
const CHECK_EVERY: u64 = 64;
/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// Peak memory limit. Far above what one input needs, but far below what a corrupted length field could allocate.
const MEMORY_BYTES_MAX: u64 = 1 << 30;
/// Number of reruns before a slow input is reported, because the host may have been busy.
const SLOW_INPUT_RERUNS: u32 = 3;
/// Wall time after which a running input is reported as stuck.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// Fuzz a target with generated inputs; input N of a target is the same in every run
#[derive(ClapArgs, Debug)]
#[command(group = clap::ArgGroup::new("much").required(true).args(["seeds", "cpu_time"]))]
#[command(after_help = r#"Examples:
  millpond-simulations fuzz --target parser --seeds 0..100000
  millpond-simulations fuzz --target disk --cpu-time 1h
  millpond-simulations fuzz --target parser --seeds 4711      reproduce a finding

Targets:
  parser      LogQL text: queries round-trip through printing, and error positions are within the text
  search      plain searches: those that parse round-trip through LogQL, compile and run
  evaluator   queries over unusual records: results do not depend on sealing or shard order
  push        push bodies and encodings: accepted records respect the limits and are stored unchanged
  params      query parameters: accepted queries can be sent to a shard and produce valid JSON
  frames      messages between nodes: they round-trip, and never break a link, a scan or result merging
  disk        corrupted files: they are rejected or read consistently
  blocks      sealed blocks with corrupted columns: every scan terminates, and decoded rows round-trip
  scan        batch searches: they return the same rows as filtering each record
  reader      log files and bodies: parsing does not depend on chunk boundaries and loses no fields
  rules       rule files: groups round-trip through YAML and compile, and their templates expand
  pipeline    pipeline files and lines: records are treated one by one, stay storable, and lose their secrets
  kafka       requests and record batches: allocations match reservations, and messages round-trip
  otlp, elasticsearch, syslog, forward, splunk, journald, datadog, gelf
              bodies and streams of that protocol: they round-trip, regardless of chunk boundaries

Exit codes: 0 no findings, 1 at least one finding, 2 usage error."#)]
pub(crate) struct Args {
    /// The target to fuzz
    #[arg(long, value_name = "NAME", value_parser = target)]
    target: FuzzTarget,
    /// Input numbers to run: `A..B` (B is excluded) or a single number
    #[arg(long, value_name = "A..B", value_parser = super::seeds)]
    seeds: Option<Range<u64>>,
    /// Run inputs starting at `--from` until this much CPU time is used
    #[arg(long, value_name = "DURATION", value_parser = millpond_actors::runtime::timestamp::parse_duration)]
    cpu_time: Option<Duration>,
    /// The first input number, with --cpu-time
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "seeds")]
    from: u64,
    /// Directory of additional valid inputs, one per file; changes the generated inputs
    #[arg(long, value_name = "DIR")]
    corpus: Option<PathBuf>,
    /// Stop after this many findings
    #[arg(long, value_name = "N", default_value_t = 10)]
    findings: usize,
    #[command(flatten)]
    dir: super::OutputDirArgs,
}

fn target(name: &str) -> Result<FuzzTarget, String> {
    let names = || FuzzTarget::ALL.map(FuzzTarget::name).join(", ");
    FuzzTarget::from_name(name).ok_or_else(|| format!("unknown target {name:?}; the targets are {}", names()))
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let corpus = args.corpus.as_deref().map_or(Ok(Vec::new()), read_corpus)?;
    fs::create_dir_all(&args.dir.out).with_context(|| format!("creating {}", args.dir.out.display()))?;
    let running = Arc::new(AtomicU64::new(0));
    let fuzzer = Fuzzer::new(args.target, corpus);
    let run = FuzzRun::new(args, fuzzer, Arc::clone(&running))?;
    let fuzzing = thread::Builder::new().name(THREAD.to_owned()).stack_size(STACK_BYTES).spawn(|| run.all())?;
    watch(&running, || fuzzing.is_finished());
    let report = fuzzing.join().map_err(|_| anyhow!("the fuzz harness panicked"))??;
    output!("{report}");
    Ok(if report.findings == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_corpus(dir: &Path) -> Result<Vec<Vec<u8>>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("reading {}", dir.display()))? {
        paths.push(entry?.path());
    }
    paths.sort();
    let files = paths.iter().filter(|path| path.is_file());
    files.map(|path| fs::read(path).with_context(|| format!("reading {}", path.display()))).collect()
}

/// Waits for the fuzzer thread. Reports a stuck input while it is running, because it may never finish.
fn watch(running: &AtomicU64, is_finished: impl Fn() -> bool) {
    let mut last = (u64::MAX, Instant::now(), false);
    while !is_finished() {
        thread::sleep(Duration::from_millis(50));
        let number = running.load(Ordering::Relaxed);
        if number != last.0 {
            last = (number, Instant::now(), false);
        } else if last.1.elapsed() > STUCK_AFTER && !last.2 {
            output!("STUCK: input {number} has been running for {} s\n", STUCK_AFTER.as_secs());
            last.2 = true;
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct FuzzLimits {
    from: u64,
    to: u64,
    cpu_time: Duration,
}

impl FuzzLimits {
    fn of(args: &Args) -> Self {
        let numbers = args.seeds.clone().unwrap_or(args.from..u64::MAX);
        Self { from: numbers.start, to: numbers.end, cpu_time: args.cpu_time.unwrap_or(Duration::MAX) }
    }
}

struct FuzzRun {
    target: FuzzTarget,
    limits: FuzzLimits,
    fuzzer: Fuzzer,
    out: PathBuf,
    findings_max: usize,
    /// The number of the current input.
    running: Arc<AtomicU64>,
    /// A file with the number of the current input, which identifies the input if the process is killed.
    current_input_file: File,
    report: FuzzReport,
}

impl FuzzRun {
    fn new(args: &Args, fuzzer: Fuzzer, running: Arc<AtomicU64>) -> Result<Self> {
        let (target, limits, out, findings_max) =
            (args.target, FuzzLimits::of(args), args.dir.out.clone(), args.findings);
        let now = out.join(format!("fuzz-{}.now", target.name()));
        let current_input_file = File::create(&now).with_context(|| format!("creating {}", now.display()))?;
        Ok(Self {
            target,
            limits,
            fuzzer,
            out,
            findings_max,
            running,
            current_input_file,
            report: FuzzReport::new(target),
        })
    }

    fn all(mut self) -> Result<FuzzReport> {
        let (began, mut last_progress) = (Instant::now(), Instant::now());
        let from = cpu_time()?;
        for number in self.limits.from..self.limits.to {
            self.one(number)?;
            if self.report.findings >= self.findings_max {
                break;
            }
            if number.is_multiple_of(CHECK_EVERY) {
                self.report.set_usage(cpu_time()?.saturating_sub(from), began.elapsed(), peak_bytes()?);
                if self.report.peak_bytes > MEMORY_BYTES_MAX {
                    let what =
                        format!("peak memory reached {} bytes on this input or shortly before", self.report.peak_bytes);
                    self.report_finding(number, &FuzzFinding { what, input: String::new(), bytes: Vec::new() })?;
                    break;
                }
                if self.report.cpu >= self.limits.cpu_time {
                    break;
                }
                if last_progress.elapsed() > PROGRESS_INTERVAL {
                    last_progress = Instant::now();
                    output!("{}\n", self.report.line());
                }
            }
        }
        self.report.set_usage(cpu_time()?.saturating_sub(from), began.elapsed(), peak_bytes()?);
        Ok(self.report)
    }

    fn one(&mut self, number: u64) -> Result<()> {
        self.running.store(number, Ordering::Relaxed);
        self.current_input_file.write_all_at(format!("{number:<20}\n").as_bytes(), 0)?;
        let began = Instant::now();
        let tried = match self.fuzzer.run(number) {
            Ok(tried) => tried,
            Err(finding) => {
                self.report.failed(number);
                return self.report_finding(number, &finding);
            }
        };
        let wall = began.elapsed();
        let most = self.target.time_max(tried.input.len());
        self.report.add(number, &tried, wall);
        if wall > most {
            let least = self.min_cpu_time(number, &tried, most)?;
            self.report.record_duration(number, least);
            if least > most {
                let (bytes, least, most) = (tried.input.len(), least.as_millis(), most.as_millis());
                let what = format!("{bytes} bytes took {least} ms of CPU time, but the limit is {most} ms");
                self.report_finding(number, &tried.finding(&what))?;
            }
        }
        Ok(())
    }

    /// Reruns an input whose wall time exceeded the time limit, and returns the lowest CPU time of the reruns.
    fn min_cpu_time(&mut self, number: u64, tried: &FuzzInputResult, most: Duration) -> Result<Duration> {
        let mut least = Duration::MAX;
        for _ in 0..SLOW_INPUT_RERUNS {
            let began = cpu_time()?;
            let again = self.fuzzer.run(number).map_err(|finding| {
                anyhow!("fuzz input {number} failed when it was rerun to measure its CPU time: {}", finding.what)
            })?;
            ensure!(again == *tried, "input {number} is not deterministic: got {again:?} after {tried:?}");
            least = least.min(cpu_time()?.saturating_sub(began));
            if least <= most {
                break;
            }
        }
        Ok(least)
    }

    fn report_finding(&mut self, number: u64, finding: &FuzzFinding) -> Result<()> {
        self.report.findings += 1;
        let path = self.out.join(format!("fuzz-{}-{number}.input", self.target.name()));
        fs::write(&path, &finding.bytes).with_context(|| format!("writing {}", path.display()))?;
        output!(
            "FOUND {} input {number}: {}\n{}\n({}; reproduce with: {} fuzz --target {} --seeds {number})\n\n",
            self.target.name(),
            finding.what,
            finding.input,
            path.display(),
            crate::failure::cargo_run(),
            self.target.name(),
        );
        Ok(())
    }
}

/// Returns the CPU time of the current thread.
fn cpu_time() -> Result<Duration> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").context("reading the CPU time of this thread")?;
    let nanoseconds = text.split_whitespace().next().and_then(|number| number.parse().ok());
    nanoseconds.map(Duration::from_nanos).ok_or_else(|| anyhow!("cannot parse the CPU time in {text:?}"))
}

/// Returns the peak resident memory of the process.
fn peak_bytes() -> Result<u64> {
    let text = fs::read_to_string("/proc/self/status").context("reading the memory usage of this process")?;
    let kilobytes = text.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
    kilobytes
        .map(|kilobytes: u64| kilobytes << 10)
        .ok_or_else(|| anyhow!("cannot read the peak memory usage: /proc/self/status has no VmHWM line"))
}
