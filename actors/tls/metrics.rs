//! TLS metrics.

use crate::metrics::{MetricSet, Metrics, OptionalGauge};

/// The expiry of the node's certificates.
#[derive(Debug)]
pub struct TlsMetrics {
    expires: OptionalGauge,
}

impl MetricSet for TlsMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            expires: metrics.add(
                "certificate_expires_seconds",
                "Earliest expiry of this node's certificates, in seconds since the Unix epoch",
            ),
        }
    }
}

impl TlsMetrics {
    /// Records the earliest expiry of the node's certificates, in seconds since the Unix epoch.
    pub fn certificate_expires(&self, at: i64) {
        self.expires.set(at);
    }
}
