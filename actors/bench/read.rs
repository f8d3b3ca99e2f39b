//! Measures how fast one core parses a file into records, for timestamped text lines and for JSON.

use std::hint::black_box;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use clap::Args as ClapArgs;
use millpond_actors::runtime::host::system::now;
use millpond_agent::input::{self, InputLogLine, LineGenerator, READ_BUFFER_BYTES};
use serde_json::json;

use super::report::BenchMeasurement;
use super::{BenchReport, GENERATED_LINES};

/// The number of times the input is parsed. The fastest time is reported.
const PASSES: usize = 5;
/// Target parse rate for text on one core, in MB/s.
const TEXT_RATE_MIN: f64 = 200.0;
const TIME: &str = "2026-12-21T20:00:00.123456Z";

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Print the results as JSON
    #[arg(long)]
    pub(super) json: bool,
    /// File to parse instead of generated lines
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<BenchReport> {
    if let Some(path) = &args.input {
        let mut from = input::open(path)?;
        let mut whole = Vec::new();
        from.read_to_end(&mut whole)?;
        let mut report = BenchReport::new("File parsing: 1 core", path.display().to_string());
        measure(&mut report, "the input file", &whole.into());
        return Ok(report);
    }
    let lines = LineGenerator::new(1).lines(GENERATED_LINES);
    let mut report = BenchReport::new("File parsing: 1 core", format!("{GENERATED_LINES} generated lines, seed 1"));
    let text: String = lines.iter().map(|line| format!("{TIME} {}\n", line.text)).collect();
    let object = |line: &InputLogLine| {
        json!({ "time": TIME, "level": "info", "msg": line.text, "thread": 7 }).to_string() + "\n"
    };
    let objects: String = lines.iter().map(object).collect();
    measure(&mut report, "plain text", &text.into()).at_least(TEXT_RATE_MIN);
    measure(&mut report, "JSON lines", &objects.into());
    Ok(report)
}

/// Reports the parse rate, relative to only finding the newlines.
fn measure<'r>(report: &'r mut BenchReport, name: &str, bytes: &Bytes) -> &'r mut BenchMeasurement {
    let rate = |took: Duration| bytes.len() as f64 / 1e6 / took.as_secs_f64();
    let baseline = rate(quickest(|| memchr::memchr_iter(b'\n', bytes).count()));
    let read = rate(quickest(|| records(bytes)));
    report.figure(&format!("baseline: throughput of finding line endings in {name}"), baseline, "MB/s");
    report.figure_over(&format!("throughput of parsing {name} into records"), read, "MB/s", baseline)
}

fn quickest(work: impl Fn() -> usize) -> Duration {
    let pass = |_| {
        let began = Instant::now();
        black_box(work());
        began.elapsed()
    };
    (0..PASSES).map(pass).min().unwrap_or_default()
}

fn records(bytes: &Bytes) -> usize {
    let mut reader = input::default_reader(now());
    let mut count = 0;
    for at in (0..bytes.len()).step_by(READ_BUFFER_BYTES) {
        reader.feed(bytes.slice(at..bytes.len().min(at + READ_BUFFER_BYTES)));
        count += std::iter::from_fn(|| reader.next_entry()).map(black_box).count();
    }
    reader.end();
    count + std::iter::from_fn(|| reader.next_entry()).map(black_box).count()
}
