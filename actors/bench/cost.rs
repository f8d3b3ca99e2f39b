//! Expresses CPU time relative to the host's speed, as a multiple of what `zstd -3` takes for the same lines on one core.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::BenchReport;
use super::report::BenchMeasurement;

/// The maximum amount of input text to compress for the zstd baseline.
const SAMPLE_BYTES: usize = 32 << 20;
/// How long to keep compressing the sample text when measuring zstd's speed.
const SAMPLE_FOR: Duration = Duration::from_secs(3);
/// Ingest CPU time targets. Each pair is a cluster size and the allowed multiple of the CPU time of `zstd -3`.
const COST_RATIO_MAX: [(u64, f64); 2] = [(1, 5.0), (3, 9.0)];

/// The CPU time that `zstd -3` takes for the benchmark's lines. Measured before and after ingest, because the speed of a shared host
/// drifts.
pub(super) struct ZstdBaseline {
    text: String,
    before: f64,
}

impl ZstdBaseline {
    pub(super) fn before(lines: impl Iterator<Item = impl AsRef<str>>) -> Result<Self> {
        let mut text = String::new();
        for line in lines {
            text.extend([line.as_ref(), "\n"]);
            if text.len() >= SAMPLE_BYTES {
                break;
            }
        }
        Ok(Self { before: seconds_per_gb(&text)?, text })
    }

    /// Reports `cost`, the ingest CPU seconds per GB of all nodes, relative to `zstd -3`.
    pub(super) fn report(self, report: &mut BenchReport, nodes: u64, cost: f64) -> Result<()> {
        let ratio = self.report_without_target(report, cost)?;
        if let Some((_, most)) = COST_RATIO_MAX.iter().find(|(of, _)| *of == nodes) {
            ratio.at_most(*most);
        }
        Ok(())
    }

    /// Like [`Self::report`], for records that the targets do not apply to. Returns the ratio.
    pub(super) fn report_without_target(self, report: &mut BenchReport, cost: f64) -> Result<&mut BenchMeasurement> {
        let after = seconds_per_gb(&self.text)?;
        report.figure("baseline: CPU time of zstd -3 on the same lines, before ingest", self.before, "s/GB");
        report.figure("baseline: CPU time of zstd -3 on the same lines, after ingest", after, "s/GB");
        Ok(report.figure("ingest CPU time of all nodes, relative to zstd -3", cost / self.before.midpoint(after), ""))
    }
}

fn seconds_per_gb(text: &str) -> Result<f64> {
    let (began, mut bytes) = (Instant::now(), 0);
    while began.elapsed() < SAMPLE_FOR {
        zstd::stream::copy_encode(text.as_bytes(), std::io::sink(), 3)?;
        bytes += text.len();
    }
    Ok(began.elapsed().as_secs_f64() * 1e9 / bytes as f64)
}
