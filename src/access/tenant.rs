//! Tenants: their names, and what each may use.

use serde::{Deserialize, Serialize};

use super::{AccessError, Rate};
use crate::limits;

/// Whose records they are, where nobody names a tenant.
pub const SINGLE_TENANT: &str = "fake";
/// The tenant of the audit log. Only nodes write its records.
pub const AUDIT_TENANT: &str = "audit";

/// Refuses what is no name of a tenant.
///
/// # Errors
/// [`AccessError::TenantName`].
pub fn check_tenant(name: &str) -> Result<(), AccessError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!-_.*'()".contains(&byte);
    let fits = (1..=limits::TENANT_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed);
    if fits && name != "." && name != ".." { Ok(()) } else { Err(AccessError::TenantName) }
}

/// What a tenant may use. What is left out is bounded by the node alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantLimits {
    /// Bytes of lines and metadata a second, in the whole cluster.
    pub rate_bytes: Option<u64>,
    /// Bytes that may come at once.
    pub burst_bytes: Option<u64>,
    /// Streams in a shard.
    pub streams: Option<u64>,
    /// Queries that run at once on a node.
    pub queries: Option<u64>,
    /// Tails that are open at once on a node.
    pub tails: Option<u64>,
    /// Seconds for which its records are shown.
    pub retention_seconds: Option<u64>,
}

impl TenantLimits {
    /// How much may come, where that is bounded.
    pub fn rate(&self) -> Option<Rate> {
        let bytes = self.rate_bytes?.max(1);
        Some(Rate { bytes, burst: self.burst_bytes.unwrap_or(0).max(bytes.saturating_mul(limits::BURST_SECONDS)) })
    }

    /// Whether these limits allow nothing that `other` forbids.
    pub(super) fn is_within(&self, other: &Self) -> bool {
        let bounds = |limits: &Self| {
            let Self { rate_bytes: _, burst_bytes: _, streams, queries, tails, retention_seconds } = *limits;
            let (rate, burst) = limits.rate().map(|rate| (rate.bytes, rate.burst)).unzip();
            [rate, burst, streams, queries, tails, retention_seconds].map(|bound| bound.unwrap_or(u64::MAX))
        };
        bounds(self).into_iter().zip(bounds(other)).all(|(own, other)| own <= other)
    }

    /// The oldest timestamp that is shown and taken at a time, both in nanoseconds since the Unix epoch; `None`: any.
    pub fn oldest(&self, now: i64) -> Option<i64> {
        let kept = i128::from(self.retention_seconds?) * 1_000_000_000;
        Some(now.saturating_sub(i64::try_from(kept).unwrap_or(i64::MAX)))
    }
}
