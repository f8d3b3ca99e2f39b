//! What the evaluator's tasks share while its node leads the metadata group, and how they change a rule's state.
//!
//! Every change names the version that it replaces. If a deposed evaluator and its successor evaluate the same time, only one is stored, and
//! the other continues from that state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use millpond_core::cluster::{
    Catalogue, CatalogueValue, ClusterCommand, ClusterState, QuotaKind, UndecodableObject, Versioned,
};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::limits;
use millpond_core::rules::alerts::{Change, Transition};
use millpond_core::rules::message::ReceiverKind;
use millpond_core::rules::rule::RuleIdentity;
use millpond_core::rules::state::{Destination, Evaluated, RuleState, StateTooLarge};
use millpond_core::rules::stored::{self, Checkpoint, Heartbeat};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::budget::Budget;
use super::empty_ranges::EmptyRanges;
use super::gate::ReceiverGate;
use super::metrics::AlertMetrics;
use super::{AlertsHandle, RuleFailure};
use crate::metadata::catalogue::{CatalogueError, change_catalogue};
use crate::runtime::tenant_slots::TenantSlots;

/// A state that gains this many transitions takes milliseconds to change, as a large one does.
const MANY_TRANSITIONS: usize = 32;

/// Limits the concurrent queries of rules, in total and per tenant.
#[derive(Debug)]
pub(super) struct QuerySlots {
    all: Arc<Semaphore>,
    tenants: TenantSlots,
}

impl Default for QuerySlots {
    fn default() -> Self {
        Self {
            all: Arc::new(Semaphore::new(limits::RULE_QUERIES_MAX)),
            tenants: TenantSlots::new(limits::RULE_QUERIES_PER_TENANT_MAX),
        }
    }
}

impl QuerySlots {
    pub(super) async fn acquire(&self, tenant: &str) -> [OwnedSemaphorePermit; 2] {
        let own = self.tenants.acquire(tenant).await;
        [own, Arc::clone(&self.all).acquire_owned().await.expect("the semaphore is never closed")]
    }
}

#[derive(Debug)]
pub(super) struct Term {
    pub(super) alerts: AlertsHandle,
    /// The time through which earlier evaluators evaluated every metric rule.
    pub(super) checkpoint: Checkpoint,
    /// The last one of those evaluators.
    pub(super) heartbeat: Heartbeat,
    pub(super) metric_slots: QuerySlots,
    /// Separate, so that slow metric rules do not delay matches.
    pub(super) match_slots: QuerySlots,
    pub(super) empty_ranges: EmptyRanges,
    pub(super) evaluation_slots: TenantSlots,
    pub(super) history_slots: TenantSlots,
    /// A removed match rule is compiled only while it has one of these.
    pub(super) ending_slots: TenantSlots,
    pub(super) gates: Mutex<BTreeMap<String, Arc<ReceiverGate>>>,
    /// One slot per rule, which keeps its evaluation and its deliveries from invalidating each other's changes.
    locks: TenantSlots,
    matches: Budget,
}

impl Term {
    pub(super) fn new(alerts: AlertsHandle, checkpoint: Checkpoint, heartbeat: Heartbeat) -> Self {
        let (metric_slots, match_slots, gates) = Default::default();
        Self {
            alerts,
            checkpoint,
            heartbeat,
            metric_slots,
            match_slots,
            empty_ranges: EmptyRanges::default(),
            evaluation_slots: TenantSlots::new(limits::RULE_STATES_DECODED_MAX),
            history_slots: TenantSlots::new(limits::RULE_STATES_DECODED_MAX),
            ending_slots: TenantSlots::new(limits::RULE_QUERIES_PER_TENANT_MAX),
            gates,
            locks: TenantSlots::new(1),
            matches: Budget::default(),
        }
    }

    pub(super) fn catalogue(&self) -> Catalogue {
        self.alerts.context.state.cluster().current().catalogue().clone()
    }

    pub(super) fn metrics(&self) -> Arc<AlertMetrics> {
        self.alerts.context.metrics.of::<AlertMetrics>()
    }

    pub(super) fn stored_state(&self, id: &str) -> Result<Option<Versioned<RuleState>>, RuleFailure> {
        Ok(self.catalogue().get::<RuleState>(id)?)
    }

    pub(super) fn state(&self, rule: &RuleIdentity) -> Result<RuleState, RuleFailure> {
        Ok(state_in(&self.catalogue(), rule)?.value)
    }

