//! TLS metrics.

use crate::runtime::metrics::{MetricSet, Metrics, OptionalGauge};

/// The state of the node's certificates.
#[derive(Debug)]
pub struct TlsMetrics {
    pub expires: OptionalGauge,
    refused: OptionalGauge,
}

impl MetricSet for TlsMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            expires: metrics.add(
                "certificate_expires_seconds",
                "Earliest expiry of this node's certificates, in seconds since the Unix epoch",
            ),
            refused: metrics.add(
                "certificate_refused",
                "1 while a changed TLS file is unusable, and its previous contents stay in use",
            ),
        }
    }
}

impl TlsMetrics {
    pub fn set_refused(&self, is_refused: bool) {
        self.refused.set(is_refused.into());
    }
}
