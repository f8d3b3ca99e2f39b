//! Tracks a benchmark's elapsed time and deadline. The deadline is checked at the start of every phase.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::Instant;

/// A benchmark's start time and deadline.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchClock {
    began: Instant,
    pub(super) until: Instant,
}

impl BenchClock {
    pub(super) fn new(minutes: u64) -> Self {
        let began = Instant::now();
        Self { began, until: began + Duration::from_secs(60 * minutes) }
    }

    /// Fails if the deadline has passed.
    pub(super) fn check(self) -> Result<()> {
        ensure!(Instant::now() < self.until, "the benchmark timed out after {:?}", self.until - self.began);
        Ok(())
    }

    /// Prints the name of the next phase. Fails if the deadline has passed.
    pub(super) fn phase(self, what: &str) -> Result<()> {
        eprintln!("{:>6.1} s  {what}", self.began.elapsed().as_secs_f64());
        self.check()
    }
}
