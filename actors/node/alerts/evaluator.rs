//! `alerts/evaluator`: while its node leads the metadata group, keeps one task running for each piece of work in the catalogue.
//!
//! There is a task for the metric rules of each group, for each match rule, for each destination that a rule must notify, for each receiver
//! of a tenant's samples, and for each deleted rule that still has a state. All stop when the leadership ends. A panic in any of them
//! restarts the actor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_core::cluster::Catalogue;
use millpond_core::consensus::RaftRole;
use millpond_core::id::{RaftIndex, ShardId};
use millpond_core::rules::message::ReceiverKind;
use millpond_core::rules::rule::{Rule, RuleIdentity};
use millpond_core::rules::state::{Destination, Evaluated, RuleState};
use millpond_core::rules::stored::{Checkpoint, Heartbeat, StoredGroup};
use millpond_core::{limits, mutant};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::match_rules::{self, ShardEnds};
use super::remote_write::SampleSenders;
use super::status::{RuleStatuses, StateCounts};
use super::table::{CompiledGroup, RuleTable};
use super::term::Term;
use super::{AlertsHandle, RetryPause, RuleFailure, SUPERVISOR, delivery, metric_rules, outages};
use crate::runtime::supervision::{AbortOnDrop, ChildSpec, NoMessage, SelfRef};

pub(super) fn spec(alerts: &AlertsHandle) -> ChildSpec {
    let address = alerts.context.tree.register(&format!("{SUPERVISOR}/evaluator"), Some(SUPERVISOR));
    let alerts = alerts.clone();
    ChildSpec::task(&address, alerts.context.env.knobs.isolated, move |myself| {
        follow_leadership(alerts.clone(), myself)
    })
}

async fn follow_leadership(alerts: AlertsHandle, myself: SelfRef<NoMessage>) {
    let state = &alerts.context.state;
    let mut metadata = state.shards().watch(ShardId::METADATA).expect("every node has the metadata group").subscribe();
    // Waiting cannot fail, because the node's state owns the senders.
    drop(
        state
            .cluster()
            .subscribe()
            .wait_for(|cluster| cluster.catalogue().version::<StoredGroup>() > RaftIndex(0))
            .await,
    );
    let watching = alerts.clone();
    let _outages = myself.spawn_task(async move { watching.watch_outages().await });
    loop {
        drop(metadata.wait_for(|status| status.report.role == RaftRole::Leader).await);
        let deposed = async { drop(metadata.wait_for(|status| status.report.role != RaftRole::Leader).await) };
        tokio::select! {
            biased;
            () = deposed => {}
            failure = lead(&alerts, &myself) => {
                tracing::error!(name: "evaluator_failed", %failure, "cannot evaluate rules; will retry");
                sleep(limits::RULE_RETRY.1).await;
            }
        }
    }
}

/// Evaluates until it is dropped or cannot read the catalogue.
async fn lead(alerts: &AlertsHandle, myself: &SelfRef<NoMessage>) -> RuleFailure {
    alerts.context.state.freshness().catch_up().await;
    let (mut cluster, mut config) = (alerts.context.state.cluster().subscribe(), alerts.context.config.subscribe());
    let checkpoint = Checkpoint::stored(cluster.borrow().catalogue(), Checkpoint::NAME);
    let checkpoint = match checkpoint {
        Ok(checkpoint) => checkpoint,
        Err(error) => return error.into(),
    };
    let heartbeat = cluster.borrow().catalogue().get::<Heartbeat>(Checkpoint::NAME).ok().flatten();
    let heartbeat = heartbeat.map(|stored| stored.value).filter(|it| !alerts.is_from_wrong_clock(it.at));
    let term = Arc::new(Term::new(alerts.clone(), checkpoint, heartbeat.unwrap_or_default()));
    let _heartbeats = myself.spawn_task(outages::store_heartbeats(Arc::clone(&term)));
    let _forgetting = myself.spawn_task(forget_removed_rules(Arc::clone(&term)));
    tracing::info!(name: "evaluator_started", "this node evaluates the rules");
    if mutant!(PendingAlertForgotten) {
        forget_pending(&term).await;
    }
    let mut tasks = Tasks::new(term, myself);
    loop {
        let catalogue = cluster.borrow_and_update().catalogue().clone();
        if let Err(failure) = tasks.reconcile(&catalogue).await {
            return failure;
        }
        tokio::select! {
            biased;
            _ = config.changed() => {
                tasks.state_versions.clear();
                tasks.listed_version = None;
            }
            _ = cluster.changed() => {}
        }
    }
}

