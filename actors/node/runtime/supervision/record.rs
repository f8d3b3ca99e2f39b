//! The tree's record of one actor across incarnations: its state, restart count, last exit reason and message counts.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_api::tree::{ActorReport, ActorState, STALLED};
use millpond_core::id::Incarnation;
use serde::Serialize;
use tokio::time::Instant;

use super::budget::{RestartBudget, RestartBudgetRow, RestartPolicy};
use super::history::{NodeEventHistory, NodeEventKind};
use super::progress::Progress;
use crate::runtime::clock::Clock;
use crate::runtime::timestamp;

pub(crate) fn lock_unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Critical sections never leave partial updates, so a poisoned lock is safe to use.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The mailbox message counts of one run of an actor.
#[derive(Debug, Default)]
pub(crate) struct MailboxCounters {
    /// Messages put into the mailbox.
    pub(crate) sent: AtomicU64,
    /// Messages taken out of the mailbox.
    pub(super) messages: Progress,
    /// Jobs on worker threads.
    pub(super) jobs: Progress,
}

impl MailboxCounters {
    fn depth(&self) -> u64 {
        // Read `handled` before `sent`, so that a concurrent message can make the mailbox length too high but never negative.
        let handled = self.messages.begun();
        self.sent.load(Ordering::Relaxed).saturating_sub(handled)
    }
}

/// The supervision tree's status record for one actor, which persists across restarts.
pub struct ActorRecord {
    pub(super) name: Arc<str>,
    pub(super) parent: Option<Arc<str>>,
    clock: Arc<dyn Clock>,
    history: NodeEventHistory,
    status: Mutex<ActorStatus>,
}

/// An actor's status as shown in the live view of the supervision tree. It omits elapsed times and the count of handled messages, so an
/// idle actor's row does not change.
#[derive(Debug, Hash, Serialize)]
pub struct ActorRow<'r> {
    parent: Option<&'r str>,
    state: ActorState,
    since_ms: i64,
    restarts: u64,
    last_reason: Option<&'r str>,
    mailbox: u64,
    budget: Option<RestartBudgetRow>,
    details: &'r BTreeMap<&'static str, String>,
}

struct ActorStatus {
    state: ActorState,
    since: i64,
    incarnation: Incarnation,
    last_exit: Option<(String, i64)>,
    last_exit_planned: Option<bool>,
    budget: Option<RestartBudget>,
    /// The time of the last failure. Cleared once the actor is running again.
    failed_at: Option<i64>,
    counters: Arc<MailboxCounters>,
    handled_before: u64,
    details: BTreeMap<&'static str, String>,
    /// The run of the actor that requested its own restart, if any.
    renewed: Option<Incarnation>,
}

impl fmt::Debug for ActorRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ActorRecord({})", self.name)
    }
}

impl ActorRecord {
    pub(super) fn new(
        name: Arc<str>,
        parent: Option<Arc<str>>,
        clock: Arc<dyn Clock>,
        history: NodeEventHistory,
    ) -> Self {
        let status = ActorStatus {
            state: ActorState::Stopped,
            since: clock.now(),
            incarnation: Incarnation(0),
            last_exit: None,
            last_exit_planned: None,
            budget: None,
            failed_at: None,
            counters: Arc::default(),
            handled_before: 0,
            details: BTreeMap::new(),
            renewed: None,
        };
        Self { name, parent, clock, history, status: Mutex::new(status) }
    }

