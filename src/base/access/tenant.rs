//! Tenant names and per-tenant limits.

use serde::{Deserialize, Serialize};

use super::{AccessError, Quota, RateLimit};
use crate::id::ClusterVersion;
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
    /// The maximum streams per shard. It replaces the cluster's default.
    pub streams: Option<u64>,
    /// The maximum concurrent queries per node.
    pub queries: Option<u64>,
    /// The maximum concurrent tails per node.
    pub tails: Option<u64>,
    /// How long the tenant's records remain visible.
    pub retention_seconds: Option<u64>,
    /// Any but the default needs cluster version 11. It must stay the last field, because fields are encoded by position.
    #[serde(default, skip_serializing_if = "Quota::is_default")]
    pub quota: Quota,
}

impl TenantLimits {
    /// Returns the ingest rate limit, if one is set.
    pub fn rate(&self) -> Option<RateLimit> {
        let bytes = self.rate_bytes?.max(1);
        Some(RateLimit { bytes, burst: self.burst_bytes.unwrap_or(0).max(bytes.saturating_mul(limits::BURST_SECONDS)) })
    }

    /// Returns the stream limit to send with the tenant's batches, or `None` if the limit built into every replica applies.
    /// `cluster_default` is the limit of tenants without their own.
    ///
    /// Replicas take the limit from the Raft entry, so they agree even while nodes have different settings. Older builds cannot apply a
    /// raised limit, so it waits for the cluster version.
    pub fn stream_limit(&self, cluster_default: u32, version: ClusterVersion) -> Option<u32> {
        let built_in = limits::STREAMS_PER_TENANT_MAX as u64;
        let highest =
            if version >= ClusterVersion::SCALING { limits::STREAMS_PER_TENANT_RAISED_MAX.into() } else { built_in };
        let limit = self.streams.unwrap_or(cluster_default.into()).min(highest);
        u32::try_from(limit).ok().filter(|_| self.streams.is_some() || limit != built_in)
    }

    /// Returns whether these limits are at least as strict as `other`.
    pub fn is_within(&self, other: &Self) -> bool {
        // Without its own stream limit, a tenant has the cluster's default, which is only known to be at least the built-in one.
        if other.streams.is_none() && self.streams.is_some_and(|own| own > limits::STREAMS_PER_TENANT_MAX as u64) {
            return false;
        }
        let bounds = |limits: &Self| {
            let Self { rate_bytes: _, burst_bytes: _, streams, queries, tails, retention_seconds, quota: _ } = *limits;
            let (rate, burst) = limits.rate().map(|rate| (rate.bytes, rate.burst)).unzip();
            [rate, burst, streams, queries, tails, retention_seconds].map(|bound| bound.unwrap_or(u64::MAX))
        };
        self.quota.is_within(other.quota)
            && bounds(self).into_iter().zip(bounds(other)).all(|(own, other)| own <= other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streams(streams: Option<u64>) -> TenantLimits {
        TenantLimits { streams, ..TenantLimits::default() }
    }

    #[test]
    fn the_stream_limit_is_raised_only_at_cluster_version_six() {
        let limit = |own, default, version| streams(own).stream_limit(default, ClusterVersion(version));
        assert_eq!([limit(Some(9_000), 5_000, 5), limit(Some(9_000), 5_000, 6)], [Some(5_000), Some(9_000)]);
        assert_eq!([limit(None, 8_000, 5), limit(None, 8_000, 6)], [None, Some(8_000)]);
        assert_eq!([limit(Some(7), 8_000, 5), limit(Some(7), 8_000, 6)], [Some(7), Some(7)]);
        assert_eq!(limit(None, 5_000, 6), None);
        assert_eq!(limit(Some(u64::MAX), 5_000, 6), Some(limits::STREAMS_PER_TENANT_RAISED_MAX));
    }

    #[test]
    fn a_stream_limit_above_the_built_in_one_is_not_within_an_unset_one() {
        assert!(!streams(Some(5_001)).is_within(&streams(None)));
        assert!(streams(Some(5_000)).is_within(&streams(None)) && streams(None).is_within(&streams(None)));
        assert!(streams(Some(8_000)).is_within(&streams(Some(9_000))));
        assert!(!streams(None).is_within(&streams(Some(9_000))));
    }
}
