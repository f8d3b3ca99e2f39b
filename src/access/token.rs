//! The tokens that were given out and the limits of tenants, as every node of a cluster knows them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{AccessError, Grant, Identity, TenantLimits};

/// The SHA-256 of a token: the token itself is kept nowhere.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, second, ..] = self.0;
        write!(f, "TokenHash({first:02x}{second:02x}..)")
    }
}

/// A token that was given out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// What others know it by; no two have the same.
    pub name: String,
    /// What it allows.
    pub grant: Grant,
    /// When it was made, in nanoseconds since the Unix epoch.
    pub created: i64,
    /// When it ends; `None`: when it is revoked.
    pub expires: Option<i64>,
}

/// Who may do what in a cluster, and how much.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub(crate) tokens: BTreeMap<TokenHash, Token>,
    pub(crate) tenants: BTreeMap<String, TenantLimits>,
}

impl FromIterator<(TokenHash, Token)> for Access {
    fn from_iter<T: IntoIterator<Item = (TokenHash, Token)>>(tokens: T) -> Self {
        Self { tokens: tokens.into_iter().collect(), ..Self::default() }
    }
}

impl Access {
    /// Whether nothing was ever set.
    pub fn is_empty(&self) -> bool {
        self.tokens.is_empty() && self.tenants.is_empty()
    }

    /// The tokens, in no order that means anything.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values()
    }

    /// The tenants that have limits, by name.
    pub fn tenants(&self) -> &BTreeMap<String, TenantLimits> {
        &self.tenants
    }

    /// Who shows a token.
    ///
    /// # Errors
    /// `Unknown` or `Expired`.
    pub fn identify(&self, hash: &TokenHash, now: i64) -> Result<Identity, AccessError> {
        let Token { name, grant, expires, .. } = self.tokens.get(hash).ok_or(AccessError::Unknown)?;
        if expires.is_some_and(|expires| expires <= now) {
            return Err(AccessError::Expired { name: name.clone() });
        }
        Ok(Identity { name: name.as_str().into(), grant: grant.clone(), expires: *expires })
    }
}
