//! `/api/v1/tokens`, `/api/v1/tenants`, `/api/v1/quota` and `/api/v1/whoami`.

use std::collections::BTreeSet;

use millpond_base::access::{Role, TenantLimits, Usage};
use serde::{Deserialize, Serialize};

/// The body of `POST /api/v1/tokens`, which creates a token.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    pub name: String,
    pub roles: BTreeSet<Role>,
    /// The tenants that the token may access. Empty means all.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// A LogQL selector for the streams that the token may read. `None` means all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<String>,
    /// The token's lifetime in seconds. `None` means valid until revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<u64>,
}

/// An issued token, or the caller's own identity in `GET /api/v1/whoami`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TokenReport {
    pub name: String,
    pub roles: BTreeSet<Role>,
    /// The tenants that the token may access. Empty means all.
    pub tenants: BTreeSet<String>,
    /// A LogQL selector for the streams that the token may read. `None` means all.
    pub select: Option<String>,
    /// The creation time, in RFC 3339 format.
    pub created: Option<String>,
    /// The expiry time, in RFC 3339 format. `None` means valid until revoked.
    pub expires: Option<String>,
    /// The token's secret, which clients send. Present only in the response that creates the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The body of `POST /api/v1/tenants`, which sets or clears the limits of a tenant.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SetTenantLimitsRequest {
    pub tenant: String,
    /// `None` resets the tenant to the default limits.
    pub limits: Option<TenantLimits>,
}

pub const QUOTA_PATH: &str = "/api/v1/quota";

/// The response of `GET /api/v1/quota`: what one tenant has stored.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct QuotaReport {
    pub tenant: String,
    pub kinds: Vec<KindQuotaReport>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct KindQuotaReport {
    pub kind: String,
    pub used: Usage,
    pub quota: Usage,
    /// The quota, or what the other tenants leave if that is less.
    pub limit: Usage,
}
