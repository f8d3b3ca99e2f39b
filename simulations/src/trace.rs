//! The event trace of a run. It keeps a digest of all lines and the text of the last ones.
//!
//! The same case must produce a byte-identical trace, so lines must not contain actor ids, memory addresses or real time.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use crate::case::TAIL_LINES;

pub struct SimulationTrace {
    start: Instant,
    lines: Mutex<TraceLines>,
}

struct TraceLines {
    digest: Xxh3,
    count: u64,
    tail: VecDeque<String>,
    out: Option<Box<dyn Write + Send>>,
}

/// The summary of a finished trace.
pub struct TraceSummary {
    /// A hash of all trace lines.
    pub digest: u64,
    /// The number of trace lines.
    pub count: u64,
    /// The last trace lines, oldest first.
    pub tail: Vec<String>,
}

impl SimulationTrace {
    /// Starts a trace. Lines are also written to `out`, if given.
    pub fn new(out: Option<Box<dyn Write + Send>>) -> Self {
        let lines = TraceLines { digest: Xxh3::new(), count: 0, tail: VecDeque::new(), out };
        Self { start: Instant::now(), lines: Mutex::new(lines) }
    }

    /// Virtual time since the start of the run.
    pub fn elapsed(&self) -> std::time::Duration {
        self.start.elapsed()
    }

    /// Appends a line, prefixed with the virtual time.
    pub fn line(&self, what: impl std::fmt::Display) {
        let at = self.elapsed();
        let line = format!("{:>3}.{:06} {what}", at.as_secs(), at.subsec_micros());
        let mut lines = self.lines();
        lines.digest.update(line.as_bytes());
        lines.digest.update(b"\n");
        lines.count += 1;
        if let Some(out) = &mut lines.out {
            // Write errors are ignored here. They surface when the trace file is used.
            let _ = writeln!(out, "{line}");
        }
        if lines.tail.len() == TAIL_LINES {
            lines.tail.pop_front();
        }
        lines.tail.push_back(line);
    }

    /// Flushes the output and returns the summary.
    pub fn end(&self) -> TraceSummary {
        let mut lines = self.lines();
        if let Some(out) = &mut lines.out {
            let _ = out.flush();
        }
        TraceSummary { digest: lines.digest.digest(), count: lines.count, tail: lines.tail.iter().cloned().collect() }
    }

    fn lines(&self) -> MutexGuard<'_, TraceLines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