    /// Waits for a match rule's turn to store `bytes` more. Every change decodes, encodes and replicates the whole state.
    ///
    /// Only match rules wait, because they then count more records in one notification. A metric rule would make up for every evaluation,
    /// and a delivery that waited would let the notifications pile up until they are dropped.
    pub(super) async fn pace(&self, rule: &RuleIdentity, bytes: usize) {
        self.matches.spend(&rule.tenant, stored_bytes(&self.catalogue(), &rule.id) + bytes).await;
    }

    /// Commits a change to an object, and waits until this node has applied it.
    pub(super) async fn commit<T: CatalogueValue>(
        &self,
        name: &str,
        old: RaftIndex,
        command: ClusterCommand,
    ) -> Result<(), RuleFailure> {
        let stored = match change_catalogue(&self.alerts.context, command).await {
            Ok(()) => true,
            Err(CatalogueError::Conflict(_)) => false,
            Err(error) => return Err(RuleFailure::Transient(format!("cannot store the rule's state: {error}"))),
        };
        let mut changes = self.alerts.context.state.cluster().subscribe();
        let applied = changes.wait_for(|cluster| cluster.catalogue().version_of::<T>(name) != old);
        let is_applied = timeout(limits::ACCESS_APPLIED_WITHIN, applied).await.is_ok();
        if stored && is_applied { Ok(()) } else { Err(superseded()) }
    }

    /// Stores an evaluation that started from `generation`, with its notification.
    pub(super) async fn record(
        &self,
        rule: &RuleIdentity,
        generation: u64,
        evaluated: Evaluated,
    ) -> Result<(), RuleFailure> {
        // An alert can always end, a match rule can always move on, and a rule can always say that it fails.
        let gains =
            |it: &Transition| !matches!(it.change, Change::Resolved | Change::Cancelled) && !it.alert.is_failure();
        let is_gaining = evaluated.transitions.iter().any(gains);
        let (config, own) = (self.alerts.context.config(), rule.clone());
        let grows_large = evaluated.transitions.len() >= MANY_TRANSITIONS;
        let record = move |cluster: &ClusterState, state: &mut RuleState| {
            if state.generation != generation {
                return Err(superseded());
            }
            let has_quotas = cluster.version() >= ClusterVersion::RECOVERY;
            let room = if state.outbox.is_empty() && has_quotas {
                usize::MAX
            } else {
                room(cluster, &own, is_gaining && !has_quotas)?
            };
            let (settings, tenant) = (&config.cluster.alerts, &own.tenant);
            let receivers = settings.selected(tenant, &own.receivers);
            // Alertmanager ends an alert that is no longer repeated.
            let needs_end =
                |name: &str| settings.receiver(tenant, name).is_some_and(|it| it.kind != ReceiverKind::Alertmanager);
            state.retain_receivers(|name| receivers.contains(&name) || needs_end(name));
            state.rule = own.clone();
            let dropped = state.record(evaluated, &receivers, room);
            let dropped = dropped.map_err(|error| RuleFailure::Permanent(error.to_string()))?;
            Ok(Vec::from_iter(dropped.into_iter().flat_map(|notification| notification.owed)))
        };
        for destination in self.change(rule, (is_gaining, grows_large), record).await? {
            self.dropped(rule, &destination, 1, "too many are waiting");
        }
        Ok(())
    }

    /// Records that a destination needs a rule's notifications through `sequence` no longer.
    pub(super) async fn acknowledge(
        &self,
        rule: &RuleIdentity,
        destination: &Destination,
        sequence: u64,
    ) -> Result<(), RuleFailure> {
        let destination = destination.clone();
        let acknowledge = move |_: &ClusterState, state: &mut RuleState| {
            state.acknowledge(&destination, sequence);
            Ok(())
        };
        if stored_bytes(&self.catalogue(), &rule.id) > 0 {
            self.change(rule, (false, false), acknowledge).await?;
        }
        Ok(())
    }

    /// See [`RuleState::pass_on`].
    pub(super) async fn pass_on(
        &self,
        rule: &RuleIdentity,
        from: &Destination,
        to: &[&str],
    ) -> Result<(), RuleFailure> {
        if !self.state(rule)?.pass_on(from, to) {
            return Ok(());
        }
        let (from, to) = (from.clone(), Vec::from_iter(to.iter().map(|&name| name.to_owned())));
        let pass_on = move |_: &ClusterState, state: &mut RuleState| {
            state.pass_on(&from, &Vec::from_iter(to.iter().map(String::as_str)));
            stored::fits(state).then_some(()).ok_or_else(|| RuleFailure::Transient(StateTooLarge.to_string()))
        };
        self.change(rule, (false, false), pass_on).await
    }

