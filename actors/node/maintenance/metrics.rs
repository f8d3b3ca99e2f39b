//! Metrics of tiering, deletes and erasure.

use prometheus_client::metrics::counter::Counter;

use super::StorageHandle;
use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics};

#[derive(Debug)]
pub struct StorageMetrics {
    tiered: Counter,
    swept: Counter,
    erased: CounterFamily<1>,
}

impl MetricSet for StorageMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            tiered: metrics.add("tier_segments_uploaded", "Segments that this node moved to the tier"),
            swept: metrics.add(
                "tier_objects_removed",
                "Expired, replaced and orphaned objects that this node removed from the tier",
            ),
            erased: metrics
                .add("erased_records", "Records that this node erased from its own segments or from the tier"),
        }
    }
}

impl StorageMetrics {
    pub(crate) fn tiered(&self, segments: u32) {
        self.tiered.inc_by(segments.into());
    }

    pub(crate) fn swept(&self, objects: usize) {
        self.swept.inc_by(objects as u64);
    }

    /// Counts records that were erased from a `local` segment or from the `tier`.
    pub(crate) fn erased(&self, place: &'static str, records: u64) {
        self.erased.get_or_create(&[("place", place.into())]).inc_by(records);
    }
}

/// Registers the counters, and the gauges that are computed when they are scraped.
pub fn register(storage: &StorageHandle) {
    let (metrics, state, clock) = (&storage.context.metrics, &storage.context.state, &storage.context.env.clock);
    metrics.register::<StorageMetrics>();
    let progress = storage.progress.clone();
    metrics.gauge(
        "tier_objects_missing",
        "Objects that the tier lacks, in the shards that this node leads",
        move || Some(progress.tiers().values().map(|status| status.missing_objects).sum::<u64>()),
    );
    let (progress, help) = (storage.progress.clone(), "Objects in the tier that nothing lists and that are still kept");
    metrics.gauge("tier_objects_unaccounted", help, move || {
        Some(progress.tiers().values().map(|status| status.unaccounted_objects).sum::<u64>())
    });
    let (progress, now) = (storage.progress.clone(), clock.clone());
    let help =
        "Age of the oldest segment that is due for the tier but still local, in the shards that this node leads, or 0";
    metrics.gauge("tier_oldest_due_seconds", help, move || {
        let oldest = progress.tiers().values().filter_map(|status| status.oldest_due).min();
        Some(oldest.map_or(0, |oldest| seconds(now.now().saturating_sub(oldest))))
    });
    let progress = storage.progress.clone();
    metrics.gauge("tier_failing", "1 while this node cannot upload to, describe or clean up the tier", move || {
        Some(u64::from(progress.tier_error().is_some()))
    });
    let retention = state.clone();
    metrics.gauge("retention_pending", "1 while stricter retention limits or a jump of the clocks wait", move || {
        let accepted = retention.time().accepted_retention();
        Some(u64::from(accepted.is_some_and(|it| it.pending.is_some() || it.pending_jump().is_some())))
    });
    let recovered = state.clone();
    metrics.gauge("recovered_timestamp_seconds", "When `millpond recover` made this cluster, or 0", move || {
        let recoveries = recovered.cluster().current().catalogue().recoveries().ok()?;
        Some(recoveries.last().map_or(0, |last| seconds(last.at)))
    });
    let deletes = state.clone();
    metrics.gauge("deletes_pending", "Delete requests whose records are not gone yet", move || {
        Some(deletes.deletes().active().ok()?.open as u64)
    });
    let (deletes, now) = (state.clone(), clock.clone());
    metrics.gauge(
        "deletes_overdue_seconds",
        "Time since the earliest missed deadline of a delete request, or 0",
        move || {
            Some(
                deletes
                    .deletes()
                    .active()
                    .ok()?
                    .deadline
                    .map_or(0, |deadline| seconds(now.now().saturating_sub(deadline))),
            )
        },
    );
}

fn seconds(nanoseconds: i64) -> u64 {
    u64::try_from(nanoseconds / 1_000_000_000).unwrap_or(0)
}
