//! Ingest rate limits of tenants. A limit applies to the whole cluster, so nodes exchange how much each of them has admitted.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_core::access::{RateLimit, TenantLimits, TenantRateLimiter};
use millpond_core::cluster::ClusterState;
use millpond_core::id::{BootId, NodeId};
use millpond_core::limits;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::cluster::ClusterView;

/// The bytes that each node has admitted for rate-limited tenants, as known to one node.
pub type UsageReport = Vec<TenantAdmittedBytes>;

/// The bytes that one node has admitted for one tenant since its process started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantAdmittedBytes {
    /// The XXH3 hash of the tenant's name.
    pub tenant: u64,
    pub node: NodeId,
    pub boot: BootId,
    pub bytes: u64,
}

/// The rate limiter for all tenants on this node.
#[derive(Debug)]
pub struct TenantRateLimiters {
    node: NodeId,
    cluster: ClusterView,
    started: Instant,
    state: Mutex<TenantRateLimitersState>,
}

#[derive(Debug, Default)]
struct TenantRateLimitersState {
    /// Each tenant's rate limiter and the time of its last write, by the hash of its name.
    allowances: BTreeMap<u64, (TenantRateLimiter, Duration)>,
    /// The last reported boot id of each node, which reveals that it has restarted.
    nodes: BTreeMap<NodeId, BootId>,
}

impl TenantRateLimitersState {
    fn allowance(&mut self, tenant: u64, now: Duration, rate: RateLimit) -> &mut (TenantRateLimiter, Duration) {
        self.allowances.entry(tenant).or_insert_with(|| (TenantRateLimiter::new(now, rate), now))
    }
}

/// Returns the rates of all rate-limited tenants, by the hash of the tenant's name.
fn rates(cluster: &ClusterState) -> BTreeMap<u64, RateLimit> {
    let limited = cluster.access().tenants().iter().filter_map(|(name, limits)| Some((name, limits.rate()?)));
    limited.map(|(name, rate)| (xxh3_64(name.as_bytes()), rate)).collect()
}

impl TenantRateLimiters {
    pub(super) fn new(node: NodeId, cluster: ClusterView) -> Self {
        Self { node, cluster, started: Instant::now(), state: Mutex::default() }
    }

