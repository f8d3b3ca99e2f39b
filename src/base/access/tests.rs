//! Tests of roles, tenant resolution and token authentication.

use super::*;
use crate::limits::{TENANT_BYTES_MAX, TENANTS_PER_QUERY_MAX};

fn of(tenants: &[&str]) -> Identity {
    let tenants = tenants.iter().map(|tenant| (*tenant).to_owned()).collect();
    Identity {
        name: "ci".into(),
        grant: Grant { roles: [Role::Read].into(), tenants, matchers: Vec::new() },
        expires: None,
    }
}

#[test]
fn an_admin_has_every_role_and_others_have_their_own() {
    let anybody = Identity::anybody();
    assert!(Role::ALL.into_iter().all(|role| anybody.has(role)));
    assert_eq!(Role::ALL.map(|role| of(&[]).has(role)), [false, true, false, false]);
    assert_eq!(Role::ALL.map(|role| role.to_string().parse()), Role::ALL.map(Ok));
    assert!("root".parse::<Role>().unwrap_err().contains("expected write, read"));
}

#[test]
fn writes_go_to_the_named_tenant_or_the_principals_only_tenant() {
    assert_eq!(of(&[]).sends_for(None), Ok(SINGLE_TENANT));
    assert_eq!(of(&[]).sends_for(Some("a")), Ok("a"));
    assert_eq!(of(&["a"]).sends_for(None), Ok("a"));
    assert!(matches!(of(&["a"]).sends_for(Some("b")), Err(AccessError::OtherTenant { .. })));
    assert!(matches!(of(&["a", "b"]).sends_for(None), Err(AccessError::WhichTenant { .. })));
    assert_eq!(of(&["a", "b"]).sends_for(Some("b")), Ok("b"));
    assert_eq!(of(&[]).sends_for(Some("a|b")), Err(AccessError::TenantName));
}

#[test]
fn a_query_covers_the_named_tenants_or_all_permitted_ones() {
    let asks =
        |identity: Identity, named| identity.asks_of(named).map(|asked| asked.unwrap_or_else(|| "all".to_owned()));
    assert_eq!(asks(of(&[]), None), Ok("all".to_owned()));
    assert_eq!(asks(of(&[]), Some("b|a|b")), Ok("a|b".to_owned()));
    assert_eq!(asks(of(&["a", "b"]), None), Ok("a|b".to_owned()));
    assert_eq!(asks(of(&["a", "b"]), Some("b")), Ok("b".to_owned()));
    assert!(matches!(asks(of(&["a", "b"]), Some("a|c")), Err(AccessError::OtherTenant { .. })));
    let long = "t".repeat(TENANT_BYTES_MAX + 1);
    for wrong in ["", "a|", "a/b", "..", &long] {
        assert_eq!(asks(of(&[]), Some(wrong)), Err(AccessError::TenantName), "{wrong}");
    }
    let many: Vec<String> = (0..=TENANTS_PER_QUERY_MAX).map(|number| number.to_string()).collect();
    assert!(matches!(asks(of(&[]), Some(&many.join("|"))), Err(AccessError::TooManyTenants { .. })));
}

#[test]
fn a_token_is_valid_until_it_expires() {
    let token = Token { name: "ci".to_owned(), grant: of(&["a"]).grant, created: 1, expires: Some(10) };
    let access = Access { tokens: [(TokenHash([7; 32]), token)].into(), ..Access::default() };
    assert_eq!(access.identify(&TokenHash([7; 32]), 9), Ok(Identity { expires: Some(10), ..of(&["a"]) }));
    assert!(matches!(access.identify(&TokenHash([7; 32]), 10), Err(AccessError::Expired { .. })));
    assert_eq!(access.identify(&TokenHash([8; 32]), 9), Err(AccessError::Unknown));
    assert!(!format!("{access:?}").contains("0707070707"));
}

#[test]
fn no_principal_can_write_to_the_audit_log() {
    let refused = |identity: Identity, named| matches!(identity.sends_for(named), Err(AccessError::WritesAudit { .. }));
    assert!(refused(Identity::anybody(), Some(AUDIT_TENANT)));
    assert!(refused(of(&[AUDIT_TENANT]), None) && refused(of(&["a", AUDIT_TENANT]), Some(AUDIT_TENANT)));
    assert_eq!(of(&["a", AUDIT_TENANT]).sends_for(None), Ok("a"));
}

#[test]
fn the_audit_log_is_queried_only_by_name_and_by_an_operator_or_a_token_bound_to_it() {
    let operator = |tenants| {
        let mut identity = of(tenants);
        identity.grant.roles.insert(Role::Operate);
        identity
    };
    let found = |tenants: &str| Ok(Some(tenants.to_owned()));
    assert!(matches!(of(&[]).asks_of(Some("a|audit")), Err(AccessError::ReadsAudit { .. })));
    assert!(matches!(operator(&["a"]).asks_of(Some("audit")), Err(AccessError::OtherTenant { .. })));
    assert_eq!(operator(&[]).asks_of(Some("a|audit")), found("a|audit"));
    assert_eq!(of(&["a", "audit"]).asks_of(Some("audit")), found("audit"));
    assert_eq!(of(&["a", "audit"]).asks_of(None), found("a"));
    assert_eq!(of(&["audit"]).asks_of(None), found("audit"));
}

#[test]
fn a_token_is_not_accepted_as_a_tenant_name() {
    let token = format!("{TOKEN_PREFIX}{}", "7".repeat(64));
    assert_eq!(of(&[]).sends_for(Some(&token)), Err(AccessError::TenantName));
    assert_eq!(of(&["a"]).asks_of(Some(&token)), Err(AccessError::TenantName));
}
