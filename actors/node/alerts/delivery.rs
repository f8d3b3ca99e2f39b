//! Delivers one rule's stored notifications to one destination, in order and at least once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use millpond_core::config::ReceiverSettings;
use millpond_core::rules::message::{AlertStatus, Message, ReceiverKind};
use millpond_core::rules::payload::{Payload, SampleLines};
use millpond_core::rules::records::history_body;
use millpond_core::rules::rule::RuleIdentity;
use millpond_core::rules::state::{Destination, Notification, RuleState};
use millpond_core::time::nanos;
use millpond_core::{limits, mutant};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::budget::Budget;
use super::term::{Term, destination_name, stored_bytes};
use super::{RetryPause, RuleFailure};
use crate::runtime::env::receivers::{ReceiverError, ReceiverRequest};
use crate::runtime::supervision::lock_unpoisoned;
use crate::runtime::tenant_slots::TenantSlots;

/// What each alert adds to the cost of a request, for its templates and the queries for its lines.
const ALERT_COST_BYTES: usize = 4 << 10;

/// Paces the requests of all rules to one receiver.
#[derive(Debug)]
pub(super) struct ReceiverGate {
    kind: ReceiverKind,
    requests: Semaphore,
    /// A tenant's further requests wait here, so that another tenant's request is the next to get a turn.
    turns: TenantSlots,
    not_before: Mutex<Instant>,
    retries: Budget,
    /// Notified when a retry succeeds, so that the others need not wait for their budget.
    recovered: Notify,
}

impl ReceiverGate {
    fn of(term: &Term, receiver: &ReceiverSettings) -> Arc<Self> {
        let (mut gates, kind) = (lock_unpoisoned(&term.gates), receiver.kind);
        if let Some(gate) = gates.get(receiver.name.as_str()).filter(|gate| gate.kind == kind) {
            return Arc::clone(gate);
        }
        let of_tenant = if kind == ReceiverKind::Slack { 1 } else { limits::RECEIVER_REQUESTS_MAX };
        // A receiver may hang on the alerts of one tenant only. Slack takes one message at a time from all.
        let of_all = if kind == ReceiverKind::Slack { 1 } else { 2 * of_tenant };
        let (requests, turns) = (Semaphore::new(of_all), TenantSlots::new(of_tenant));
        let (not_before, recovered) = (Mutex::new(Instant::now()), Notify::new());
        let gate = Arc::new(Self { kind, requests, turns, not_before, retries: Budget::default(), recovered });
        gates.insert(receiver.name.to_string(), Arc::clone(&gate));
        gate
    }

    /// Keeps further requests back for `pause`, and returns when the next may start.
    fn hold(&self, pause: Duration) -> Instant {
        let mut not_before = lock_unpoisoned(&self.not_before);
        *not_before = (*not_before).max(Instant::now() + pause);
        *not_before
    }
}

/// One attempt at a request.
struct Attempt {
    /// The last notification that it delivers.
    sequence: Option<u64>,
    outcome: Result<(), RuleFailure>,
}

struct Delivery {
    term: Arc<Term>,
    id: String,
    destination: Destination,
    /// When Alertmanager gets the firing alerts again.
    resend_at: Instant,
    /// Set if the last request has failed.
    retry: Option<Retry>,
}

/// Every attempt at a request reads its lines and expands its templates again, so a tenant's retries have a budget.
struct Retry {
    tenant: String,
    bytes: usize,
    gate: Arc<ReceiverGate>,
}

impl Retry {
    async fn wait(&self) {
        tokio::select! {
            biased;
            () = self.gate.recovered.notified() => {}
            () = self.gate.retries.spend(&self.tenant, self.bytes) => {}
        }
    }
}

/// Runs until the evaluator stops it. `changed` is notified when the rule's state changes.
pub(super) async fn run(term: Arc<Term>, id: String, destination: Destination, changed: Arc<Notify>) {
    let (mut delivery, mut pause) =
        (Delivery { term, id, destination, resend_at: Instant::now(), retry: None }, RetryPause::default());
    loop {
        match delivery.step().await {
            Ok(true) => pause.reset(),
            Ok(false) => drop(
                timeout_at(delivery.resend_at.max(Instant::now() + limits::RULE_RETRY.0), changed.notified()).await,
            ),
            Err(_) => {
                sleep(pause.next()).await;
                if let Some(retry) = &delivery.retry {
                    retry.wait().await;
                }
            }
        }
    }
}

impl Delivery {
    fn state(&self) -> Result<Option<RuleState>, RuleFailure> {
        Ok(self.term.stored_state(&self.id)?.map(|stored| stored.value))
    }

