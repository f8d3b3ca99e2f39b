//! Decides whether a principal may perform an operation. No principal may grant or change more access than it has.
//!
//! A principal is *restricted* if it is bound to tenants or limited by a selector. It may view the cluster if it has the required role, but
//! may not change it, because a backup, a restore or a new node gives access to the records of every tenant.

use super::{AUDIT_TENANT, AccessError, AccessGrant, Principal, Role, Token};

/// An operation that requires authorization.
#[derive(Clone, Copy, Debug)]
pub enum AccessOperation<'a> {
    /// Use a role within the principal's own tenants and streams, or read the state of the cluster.
    Use(Role),
    /// Use a role on the whole cluster.
    ClusterWide(Role),
    /// Create this token.
    CreateToken(&'a Token),
    /// List or revoke a token. `None` if no token has the given name.
    ManageToken(Option<&'a Token>),
    /// Read the limits of this tenant.
    ViewLimits(&'a str),
    /// Read or change a tenant's ingest pipeline, change its feeds or delete a consumer group. These affect all of its streams.
    ConfigureTenant(&'a str),
    /// Replace the limits of a tenant. `is_stricter` is true if none of them rises.
    SetLimits { tenant: &'a str, is_stricter: bool },
}

impl AccessGrant {
    /// Returns whether the grant is bound to tenants or limited by a selector.
    pub fn is_restricted(&self) -> bool {
        !self.tenants.is_empty() || !self.matchers.is_empty()
    }

    /// Returns whether `other` covers only tenants and streams that this grant covers.
    fn contains(&self, other: &Self) -> bool {
        let tenants = self.tenants.is_empty() || !other.tenants.is_empty() && other.tenants.is_subset(&self.tenants);
        // A grant that can only write needs no matching stream selector, because selectors do not restrict writes.
        let write_only = other.roles.iter().all(|role| *role == Role::Write);
        tenants && (write_only || super::StreamScope(&self.matchers).includes(&other.matchers))
    }
}

impl Principal {
    /// Checks that this principal may perform the operation.
    pub fn authorize(&self, operation: AccessOperation<'_>) -> Result<(), AccessError> {
        let name = || self.name.to_string();
        let require = |holds: bool, error: &dyn Fn() -> AccessError| if holds { Ok(()) } else { Err(error()) };
        match operation {
            AccessOperation::Use(role) => {
                require(self.has_role(role), &|| AccessError::MissingRole { name: name(), role })
            }
            AccessOperation::ClusterWide(role) => {
                self.authorize(AccessOperation::Use(role))?;
                require(!self.grant.is_restricted(), &|| AccessError::Restricted { name: name() })
            }
            // An admin has every role, so the roles of the token need no check.
            AccessOperation::CreateToken(token) => {
                self.authorize(AccessOperation::Use(Role::Admin))?;
                require(self.grant.contains(&token.grant), &|| AccessError::WiderToken { name: name() })?;
                match self.expires {
                    Some(own) if token.expires.is_none_or(|expires| expires > own) => {
                        let seconds = own.saturating_sub(token.created) / 1_000_000_000;
                        Err(AccessError::LongerToken { name: name(), seconds })
                    }
                    Some(_) | None => Ok(()),
                }
            }
            // A restricted admin gets the same error for a token that does not exist as for one of another tenant.
            AccessOperation::ManageToken(token) => {
                self.authorize(AccessOperation::Use(Role::Admin))?;
                let is_own = token.is_some_and(|token| self.grant.contains(&token.grant));
                require(is_own || !self.grant.is_restricted(), &|| AccessError::OtherToken { name: name() })
            }
            AccessOperation::ViewLimits(tenant) => {
                self.authorize(AccessOperation::Use(Role::Operate))?;
                self.check_tenant_access(tenant)
            }
            AccessOperation::ConfigureTenant(tenant) => {
                self.authorize(AccessOperation::Use(Role::Admin))?;
                self.check_tenant_access(tenant)?;
                require(!self.has_stream_selector(), &|| AccessError::LimitedToSomeStreams { name: name() })
            }
            AccessOperation::SetLimits { tenant, is_stricter } => {
                self.authorize(AccessOperation::Use(Role::Admin))?;
                self.check_tenant_access(tenant)?;
                // Require a cluster-wide admin in two cases. A tenant's limits also affect streams outside the caller's stream selector,
                // and a limit on the audit tenant hides or delays audit records.
                if self.has_stream_selector() || tenant == AUDIT_TENANT {
                    return self.authorize(AccessOperation::ClusterWide(Role::Admin));
                }
                let allowed = !self.grant.is_restricted() || is_stricter;
                require(allowed, &|| AccessError::HigherLimits { name: name() })
            }
        }
    }
}
