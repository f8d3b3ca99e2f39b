//! Tests of roles, tenant resolution and token authentication.

use super::*;
use crate::limits::{TENANT_BYTES_MAX, TENANTS_PER_QUERY_MAX};

fn reader_of(tenants: &[&str]) -> Principal {
    let tenants = tenants.iter().map(|tenant| (*tenant).to_owned()).collect();
    Principal {
        name: "ci".into(),
        grant: AccessGrant { roles: [Role::Read].into(), tenants, matchers: Vec::new() },
        expires: None,
    }
}

#[test]
fn an_admin_has_every_role_and_others_have_their_own() {
    let anybody = Principal::anonymous_admin();
    assert!(Role::ALL.into_iter().all(|role| anybody.has_role(role)));
    assert_eq!(Role::ALL.map(|role| reader_of(&[]).has_role(role)), [false, true, false, false, false, false]);
    let author = Principal::with_role("author", Role::Rules);
    assert_eq!(Role::ALL.map(|role| author.has_role(role)), [false, true, false, false, true, false]);
    assert_eq!(Role::ALL.map(|role| role.to_string().parse()), Role::ALL.map(Ok));
    assert!("root".parse::<Role>().unwrap_err().contains("expected write, read"));
}

#[test]
fn writes_go_to_the_named_tenant_or_the_principals_only_tenant() {
    assert_eq!(reader_of(&[]).write_tenant(None), Ok(SINGLE_TENANT));
    assert_eq!(reader_of(&[]).write_tenant(Some("a")), Ok("a"));
    assert_eq!(reader_of(&["a"]).write_tenant(None), Ok("a"));
    assert!(matches!(reader_of(&["a"]).write_tenant(Some("b")), Err(AccessError::OtherTenant { .. })));
    assert!(matches!(reader_of(&["a", "b"]).write_tenant(None), Err(AccessError::AmbiguousTenant { .. })));
    assert_eq!(reader_of(&["a", "b"]).write_tenant(Some("b")), Ok("b"));
    assert_eq!(reader_of(&[]).write_tenant(Some("a|b")), Err(AccessError::InvalidTenantName));
}

#[test]
fn a_query_covers_the_named_tenants_or_all_permitted_ones() {
    let asks = |principal: Principal, named| {
        principal.query_tenants(named).map(|request| request.unwrap_or_else(|| "all".to_owned()))
    };
    assert_eq!(asks(reader_of(&[]), None), Ok("all".to_owned()));
    assert_eq!(asks(reader_of(&[]), Some("b|a|b")), Ok("a|b".to_owned()));
    assert_eq!(asks(reader_of(&["a", "b"]), None), Ok("a|b".to_owned()));
    assert_eq!(asks(reader_of(&["a", "b"]), Some("b")), Ok("b".to_owned()));
    assert!(matches!(asks(reader_of(&["a", "b"]), Some("a|c")), Err(AccessError::OtherTenant { .. })));
    let long = "t".repeat(TENANT_BYTES_MAX + 1);
    for wrong in ["", "a|", "a/b", "..", &long] {
        assert_eq!(asks(reader_of(&[]), Some(wrong)), Err(AccessError::InvalidTenantName), "{wrong}");
    }
    let many: Vec<String> = (0..=TENANTS_PER_QUERY_MAX).map(|number| number.to_string()).collect();
    assert!(matches!(asks(reader_of(&[]), Some(&many.join("|"))), Err(AccessError::TooManyTenants { .. })));
}

#[test]
fn a_token_is_valid_until_it_expires() {
    let token = Token { name: "ci".to_owned(), grant: reader_of(&["a"]).grant, created: 1, expires: Some(10) };
    let access = TokensAndTenantLimits::from_iter([(TokenHash([7; 32]), token)]);
    assert_eq!(access.authenticate(&TokenHash([7; 32]), 9), Ok(Principal { expires: Some(10), ..reader_of(&["a"]) }));
    assert!(matches!(access.authenticate(&TokenHash([7; 32]), 10), Err(AccessError::Expired { .. })));
    assert_eq!(access.authenticate(&TokenHash([8; 32]), 9), Err(AccessError::UnknownToken));
    assert!(!format!("{access:?}").contains("0707070707"));
}

#[test]
fn no_principal_can_write_to_the_audit_log() {
    let refused =
        |principal: Principal, named| matches!(principal.write_tenant(named), Err(AccessError::WritesAudit { .. }));
    assert!(refused(Principal::anonymous_admin(), Some(AUDIT_TENANT)));
    assert!(refused(reader_of(&[AUDIT_TENANT]), None) && refused(reader_of(&["a", AUDIT_TENANT]), Some(AUDIT_TENANT)));
    assert_eq!(reader_of(&["a", AUDIT_TENANT]).write_tenant(None), Ok("a"));
}

#[test]
fn the_audit_log_is_queried_only_by_name_and_by_an_operator_or_a_token_bound_to_it() {
    let operator = |tenants| {
        let mut principal = reader_of(tenants);
        principal.grant.roles.insert(Role::Operate);
        principal
    };
    let found = |tenants: &str| Ok(Some(tenants.to_owned()));
    assert!(matches!(reader_of(&[]).query_tenants(Some("a|audit")), Err(AccessError::ReadsAudit { .. })));
    assert!(matches!(operator(&["a"]).query_tenants(Some("audit")), Err(AccessError::OtherTenant { .. })));
    assert_eq!(operator(&[]).query_tenants(Some("a|audit")), found("a|audit"));
    assert_eq!(reader_of(&["a", "audit"]).query_tenants(Some("audit")), found("audit"));
    assert_eq!(reader_of(&["a", "audit"]).query_tenants(None), found("a"));
    assert_eq!(reader_of(&["audit"]).query_tenants(None), found("audit"));
}

#[test]
fn a_token_is_not_accepted_as_a_tenant_name() {
    let token = format!("{TOKEN_PREFIX}{}", "7".repeat(64));
    assert_eq!(reader_of(&[]).write_tenant(Some(&token)), Err(AccessError::InvalidTenantName));
    assert_eq!(reader_of(&["a"]).query_tenants(Some(&token)), Err(AccessError::InvalidTenantName));
}
