//! Progress of the transfers to this node: snapshots for new or lagging replicas, and repairs of damaged files.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_api::moves::{TransferKind, TransferReport};
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use tokio::time::Instant;

/// The number of samples kept within the time window over which a transfer's rate is measured.
const SAMPLES: u32 = 8;

#[derive(Debug)]
struct TrackedTransfer {
    report: TransferReport,
    advanced: Instant,
    /// Earlier values of the received byte count, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

/// Tracks the snapshots and repair files that this node is downloading from peers. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct TransferTracker(Arc<Mutex<BTreeMap<u64, TrackedTransfer>>>);

/// A handle that updates one transfer's progress. Dropping it removes the transfer from the status report.
#[derive(Debug)]
pub struct DownloadProgressHandle {
    tracker: TransferTracker,
    number: u64,
}

impl TransferTracker {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, TrackedTransfer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts tracking a transfer.
    pub fn begin(&self, shard: ShardId, kind: TransferKind) -> DownloadProgressHandle {
        let mut all = self.lock();
        let (number, shard) = (all.last_key_value().map_or(0, |(number, _)| number + 1), shard.to_string());
        let report = TransferReport {
            shard,
            kind,
            source: None,
            bytes: 0,
            total_bytes: 0,
            bytes_per_second: 0,
            idle_seconds: 0,
        };
        all.insert(number, TrackedTransfer { report, advanced: Instant::now(), samples: VecDeque::new() });
        DownloadProgressHandle { tracker: self.clone(), number }
    }

    /// Returns the progress of every running transfer.
    pub fn reports(&self) -> Vec<TransferReport> {
        let report = |transfer: &TrackedTransfer| {
            let recent = transfer.samples.iter().find(|(at, _)| at.elapsed() <= limits::TRANSFER_RATE_WINDOW);
            let rate = recent.and_then(|(at, bytes)| {
                let millis = u64::try_from(at.elapsed().as_millis()).ok()?;
                (transfer.report.bytes.saturating_sub(*bytes) * 1_000).checked_div(millis)
            });
            let idle_seconds = transfer.advanced.elapsed().as_secs();
            TransferReport { bytes_per_second: rate.unwrap_or(0), idle_seconds, ..transfer.report.clone() }
        };
        self.lock().values().map(report).collect()
    }
}

impl DownloadProgressHandle {
    /// Records that `bytes` of `total_bytes` have arrived.
    pub fn update(&self, source: NodeId, bytes: u64, total_bytes: u64) {
        let (mut all, now) = (self.tracker.lock(), Instant::now());
        let Some(TrackedTransfer { report, advanced, samples }) = all.get_mut(&self.number) else { return };
        if bytes != report.bytes {
            *advanced = now;
        }
        (report.source, report.bytes, report.total_bytes) = (Some(source), bytes, total_bytes);
        if samples.back().is_none_or(|(at, _)| now - *at >= limits::TRANSFER_RATE_WINDOW / SAMPLES) {
            samples.retain(|(at, _)| now - *at <= limits::TRANSFER_RATE_WINDOW);
            samples.push_back((now, bytes));
        }
    }
}

impl Drop for DownloadProgressHandle {
    fn drop(&mut self) {
        self.tracker.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_reports_its_rate_then_a_stall_then_disappears() {
        let transfers = TransferTracker::default();
        let transfer = transfers.begin(ShardId(3), TransferKind::Snapshot);
        // The transfer resumes at 70,000 bytes from an earlier attempt. Those must not count towards its rate.
        for step in 0..=50 {
            tokio::time::advance(Duration::from_millis(100)).await;
            transfer.update(NodeId(2), 70_000 + step * 100, 100_000);
        }
        let shown = || {
            transfers.reports().pop().map(|transfer| (transfer.bytes, transfer.bytes_per_second, transfer.idle_seconds))
        };
        assert_eq!(shown(), Some((75_000, 1_000, 0)));
        tokio::time::advance(Duration::from_secs(40)).await;
        assert_eq!(shown(), Some((75_000, 0, 40)));
        drop(transfer);
        assert_eq!(shown(), None);
    }
}
