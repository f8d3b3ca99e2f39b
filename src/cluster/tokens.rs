//! Applies the commands that change access tokens and tenant limits.

use std::sync::Arc;

use millpond_base::access::{AccessGrant, AccessOperation, Role, TenantLimits, Token, TokenHash, check_tenant};
use millpond_base::id::ClusterVersion;
use millpond_base::limits;
use millpond_base::mutant;

use super::apply::CommandResult;
use super::{ClusterCommand, ClusterCommandError, ClusterCommandOutcome, ClusterState};

/// Returns whether a token has a name and a role and is within the size limits.
fn is_valid_token(Token { name, grant, .. }: &Token) -> bool {
    let AccessGrant { roles, tenants, matchers } = grant;
    let parts = tenants.len().max(matchers.len());
    let tenants: usize = tenants.iter().map(String::len).sum();
    let bytes = tenants + matchers.iter().map(|matcher| matcher.name.len() + matcher.value.len()).sum::<usize>();
    (1..=limits::TOKEN_NAME_BYTES_MAX).contains(&name.len())
        && !roles.is_empty()
        && parts <= limits::TOKEN_PARTS_MAX
        && bytes <= limits::TOKEN_GRANT_BYTES_MAX
}

impl ClusterState {
    /// Returns the operation that a principal must be authorized for to propose `command`.
    pub fn operation<'a>(&'a self, command: &'a ClusterCommand) -> AccessOperation<'a> {
        if let ClusterCommand::CreateToken { token, .. } = command {
            AccessOperation::CreateToken(token)
        } else if let ClusterCommand::RevokeToken { name } = command {
            AccessOperation::ManageToken(self.access.tokens().find(|token| token.name == *name))
        } else if let ClusterCommand::SetTenant { tenant, limits } = command {
            let before = self.access.tenants.get(tenant).copied().unwrap_or_default();
            AccessOperation::SetLimits { tenant, is_stricter: limits.unwrap_or_default().is_within(&before) }
        } else {
            AccessOperation::ClusterWide(Role::Operate)
        }
    }

    fn require_access_support(&self) -> Result<(), ClusterCommandError> {
        if self.level >= ClusterVersion::ACCESS { Ok(()) } else { Err(ClusterCommandError::ClusterVersionTooLow) }
    }

