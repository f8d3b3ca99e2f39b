//! Metrics of the client listeners.

use prometheus_client::metrics::counter::Counter;

use crate::runtime::metrics::{MetricSet, Metrics};

/// Counters of requests that reach no handler.
#[derive(Debug)]
pub struct ListenerMetrics {
    logins_failed: Counter,
    logins_deferred: Counter,
    unknown_paths: Counter,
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

impl ListenerMetrics {
    pub fn login_failed(&self) {
        self.logins_failed.inc();
    }

    /// Counts a request that must be retried because this node could not check its token.
    pub fn login_deferred(&self) {
        self.logins_deferred.inc();
    }

    pub fn unknown_path(&self) {
        self.unknown_paths.inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::metrics::tests::assert_scraped;

    #[test]
    fn unknown_paths_are_exported() {
        let registry = Metrics::default();
        registry.of::<ListenerMetrics>().unknown_path();
        assert_scraped(&registry, &["millpond_unknown_paths_total 1"]);
    }
}
