//! Query metrics.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::metrics::{CounterFamily, DurationHistogram, GaugeGuard, MetricSet, Metrics};

/// The latency, outcome and concurrency of queries.
#[derive(Debug)]
pub struct QueryMetrics {
    duration: Family<[(&'static str, &'static str); 1], DurationHistogram>,
    queries: CounterFamily<2>,
    queries_running: Gauge,
    scans_running: Gauge,
    tails: Gauge,
    pub(super) frame_cache_hits: Counter,
    pub(super) frame_cache_misses: Counter,
}

impl MetricSet for QueryMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            duration: metrics.add("query_seconds", "Duration of a query, by kind"),
            queries: metrics.add("queries", "Completed queries, by kind and response status"),
            queries_running: metrics.add("queries_running", "Running queries of clients connected to this node"),
            scans_running: metrics.add("scans_running", "Shard scans running on this node, for queries of any node"),
            tails: metrics.add("tails", "Open live tails"),
            frame_cache_hits: metrics.add("frame_cache_hits", "Frames that queries found in the frame cache"),
            frame_cache_misses: metrics.add("frame_cache_misses", "Frames that queries had to read and decompress"),
        }
    }
}

impl QueryMetrics {
    /// Records a completed query.
    pub fn queried(&self, kind: &'static str, status: u16, took: Duration) {
        self.duration.get_or_create(&[("kind", kind)]).observe(took);
        self.queries.get_or_create(&[("kind", kind.into()), ("status", status.to_string().into())]).inc();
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
    use crate::metrics::tests::assert_scraped;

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