    /// Creates a token. Applying the same command twice is a no-op.
    pub(super) fn create_token(&mut self, hash: TokenHash, token: Token) -> CommandResult {
        self.require_access_support()?;
        let tokens = &self.access.tokens;
        if tokens.get(&hash).map(Arc::as_ref) == Some(&token) {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        if !is_valid_token(&token) {
            return Err(ClusterCommandError::InvalidToken);
        }
        if let Some(tenant) = token.grant.tenants.iter().find(|tenant| check_tenant(tenant).is_err()) {
            return Err(ClusterCommandError::InvalidTenant { tenant: tenant.clone() });
        }
        if tokens.contains_key(&hash) || tokens.values().any(|other| other.name == token.name) {
            return Err(ClusterCommandError::TokenExists { name: token.name });
        }
        self.has_room_for(&token)?;
        Arc::make_mut(&mut self.access).tokens.insert(hash, Arc::new(token));
        Ok(ClusterCommandOutcome::AccessChanged)
    }

    pub(super) fn revoke_token(&mut self, name: &str) -> CommandResult {
        self.require_access_support()?;
        if !self.access.tokens.values().any(|token| token.name == name) {
            return Err(ClusterCommandError::NoToken { name: name.to_owned() });
        }
        if !mutant!(TokenNotRevoked) {
            Arc::make_mut(&mut self.access).tokens.retain(|_, token| token.name != name);
        }
        Ok(ClusterCommandOutcome::AccessChanged)
    }

    pub(super) fn set_tenant_limits(&mut self, tenant: String, limits: Option<TenantLimits>) -> CommandResult {
        self.require_access_support()?;
        if check_tenant(&tenant).is_err() {
            return Err(ClusterCommandError::InvalidTenant { tenant });
        }
        let tenants = &mut Arc::make_mut(&mut self.access).tenants;
        if tenants.get(&tenant) == limits.as_ref() {
            return Ok(ClusterCommandOutcome::Nothing);
        }
        match limits {
            None => drop(tenants.remove(&tenant)),
            Some(_) if tenants.len() >= limits::TENANTS_LIMITED_MAX && !tenants.contains_key(&tenant) => {
                let most = limits::TENANTS_LIMITED_MAX;
                return Err(ClusterCommandError::TooManyAccessEntries { what: "tenants with limits", most });
            }
            Some(limits) => drop(tenants.insert(tenant, limits)),
        }
        Ok(ClusterCommandOutcome::AccessChanged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{apply, placed_cluster};
    use millpond_base::access::AccessError;

    fn token(name: &str) -> Token {
        let grant =
            AccessGrant { roles: [Role::Read].into(), tenants: ["acme".to_owned()].into(), matchers: Vec::new() };
        Token { name: name.to_owned(), grant, created: 1, expires: None }
    }

    fn create(number: u8, token: Token) -> ClusterCommand {
        ClusterCommand::CreateToken { hash: TokenHash([number; 32]), token }
    }

    fn refused(cluster: &mut ClusterState, command: &ClusterCommand) -> ClusterCommandError {
        let ClusterCommandOutcome::Refused { why } = apply(cluster, command) else {
            panic!("the command was not rejected")
        };
        why
    }

    fn cluster_with_access_support() -> ClusterState {
        let mut cluster = placed_cluster(3, 3);
        apply(&mut cluster, &ClusterCommand::RaiseLevel { level: ClusterVersion::ACCESS });
        cluster
    }

    #[test]
    fn tokens_require_a_cluster_version_that_supports_them() {
        let mut cluster = placed_cluster(3, 3);
        assert_eq!(refused(&mut cluster, &create(1, token("ci"))), ClusterCommandError::ClusterVersionTooLow);
        assert!(cluster.access().is_empty());
    }

    #[test]
    fn a_token_is_valid_until_revoked_and_its_name_can_then_be_reused() {
        let mut cluster = cluster_with_access_support();
        let before = cluster.encode();
        assert_eq!(apply(&mut cluster, &create(1, token("ci"))), ClusterCommandOutcome::AccessChanged);
        assert_eq!(
            apply(&mut cluster, &create(1, token("ci"))),
            ClusterCommandOutcome::Nothing,
            "a duplicate command must be a no-op"
        );
        assert_eq!(
            refused(&mut cluster, &create(2, token("ci"))),
            ClusterCommandError::TokenExists { name: "ci".to_owned() }
        );
        assert!(cluster.access().authenticate(&TokenHash([1; 32]), 5).is_ok());
        assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
        let revoke_token = ClusterCommand::RevokeToken { name: "ci".to_owned() };
        assert_eq!(apply(&mut cluster, &revoke_token), ClusterCommandOutcome::AccessChanged);
        assert_eq!(cluster.access().authenticate(&TokenHash([1; 32]), 5), Err(AccessError::UnknownToken));
        assert_eq!(refused(&mut cluster, &revoke_token), ClusterCommandError::NoToken { name: "ci".to_owned() });
        assert_eq!(apply(&mut cluster, &create(2, token("ci"))), ClusterCommandOutcome::AccessChanged);
        // The state is a MessagePack array, which has one more field (for tokens) only once a token exists.
        assert_eq!(before[2], 0x9d);
        assert_eq!(cluster.encode()[2], 0x9e);
    }

    #[test]
    fn an_invalid_or_oversized_token_is_rejected() {
        let mut cluster = cluster_with_access_support();
        let with = |change: fn(&mut Token)| {
            let mut token = token("ci");
            change(&mut token);
            create(1, token)
        };
        assert_eq!(refused(&mut cluster, &with(|token| token.grant.roles.clear())), ClusterCommandError::InvalidToken);
        assert_eq!(refused(&mut cluster, &with(|token| token.name.clear())), ClusterCommandError::InvalidToken);
        let many =
            |token: &mut Token| token.grant.tenants = (0..=limits::TOKEN_PARTS_MAX).map(|n| n.to_string()).collect();
        assert_eq!(refused(&mut cluster, &with(many)), ClusterCommandError::InvalidToken);
        let strange = with(|token| token.grant.tenants = ["a|b".to_owned()].into());
        assert_eq!(refused(&mut cluster, &strange), ClusterCommandError::InvalidTenant { tenant: "a|b".to_owned() });
    }

    #[test]
    fn tenant_limits_can_be_set_and_removed() {
        let mut cluster = cluster_with_access_support();
        let set = |limits| ClusterCommand::SetTenant { tenant: "acme".to_owned(), limits };
        let limits = TenantLimits { rate_bytes: Some(1_000), ..TenantLimits::default() };
        assert_eq!(apply(&mut cluster, &set(Some(limits))), ClusterCommandOutcome::AccessChanged);
        assert_eq!(apply(&mut cluster, &set(Some(limits))), ClusterCommandOutcome::Nothing);
        assert_eq!(cluster.access().tenants()["acme"], limits);
        assert_eq!(apply(&mut cluster, &set(None)), ClusterCommandOutcome::AccessChanged);
        assert!(cluster.access().is_empty());
    }
}