    /// Makes one attempt. Returns false if there was nothing to send.
    async fn step(&mut self) -> Result<bool, RuleFailure> {
        let is_due =
            |state: &RuleState| state.owed_to(&self.destination).next().is_some() || Instant::now() >= self.resend_at;
        // A decoded state is large, so none is kept while waiting for a turn.
        let Some(rule) = self.state()?.filter(is_due).map(|state| state.rule) else { return Ok(false) };
        let attempt = match &self.destination {
            Destination::History => self.store_history(&rule.tenant).await?,
            Destination::Receiver(name) => self.notify(&name.clone(), &rule.tenant).await?,
        };
        let resend_at = Instant::now() + limits::ALERT_RESEND_EVERY;
        let Some(Attempt { sequence, outcome }) = attempt else {
            self.resend_at = resend_at;
            return Ok(false);
        };
        let name = destination_name(&self.destination);
        self.term.alerts.statuses.with(&self.id, |status| match &outcome {
            Ok(()) => drop(status.receiver_errors.remove(name)),
            Err(failure) => drop(status.receiver_errors.insert(name.to_owned(), failure.to_string())),
        });
        match outcome {
            Err(failure) if failure.is_transient() && !mutant!(DeliveryMarkedEarly) => {
                self.term.metrics().notified(name, "failed", 1);
                self.drop_expired(&rule).await?;
                return Err(failure);
            }
            Err(failure) => self.term.dropped(&rule, &self.destination, 1, &failure.to_string()),
            Ok(()) => self.term.metrics().notified(name, "sent", 1),
        }
        self.resend_at = resend_at;
        if let Some(sequence) = sequence {
            self.acknowledge(&rule, sequence).await;
        }
        Ok(true)
    }

    /// Retries only the commit, because the receiver already has the notification.
    async fn acknowledge(&self, rule: &RuleIdentity, sequence: u64) {
        let mut pause = RetryPause::default();
        while self.term.acknowledge(rule, &self.destination, sequence).await.is_err() {
            sleep(pause.next()).await;
        }
    }

    async fn drop_expired(&self, rule: &RuleIdentity) -> Result<(), RuleFailure> {
        let oldest = self.term.alerts.now() - nanos(limits::NOTIFICATION_AGE_MAX);
        let last = self.state()?.and_then(|state| {
            let expired: Vec<_> = state.owed_to(&self.destination).take_while(|it| it.at < oldest).collect();
            let last = expired.last()?.sequence;
            self.term.dropped(
                &state.rule,
                &self.destination,
                expired.len() as u64,
                "they were not accepted within a day",
            );
            Some(last)
        });
        if let Some(sequence) = last {
            self.acknowledge(rule, sequence).await;
        }
        Ok(())
    }

    async fn store_history(&self, tenant: &str) -> Result<Option<Attempt>, RuleFailure> {
        let (alerts, _slot) = (&self.term.alerts, self.term.history_slots.acquire(tenant).await);
        let Some(RuleState { rule, outbox, .. }) = self.state()? else { return Ok(None) };
        let owed = outbox.into_iter().find(|notification| notification.owed.contains(&self.destination));
        let Some(Notification { sequence, transitions, .. }) = owed else { return Ok(None) };
        let store = async {
            let requests = alerts.context.active_deletes().map_err(RuleFailure::Transient)?.of_tenants(Some(tenant));
            let deletes: Vec<_> = requests.iter().map(|request| request.key.name.clone()).collect();
            let deletions =
                alerts.context.deletions(requests).await.map_err(|error| RuleFailure::Transient(error.to_string()))?;
            let Some(body) = alerts.compute(tenant, move || history_body(&rule, &transitions, &deletions)).await?
            else {
                return Ok(());
            };
            alerts.store_records(tenant, &deletes, format!("history-{}-{sequence}", self.id), body).await
        };
        Ok(Some(Attempt { sequence: Some(sequence), outcome: store.await }))
    }

