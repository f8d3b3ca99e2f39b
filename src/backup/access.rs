//! The tokens and the limits of tenants in a backup: the member `access` of its manifest.
//!
//! ```text
//! "access": {
//!   "tenants": { NAME: { "rate_bytes", "burst_bytes", "streams", "queries", "tails", "retention_seconds" (each or null) }, ... }
//!   "tokens": [{
//!     "sha256":  of the token, 64 hexadecimal digits; the token itself is in no backup
//!     "name"     "grant": { "roles", "tenants", "matchers": [{ "name", "op", "value" }, ...] }
//!     "created", "expires" (or null): nanoseconds since the Unix epoch
//!   }, ...]
//! }
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::BackupError;
use super::manifest::read_body;
use crate::access::{Access, TenantLimits, Token, TokenHash};

/// Who could do what in the cluster that was backed up, and how much.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessEntry {
    /// The tenants that had limits.
    pub tenants: BTreeMap<String, TenantLimits>,
    /// The tokens, by name.
    pub tokens: Vec<TokenEntry>,
}

/// One token of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenEntry {
    /// By what it is recognized.
    #[serde(with = "hex")]
    pub sha256: TokenHash,
    /// Its name and what it allows.
    #[serde(flatten)]
    pub token: Token,
}

/// What a restore does about the limits of tenants. Limits that were set in the new cluster are newer than the backup, so they stay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitsPlan {
    /// The limits to set. It includes those that are equal already: an interrupted restore may not have seen them on every node.
    pub set: BTreeMap<String, TenantLimits>,
    /// The tenants that keep other limits.
    pub kept: Vec<String>,
    /// Those of them whose retention differs, so that other records would be shown than before.
    pub other_retention: Vec<String>,
}

impl From<&Access> for AccessEntry {
    fn from(access: &Access) -> Self {
        let entry = |(hash, token): (&TokenHash, &Token)| TokenEntry { sha256: *hash, token: token.clone() };
        let mut tokens: Vec<TokenEntry> = access.tokens.iter().map(entry).collect();
        tokens.sort_by(|one, other| one.token.name.cmp(&other.token.name));
        Self { tenants: access.tenants().clone(), tokens }
    }
}

impl AccessEntry {
    /// Reads it from the bytes of a manifest; `None` if the build that wrote them did not save it.
    ///
    /// # Errors
    /// The manifest is damaged, or of another version.
    pub fn decode(id: &str, manifest: &[u8]) -> Result<Option<Self>, BackupError> {
        #[derive(Deserialize)]
        struct Body {
            access: Option<AccessEntry>,
        }
        Ok(read_body::<Body>(id, manifest)?.access)
    }

    /// What to do in a cluster whose tenants have these limits.
    #[must_use]
    pub fn plan_limits(&self, present: &BTreeMap<String, TenantLimits>) -> LimitsPlan {
        let mut plan = LimitsPlan::default();
        for (tenant, saved) in &self.tenants {
            let Some(other) = present.get(tenant).filter(|limits| *limits != saved) else {
                plan.set.insert(tenant.clone(), *saved);
                continue;
            };
            plan.kept.push(tenant.clone());
            if other.retention_seconds != saved.retention_seconds {
                plan.other_retention.push(tenant.clone());
            }
        }
        plan
    }
}

/// A hash as 64 hexadecimal digits.
mod hex {
    use serde::de::{Deserialize, Deserializer, Error};
    use serde::ser::Serializer;

    use crate::access::TokenHash;

    pub(super) fn serialize<S: Serializer>(hash: &TokenHash, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hash.0.map(|byte| format!("{byte:02x}")).concat())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<TokenHash, D::Error> {
        let text = String::deserialize(from)?;
        let digit = |digit: &u8| char::from(*digit).to_digit(16);
        let byte = |pair: &[u8]| u8::try_from(digit(pair.first()?)? << 4 | digit(pair.get(1)?)?).ok();
        let bytes: Option<Vec<u8>> = text.as_bytes().chunks(2).map(byte).collect();
        let hash = bytes.and_then(|bytes| bytes.try_into().ok()).map(TokenHash);
        hash.ok_or_else(|| D::Error::custom("expected 64 hexadecimal digits"))
    }
}
