//! The issued tokens and the tenant limits, as replicated to every node of a cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{AccessError, AccessGrant, Principal, TenantLimits};

/// The SHA-256 hash of a token. The token itself is never stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, ..] = self.0;
        write!(f, "TokenHash({first:02x}{second:02x}..)")
    }
}

/// Serializes a hash as 64 hexadecimal digits.
pub mod token_hash_hex {
    use serde::de::{Deserialize, Deserializer, Error};
    use serde::ser::Serializer;

    use super::TokenHash;

    pub fn serialize<S: Serializer>(hash: &TokenHash, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&crate::text::hex(&hash.0))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<TokenHash, D::Error> {
        let text = String::deserialize(from)?;
        let digit = |digit: &u8| char::from(*digit).to_digit(16);
        let byte = |pair: &[u8]| u8::try_from(digit(pair.first()?)? << 4 | digit(pair.get(1)?)?).ok();
        let bytes: Option<Vec<u8>> = text.as_bytes().chunks(2).map(byte).collect();
        let hash = bytes.and_then(|bytes| bytes.try_into().ok()).map(TokenHash);
        hash.ok_or_else(|| D::Error::custom("expected 64 hexadecimal digits"))
    }
}

/// An issued access token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's name, unique within the cluster.
    pub name: String,
    pub grant: AccessGrant,
    /// The creation time, in nanoseconds since the Unix epoch.
    pub created: i64,
    /// The expiry time, or `None` if the token is valid until revoked.
    pub expires: Option<i64>,
}

/// The tokens and tenant limits of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokensAndTenantLimits {
    /// Shared, because each change copies the table while waiting work keeps the earlier states.
    pub tokens: BTreeMap<TokenHash, Arc<Token>>,
    pub tenants: BTreeMap<String, TenantLimits>,
}

impl FromIterator<(TokenHash, Token)> for TokensAndTenantLimits {
    fn from_iter<T: IntoIterator<Item = (TokenHash, Token)>>(tokens: T) -> Self {
        Self { tokens: tokens.into_iter().map(|(hash, token)| (hash, Arc::new(token))).collect(), ..Self::default() }
    }
}

impl TokensAndTenantLimits {
    /// Returns whether there are no tokens and no tenant limits.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.tenants.is_empty()
    }

    /// Returns the tokens in arbitrary order.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(Arc::as_ref)
    }

    /// Returns the tenants that have limits.
    pub fn tenants(&self) -> &BTreeMap<String, TenantLimits> {
        &self.tenants
    }

    /// Authenticates a token by its hash.
    ///
    /// # Errors
    /// Returns `UnknownToken` or `Expired`.
    pub fn authenticate(&self, hash: &TokenHash, now: i64) -> Result<Principal, AccessError> {
        let Token { name, grant, expires, .. } =
            self.tokens.get(hash).map(Arc::as_ref).ok_or(AccessError::UnknownToken)?;
        if expires.is_some_and(|expires| expires <= now) {
            return Err(AccessError::Expired { name: name.clone() });
        }
        Ok(Principal { name: name.as_str().into(), grant: grant.clone(), expires: *expires })
    }
}
