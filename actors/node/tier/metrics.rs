//! Metrics of the tier's requests and cache.

use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics, OptionalGauge};

#[derive(Debug)]
pub struct TierMetrics {
    requests: CounterFamily<2>,
    bytes: CounterFamily<1>,
    cache_bytes: OptionalGauge,
}

impl MetricSet for TierMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            requests: metrics.add("tier_requests", "Requests to the tier's object store, by kind and outcome"),
            bytes: metrics
                .add("tier_bytes", "Bytes of tiered data that were uploaded, downloaded, or read from the cache"),
            cache_bytes: metrics.add("tier_cache_bytes", "Size of the cache of tiered data on this node's disk"),
        }
    }
}

impl TierMetrics {
    pub(super) fn requested(&self, kind: &'static str, is_ok: bool) {
        let outcome = if is_ok { "ok" } else { "failed" };
        self.requests.get_or_create(&[("kind", kind.into()), ("outcome", outcome.into())]).inc();
    }

    /// Counts bytes that were `uploaded`, `downloaded` or `cached`.
    pub(super) fn transferred(&self, how: &'static str, bytes: usize) {
        self.bytes.get_or_create(&[("how", how.into())]).inc_by(bytes as u64);
    }

    pub(super) fn cache_resized(&self, bytes: u64) {
        self.cache_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