async fn forget_pending(term: &Term) {
    for state in term.catalogue().all::<RuleState>().into_iter().flatten().map(|stored| stored.value) {
        let alerts: Vec<_> = state.alerts.iter().filter(|alert| alert.fired_at.is_some()).cloned().collect();
        if alerts.len() < state.alerts.len() {
            let evaluated = Evaluated { at: state.evaluated_at, alerts, ..Evaluated::default() };
            drop(term.record(&state.rule, state.generation, evaluated).await);
        }
    }
}

/// The tasks that serve one rule's stored state.
#[derive(Default)]
struct StateTasks {
    deliveries: BTreeMap<Destination, (Arc<Notify>, AbortOnDrop)>,
    retirement: Option<AbortOnDrop>,
    reminder: Option<AbortOnDrop>,
    /// Set for a recording rule.
    recorder: Option<RuleIdentity>,
}

struct Tasks {
    term: Arc<Term>,
    myself: SelfRef<NoMessage>,
    table: Arc<RuleTable>,
    groups: BTreeMap<String, Vec<AbortOnDrop>>,
    samples: Arc<SampleSenders>,
    ends: watch::Sender<ShardEnds>,
    /// Runs while there is a match rule.
    poller: Option<AbortOnDrop>,
    /// The version of all states when they were last listed with this configuration.
    listed_version: Option<RaftIndex>,
    /// The version of each state when its tasks were last checked.
    state_versions: BTreeMap<String, RaftIndex>,
    states: BTreeMap<String, StateTasks>,
    /// Asks for a checkpoint at once.
    rules_changed: Arc<Notify>,
    _checkpoints: AbortOnDrop,
}

impl Drop for Tasks {
    fn drop(&mut self) {
        *self.term.alerts.statuses.lock() = None;
    }
}

impl Tasks {
    fn new(term: Arc<Term>, myself: &SelfRef<NoMessage>) -> Self {
        *term.alerts.statuses.lock() = Some(RuleStatuses::new());
        let (table, groups, samples, ends, state_versions, states, rules_changed) = Default::default();
        let _checkpoints =
            myself.spawn_task(store_checkpoints(Arc::clone(&term), Arc::clone(&samples), Arc::clone(&rules_changed)));
        Self {
            term,
            myself: myself.clone(),
            table,
            groups,
            samples,
            ends,
            poller: None,
            listed_version: None,
            state_versions,
            states,
            rules_changed,
            _checkpoints,
        }
    }

    async fn reconcile(&mut self, catalogue: &Catalogue) -> Result<(), RuleFailure> {
        let table = self.term.alerts.table(catalogue).await?;
        let are_rules_changed = table.version != self.table.version;
        let is_edit = are_rules_changed && self.table.version > RaftIndex(0);
        if are_rules_changed {
            self.reconcile_groups(table, is_edit);
        }
        let listed_version = self.listed_version.replace(catalogue.version::<RuleState>());
        if !are_rules_changed && listed_version == self.listed_version {
            return Ok(());
        }
        let (mut listed, is_fresh, mut retired) = (0, listed_version.is_none(), Vec::new());
        for (id, version, _) in catalogue.list::<RuleState>("") {
            listed += 1;
            if self.state_versions.get(id) != Some(&version) {
                self.state_versions.insert(id.to_owned(), version);
                let state = catalogue.get::<RuleState>(id)?.expect("the catalogue has listed it").value;
                retired.extend(self.reconcile_state(&state).then_some(state.rule));
            }
        }
        let has_fewer = listed < self.states.len();
        if are_rules_changed || has_fewer {
            self.states.retain(|id, _| catalogue.version_of::<RuleState>(id) > RaftIndex(0));
            self.state_versions.retain(|id, _| self.states.contains_key(id));
            if let Some(statuses) = self.term.alerts.statuses.lock().as_mut() {
                statuses.retain(|id, _| self.table.rules.contains_key(id) || self.states.contains_key(id));
            }
        }
        if are_rules_changed || has_fewer || is_fresh || !retired.is_empty() {
            let recorders = self.states.values().filter_map(|tasks| tasks.recorder.as_ref());
            let deleted = recorders.filter(|rule| !self.table.rules.contains_key(&rule.id));
            self.samples.reconcile((&self.term, &self.myself), self.table.rules.values(), deleted);
        }
        // These wait for the senders, which must exist first.
        for rule in retired {
            let tasks = self.states.entry(rule.id.clone()).or_default();
            tasks.retirement =
                Some(self.myself.spawn_task(retire(Arc::clone(&self.term), Arc::clone(&self.samples), rule)));
        }
        if is_edit {
            self.rules_changed.notify_one();
        }
        Ok(())
    }