    /// Returns the time since the rate limiter was created, and its locked state.
    fn lock(&self) -> (Duration, MutexGuard<'_, TenantRateLimitersState>) {
        (self.started.elapsed(), self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn limits(&self, tenant: &str) -> TenantLimits {
        self.cluster.current().access().tenants().get(tenant).copied().unwrap_or_default()
    }

    /// Checks whether a tenant may send now, without charging it. The error is how long it must wait.
    pub fn check_rate(&self, tenant: &str) -> Result<(), Duration> {
        let Some(rate) = self.limits(tenant).rate() else { return Ok(()) };
        let (now, mut state) = self.lock();
        state.allowance(xxh3_64(tenant.as_bytes()), now, rate).0.retry_after(now, rate).map_or(Ok(()), Err)
    }

    /// Charges `bytes` to a tenant's rate limit. The error is how long it must wait.
    pub fn admit(&self, tenant: &str, bytes: u64) -> Result<(), Duration> {
        let Some(rate) = self.limits(tenant).rate() else { return Ok(()) };
        let (now, mut state) = self.lock();
        let (allowance, last) = state.allowance(xxh3_64(tenant.as_bytes()), now, rate);
        *last = now;
        allowance.take(now, bytes, rate)
    }

    /// Returns the bytes admitted per tenant, to send to peers: this node's own since it started as `boot`, and those reported by others.
    /// If there are too many entries, the most recently active tenants are kept.
    pub fn usage(&self, boot: BootId) -> UsageReport {
        let (_, state) = self.lock();
        let mut tenants: Vec<_> = state.allowances.iter().collect();
        tenants.sort_by_key(|(_, (_, last))| std::cmp::Reverse(*last));
        let usage = tenants.into_iter().flat_map(|(tenant, (allowance, _))| {
            let own = (self.node, boot, allowance.admitted_bytes());
            let all = [own].into_iter().chain(allowance.peer_usage());
            all.map(|(node, boot, bytes)| TenantAdmittedBytes { tenant: *tenant, node, boot, bytes })
        });
        usage.filter(|used| used.bytes > 0).take(limits::USAGE_ENTRIES_MAX).collect()
    }

    /// Merges the bytes admitted per tenant that the peer `from` has reported.
    pub fn merge_usage(&self, from: (NodeId, BootId), usage: &UsageReport) {
        let rates = rates(&self.cluster.current());
        let (now, mut state) = self.lock();
        state.allowances.retain(|tenant, _| rates.contains_key(tenant));
        let before = state.nodes.clone();
        let reported = usage.iter().take(limits::USAGE_ENTRIES_MAX).filter(|used| used.node != self.node);
        for TenantAdmittedBytes { tenant, node, boot, bytes } in reported.copied() {
            let is_new = before.get(&node).is_none_or(|known| *known < boot);
            state.nodes.insert(node, boot);
            if let Some(rate) = rates.get(&tenant).filter(|_| !millpond_core::mutant!(UsageUnheard)) {
                state.allowance(tenant, now, *rate).0.record_peer_usage(now, node, (boot, bytes), is_new, *rate);
            }
        }
        state.nodes.insert(from.0, from.1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millpond_core::cluster::{ClusterCommand, cluster_id};
    use millpond_core::id::{ClusterVersion, DataDirId, RaftIndex, ReplicaId};

    use super::*;
    use crate::context::state::NodeState;
    use crate::runtime::supervision::tests::test_tree;

    fn node_state(limits: TenantLimits) -> NodeState {
        let node_state = NodeState::new(NodeId(1), 1, &test_tree(false));
        let stores = [(NodeId(1), DataDirId(1))].into();
        let member = millpond_core::cluster::ClusterMember::new(DataDirId(1), "a:1".to_owned(), String::new());
        let members = [(NodeId(1), member)].into();
        let form = ClusterCommand::Form { cluster: cluster_id(&stores), members, highest_replica: ReplicaId(1) };
        let set = ClusterCommand::SetTenant { tenant: "acme".to_owned(), limits: Some(limits) };
        let mut cluster = ClusterState::default();
        for (index, command) in (1..).zip([form, ClusterCommand::RaiseLevel { level: ClusterVersion::ACCESS }, set]) {
            cluster.apply(RaftIndex(index), &command.encode()).unwrap();
        }
        node_state.cluster().publish(Arc::new(cluster));
        node_state
    }

    #[tokio::test(start_paused = true)]
    async fn usage_on_all_nodes_counts_against_a_limited_tenant_only() {
        let node_state = node_state(TenantLimits { rate_bytes: Some(1_000), ..TenantLimits::default() });
        assert_eq!(
            (node_state.tenants().admit("acme", 3_000), node_state.tenants().admit("other", 1 << 40)),
            (Ok(()), Ok(()))
        );
        let acme = xxh3_64(b"acme");
        let used = |tenant, node, bytes| TenantAdmittedBytes { tenant, node: NodeId(node), boot: BootId(1), bytes };
        assert_eq!(node_state.tenants().usage(BootId(1)), [used(acme, 1, 3_000)]);
        node_state.tenants().merge_usage((NodeId(2), BootId(1)), &Vec::new());
        node_state.tenants().merge_usage((NodeId(3), BootId(1)), &Vec::new());
        // Node 2 also reports the usage of node 3, and echoes this node's own.
        node_state.tenants().merge_usage(
            (NodeId(2), BootId(1)),
            &vec![used(acme, 2, 6_000), used(acme, 3, 2_000), used(acme, 1, 3_000)],
        );
        assert_eq!(node_state.tenants().usage(BootId(1)).len(), 3);
        let wait = node_state.tenants().check_rate("acme").unwrap_err();
        assert!((1_000..=1_001).contains(&wait.as_millis()), "{wait:?}");
        tokio::time::advance(wait).await;
        assert_eq!(node_state.tenants().check_rate("acme"), Ok(()));
        assert!(node_state.tenants().admit("acme", 500).is_err());
    }
}
