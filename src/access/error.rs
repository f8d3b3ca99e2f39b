//! Why somebody may not do what is asked for.

use super::Role;
use crate::class::Class;
use crate::limits;

/// Why a request is not let in, or not for what it asks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// Nothing was shown.
    #[error(
        "say who you are: send a token as `Authorization: Bearer TOKEN`, or as the password of Basic authentication"
    )]
    Nobody,
    /// The token is none, or none any more.
    #[error("this token is not known: it was never given out, or was revoked")]
    Unknown,
    /// The token was good once.
    #[error("the token `{name}` has expired")]
    Expired {
        /// Its name.
        name: String,
    },
    /// It was signed by somebody else, or says what cannot be.
    #[error("the signed token is not accepted: {why}")]
    Claims {
        /// Why not.
        why: String,
    },
    /// The key that signed it is not known, or not yet.
    #[error("the signed token is not accepted: the key is not known that `{issuer}` signed it with")]
    NoKey {
        /// Who signed it.
        issuer: String,
    },
    /// The role is missing.
    #[error("`{name}` may not do this: it needs the role {role}")]
    Role {
        /// Who asks.
        name: String,
        /// What is needed.
        role: Role,
    },
    /// The records are somebody else's.
    #[error("`{name}` may not touch records of the tenant `{tenant}`")]
    OtherTenant {
        /// Who asks.
        name: String,
        /// The tenant that was named.
        tenant: String,
    },
    /// There are several tenants that records could be of.
    #[error("say whose the records are: X-Scope-OrgID names one of {}", tenants.join(", "))]
    WhichTenant {
        /// Those that may be named.
        tenants: Vec<String>,
    },
    /// No name of a tenant.
    #[error(
        "X-Scope-OrgID names a tenant in 1 to {} of the characters a-z A-Z 0-9 ! - _ . * ' ( )",
        limits::TENANT_BYTES_MAX
    )]
    TenantName,
    /// A query cannot look at so many.
    #[error("X-Scope-OrgID names {tenants} tenants, a query looks at {} at most", limits::TENANTS_PER_QUERY_MAX)]
    TooManyTenants {
        /// How many were named.
        tenants: usize,
    },
    /// The response would describe streams outside the selector.
    #[error("`{name}` is limited to some streams; this request needs access to all streams")]
    Narrowed {
        /// Who asks.
        name: String,
    },
    /// The operation affects the whole cluster.
    #[error(
        "`{name}` is limited to some tenants or streams, and this request affects the whole cluster: use a credential without tenants \
         and without a selector"
    )]
    Restricted {
        /// Who asks.
        name: String,
    },
    /// The new token would reach more than its creator.
    #[error(
        "`{name}` cannot create a token with more access than its own: name only its own tenants, and repeat its selector if it has one"
    )]
    WiderToken {
        /// Who asks.
        name: String,
    },
    /// The new token would outlive its creator.
    #[error("`{name}` expires in {seconds} s and cannot create a token that lasts longer: set an earlier expiry")]
    LongerToken {
        /// Who asks.
        name: String,
        /// The time that its own token has left.
        seconds: i64,
    },
    /// The token does not exist, or reaches more than the identity.
    #[error("there is no such token within the tenants and streams of `{name}`: see `millpond token list`")]
    OtherToken {
        /// Who asks.
        name: String,
    },
    /// An admin of a tenant would raise its limits.
    #[error(
        "`{name}` is bound to tenants and can only lower their limits: repeat each current limit, or ask an admin of the whole cluster"
    )]
    HigherLimits {
        /// Who asks.
        name: String,
    },
    /// Records were sent to the audit log.
    #[error("only nodes write to the tenant `audit`: send the records to another tenant")]
    WritesAudit {
        /// Who asks.
        name: String,
    },
    /// The audit log was named without the right to read it.
    #[error("`{name}` may not read the tenant `audit`: that needs the role operate, or a token bound to that tenant")]
    ReadsAudit {
        /// Who asks.
        name: String,
    },
    /// A token was sent where a name belongs.
    #[error("the path contains a token: put a name there, and send the token in the Authorization header")]
    TokenInPath,
    /// This node cannot tell whether a token of the cluster is valid.
    #[error("this node cannot check tokens because it is not up to date with the cluster: retry, or use another node")]
    Stale,
    /// This node has not yet read any keys of the issuer.
    #[error("this node has not yet read the keys of `{issuer}`: retry, or use another node")]
    KeysUnread {
        /// Who signed the token.
        issuer: String,
    },
}

impl AccessError {
    /// What the caller can do about it.
    pub fn class(&self) -> Class {
        if matches!(self, Self::Stale | Self::KeysUnread { .. }) { Class::Retry } else { Class::Refuse }
    }

    /// Who asks, where that is known.
    pub fn who(&self) -> Option<&str> {
        match self {
            Self::Expired { name }
            | Self::Role { name, .. }
            | Self::OtherTenant { name, .. }
            | Self::Narrowed { name }
            | Self::Restricted { name }
            | Self::WiderToken { name }
            | Self::LongerToken { name, .. }
            | Self::OtherToken { name }
            | Self::HigherLimits { name }
            | Self::WritesAudit { name }
            | Self::ReadsAudit { name } => Some(name),
            Self::Nobody
            | Self::Unknown
            | Self::Claims { .. }
            | Self::NoKey { .. }
            | Self::WhichTenant { .. }
            | Self::TenantName
            | Self::TooManyTenants { .. }
            | Self::TokenInPath
            | Self::Stale
            | Self::KeysUnread { .. } => None,
        }
    }

    /// Whether it is not known who asks; otherwise it is known, and may not.
    pub fn is_of_login(&self) -> bool {
        matches!(self, Self::Nobody | Self::Unknown | Self::Expired { .. } | Self::Claims { .. } | Self::NoKey { .. })
    }

    /// Whether what is asked for makes no sense, whoever asks.
    pub fn is_of_request(&self) -> bool {
        matches!(self, Self::WhichTenant { .. } | Self::TenantName | Self::TooManyTenants { .. } | Self::TokenInPath)
    }
}