    /// Unless it `is_edit`, this is the first table of the term.
    fn reconcile_groups(&mut self, table: Arc<RuleTable>, is_edit: bool) {
        let old = std::mem::replace(&mut self.table, Arc::clone(&table));
        let differs = |group: &CompiledGroup, other: Option<&Arc<CompiledGroup>>| {
            other.is_none_or(|other| other.version != group.version || other.error != group.error)
        };
        for (name, group) in old.groups.iter().filter(|(name, group)| differs(group, table.groups.get(*name))) {
            self.groups.remove(name);
            for rule in group.rules.iter() {
                self.state_versions.remove(&rule.identity.id);
                metric_rules::stop(&self.term, rule, &table);
            }
        }
        self.state_versions.retain(|id, _| !old.suspended.contains(id));
        for (name, group) in table.groups.iter().filter(|(name, group)| differs(group, old.groups.get(*name))) {
            let (matching, metric): (Vec<_>, Vec<_>) =
                group.rules.iter().cloned().partition(|rule| rule.is_match_rule());
            let run_match =
                |rule| self.myself.spawn_task(match_rules::run(Arc::clone(&self.term), rule, self.ends.subscribe()));
            let mut tasks: Vec<_> = matching.into_iter().map(run_match).collect();
            if !metric.is_empty() {
                metric.iter().for_each(|rule| metric_rules::start(&self.term, rule));
                tasks.push(self.myself.spawn_task(metric_rules::run(Arc::clone(&self.term), metric, is_edit)));
            }
            self.groups.insert(name.clone(), tasks);
        }
        let poll = || self.myself.spawn_task(match_rules::poll_ends(self.term.alerts.clone(), self.ends.clone()));
        let poller = self.poller.take();
        self.poller = table.rules.values().any(|rule| rule.is_match_rule()).then(|| poller.unwrap_or_else(poll));
    }

    /// Returns true if the state is that of a deleted rule.
    fn reconcile_state(&mut self, state: &RuleState) -> bool {
        let (term, id) = (&self.term, &state.rule.id);
        // The table is at least as new as the state, and ids are never reused, so a missing rule was deleted.
        let rule = self.table.rules.get(id);
        let mut wanted: BTreeSet<_> =
            state.outbox.iter().flat_map(|notification| notification.owed.iter().cloned()).collect();
        let (firing, config) = (state.firing().count() as u64, term.alerts.context.config());
        let tasks = self.states.entry(id.clone()).or_default();
        if let Some(rule) = rule.filter(|_| firing > 0) {
            let (settings, tenant) = (&config.cluster.alerts, &rule.identity.tenant);
            let selected = settings.selected(tenant, &rule.identity.receivers);
            let names = settings.receivers_of(tenant).filter(|receiver| receiver.kind == ReceiverKind::Alertmanager);
            let names = names.map(|receiver| receiver.name.as_str()).filter(|name| selected.contains(name));
            wanted.extend(names.map(|name| Destination::Receiver(name.to_owned())));
            let is_silenced = rule.identity.silence.is_some_and(|silence| silence.covers(term.alerts.now()));
            let remind = || self.myself.spawn_task(remind(Arc::clone(term), Arc::clone(rule)));
            // A failure is newer than the last evaluation, whose time a reminder has.
            let is_due = state.has_new_receiver(&selected) && state.notified_at <= state.evaluated_at;
            tasks.reminder = (is_due && !is_silenced).then(remind);
        }
        tasks.deliveries.retain(|destination, _| wanted.contains(destination));
        for destination in wanted {
            let start = |destination: &Destination| {
                let changed = Arc::new(Notify::new());
                (
                    Arc::clone(&changed),
                    self.myself.spawn_task(delivery::run(Arc::clone(term), id.clone(), destination.clone(), changed)),
                )
            };
            tasks.deliveries.entry(destination).or_insert_with_key(start).0.notify_one();
        }
        tasks.recorder = state.rule.is_recording.then(|| state.rule.clone());
        let pending = state.alerts.iter().filter(|alert| alert.fired_at.is_none()).count() as u64;
        term.alerts
            .statuses
            .with(id, |status| status.counts = StateCounts { pending, firing, waiting: state.outbox.len() as u64 });
        rule.is_none() && !self.table.suspended.contains(id)
    }
}