    /// Edits a rule's state and commits it, within its tenant's quota if it `is_gaining`. A large one is edited on the tenant's workers.
    async fn change<T: Send + 'static>(
        &self,
        rule: &RuleIdentity,
        (is_gaining, grows_large): (bool, bool),
        edit: impl FnOnce(&ClusterState, &mut RuleState) -> Result<T, RuleFailure> + Send + 'static,
    ) -> Result<T, RuleFailure> {
        let deletes = self.alerts.deletes_of(&rule.tenant).ok();
        let _lock = self.locks.acquire(&rule.id).await;
        let (cluster, own) = (self.alerts.context.state.cluster().current(), rule.clone());
        let is_large = grows_large || stored_bytes(cluster.catalogue(), &rule.id) >= limits::RULE_WORK_FREE_BYTES;
        let work = move || {
            let mut stored = state_in(cluster.catalogue(), &own)?;
            let outcome = edit(&cluster, &mut stored.value)?;
            let command = stored.replace(&stored.value);
            let command = if is_gaining { cluster.within_quota([own.tenant], command) } else { command };
            Ok::<_, RuleFailure>((stored.version, command, outcome))
        };
        let (version, command, outcome) = if is_large {
            // At a low priority, a busy host would hold up the tenant's other work behind this.
            let done = self.alerts.context.env.compute_for(&rule.tenant, work).await;
            // After the wait, the values of records that are deleted now might be stored too late for their erasure.
            let done = done.filter(|_| self.alerts.deletes_of(&rule.tenant).ok() == deletes);
            done.ok_or_else(|| RuleFailure::Transient("a change to the rule's state was interrupted".to_owned()))??
        } else {
            work()?
        };
        self.commit::<RuleState>(&rule.id, version, command).await.map(|()| outcome)
    }

    /// Counts and logs notifications that will never be delivered.
    pub(super) fn dropped(&self, rule: &RuleIdentity, destination: &Destination, count: u64, why: &str) {
        let receiver = destination_name(destination);
        self.metrics().notified(receiver, "dropped", count);
        tracing::warn!(name: "notification_dropped", tenant = rule.tenant, rule = rule.name, receiver, count, why, "dropped notifications");
    }
}

/// Returns the size beyond which a rule's state drops waiting notifications. They may fill half of the tenant's room, so that a receiver
/// that is down leaves the rest to new alerts. If `needs_room`, it fails when all is taken.
fn room(cluster: &ClusterState, rule: &RuleIdentity, needs_room: bool) -> Result<usize, RuleFailure> {
    let (usage, tenant) = (cluster.usage(QuotaKind::RuleState), &rule.tenant);
    let (used, max) = (usage.of(tenant).bytes, cluster.allowance(QuotaKind::RuleState, &usage, tenant).bytes);
    if needs_room && used > max {
        let why = "there is no room for more alerts; aggregate the rules with the most alerts";
        return Err(RuleFailure::Transient(why.to_owned()));
    }
    let own = stored_bytes(cluster.catalogue(), &rule.id);
    let room = usize::try_from((max / 2 + own as u64).saturating_sub(used)).unwrap_or(usize::MAX);
    Ok(room.max(limits::RULE_STATE_BYTES_KEPT))
}

pub(super) fn state_in(catalogue: &Catalogue, rule: &RuleIdentity) -> Result<Versioned<RuleState>, UndecodableObject> {
    let absent = || Versioned { name: rule.id.clone(), version: RaftIndex(0), value: RuleState::new(rule.clone()) };
    Ok(catalogue.get(&rule.id)?.unwrap_or_else(absent))
}

pub(super) fn stored_bytes(catalogue: &Catalogue, id: &str) -> usize {
    catalogue.list::<RuleState>(id).map(|(.., bytes)| bytes).sum()
}

/// Returns the name of a destination in metrics and logs. No receiver can have that of the history.
pub(super) fn destination_name(destination: &Destination) -> &str {
    match destination {
        Destination::History => "(history)",
        Destination::Receiver(name) => name,
    }
}

fn superseded() -> RuleFailure {
    RuleFailure::Transient("another evaluator has changed the rule's state".to_owned())
}
