//! Backup metrics.

use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics, OptionalGauge};

/// The size and outcome of backups. Times are in seconds since the Unix epoch.
#[derive(Debug)]
pub struct BackupMetrics {
    bytes: CounterFamily<1>,
    backups: CounterFamily<1>,
    last_success: OptionalGauge,
}

impl MetricSet for BackupMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            bytes: metrics.add("backup_bytes", "Segment bytes in backups made by this node, either uploaded or reused"),
            backups: metrics.add("backups", "Backups made by this node, by outcome"),
            last_success: metrics.add(
                "backup_last_success_seconds",
                "Start time of the newest backup known to this node, in seconds since the Unix epoch",
            ),
        }
    }
}

impl BackupMetrics {
    /// Counts a segment that was `uploaded` or `reused`.
    pub fn backed_up(&self, how: &'static str, bytes: u64) {
        self.bytes.get_or_create(&[("how", how.into())]).inc_by(bytes);
    }

    /// Counts a backup that is `done` or has `failed`. `began` is the start time of a successful one.
    pub fn backup_ended(&self, outcome: &'static str, began: Option<i64>) {
        self.backups.get_or_create(&[("outcome", outcome.into())]).inc();
        if let Some(began) = began {
            self.last_success.set(began);
        }
    }

    /// Records the start time of the newest backup in the backup store.
    pub fn backup_found(&self, began: i64) {
        self.last_success.set(began);
    }
}