/// Tells a new receiver of the firing alerts without waiting for the next evaluation, which does so if this fails.
async fn remind(term: Arc<Term>, rule: Arc<Rule>) {
    let (rule, config) = (&rule.identity, term.alerts.context.config());
    let _slot = term.evaluation_slots.acquire(&rule.tenant).await;
    let is_due =
        |state: &RuleState| state.has_new_receiver(&config.cluster.alerts.selected(&rule.tenant, &rule.receivers));
    if let Some(RuleState { generation, evaluated_at: at, alerts, offsets, .. }) = term.state(rule).ok().filter(is_due)
    {
        drop(term.record(rule, generation, Evaluated { at, alerts, offsets, ..Evaluated::default() }).await);
    }
}

/// Takes the next step for a deleted rule: notifies of its last matches, hands its alerts over or resolves them, or removes its state once
/// everything is delivered.
async fn retire(term: Arc<Term>, samples: Arc<SampleSenders>, rule: RuleIdentity) {
    if match_rules::finish(&term, &rule).await {
        return;
    }
    let is_moved = term.hand_over(&rule).await.unwrap_or(false);
    // A client that moves a rule may remove it first.
    if !is_moved && term.state(&rule).is_ok_and(|state| state.is_active()) {
        sleep(limits::RULE_HANDOVER_WAIT).await;
    }
    let step = async || match term.stored_state(&rule.id)? {
        Some(stored) if !stored.value.alerts.is_empty() => {
            let state = stored.value;
            if state.is_active() && term.hand_over(&rule).await? {
                return Ok(());
            }
            term.record(&state.rule, state.generation, state.ended(term.alerts.now())).await
        }
        Some(stored) if stored.value.outbox.is_empty() => {
            if rule.is_recording {
                samples.drain(&term, &rule).await;
            }
            term.commit::<RuleState>(&rule.id, stored.version, stored.remove()).await
        }
        Some(_) | None => Ok(()),
    };
    let mut pause = RetryPause::default();
    while step().await.is_err() {
        sleep(pause.next()).await;
    }
}

/// Stores how far the metric rules are evaluated and their samples sent, so that the next evaluator knows what was missed. It repeats the
/// rest with the rules of its own time, so a change of those needs a checkpoint at once.
async fn store_checkpoints(term: Arc<Term>, samples: Arc<SampleSenders>, rules_changed: Arc<Notify>) {
    loop {
        let _ = timeout(limits::RULE_CHECKPOINT_EVERY, rules_changed.notified()).await;
        let times = [metric_rules::checkpoint(&term), samples.sent_through(None)];
        for (name, through) in [Checkpoint::NAME, Checkpoint::OF_REMOTE_WRITE].into_iter().zip(times) {
            let Some(through) = through else { continue };
            let catalogue = term.catalogue();
            // A new rule may be behind the last checkpoint, and a wrong clock may have been far ahead.
            if catalogue.get::<Checkpoint>(name).is_ok_and(|it| it.is_some_and(|it| it.value.through == through)) {
                continue;
            }
            let (version, command) =
                (catalogue.version_of::<Checkpoint>(name), catalogue.put(name, &Checkpoint { through }));
            // After a failure, the next evaluator only repeats more.
            drop(term.commit::<Checkpoint>(name, version, command).await);
        }
    }
}

async fn forget_removed_rules(term: Arc<Term>) {
    loop {
        sleep(limits::RULE_MOVE_WITHIN).await;
        // What remains after a failure has no effect, and goes in the next round.
        drop(term.alerts.forget_removed(&term.catalogue()).await);
    }
}
