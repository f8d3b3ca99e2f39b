//! WAL metrics.

use std::time::Duration;

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use crate::metrics::{DurationHistogram, MetricSet, Metrics, OptionalGauge};

/// The latency and size of group commits, and the size of the WAL.
#[derive(Debug)]
pub struct WalMetrics {
    fsync: DurationHistogram,
    group_bytes: Histogram,
    bytes: OptionalGauge,
}

impl MetricSet for WalMetrics {
    fn register(metrics: &Metrics) -> Self {
        // From 1 KiB to 16 MiB.
        let group_bytes = Histogram::new(exponential_buckets(1_024.0, 2.0, 15));
        metrics.insert("wal_group_bytes", "Bytes written by one group commit", group_bytes.clone());
        Self {
            fsync: metrics.add("wal_fsync_seconds", "Duration of one write and fdatasync of the WAL"),
            group_bytes,
            bytes: metrics.add("wal_bytes", "Total size of the WAL files"),
        }
    }
}

impl WalMetrics {
/// Records a durable group commit, and the size of the WAL after it.
    #[expect(clippy::cast_precision_loss, reason = "a histogram does not need exact sizes")]
    pub fn wal_committed(&self, group_bytes: u64, took: Duration, wal_bytes: u64) {
        self.fsync.observe(took);
        self.group_bytes.observe(group_bytes as f64);
        self.bytes.set(i64::try_from(wal_bytes).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::tests::assert_scraped;

    #[test]
    fn the_wal_size_is_exported_after_the_first_commit() {
        let registry = Metrics::default();
let metrics = registry.of::<WalMetrics>();
let empty = registry.encode().unwrap();
assert!(!empty.lines().any(|line| line.starts_with("millpond_wal_bytes")), "unexpected sample:\n{empty}");
metrics.wal_committed(4_096, Duration::from_millis(2), 64 << 20);
        assert_scraped(&registry, &["millpond_wal_fsync_seconds_count 1", "millpond_wal_bytes 67108864"]);
    }
}
