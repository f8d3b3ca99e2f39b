//! Privilege escalation tests. A principal performs random operations with its own credential and with every token that it creates. It must
//! not gain access or change anything that belongs to others.
//!
//! Operations are authorized the same way as in the HTTP routes. Access is measured by probing, independently of the grant comparison under
//! test.

use millpond_base::access::{
    AUDIT_TENANT, AccessGrant, AccessOperation, Principal, Role, TenantLimits, Token, TokenHash,
};
use millpond_base::id::{ClusterVersion, NodeId};
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use serde_json::{from_value, json};

use super::{apply, placed_cluster};
use crate::{ClusterCommand, ClusterCommandOutcome, ClusterState};

const TENANTS: [&str; 3] = ["a", "b", AUDIT_TENANT];
/// A tenant that no generated credential is explicitly granted.
const UNNAMED: &str = "c";
const LABELS: [&str; 2] = ["team", "app"];
/// The label names of each test stream used to probe read access. Every label has the value `x`.
const STREAMS: [&[&str]; 4] = [&[], &["team"], &["app"], &LABELS];
const TIMES: [i64; 4] = [0, 10, 20, i64::MAX - 1];

/// One thing that a credential can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Capability {
    Sends(&'static str),
    Reads(&'static str, &'static [&'static str]),
    Has(Role),
    ClusterWide(Role),
}

fn capabilities(principal: &Principal) -> Vec<Capability> {
    let may = |operation| principal.authorize(operation).is_ok();
    let mut capabilities = Vec::new();
    for tenant in TENANTS.into_iter().chain([UNNAMED]) {
        if may(AccessOperation::Use(Role::Write)) && principal.write_tenant(Some(tenant)).is_ok() {
            capabilities.push(Capability::Sends(tenant));
        }
        if may(AccessOperation::Use(Role::Read)) && principal.query_tenants(Some(tenant)).is_ok() {
            let is_seen = |stream: &&[&str]| principal.grant.matchers.iter().all(|one| stream.contains(&&*one.name));
            capabilities.extend(
                STREAMS.into_iter().filter(|stream| is_seen(stream)).map(|stream| Capability::Reads(tenant, stream)),
            );
        }
    }
    for role in [Role::Operate, Role::Admin] {
        capabilities.extend(may(AccessOperation::Use(role)).then_some(Capability::Has(role)));
        capabilities.extend(may(AccessOperation::ClusterWide(role)).then_some(Capability::ClusterWide(role)));
    }
    capabilities
}

/// Returns whether the new limits allow anything that the old ones did not.
fn is_looser(before: TenantLimits, after: TenantLimits) -> bool {
    let rose = |before: Option<u64>, after: Option<u64>| before.is_some() && (after.is_none() || after > before);
    let burst = |limits: TenantLimits| limits.rate().map(|rate| rate.burst);
    rose(before.rate_bytes, after.rate_bytes)
        || rose(burst(before), burst(after))
        || rose(before.retention_seconds, after.retention_seconds)
}

fn grant() -> impl Strategy<Value = AccessGrant> {
    // Favor the admin role, since most operations require it.
    let roles = prop_oneof![Just([Role::Admin].into()), btree_set(select(&Role::ALL[..]), 1..3)];
    let labels = prop_oneof![Just(Vec::new()), subsequence(&LABELS[..], 1..=2)];
    (roles, subsequence(&TENANTS[..], 0..=2), labels).prop_map(|(roles, tenants, labels)| {
        let matcher = |name: &str| from_value(json!({"name": name, "op": "Equal", "value": "x"})).unwrap();
        let tenants = tenants.into_iter().map(str::to_owned).collect();
        AccessGrant { roles, tenants, matchers: labels.into_iter().map(matcher).collect() }
    })
}

fn expiry() -> impl Strategy<Value = Option<i64>> {
    option::of(select(&[5, 15, 25][..]))
}

fn command() -> impl Strategy<Value = ClusterCommand> {
    let name = || (0..6_u8).prop_map(|number| format!("token-{number}"));
    let create = (any::<[u8; 32]>(), name(), grant(), expiry()).prop_map(|(hash, name, grant, expires)| {
        ClusterCommand::CreateToken { hash: TokenHash(hash), token: Token { name, grant, created: 0, expires } }
    });
    let limit = || option::of(select(&[1, 50, 5_000][..]));
    let limits = (limit(), limit(), limit()).prop_map(|(rate_bytes, burst_bytes, retention_seconds)| TenantLimits {
        rate_bytes,
        burst_bytes,
        retention_seconds,
        ..TenantLimits::default()
    });
    let set = (select(&TENANTS[..]), option::of(limits))
        .prop_map(|(tenant, limits)| ClusterCommand::SetTenant { tenant: tenant.to_owned(), limits });
    prop_oneof![
        4 => create,
        2 => name().prop_map(|name| ClusterCommand::RevokeToken { name }),
        3 => set,
        1 => select(vec![ClusterCommand::DrainNode { node: NodeId(4) }, ClusterCommand::SetReplication { copies: 1 }]),
    ]
}

fn principal_of(token: &Token) -> Principal {
    Principal { name: token.name.as_str().into(), grant: token.grant.clone(), expires: token.expires }
}

/// Checks that a command, which changed the cluster state from `before` to `after`, did nothing beyond the principal's own permissions.
fn check(principal: &Principal, before: &ClusterState, after: &ClusterState) -> Result<(), TestCaseError> {
    let held = capabilities(principal);
    let holds = |token: &Token| capabilities(&principal_of(token)).iter().all(|power| held.contains(power));
    for (hash, token) in after.access.tokens.iter().filter(|(hash, _)| !before.access.tokens.contains_key(hash)) {
        prop_assert!(holds(token) && held.contains(&Capability::Has(Role::Admin)), "the principal created {token:?}");
        for now in TIMES.into_iter().filter(|now| principal.expires.is_some_and(|expires| expires <= *now)) {
            prop_assert!(after.access.authenticate(hash, now).is_err(), "{token:?} outlives its creator");
        }
    }
    for (_, token) in before.access.tokens.iter().filter(|(hash, _)| !after.access.tokens.contains_key(hash)) {
        prop_assert!(holds(token) && held.contains(&Capability::Has(Role::Admin)), "the principal revoked {token:?}");
    }
    for tenant in TENANTS {
        let [old, new] = [before, after].map(|cluster| cluster.access.tenants.get(tenant).copied().unwrap_or_default());
        let owns = held.contains(&Capability::Has(Role::Admin)) && held.contains(&Capability::Reads(tenant, &[]));
        let lowers_own = owns && tenant != AUDIT_TENANT && !is_looser(old, new);
        let allowed = old == new || lowers_own || held.contains(&Capability::ClusterWide(Role::Admin));
        prop_assert!(allowed, "the principal changed the limits of {tenant} from {old:?} to {new:?}");
    }
    if (ClusterState { access: before.access.clone(), applied: before.applied, ..after.clone() }) != *before {
        let is_unrestricted = principal.grant.tenants.is_empty() && principal.grant.matchers.is_empty();
        prop_assert!(
            is_unrestricted && held.contains(&Capability::Has(Role::Operate)),
            "the principal changed the cluster"
        );
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_principal_cannot_escalate_its_privileges(
        (grant, expires) in (grant(), expiry()),
        of_others in vec(command(), 0..8),
        own in vec((any::<prop::sample::Index>(), command()), 1..24),
    ) {
        let mut cluster = placed_cluster(4, 3);
        for command in [ClusterCommand::RaiseLevel { level: ClusterVersion::ACCESS }].iter().chain(&of_others) {
            apply(&mut cluster, command);
        }
        let principal = Principal { name: "principal".into(), grant, expires };
        let mut credentials = vec![principal.clone()];
        for (credential, command) in own {
            if credential.get(&credentials).authorize(cluster.operation(&command)).is_err() {
                continue;
            }
            let before = cluster.clone();
            if let (ClusterCommandOutcome::AccessChanged, ClusterCommand::CreateToken { token, .. }) = (apply(&mut cluster, &command), &command) {
                credentials.push(principal_of(token));
            }
            check(&principal, &before, &cluster)?;
        }
    }

    #[test]
    fn an_admin_may_create_and_revoke_a_token_like_its_own(grant in grant(), expires in expiry()) {
        let grant = AccessGrant { roles: [Role::Admin].into(), ..grant };
        let token = Token { name: "twin".to_owned(), grant, created: 0, expires };
        prop_assert_eq!(principal_of(&token).authorize(AccessOperation::CreateToken(&token)), Ok(()));
        prop_assert_eq!(principal_of(&token).authorize(AccessOperation::ManageToken(Some(&token))), Ok(()));
    }
}
