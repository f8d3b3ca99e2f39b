//! Query metrics.

use std::time::Duration;

use millpond_core::query::partial::ResultCacheCounts;
use millpond_core::query::split::RetryReason;
use millpond_core::retention::HiddenRecordsFilter;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::runtime::metrics::{CounterFamily, DurationHistogram, GaugeGuard, MetricSet, Metrics};

/// The latency, outcome and concurrency of queries.
#[derive(Debug)]
pub struct QueryMetrics {
    duration: Family<[(&'static str, &'static str); 1], DurationHistogram>,
    queries: CounterFamily<2>,
    pub(super) slow: Counter,
    pub(super) cancelled: Counter,
    pub stale: Counter,
    queries_running: Gauge,
    scans_running: Gauge,
    tails: Gauge,
    pub(super) frame_cache_hits: Counter,
    pub(super) frame_cache_misses: Counter,
    result_cache_hits: Counter,
    result_cache_misses: Counter,
    pub(super) extra_passes: Counter,
    ranges: Counter,
    range_retries: CounterFamily<1>,
}

impl MetricSet for QueryMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            duration: metrics.add("query_seconds", "Duration of a query, by kind"),
            queries: metrics.add("queries", "Completed queries, by kind and response status"),
            slow: metrics.add("slow_queries", "Queries that took at least as long as the setting slow_query"),
            cancelled: metrics.add("cancelled_queries", "Queries and tails of this node that an operator cancelled"),
            stale: metrics.add("stale_reads", "Requests that were allowed to read only this node's replicas"),
            queries_running: metrics.add("queries_running", "Running queries of clients connected to this node"),
            scans_running: metrics.add("scans_running", "Shard scans running on this node, for queries of any node"),
            tails: metrics.add("tails", "Open live tails"),
            frame_cache_hits: metrics.add("frame_cache_hits", "Frames that queries found in the frame cache"),
            frame_cache_misses: metrics.add("frame_cache_misses", "Frames that queries had to read and decompress"),
            result_cache_hits: metrics.add("result_cache_hits", "Segments whose results were in the result cache"),
            result_cache_misses: metrics.add("result_cache_misses", "Segments whose results were not in the cache"),
            extra_passes: metrics
                .add("query_extra_passes", "Times that a query read the shards again, to fit in memory"),
            ranges: metrics.add("query_ranges", "Ranges of split queries that this node has scanned"),
            range_retries: metrics.add("query_range_retries", "Ranges that were sent to another replica, by reason"),
        }
    }
}

impl QueryMetrics {
    /// Records a completed query.
    pub fn queried(&self, kind: &'static str, status: u16, took: Duration) {
        self.duration.get_or_create(&[("kind", kind)]).observe(took);
        self.queries.get_or_create(&[("kind", kind.into()), ("status", status.to_string().into())]).inc();
    }

    /// Records a completed scan of a whole shard or of a range, which excluded the `hidden` records.
    ///
    /// The scans of a caller that is restricted to some streams are left out. It can read the metrics, and the counts would reveal
    /// which segments the other streams fill.
    pub(super) fn scanned(&self, hidden: &[HiddenRecordsFilter], is_range: bool, cache: ResultCacheCounts) {
        if hidden.iter().any(|filter| filter.before == i64::MAX && !filter.matchers.is_empty()) {
            return;
        }
        self.ranges.inc_by(u64::from(is_range));
        self.result_cache_hits.inc_by(cache.hits);
        self.result_cache_misses.inc_by(cache.misses);
    }

    pub(super) fn range_retried(&self, reason: RetryReason) {
        let reason = match reason {
            RetryReason::Failed => "failed",
            RetryReason::Slow => "slow",
        };
        self.range_retries.get_or_create(&[("reason", reason.into())]).inc();
    }

    /// Counts a running query until the guard is dropped.
    pub fn track_query(&self) -> GaugeGuard {
        GaugeGuard::new(&self.queries_running)
    }

    /// Counts a running scan until the guard is dropped.
    pub fn track_scan(&self) -> GaugeGuard {
        GaugeGuard::new(&self.scans_running)
    }

    /// Counts an open tail until the guard is dropped.
    pub fn track_tail(&self) -> GaugeGuard {
        GaugeGuard::new(&self.tails)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;

    #[test]
    fn the_scans_of_a_restricted_caller_are_not_counted() {
        let (registry, cache) = (Metrics::default(), ResultCacheCounts { hits: 3, misses: 2 });
        let own = millpond_core::query::parser::parse_selector("{app=\"own\"}").unwrap();
        for hidden in [Vec::new(), HiddenRecordsFilter::all_except(&own)] {
            registry.of::<QueryMetrics>().scanned(&hidden, true, cache);
        }
        assert_scraped(
            &registry,
            &[
                "millpond_query_ranges_total 1",
                "millpond_result_cache_hits_total 3",
                "millpond_result_cache_misses_total 2",
            ],
        );
    }

    #[test]
    fn completed_queries_are_exported() {
        let registry = Metrics::default();
        registry.of::<QueryMetrics>().queried("range", 200, Duration::from_millis(3));
        assert_scraped(
            &registry,
            &[
                "millpond_queries_total{kind=\"range\",status=\"200\"} 1",
                "millpond_query_seconds_count{kind=\"range\"} 1",
            ],
        );
    }
}