    /// Returns the actor's name, which is unique within the node: `log-writer`, `shard-3/replica`.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub fn state(&self) -> ActorState {
        lock_unpoisoned(&self.status).state
    }

    /// Returns the number of messages that the actor has handled, including before restarts.
    pub fn handled(&self) -> u64 {
        let status = lock_unpoisoned(&self.status);
        status.handled_before + status.counters.messages.begun()
    }

    pub fn restarts(&self) -> u64 {
        lock_unpoisoned(&self.status).incarnation.0.saturating_sub(1)
    }

    /// Returns the number of messages in the mailbox.
    pub fn depth(&self) -> u64 {
        lock_unpoisoned(&self.status).counters.depth()
    }

    /// Sets a detail that the supervision tree shows for this actor until it restarts.
    pub fn detail(&self, name: &'static str, value: impl fmt::Display) {
        let value = value.to_string();
        lock_unpoisoned(&self.status).details.insert(name, value);
    }

    /// Shows in the tree whether the actor has stopped making progress. Call it regularly.
    pub fn check_progress(&self, now: Instant) {
        let mut status = lock_unpoisoned(&self.status);
        let kinds = [
            (&status.counters.messages, "a message does not end"),
            (&status.counters.jobs, "work on the disk does not end"),
        ];
        let stalled = kinds.into_iter().find(|(progress, _)| progress.poll_stalled(now)).map(|(_, why)| why);
        let Some(why) = stalled.filter(|_| status.state == ActorState::Running) else {
            status.details.remove(STALLED);
            return;
        };
        if status.details.insert(STALLED, why.to_owned()).is_none() {
            tracing::warn!(actor = &*self.name, reason = why, "an actor has stopped making progress");
        }
    }

    pub fn is_stalled(&self) -> bool {
        lock_unpoisoned(&self.status).details.contains_key(STALLED)
    }

    pub(crate) fn set_policy(&self, restart: RestartPolicy) {
        lock_unpoisoned(&self.status).budget = Some(RestartBudget::new(restart));
    }

    /// Updates the restart budget that the tree shows.
    pub(super) fn set_budget(&self, budget: &RestartBudget) {
        lock_unpoisoned(&self.status).budget = Some(budget.clone());
    }

    /// Adds an event for this actor to the node's list of recent events.
    pub(super) fn record_event(&self, kind: NodeEventKind, text: &str) {
        self.history.record(self.clock.now(), &self.name, kind, text);
    }

    pub(crate) fn begin_incarnation(&self) -> (Incarnation, Arc<MailboxCounters>) {
        let now = self.clock.now();
        let mut status = lock_unpoisoned(&self.status);
        status.incarnation.0 += 1;
        status.handled_before += status.counters.messages.begun();
        status.counters = Arc::default();
        status.details.clear();
        status.enter(ActorState::Starting, now);
        (status.incarnation, Arc::clone(&status.counters))
    }

    pub(crate) fn renew(&self, incarnation: Incarnation) {
        lock_unpoisoned(&self.status).renewed = Some(incarnation);
    }

    /// Returns whether the latest run of the actor requested its own restart.
    pub(crate) fn is_renewed(&self) -> bool {
        let status = lock_unpoisoned(&self.status);
        status.renewed == Some(status.incarnation)
    }

    pub(crate) fn mark_running(&self, incarnation: Incarnation) {
        let now = self.clock.now();
        let mut status = lock_unpoisoned(&self.status);
        if status.incarnation == incarnation {
            status.enter(ActorState::Running, now);
            if let Some(failed_at) = status.failed_at.take() {
                self.record_event(
                    NodeEventKind::Back,
                    &format!("after {} ms", now.saturating_sub(failed_at).max(0) / 1_000_000),
                );
            }
        }
    }

    /// Marks the actor as stopped when one of its runs ends. A state that the supervisor sets for the same exit, earlier or later, takes
    /// precedence.
    pub(crate) fn mark_stopped(&self, incarnation: Incarnation) {
        let now = self.clock.now();
        let mut status = lock_unpoisoned(&self.status);
        if status.incarnation == incarnation && matches!(status.state, ActorState::Starting | ActorState::Running) {
            status.enter(ActorState::Stopped, now);
        }
    }

    /// Records an exit as seen by the supervisor.
    pub(crate) fn record_exit(&self, reason: &str, state: ActorState) {
        let now = self.clock.now();
        let mut status = lock_unpoisoned(&self.status);
        status.last_exit = Some((reason.to_owned(), now));
        status.enter(state, now);
        let kind = match state {
            ActorState::BackingOff if status.renewed == Some(status.incarnation) => Some(NodeEventKind::Renewed),
            ActorState::BackingOff => Some(NodeEventKind::Failed),
            ActorState::Down => Some(NodeEventKind::Down),
            ActorState::Starting | ActorState::Running | ActorState::Stopped => None,
        };
        status.failed_at = kind.filter(|kind| *kind != NodeEventKind::Renewed).map(|_| now);
        status.last_exit_planned = Some(status.failed_at.is_none());
        if let Some(kind) = kind {
            self.record_event(kind, reason);
        }
    }

    /// Calls `show` with the actor's current status, unless the actor has never started.
    pub(super) fn row(&self, now: Instant, show: impl FnOnce(&ActorRow<'_>)) {
        let status = lock_unpoisoned(&self.status);
        let Some(restarts) = status.incarnation.0.checked_sub(1) else { return };
        show(&ActorRow {
            parent: self.parent.as_deref(),
            state: status.state,
            since_ms: status.since / 1_000_000,
            restarts,
            last_reason: status.last_exit.as_ref().map(|(reason, _)| reason.as_str()),
            mailbox: status.mailbox(),
            budget: status.budget.as_ref().map(|budget| budget.row(now)),
            details: &status.details,
        });
    }

    pub(super) fn report(&self, now: i64) -> ActorReport {
        let status = lock_unpoisoned(&self.status);
        ActorReport {
            name: self.name.to_string(),
            kind: kind(&self.name).to_owned(),
            parent: self.parent.as_deref().map(str::to_owned),
            state: status.state,
            since: timestamp::format(status.since),
            seconds: seconds_between(status.since, now),
            restarts: status.incarnation.0.saturating_sub(1),
            last_reason: status.last_exit.as_ref().map(|(reason, _)| reason.clone()),
            last_exit: status.last_exit.as_ref().map(|(_, at)| timestamp::format(*at)),
            last_exit_planned: status.last_exit_planned,
            mailbox: status.mailbox(),
            handled: status.handled_before + status.counters.messages.begun(),
            restart: status.budget.as_ref().map(|budget| budget.policy().to_string()),
            details: status.details.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
            children: Vec::new(),
        }
    }
}

impl ActorStatus {
    fn mailbox(&self) -> u64 {
        if self.state == ActorState::Stopped { 0 } else { self.counters.depth() }
    }

    fn enter(&mut self, state: ActorState, now: i64) {
        self.state = state;
        self.since = now;
    }
}

/// Derives an actor's kind from its name: the last path component without its number.
fn kind(name: &str) -> &str {
    let leaf = name.rsplit('/').next().unwrap_or(name);
    leaf.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-')
}

#[expect(clippy::cast_precision_loss, reason = "the seconds are only displayed, so nanosecond precision is not needed")]
pub(super) fn seconds_between(from: i64, to: i64) -> f64 {
    (to.saturating_sub(from).max(0) / 1_000_000) as f64 / 1_000.0
}
