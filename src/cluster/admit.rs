//! Applies the commands that change access tokens and tenant limits.

use millpond_base::access::{Grant, Operation, Role, TenantLimits, Token, TokenHash, check_tenant};
use millpond_base::id::Level;
use millpond_base::limits;
use millpond_base::mutant;

use super::{Applied, Cluster, Command, CommandRefusal};

type Outcome = Result<Applied, CommandRefusal>;

/// Returns whether a token has a name and a role and is within the size limits.
fn fits(Token { name, grant, .. }: &Token) -> bool {
    let Grant { roles, tenants, matchers } = grant;
    let parts = tenants.len().max(matchers.len());
    let tenants: usize = tenants.iter().map(String::len).sum();
    let bytes = tenants + matchers.iter().map(|matcher| matcher.name.len() + matcher.value.len()).sum::<usize>();
    (1..=limits::TOKEN_NAME_BYTES_MAX).contains(&name.len())
        && !roles.is_empty()
        && parts <= limits::TOKEN_PARTS_MAX
        && bytes <= limits::TOKEN_GRANT_BYTES_MAX
}

impl Cluster {
    /// Returns the operation that a principal must be authorized for to propose `command`.
    pub fn operation<'a>(&'a self, command: &'a Command) -> Operation<'a> {
        if let Command::CreateToken { token, .. } = command {
            Operation::CreateToken(token)
        } else if let Command::RevokeToken { name } = command {
            Operation::ManageToken(self.access.tokens().find(|token| token.name == *name))
        } else if let Command::SetTenant { tenant, limits } = command {
            let before = self.access.tenants.get(tenant).copied().unwrap_or_default();
            Operation::SetLimits { tenant, before, after: limits.unwrap_or_default() }
        } else {
            Operation::ClusterWide(Role::Operate)
        }
    }

    fn keeps_access(&self) -> Result<(), CommandRefusal> {
        if self.level >= Level::ACCESS { Ok(()) } else { Err(CommandRefusal::Level) }
    }

    /// Creates a token. Applying the same command twice is a no-op.
    pub(super) fn admit(&mut self, hash: TokenHash, token: Token) -> Outcome {
        self.keeps_access()?;
        let tokens = &mut self.access.tokens;
        if tokens.get(&hash) == Some(&token) {
            return Ok(Applied::Nothing);
        }
        if !fits(&token) {
            return Err(CommandRefusal::Token);
        }
        if let Some(tenant) = token.grant.tenants.iter().find(|tenant| check_tenant(tenant).is_err()) {
            return Err(CommandRefusal::Tenant { tenant: tenant.clone() });
        }
        if tokens.contains_key(&hash) || tokens.values().any(|other| other.name == token.name) {
            return Err(CommandRefusal::TokenUsed { name: token.name });
        }
        if tokens.len() >= limits::TOKENS_MAX {
            return Err(CommandRefusal::AccessFull { what: "tokens", most: limits::TOKENS_MAX });
        }
        tokens.insert(hash, token);
        Ok(Applied::AccessChanged)
    }

    pub(super) fn revoke(&mut self, name: &str) -> Outcome {
        self.keeps_access()?;
        if !self.access.tokens.values().any(|token| token.name == name) {
            return Err(CommandRefusal::NoToken { name: name.to_owned() });
        }
        if !mutant!(TokenNotRevoked) {
            self.access.tokens.retain(|_, token| token.name != name);
        }
        Ok(Applied::AccessChanged)
    }

