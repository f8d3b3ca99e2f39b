//! Statistics of a fuzz run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use millpond_simulations::fuzz::{FuzzInputResult, FuzzTarget};

/// How many fuzz inputs of one kind were run and accepted.
#[derive(Clone, Copy, Debug, Default)]
struct InputKindCounts {
    inputs: u64,
    accepted: u64,
}

#[derive(Debug)]
pub(super) struct FuzzReport {
    target: FuzzTarget,
    kinds: BTreeMap<&'static str, InputKindCounts>,
    inputs: u64,
    accepted: u64,
    bytes: u64,
    slowest: (Duration, u64),
    last: u64,
    pub(super) findings: usize,
    pub(super) cpu: Duration,
    wall: Duration,
    pub(super) peak_bytes: u64,
}

impl FuzzReport {
    pub(super) fn new(target: FuzzTarget) -> Self {
        let (kinds, slowest) = (BTreeMap::new(), (Duration::ZERO, 0));
        let (cpu, wall) = (Duration::ZERO, Duration::ZERO);
        Self {
            target,
            kinds,
            inputs: 0,
            accepted: 0,
            bytes: 0,
            slowest,
            last: 0,
            findings: 0,
            cpu,
            wall,
            peak_bytes: 0,
        }
    }

    pub(super) fn add(&mut self, number: u64, tried: &FuzzInputResult, wall: Duration) {
        let kind = self.kinds.entry(tried.kind).or_default();
        kind.inputs += 1;
        kind.accepted += u64::from(tried.accepted);
        self.inputs += 1;
        self.accepted += u64::from(tried.accepted);
        self.bytes += tried.input.len() as u64;
        self.last = number;
        if wall < Duration::from_millis(100) {
            self.record_duration(number, wall);
        }
    }

    /// Records the duration of an input, keeping the slowest.
    pub(super) fn record_duration(&mut self, number: u64, took: Duration) {
        self.slowest = self.slowest.max((took, number));
    }

    pub(super) fn failed(&mut self, number: u64) {
        self.inputs += 1;
        self.last = number;
    }

    pub(super) fn set_usage(&mut self, cpu: Duration, wall: Duration, peak_bytes: u64) {
        (self.cpu, self.wall, self.peak_bytes) = (cpu, wall, peak_bytes);
    }

    /// Formats a progress line.
    pub(super) fn line(&self) -> String {
        let Self { inputs, accepted, findings, last, .. } = self;
        let seconds = self.cpu.as_secs_f64();
        format!(
            "{:<9} {inputs} inputs up to {last}, {:.0} per second, {accepted} accepted ({:.1} %), {findings} findings, {seconds:.0} s \
             of CPU time in {:.0} s, {} MiB peak",
            self.target.name(),
            *inputs as f64 / seconds.max(1e-3),
            *accepted as f64 * 100.0 / (*inputs).max(1) as f64,
            self.wall.as_secs_f64(),
            self.peak_bytes >> 20,
        )
    }
}

impl fmt::Display for FuzzReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.line())?;
        for (name, kind) in &self.kinds {
            let percent = kind.accepted as f64 * 100.0 / kind.inputs as f64;
            writeln!(f, "  {name:<28} {:>10} inputs, {:>10} accepted ({percent:.1} %)", kind.inputs, kind.accepted)?;
        }
        let mean = self.bytes / self.inputs.max(1);
        writeln!(f, "  {mean} bytes on average; the slowest, input {}, took {:?}", self.slowest.1, self.slowest.0)
    }
}
