//! Authentication and authorization errors.

use super::Role;
use crate::class::ErrorClass;
use crate::limits;

/// The reason why a request is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    #[error(
        "authentication required: send a token as `Authorization: Bearer TOKEN`, or as the password of Basic authentication"
    )]
    MissingCredentials,
    #[error("unknown token: it was never issued, or has been revoked")]
    UnknownToken,
    #[error("the token `{name}` has expired")]
    Expired { name: String },
    /// The JWT has an invalid signature or invalid claims.
    #[error("the JWT is rejected: {why}")]
    InvalidJwt { why: String },
    /// The JWT's signing key is unknown or has not been fetched yet.
    #[error("the JWT is rejected: its signing key is not a known key of `{issuer}`")]
    UnknownSigningKey { issuer: String },
    #[error("`{name}` is not authorized: this request needs the role {role}")]
    MissingRole { name: String, role: Role },
    #[error("`{name}` has no access to tenant `{tenant}`")]
    OtherTenant { name: String, tenant: String },
    /// The principal has several tenants and the request names none.
    #[error("the tenant is ambiguous: set X-Scope-OrgID to one of {}", tenants.join(", "))]
    AmbiguousTenant { tenants: Vec<String> },
    #[error(
        "invalid tenant name in X-Scope-OrgID: use 1 to {} of the characters a-z A-Z 0-9 ! - _ . * ' ( )",
        limits::TENANT_BYTES_MAX
    )]
    InvalidTenantName,
    #[error("X-Scope-OrgID names {tenants} tenants, but a query can cover at most {}", limits::TENANTS_PER_QUERY_MAX)]
    TooManyTenants { tenants: usize },
    /// The response would reveal streams outside the stream selector that the caller is limited to.
    #[error("`{name}` is limited to some streams; this request needs access to all streams")]
    LimitedToSomeStreams { name: String },
    /// The caller is limited to some tenants or streams, but the operation affects the whole cluster.
    #[error(
        "`{name}` is limited to some tenants or streams, and this request affects the whole cluster: use a credential without tenants \
         and without a selector"
    )]
    Restricted { name: String },
    /// The new token would have more access than its creator.
    #[error(
        "`{name}` cannot create a token with more access than its own: name only its own tenants, and repeat its selector if it has one"
    )]
    WiderToken { name: String },
    /// The new token would outlive its creator.
    #[error("`{name}` expires in {seconds} s and cannot create a token that lasts longer: set an earlier expiry")]
    LongerToken {
        name: String,
        /// The remaining lifetime of the creator's token.
        seconds: i64,
    },
    /// The token does not exist, or has more access than the principal.
    #[error("there is no such token within the tenants and streams of `{name}`: see `millpond token list`")]
    OtherToken { name: String },
    /// A tenant's admin tried to raise its limits.
    #[error(
        "`{name}` is bound to tenants and can only lower their limits: repeat each current limit, or ask an admin of the whole cluster"
    )]
    HigherLimits { name: String },
    /// Records were sent to the audit log.
    #[error("only nodes write to the tenant `audit`: send the records to another tenant")]
    WritesAudit { name: String },
    /// The request names the audit tenant without permission to read it.
    #[error("`{name}` may not read the tenant `audit`: that needs the role operate, or a token bound to that tenant")]
    ReadsAudit { name: String },
    /// The URL path contains a token instead of a name.
    #[error("the path contains a token: put a name there, and send the token in the Authorization header")]
    TokenInPath,
    /// This node's cluster state may be too stale to validate tokens.
    #[error("this node cannot check tokens because it is not up to date with the cluster: retry, or use another node")]
    StaleClusterState,
    /// This node has not fetched any keys of the issuer yet.
    #[error("this node has not yet fetched the keys of `{issuer}`: retry, or use another node")]
    KeysNotFetched { issuer: String },
}

impl AccessError {
    pub fn class(&self) -> ErrorClass {
        if matches!(self, Self::StaleClusterState | Self::KeysNotFetched { .. }) {
            ErrorClass::Retry
        } else {
            ErrorClass::Refuse
        }
    }

    /// Returns the name of the principal, if known.
    pub fn principal_name(&self) -> Option<&str> {
        match self {
            Self::Expired { name }
            | Self::MissingRole { name, .. }
            | Self::OtherTenant { name, .. }
            | Self::LimitedToSomeStreams { name }
            | Self::Restricted { name }
            | Self::WiderToken { name }
            | Self::LongerToken { name, .. }
            | Self::OtherToken { name }
            | Self::HigherLimits { name }
            | Self::WritesAudit { name }
            | Self::ReadsAudit { name } => Some(name),
            Self::MissingCredentials
            | Self::UnknownToken
            | Self::InvalidJwt { .. }
            | Self::UnknownSigningKey { .. }
            | Self::AmbiguousTenant { .. }
            | Self::InvalidTenantName
            | Self::TooManyTenants { .. }
            | Self::TokenInPath
            | Self::StaleClusterState
            | Self::KeysNotFetched { .. } => None,
        }
    }

    /// Returns whether authentication failed, as opposed to authorization.
    pub fn is_authentication_failure(&self) -> bool {
        matches!(
            self,
            Self::MissingCredentials
                | Self::UnknownToken
                | Self::Expired { .. }
                | Self::InvalidJwt { .. }
                | Self::UnknownSigningKey { .. }
        )
    }

    /// Returns whether the request is invalid regardless of who sent it.
    pub fn is_bad_request(&self) -> bool {
        matches!(
            self,
            Self::AmbiguousTenant { .. } | Self::InvalidTenantName | Self::TooManyTenants { .. } | Self::TokenInPath
        )
    }
}