    pub(super) fn limit(&mut self, tenant: String, limits: Option<TenantLimits>) -> Outcome {
        self.keeps_access()?;
        if check_tenant(&tenant).is_err() {
            return Err(CommandRefusal::Tenant { tenant });
        }
        let tenants = &mut self.access.tenants;
        if tenants.get(&tenant) == limits.as_ref() {
            return Ok(Applied::Nothing);
        }
        match limits {
            None => drop(tenants.remove(&tenant)),
            Some(_) if tenants.len() >= limits::TENANTS_LIMITED_MAX && !tenants.contains_key(&tenant) => {
                let most = limits::TENANTS_LIMITED_MAX;
                return Err(CommandRefusal::AccessFull { what: "tenants with limits", most });
            }
            Some(limits) => drop(tenants.insert(tenant, limits)),
        }
        Ok(Applied::AccessChanged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{apply, placed_on};
    use millpond_base::access::AccessError;

    fn token(name: &str) -> Token {
        let grant = Grant { roles: [Role::Read].into(), tenants: ["acme".to_owned()].into(), matchers: Vec::new() };
        Token { name: name.to_owned(), grant, created: 1, expires: None }
    }

    fn create(number: u8, token: Token) -> Command {
        Command::CreateToken { hash: TokenHash([number; 32]), token }
    }

    fn refused(cluster: &mut Cluster, command: &Command) -> CommandRefusal {
        let Applied::Refused { why } = apply(cluster, command) else { panic!("the command was not rejected") };
        why
    }

    fn raised() -> Cluster {
        let mut cluster = placed_on(3, 3);
        apply(&mut cluster, &Command::RaiseLevel { level: Level::ACCESS });
        cluster
    }

    #[test]
    fn tokens_require_a_cluster_version_that_supports_them() {
        let mut cluster = placed_on(3, 3);
        assert_eq!(refused(&mut cluster, &create(1, token("ci"))), CommandRefusal::Level);
        assert!(cluster.access().is_empty());
    }

    #[test]
    fn a_token_is_valid_until_revoked_and_its_name_can_then_be_reused() {
        let mut cluster = raised();
        let before = cluster.encode();
        assert_eq!(apply(&mut cluster, &create(1, token("ci"))), Applied::AccessChanged);
        assert_eq!(
            apply(&mut cluster, &create(1, token("ci"))),
            Applied::Nothing,
            "a duplicate command must be a no-op"
        );
        assert_eq!(refused(&mut cluster, &create(2, token("ci"))), CommandRefusal::TokenUsed { name: "ci".to_owned() });
        assert!(cluster.access().identify(&TokenHash([1; 32]), 5).is_ok());
        assert_eq!(Cluster::decode(&cluster.encode()).unwrap(), cluster);
        let revoke = Command::RevokeToken { name: "ci".to_owned() };
        assert_eq!(apply(&mut cluster, &revoke), Applied::AccessChanged);
        assert_eq!(cluster.access().identify(&TokenHash([1; 32]), 5), Err(AccessError::Unknown));
        assert_eq!(refused(&mut cluster, &revoke), CommandRefusal::NoToken { name: "ci".to_owned() });
        assert_eq!(apply(&mut cluster, &create(2, token("ci"))), Applied::AccessChanged);
        // The encoded state of a cluster without tokens omits the access field.
        assert_eq!(before[2], 0x9d);
        assert_eq!(cluster.encode()[2], 0x9e);
    }

    #[test]
    fn an_invalid_or_oversized_token_is_rejected() {
        let mut cluster = raised();
        let with = |change: fn(&mut Token)| {
            let mut token = token("ci");
            change(&mut token);
            create(1, token)
        };
        assert_eq!(refused(&mut cluster, &with(|token| token.grant.roles.clear())), CommandRefusal::Token);
        assert_eq!(refused(&mut cluster, &with(|token| token.name.clear())), CommandRefusal::Token);
        let many =
            |token: &mut Token| token.grant.tenants = (0..=limits::TOKEN_PARTS_MAX).map(|n| n.to_string()).collect();
        assert_eq!(refused(&mut cluster, &with(many)), CommandRefusal::Token);
        let strange = with(|token| token.grant.tenants = ["a|b".to_owned()].into());
        assert_eq!(refused(&mut cluster, &strange), CommandRefusal::Tenant { tenant: "a|b".to_owned() });
    }

    #[test]
    fn tenant_limits_can_be_set_and_removed() {
        let mut cluster = raised();
        let set = |limits| Command::SetTenant { tenant: "acme".to_owned(), limits };
        let limits = TenantLimits { rate_bytes: Some(1_000), ..TenantLimits::default() };
        assert_eq!(apply(&mut cluster, &set(Some(limits))), Applied::AccessChanged);
        assert_eq!(apply(&mut cluster, &set(Some(limits))), Applied::Nothing);
        assert_eq!(cluster.access().tenants()["acme"], limits);
        assert_eq!(apply(&mut cluster, &set(None)), Applied::AccessChanged);
        assert!(cluster.access().is_empty());
    }
}
