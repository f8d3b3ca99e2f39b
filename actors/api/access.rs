//! `/api/v1/tokens`, `/api/v1/tenants` and `/api/v1/whoami`.

use std::collections::BTreeSet;

use millpond::access::{Role, TenantLimits};
use serde::{Deserialize, Serialize};

/// What a token is to allow.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// Its name.
    pub name: String,
    /// What its holder may do.
    pub roles: BTreeSet<Role>,
    /// With whose records; none: with everybody's.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// Which streams it sees, as in LogQL; none: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<String>,
    /// For how many seconds it is good; none: until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<u64>,
}

/// A token that was given out.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TokenReport {
    /// Its name.
    pub name: String,
    /// What its holder may do.
    pub roles: BTreeSet<Role>,
    /// With whose records; none: with everybody's.
    pub tenants: BTreeSet<String>,
    /// Which streams it sees, as in LogQL; none: all.
    pub select: Option<String>,
    /// When it was made, RFC 3339.
    pub created: Option<String>,
    /// When it ends; none: when it is revoked.
    pub expires: Option<String>,
    /// The token itself; only in the answer to the request that makes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// Limits for one tenant, or none any more.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TenantRequest {
    /// It.
    pub tenant: String,
    /// What it may use; none: what everybody may.
    pub limits: Option<TenantLimits>,
}
