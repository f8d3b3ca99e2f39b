//! Metrics of the client listeners.

use prometheus_client::metrics::counter::Counter;

use crate::runtime::metrics::{MetricSet, Metrics};

/// Counters of requests that reach no handler.
#[derive(Debug)]
pub struct ListenerMetrics {
    pub logins_failed: Counter,
    pub logins_deferred: Counter,
    pub unknown_paths: Counter,
}

impl MetricSet for ListenerMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            logins_failed: metrics.add("logins_failed", "Requests that failed authentication"),
            logins_deferred: metrics
                .add("logins_deferred", "Requests answered with 503 because this node could not check their token"),
            unknown_paths: metrics.add("unknown_paths", "Requests for a path that has no route"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;

    #[test]
    fn unknown_paths_are_exported() {
        let registry = Metrics::default();
        registry.of::<ListenerMetrics>().unknown_paths.inc();
        assert_scraped(&registry, &["millpond_unknown_paths_total 1"]);
    }
}
