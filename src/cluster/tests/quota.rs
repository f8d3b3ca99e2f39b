//! Tests of quotas.

use millpond_base::access::{AccessGrant, Quota, Role, TenantLimits, Token, TokenHash};
use millpond_base::id::{ClusterVersion, RaftIndex};
use millpond_base::limits;

use super::{apply, placed_cluster};
use crate::{ClusterCommand, ClusterCommandError, ClusterCommandOutcome, ClusterState, QuotaKind};

const BYTES: usize = 128 << 10;

fn upgraded() -> ClusterState {
    let mut cluster = placed_cluster(3, 3);
    apply(&mut cluster, &ClusterCommand::RaiseLevel { level: ClusterVersion::RECOVERY });
    cluster
}

fn feed(tenant: &str, number: usize, expects: RaftIndex, bytes: usize) -> ClusterCommand {
    let (kind, name) = (QuotaKind::Feed.as_str().to_owned(), format!("{tenant}/{number}"));
    ClusterCommand::PutObject { kind, name, expects, value: Some(vec![0; bytes].into()) }
}

fn refusal(cluster: &mut ClusterState, tenant: &str, command: ClusterCommand) -> Option<ClusterCommandError> {
    let command = cluster.within_quota([tenant.to_owned()], command);
    if let ClusterCommandOutcome::Refused { why } = apply(cluster, &command) { Some(why) } else { None }
}

/// Stores feeds until one is refused.
fn fill(cluster: &mut ClusterState, tenant: &str, bytes: usize) -> ClusterCommandError {
    (0..).find_map(|number| refusal(cluster, tenant, feed(tenant, number, RaftIndex(0), bytes))).unwrap()
}

fn set_quota(cluster: &mut ClusterState, tenant: &str, quota: Quota) {
    let limits = Some(TenantLimits { quota, ..TenantLimits::default() });
    let command = ClusterCommand::SetTenant { tenant: tenant.to_owned(), limits };
    assert_eq!(command.min_cluster_version(), ClusterVersion::RECOVERY);
    assert_eq!(apply(cluster, &command), ClusterCommandOutcome::AccessChanged);
}

#[test]
fn tenants_that_fill_their_quotas_leave_a_reserve_for_small_ones() {
    let mut cluster = upgraded();
    assert!(matches!(fill(&mut cluster, "large", BYTES), ClusterCommandError::OverQuota { .. }));
    let used = cluster.usage(QuotaKind::Feed).of("large").bytes as usize;
    assert!((limits::QUOTA_BYTES - BYTES..=limits::QUOTA_BYTES).contains(&used), "{used}");
    assert!(matches!(fill(&mut cluster, "second", BYTES), ClusterCommandError::OnlyReserveLeft { .. }));
    for small in 0..10 {
        let small = format!("small-{small}");
        fill(&mut cluster, &small, 4 << 10);
        assert!(cluster.usage(QuotaKind::Feed).of(&small).objects >= 15, "{small}");
    }
}

#[test]
fn an_object_above_its_quota_stays_and_may_shrink_but_not_grow() {
    let mut cluster = upgraded();
    assert_eq!(refusal(&mut cluster, "acme", feed("acme", 0, RaftIndex(0), 900)), None);
    let version = cluster.applied();
    set_quota(&mut cluster, "acme", Quota { objects: None, bytes: Some(100) });
    assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
    assert!(refusal(&mut cluster, "acme", feed("acme", 0, version, 901)).is_some());
    assert_eq!(refusal(&mut cluster, "acme", feed("acme", 0, version, 800)), None);
    let restored = apply(&mut cluster, &feed("acme", 1, RaftIndex(0), 900));
    assert_eq!(restored, ClusterCommandOutcome::CatalogueChanged);
    assert_eq!(cluster.usage(QuotaKind::Feed).of("acme").objects, 2);
}

#[test]
fn a_token_counts_for_each_of_its_tenants_and_there_may_be_more_than_before() {
    let mut cluster = upgraded();
    set_quota(&mut cluster, "b", Quota { objects: Some(1), bytes: None });
    let mut create = |number: usize, tenants: &[&str]| {
        let tenants = tenants.iter().map(|tenant| (*tenant).to_owned()).collect();
        let grant = AccessGrant { roles: [Role::Write].into(), tenants, matchers: Vec::new() };
        let mut hash = TokenHash([0; 32]);
        hash.0[..8].copy_from_slice(&(number as u64).to_le_bytes());
        let (tenants, name) = (grant.tenants.clone(), number.to_string());
        let command = ClusterCommand::CreateToken { hash, token: Token { name, grant, created: 0, expires: None } };
        let command = if tenants.is_empty() { command } else { cluster.within_quota(tenants, command) };
        apply(&mut cluster, &command) == ClusterCommandOutcome::AccessChanged
    };
    assert_eq!([create(0, &["a", "b"]), create(1, &["a", "b"]), create(2, &["a"])], [true, false, true]);
    assert!((3..limits::TOKENS_MAX + 10).all(|number| create(number, &[])));
}

#[test]
fn quotas_begin_with_cluster_version_eleven() {
    let command = feed("acme", 0, RaftIndex(0), 1);
    assert_eq!(placed_cluster(3, 3).within_quota(["acme".to_owned()], command.clone()), command);
    assert_eq!(upgraded().within_quota(["acme".to_owned()], command).min_cluster_version(), ClusterVersion::RECOVERY);
}
