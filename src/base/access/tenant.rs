//! Tenant names and per-tenant limits.

use serde::{Deserialize, Serialize};

use super::{AccessError, RateLimit};
use crate::limits;

/// The tenant used when a request names none.
pub const SINGLE_TENANT: &str = "fake";
/// The tenant of the audit log. Only nodes write its records.
pub const AUDIT_TENANT: &str = "audit";

/// Checks that `name` is a valid tenant name.
pub fn check_tenant(name: &str) -> Result<(), AccessError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!-_.*'()".contains(&byte);
    let fits = (1..=limits::TENANT_BYTES_MAX).contains(&name.len()) && name.bytes().all(allowed);
    if fits && name != "." && name != ".." { Ok(()) } else { Err(AccessError::InvalidTenantName) }
}

/// The limits of a tenant. If a limit is unset, only the node's own limits apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantLimits {
    /// The cluster-wide ingest rate, in bytes of lines and metadata per second.
    pub rate_bytes: Option<u64>,
    /// The maximum burst in bytes.
    pub burst_bytes: Option<u64>,
    /// The maximum streams per shard.
    pub streams: Option<u64>,
    /// The maximum concurrent queries per node.
    pub queries: Option<u64>,
    /// The maximum concurrent tails per node.
    pub tails: Option<u64>,
    /// How long the tenant's records remain visible.
    pub retention_seconds: Option<u64>,
}

impl TenantLimits {
    /// Returns the ingest rate limit, if one is set.
    pub fn rate(&self) -> Option<RateLimit> {
        let bytes = self.rate_bytes?.max(1);
        Some(RateLimit { bytes, burst: self.burst_bytes.unwrap_or(0).max(bytes.saturating_mul(limits::BURST_SECONDS)) })
    }

    /// Returns whether these limits are at least as strict as `other`.
    pub(super) fn is_within(&self, other: &Self) -> bool {
        let bounds = |limits: &Self| {
            let Self { rate_bytes: _, burst_bytes: _, streams, queries, tails, retention_seconds } = *limits;
            let (rate, burst) = limits.rate().map(|rate| (rate.bytes, rate.burst)).unzip();
            [rate, burst, streams, queries, tails, retention_seconds].map(|bound| bound.unwrap_or(u64::MAX))
        };
        bounds(self).into_iter().zip(bounds(other)).all(|(own, other)| own <= other)
    }

    /// Returns the oldest timestamp that is visible and accepted at `now`, or `None` if there is no limit. Both are in nanoseconds since
    /// the Unix epoch.
    pub fn retention_cutoff(&self, now: i64) -> Option<i64> {
        let kept = i128::from(self.retention_seconds?) * 1_000_000_000;
        Some(now.saturating_sub(i64::try_from(kept).unwrap_or(i64::MAX)))
    }
}
