//! How far the copies are that come to this node: snapshots for new or late replicas, and repairs of damaged files.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond_api::moves::{CopyKind, CopyReport};
use tokio::time::Instant;

/// Samples that are kept of the time over which a rate is taken.
const SAMPLES: u32 = 8;

#[derive(Debug)]
struct Tracked {
    report: CopyReport,
    advanced: Instant,
    /// Bytes that were here at earlier moments, the oldest first.
    samples: VecDeque<(Instant, u64)>,
}

/// The copies of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Copies(Arc<Mutex<BTreeMap<u64, Tracked>>>);

/// Shows one copy until it is dropped.
#[derive(Debug)]
pub struct CopyProgress {
    copies: Copies,
    number: u64,
}

impl Copies {
    fn held(&self) -> MutexGuard<'_, BTreeMap<u64, Tracked>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy begins.
    pub fn begin(&self, shard: ShardId, kind: CopyKind) -> CopyProgress {
        let mut all = self.held();
        let (number, shard) = (all.last_key_value().map_or(0, |(number, _)| number + 1), shard.to_string());
        let report =
            CopyReport { shard, kind, source: None, bytes: 0, total_bytes: 0, bytes_per_second: 0, idle_seconds: 0 };
        all.insert(number, Tracked { report, advanced: Instant::now(), samples: VecDeque::new() });
        CopyProgress { copies: self.clone(), number }
    }

    /// How far each is now.
    pub fn reports(&self) -> Vec<CopyReport> {
        let report = |copy: &Tracked| {
            let recent = copy.samples.iter().find(|(at, _)| at.elapsed() <= limits::COPY_RATE_OVER);
            let rate = recent.and_then(|(at, bytes)| {
                let millis = u64::try_from(at.elapsed().as_millis()).ok()?;
                (copy.report.bytes.saturating_sub(*bytes) * 1_000).checked_div(millis)
            });
            let idle_seconds = copy.advanced.elapsed().as_secs();
            CopyReport { bytes_per_second: rate.unwrap_or(0), idle_seconds, ..copy.report.clone() }
        };
        self.held().values().map(report).collect()
    }
}

impl CopyProgress {
    /// So many of so many bytes are here.
    pub fn reached(&self, source: NodeId, bytes: u64, total_bytes: u64) {
        let (mut all, now) = (self.copies.held(), Instant::now());
        let Some(Tracked { report, advanced, samples }) = all.get_mut(&self.number) else { return };
        if bytes != report.bytes {
            *advanced = now;
        }
        (report.source, report.bytes, report.total_bytes) = (Some(source), bytes, total_bytes);
        if samples.back().is_none_or(|(at, _)| now - *at >= limits::COPY_RATE_OVER / SAMPLES) {
            samples.retain(|(at, _)| now - *at <= limits::COPY_RATE_OVER);
            samples.push_back((now, bytes));
        }
    }
}

impl Drop for CopyProgress {
    fn drop(&mut self) {
        self.copies.held().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_copy_shows_its_rate_then_that_it_stalls_then_nothing() {
        let copies = Copies::default();
        let copy = copies.begin(ShardId(3), CopyKind::Snapshot);
        // What an earlier copy left is no part of the rate.
        for step in 0..=50 {
            tokio::time::advance(Duration::from_millis(100)).await;
            copy.reached(NodeId(2), 70_000 + step * 100, 100_000);
        }
        let shown = || copies.reports().pop().map(|copy| (copy.bytes, copy.bytes_per_second, copy.idle_seconds));
        assert_eq!(shown(), Some((75_000, 1_000, 0)));
        tokio::time::advance(Duration::from_secs(40)).await;
        assert_eq!(shown(), Some((75_000, 0, 40)));
        drop(copy);
        assert_eq!(shown(), None);
    }
}