    async fn notify(&mut self, name: &str, tenant: &str) -> Result<Option<Attempt>, RuleFailure> {
        let config = self.term.alerts.context.config();
        let Some(receiver) = config.cluster.alerts.receivers_of(tenant).find(|receiver| receiver.name.as_str() == name)
        else {
            let why = "it is not configured for this tenant on the evaluator's node".to_owned();
            return Ok(Some(Attempt { sequence: None, outcome: Err(RuleFailure::Transient(why)) }));
        };
        // A node that was deposed without noticing must not announce alerts that its successor has resolved.
        self.term.alerts.context.state.freshness().catch_up().await;
        let gate = ReceiverGate::of(&self.term, receiver);
        let _turn = gate.turns.acquire(tenant).await;
        let _permit = gate.requests.acquire().await.expect("the semaphore is never closed");
        sleep_until(gate.hold(Duration::ZERO)).await;
        let Some(state) = self.state()? else { return Ok(None) };
        let Some(message) = Message::next(&state, &self.destination, receiver.kind) else { return Ok(None) };
        let sequence = message.sequence;
        if message.alerts.is_empty() {
            return Ok(Some(Attempt { sequence, outcome: Ok(()) }));
        }
        // Alertmanager's requests are not the same on every attempt, and need no key.
        let key = sequence
            .filter(|_| receiver.kind != ReceiverKind::Alertmanager)
            .map(|sequence| format!("{}-{sequence}", self.id));
        // The first alert is free, so that the retries of an ordinary rule never wait for those of large ones.
        let further = message.alerts.len().min(limits::ALERTS_WITH_LINES_MAX) - 1;
        let body = self.body(state, message, receiver).await?;
        let bytes = body.len() + further * ALERT_COST_BYTES + stored_bytes(&self.term.catalogue(), &self.id);
        let outcome = self.send(ReceiverRequest { receiver: receiver.clone(), key, body }, &gate).await;
        if outcome.is_err() {
            self.retry = Some(Retry { tenant: tenant.to_owned(), bytes, gate: Arc::clone(&gate) });
        } else if self.retry.take().is_some() {
            gate.recovered.notify_waiters();
        }
        Ok(Some(Attempt { sequence, outcome }))
    }

    async fn body(
        &self,
        state: RuleState,
        mut message: Message,
        receiver: &ReceiverSettings,
    ) -> Result<Vec<u8>, RuleFailure> {
        let alerts = &self.term.alerts;
        let rule = alerts.table(&self.term.catalogue()).await?.rules.get(&self.id).cloned();
        let unchanged = message.alerts.iter_mut().filter(|(_, status)| *status == AlertStatus::Unchanged);
        alerts.statuses.with(&self.id, |status| unchanged.for_each(|(alert, _)| status.refresh(alert)));
        let shown = if receiver.kind == ReceiverKind::Slack { limits::SLACK_ALERTS_MAX } else { usize::MAX };
        let lines = match rule.as_ref().filter(|_| receiver.lines) {
            Some(rule) => alerts.lines(rule, message.alerts.iter().take(shown).map(|(alert, _)| alert).collect()).await,
            None => Vec::new(),
        };
        // Alertmanager would take a firing alert for resolved if its end came from a clock that is behind.
        let now = alerts.context.state.time().bounds(alerts.context.env.clock.now()).latest;
        let (external, name, kind) = (alerts.external(), receiver.name.to_string(), receiver.kind);
        let tenant = state.rule.tenant.clone();
        // The templates may be slow, so they stop when this future is dropped.
        let (awaited, _waiting) = tokio::sync::oneshot::channel::<()>();
        let format = move || {
            let payload = Payload {
                identity: &state.rule,
                rule: rule.as_deref(),
                external: &external,
                receiver: &name,
                alerts: message.alerts.len(),
                now,
            };
            let lines = lines.into_iter().chain(std::iter::repeat(SampleLines::Found(Vec::new())));
            let expanded =
                message.alerts.iter().zip(lines).map(|((alert, status), lines)| payload.expand(alert, *status, &lines));
            payload.body(kind, &Vec::from_iter(expanded.take_while(|_| !awaited.is_closed())))
        };
        alerts.compute(&tenant, format).await
    }

    async fn send(&self, request: ReceiverRequest, gate: &ReceiverGate) -> Result<(), RuleFailure> {
        let response = timeout(limits::RECEIVER_DEADLINE, self.term.alerts.context.env.receivers.send(request)).await;
        let silent = |_| Err(ReceiverError { summary: "it did not respond in time", detail: String::new() });
        gate.hold(if gate.kind == ReceiverKind::Slack { limits::SLACK_MESSAGE_INTERVAL } else { Duration::ZERO });
        let response = response.unwrap_or_else(silent);
        let failure = match &response {
            Ok(response) if (200..300).contains(&response.status) => return Ok(()),
            // These refuse the content, so the same request would keep the later ones waiting forever.
            Ok(response) if matches!(response.status, 400 | 413 | 422) => {
                RuleFailure::Permanent(format!("it rejected a notification with status {}", response.status))
            }
            Ok(response) => {
                gate.hold(response.retry_after.unwrap_or(limits::RULE_RETRY.0).min(limits::RECEIVER_RETRY_AFTER_MAX));
                RuleFailure::Transient(format!("it responded with status {}", response.status))
            }
            Err(error) => {
                gate.hold(limits::RULE_RETRY.0);
                RuleFailure::Transient(error.summary.to_owned())
            }
        };
        let detail = response.err().map(|error| error.detail);
        let (receiver, error) = (destination_name(&self.destination), failure.to_string());
        if self.term.alerts.statuses.with(&self.id, |status| status.receiver_errors.get(receiver) != Some(&error)) {
            tracing::warn!(name: "notification_failed", receiver, error, detail, "cannot notify a receiver");
        }
        Err(failure)
    }
}
