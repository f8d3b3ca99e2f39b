//! What the evaluator knows only in memory: the health of each rule and the latest values of its alerts. Other nodes ask for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use millpond_core::rules::alerts::{Alert, fingerprint};
use millpond_core::rules::stored::tenant_prefix;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::AlertsHandle;
use crate::peers::call::PeerRequest;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RuleStatus {
    /// The time and duration of the last attempt.
    pub(super) last: Option<(i64, Duration)>,
    pub(super) error: Option<String>,
    /// By the fingerprint of the alert's labels.
    pub(super) values: BTreeMap<u64, f64>,
    /// Why the last request to a receiver failed.
    pub(super) receiver_errors: BTreeMap<String, String>,
    /// The time until which the rule waits for senders after an outage.
    pub(super) waits_until: Option<i64>,
    #[serde(skip)]
    pub(super) last_began: Option<Instant>,
    #[serde(skip)]
    pub(super) failing_since: Option<Instant>,
    /// Whether the stored state says that the rule keeps failing, once that is known.
    #[serde(skip)]
    pub(super) is_failure_reported: Option<bool>,
    /// The time through which a metric rule is evaluated, and its next evaluation.
    pub(super) progress: Option<(i64, i64)>,
    /// Set once this evaluator has found out where a metric rule goes on.
    #[serde(skip)]
    pub(super) has_resumed: bool,
    #[serde(skip)]
    pub(super) counts: StateCounts,
}

/// The sizes of a rule's stored state, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StateCounts {
    pub(super) pending: u64,
    pub(super) firing: u64,
    pub(super) waiting: u64,
}

impl RuleStatus {
    /// Replaces the stored value of an alert with the latest.
    pub(super) fn refresh(&self, alert: &mut Alert) {
        alert.value = self.values.get(&fingerprint(&alert.labels)).copied().unwrap_or(alert.value);
    }
}

/// By rule id.
pub(super) type RuleStatuses = BTreeMap<String, RuleStatus>;

/// `None` unless this node evaluates rules.
#[derive(Debug, Default)]
pub(super) struct StatusBoard(Mutex<Option<RuleStatuses>>);

impl StatusBoard {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<RuleStatuses>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads or changes a rule's status. A task that outlives its term changes nothing.
    pub(super) fn with<T>(&self, id: &str, access: impl FnOnce(&mut RuleStatus) -> T) -> T {
        match self.lock().as_mut() {
            Some(statuses) => access(statuses.entry(id.to_owned()).or_default()),
            None => access(&mut RuleStatus::default()),
        }
    }

    fn of_tenants(&self, tenants: Option<&BTreeSet<String>>) -> RuleStatuses {
        let prefixes: Option<Vec<_>> =
            tenants.map(|tenants| tenants.iter().map(|tenant| tenant_prefix(tenant)).collect());
        let is_wanted =
            |id: &str| prefixes.as_ref().is_none_or(|prefixes| prefixes.iter().any(|prefix| id.starts_with(prefix)));
        self.lock()
            .iter()
            .flatten()
            .filter(|(id, _)| is_wanted(id))
            .map(|(id, status)| (id.clone(), status.clone()))
            .collect()
    }
}

impl AlertsHandle {
    /// Asks the evaluator for the status of these tenants' rules.
    pub(super) async fn fetch_statuses(&self, tenants: Option<&BTreeSet<String>>) -> Result<RuleStatuses, String> {
        let leader = self.context.state.shards().leader(ShardId::METADATA).ok_or("the metadata group has no leader")?;
        self.context.ask(leader, self, GetRuleStatuses(tenants.cloned())).await.map_err(|error| error.to_string())
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct GetRuleStatuses(Option<BTreeSet<String>>);

impl PeerRequest for GetRuleStatuses {
    const METHOD: RpcMethod = RpcMethod::Alerts;
    const DEADLINE: Duration = limits::RULE_REPORT_DEADLINE;
    type Server = AlertsHandle;
    type Response = RuleStatuses;

    async fn respond(self, alerts: &AlertsHandle) -> Result<Self::Response, String> {
        Ok(alerts.statuses.of_tenants(self.0.as_ref()))
    }
}
