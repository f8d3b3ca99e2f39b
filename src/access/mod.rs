//! Who may do what: roles, what somebody is granted, and what follows from it for a request.
//!
//! An [`Identity`] is what a token, a certificate or a signed claim came to. It says what its holder may do, whose records it may
//! touch, and which streams it sees. This room knows no requests and no routes; `cluster` keeps the tokens.

mod allowance;
mod authorize;
mod error;
mod redact;
mod tenant;
mod token;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::matcher::Matcher;

pub use allowance::{Allowance, Rate};
pub use authorize::Operation;
pub use error::AccessError;
pub use redact::{REDACTED, TOKEN_PREFIX, contains_token, redact};
pub use tenant::{AUDIT_TENANT, SINGLE_TENANT, TenantLimits, check_tenant};
pub use token::{Access, Token, TokenHash};

/// What somebody may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Send records.
    Write,
    /// Search them.
    Read,
    /// See and change the nodes and the cluster.
    Operate,
    /// All of this, and say who may do what.
    Admin,
}

impl Role {
    /// All.
    pub const ALL: [Self; 4] = [Self::Write, Self::Read, Self::Operate, Self::Admin];

    /// Its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
            Self::Operate => "operate",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|role| role.as_str() == text);
        known.ok_or_else(|| format!("`{}` is no role, expected write, read, operate or admin", text.escape_debug()))
    }
}

/// What somebody may do, and with which records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// What.
    pub roles: BTreeSet<Role>,
    /// With whose records; none named: with everybody's.
    pub tenants: BTreeSet<String>,
    /// Which streams are seen: those that match all of these. What is sent is not narrowed.
    pub matchers: Vec<Matcher>,
}

/// Who asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// What others know it by.
    pub name: Arc<str>,
    /// What it may do.
    pub grant: Grant,
    /// When its grant ends, in nanoseconds since the Unix epoch. Only tokens of the cluster have this: the grant of a certificate or
    /// a JWT is in the cluster file, and outlasts the credential.
    pub expires: Option<i64>,
}

impl Identity {
    /// Somebody of whom nothing is asked, and who may do everything.
    pub fn anybody() -> Self {
        Self::of_role("anybody", Role::Admin)
    }

    /// Somebody with a role, in all tenants.
    pub fn of_role(name: &str, role: Role) -> Self {
        Self { name: name.into(), grant: Grant { roles: [role].into(), ..Grant::default() }, expires: None }
    }

    /// Whether it has a role.
    pub fn has(&self, role: Role) -> bool {
        self.grant.roles.contains(&role) || self.grant.roles.contains(&Role::Admin)
    }

    /// Whether it sees some streams alone.
    pub fn is_narrowed(&self) -> bool {
        !self.grant.matchers.is_empty()
    }

    /// The tenant of the records that it sends, given the tenant that the request names.
    ///
    /// # Errors
    /// The tenant is not its own or is that of the audit log, or it must name one.
    pub fn sends_for<'a>(&'a self, named: Option<&'a str>) -> Result<&'a str, AccessError> {
        let own = || self.grant.tenants.iter().filter(|tenant| *tenant != AUDIT_TENANT);
        let tenant = match named {
            Some(named) => self.may_name(named).map(|()| named)?,
            None if self.grant.tenants.is_empty() => SINGLE_TENANT,
            None if own().count() > 1 => return Err(AccessError::WhichTenant { tenants: own().cloned().collect() }),
            None => own().next().map_or(AUDIT_TENANT, String::as_str),
        };
        if tenant == AUDIT_TENANT {
            return Err(AccessError::WritesAudit { name: self.name.to_string() });
        }
        Ok(tenant)
    }

    /// The tenants that it searches, as `a|b`, given those that the request names. `None` is every tenant except [`AUDIT_TENANT`].
    ///
    /// The audit log is searched only if it is named: by the request, or by a grant for that tenant alone.
    ///
    /// # Errors
    /// One of them is not its own, or is not a valid name.
    pub fn asks_of(&self, named: Option<&str>) -> Result<Option<String>, AccessError> {
        let tenants = &self.grant.tenants;
        let Some(named) = named else {
            let own = tenants.iter().map(String::as_str).filter(|tenant| *tenant != AUDIT_TENANT || tenants.len() == 1);
            return Ok((!tenants.is_empty()).then(|| own.collect::<Vec<_>>().join("|")));
        };
        let names: BTreeSet<&str> = named.split('|').collect();
        if names.len() > crate::limits::TENANTS_PER_QUERY_MAX {
            return Err(AccessError::TooManyTenants { tenants: names.len() });
        }
        names.iter().try_for_each(|name| self.may_name(name))?;
        if names.contains(AUDIT_TENANT) && !tenants.contains(AUDIT_TENANT) && !self.has(Role::Operate) {
            return Err(AccessError::ReadsAudit { name: self.name.to_string() });
        }
        Ok(Some(names.into_iter().collect::<Vec<_>>().join("|")))
    }

    fn may_name(&self, tenant: &str) -> Result<(), AccessError> {
        check_tenant(tenant)?;
        self.may_touch(tenant)
    }

    fn may_touch(&self, tenant: &str) -> Result<(), AccessError> {
        let tenants = &self.grant.tenants;
        if tenants.is_empty() || tenants.contains(tenant) {
            return Ok(());
        }
        Err(AccessError::OtherTenant { name: self.name.to_string(), tenant: tenant.to_owned() })
    }
}

#[cfg(test)]
mod tests;
