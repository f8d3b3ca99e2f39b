//! Delivers one rule's stored notifications to one destination, in order and at least once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::config::ReceiverSettings;
use millpond_core::rules::alerts::Alert;
use millpond_core::rules::message::{AlertStatus, Message, ReceiverKind};
use millpond_core::rules::payload::{Form, Payload, SampleLines};
use millpond_core::rules::records::history_body;
use millpond_core::rules::rule::{ALERT_NAME_LABEL, Rule, RuleIdentity, Sample};
use millpond_core::rules::silence::AlertmanagerSilence;
use millpond_core::rules::state::{Destination, Notification, RuleState};
use millpond_core::time::nanos;
use millpond_core::{limits, mutant};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::gate::{ReceiverGate, SendError};
use super::term::{Term, destination_name, stored_bytes};
use super::{RetryPause, RuleFailure};
use crate::runtime::env::receivers::ReceiverRequest;

/// What each alert adds to the cost of a request, for its templates and the queries for its lines.
const ALERT_COST_BYTES: usize = 4 << 10;
/// The attempts in each form for a service that gives an error code, which may only mean that it is busy.
const ERROR_CODES_PER_FORM: u32 = 3;
/// How long a match waits for Alertmanager's silences.
const SILENCES_DEADLINE: Duration = Duration::from_secs(2);

/// One attempt at a request.
struct Attempt {
    /// The last notification that it delivers.
    sequence: Option<u64>,
    outcome: Result<Done, RuleFailure>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Done {
    Sent,
    Silenced,
}

struct Delivery {
    term: Arc<Term>,
    id: String,
    destination: Destination,
    /// When Alertmanager gets the firing alerts again.
    resend_at: Instant,
    /// Set if the last request has failed.
    retry: Option<Retry>,
    form: Form,
    /// The receiver's settings in the last attempt. With others, it may accept a longer form.
    settings: Option<ReceiverSettings>,
    /// The number of responses with an error code that the current notification has had.
    error_codes: u32,
    /// Set while the receiver rejects every form of the last notification. That is kept until it would hold up another.
    is_kept: bool,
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
    let (resend_at, (retry, form, settings, error_codes)) = (Instant::now(), Default::default());
    let mut delivery =
        Delivery { term, id, destination, resend_at, retry, form, settings, error_codes, is_kept: false };
    let mut pause = RetryPause::default();
    loop {
        match delivery.step().await {
            Ok(true) => pause.reset(),
            Ok(false) => drop(
                timeout_at(delivery.resend_at.max(Instant::now() + limits::RULE_RETRY.0), changed.notified()).await,
            ),
            Err(_) => {
                if delivery.is_kept {
                    drop(timeout(pause.next(), changed.notified()).await);
                } else {
                    sleep(pause.next()).await;
                }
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
        self.is_kept = false;
        let is_due =
            |state: &RuleState| state.owed_to(&self.destination).next().is_some() || Instant::now() >= self.resend_at;
        // A decoded state is large, so none is kept while waiting for a turn.
        let Some(rule) = self.state()?.filter(is_due).map(|state| state.rule) else { return Ok(false) };
        let attempt = match &self.destination {
            Destination::History => self.store_history(&rule.tenant).await?,
            Destination::Receiver(name) => match self.notify(&name.clone(), &rule.tenant).await {
                Ok(attempt) => attempt,
                Err(failure) => return self.pass_on(&rule).await.and(Err(failure)),
            },
        };
        let resend_at = Instant::now() + limits::ALERT_RESEND_EVERY;
        let Some(Attempt { sequence, outcome }) = attempt else {
            self.resend_at = resend_at;
            return Ok(false);
        };
        let name = destination_name(&self.destination);
        self.term.alerts.statuses.with(&self.id, |status| match &outcome {
            Ok(Done::Sent) => drop(status.receiver_errors.remove(name)),
            Ok(Done::Silenced) => {}
            Err(failure) => drop(status.receiver_errors.insert(name.to_owned(), failure.to_string())),
        });
        match outcome {
            Err(failure) if failure.is_transient() && !mutant!(DeliveryMarkedEarly) => {
                self.term.metrics().notified(name, "failed", 1);
                self.drop_expired(&rule).await?;
                self.pass_on(&rule).await?;
                return Err(failure);
            }
            Err(failure) => self.term.dropped(&rule, &self.destination, 1, &failure.to_string()),
            Ok(done) => self.term.metrics().notified(name, if done == Done::Sent { "sent" } else { "silenced" }, 1),
        }
        (self.resend_at, self.form, self.error_codes) = (resend_at, Form::Full, 0);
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

    /// Copies what waits for a receiver that fails, and that the rule no longer has, to its present ones.
    async fn pass_on(&self, stored: &RuleIdentity) -> Result<(), RuleFailure> {
        let Destination::Receiver(name) = &self.destination else { return Ok(()) };
        let (table, config) =
            (self.term.alerts.table(&self.term.catalogue()).await?, self.term.alerts.context.config());
        // Every failed attempt comes here, and only a deleted rule needs its state decoded.
        let rules = match table.rules.get(&stored.id) {
            Some(rule) => vec![rule],
            None => self.state()?.map(|state| table.continuing(&state)).unwrap_or_default(),
        };
        let settings = &config.cluster.alerts;
        let named = rules.iter().map(|rule| &rule.identity).chain(rules.is_empty().then_some(stored));
        let mut receivers = Vec::from_iter(named.flat_map(|rule| settings.selected(&rule.tenant, &rule.receivers)));
        receivers.retain(|name| settings.receiver(&stored.tenant, name).is_some());
        if receivers.contains(&name.as_str()) {
            return Ok(());
        }
        self.term.pass_on(stored, &self.destination, &receivers).await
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
        let Some(state) = self.state()? else { return Ok(None) };
        let (key, RuleState { rule, outbox, .. }) = (state.key().to_owned(), state);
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
            alerts.store_records(tenant, &deletes, format!("history-{key}-{sequence}"), body).await
        };
        Ok(Some(Attempt { sequence: Some(sequence), outcome: store.await.map(|()| Done::Sent) }))
    }

    async fn notify(&mut self, name: &str, tenant: &str) -> Result<Option<Attempt>, RuleFailure> {
        let config = self.term.alerts.context.config();
        let Some(receiver) = config.cluster.alerts.receiver(tenant, name) else {
            return Ok(Some(Attempt { sequence: None, outcome: Err(self.on_error(&SendError::NotConfigured)) }));
        };
        if self.settings.as_ref() != Some(receiver) {
            (self.settings, self.form, self.error_codes) = (Some(receiver.clone()), Form::Full, 0);
        }
        // A node that was deposed without noticing must not announce alerts that its successor has resolved.
        self.term.alerts.context.state.freshness().catch_up().await;
        let gate = ReceiverGate::of(&self.term, receiver);
        let _turn = gate.turn(&self.term, tenant).await?;
        let Some(state) = self.state()? else { return Ok(None) };
        let Some(mut message) = Message::next(&state, &self.destination, receiver.kind) else { return Ok(None) };
        if receiver.kind == ReceiverKind::Alertmanager {
            self.leave_to_successors(&state.rule, name, &mut message).await?;
        }
        let sequence = message.sequence;
        // Alertmanager gets all that it is owed at once, and the firing alerts again.
        let is_last = receiver.kind != ReceiverKind::Alertmanager && state.owed_to(&self.destination).nth(1).is_none();
        if message.alerts.is_empty() {
            let done = if message.is_silenced { Done::Silenced } else { Done::Sent };
            return Ok(Some(Attempt { sequence, outcome: Ok(done) }));
        }
        // Alertmanager's requests are not the same on every attempt, and need no key.
        let key = sequence
            .filter(|_| receiver.kind != ReceiverKind::Alertmanager)
            .map(|sequence| format!("{}-{sequence}", state.key()));
        // The first alert is free, so that the retries of an ordinary rule never wait for those of large ones.
        let further = message.alerts.len().min(limits::ALERTS_WITH_LINES_MAX) - 1;
        let Some(body) = self.body(state, message, receiver).await? else {
            return Ok(Some(Attempt { sequence, outcome: Err(self.on_error(&SendError::Template)) }));
        };
        let bytes = body.len() + further * ALERT_COST_BYTES + stored_bytes(&self.term.catalogue(), &self.id);
        let outcome = gate.send(&self.term, ReceiverRequest::post(receiver, key, body)).await;
        self.is_kept = is_last && self.form == Form::Shortest && matches!(outcome, Err(SendError::Rejected(_)));
        let outcome = outcome.map(|()| Done::Sent).map_err(|error| self.on_error(&error));
        if outcome.is_err() {
            self.retry = Some(Retry { tenant: tenant.to_owned(), bytes, gate: Arc::clone(&gate) });
        } else if self.retry.take().is_some() {
            gate.recovered.notify_waiters();
        }
        Ok(Some(Attempt { sequence, outcome }))
    }

    /// Alertmanager knows an alert only by its labels, so a deleted rule must not resolve one that another rule of its name sends there.
    async fn leave_to_successors(
        &self,
        rule: &RuleIdentity,
        receiver: &str,
        message: &mut Message,
    ) -> Result<(), RuleFailure> {
        let table = self.term.alerts.table(&self.term.catalogue()).await?;
        if table.rules.contains_key(&rule.id) {
            return Ok(());
        }
        let config = self.term.alerts.context.config();
        let is_alike = |other: &&RuleIdentity| {
            other.name == rule.name
                && config.cluster.alerts.selected(&other.tenant, &other.receivers).contains(&receiver)
        };
        for other in table.rules_of(&rule.tenant).map(|other| &other.identity).filter(is_alike) {
            let state = self.term.state(other)?;
            let firing = BTreeSet::from_iter(state.firing().map(|alert| &alert.labels));
            message.alerts.retain(|(alert, _)| !firing.contains(&alert.labels));
        }
        Ok(())
    }

    /// Returns `None` if the receiver's template gives none.
    async fn body(
        &self,
        state: RuleState,
        mut message: Message,
        receiver: &ReceiverSettings,
    ) -> Result<Option<Vec<u8>>, RuleFailure> {
        let alerts = &self.term.alerts;
        let (table, external) = (alerts.table(&self.term.catalogue()).await?, alerts.external());
        // Only a successor that would have raised these alerts has the right texts for them.
        let is_source = |rule: &&Arc<Rule>| {
            let raises = |(alert, _): &(Alert, _)| {
                alert.labels
                    == rule.alert_labels(&Sample { labels: alert.series.clone(), value: alert.value }, &external)
            };
            rule.identity.id == self.id || message.alerts.first().is_some_and(raises)
        };
        let rule = match state.ending.as_ref().filter(|_| !table.rules.contains_key(&self.id)) {
            Some(ending) => alerts.ended_rule(ending).await.ok().map(Arc::new),
            None => table.continuing(&state).into_iter().find(is_source).cloned(),
        };
        drop(table);
        let unchanged = message.alerts.iter_mut().filter(|(_, status)| *status == AlertStatus::Unchanged);
        alerts.statuses.with(&self.id, |status| unchanged.for_each(|(alert, _)| status.refresh(alert)));
        let shown = if receiver.kind == ReceiverKind::Slack { limits::SLACK_ALERTS_MAX } else { usize::MAX };
        let lines = match rule.as_ref().filter(|_| receiver.lines && self.form == Form::Full) {
            Some(rule) => alerts.lines(rule, message.alerts.iter().take(shown).map(|(alert, _)| alert).collect()).await,
            None => Vec::new(),
        };
        let has_matches = message.alerts.iter().any(|(alert, _)| alert.matched.is_some());
        let silences = if has_matches && receiver.kind == ReceiverKind::Alertmanager {
            self.silences(receiver, &state.rule).await.unwrap_or_default()
        } else {
            Vec::new()
        };
        // Alertmanager would take a firing alert for resolved if its end came from a clock that is behind.
        let now = alerts.context.state.time().bounds(alerts.context.env.clock.now()).latest;
        let (receiver, form) = (receiver.clone(), self.form);
        let tenant = state.rule.tenant.clone();
        // The templates may be slow, so they stop when this future is dropped.
        let (awaited, _waiting) = tokio::sync::oneshot::channel::<()>();
        let format = move || {
            let mut payload = Payload {
                identity: &state.rule,
                key: state.key(),
                rule: rule.as_deref(),
                external: &external,
                receiver: receiver.name.as_str(),
                alerts: message.alerts.len(),
                now,
                form,
            };
            let (template, no_lines) = (receiver.template().ok()?, SampleLines::Found(Vec::new()));
            loop {
                let with_lines = message.alerts.iter().zip(lines.iter().chain(std::iter::repeat(&no_lines)));
                let expanded = with_lines.map(|((alert, status), lines)| payload.expand(alert, *status, lines));
                let expanded = Vec::from_iter(expanded.take_while(|_| !awaited.is_closed()));
                let Some(template) = &template else { return Some(payload.body(receiver.kind, &expanded, &silences)) };
                // The template may only have produced too much.
                match (payload.templated(template, &expanded), payload.form.shorter()) {
                    (Ok(body), _) => return Some(body),
                    (Err(_), Some(form)) => payload.form = form,
                    (Err(why), None) => {
                        let (tenant, rule, receiver) = (&state.rule.tenant, &state.rule.name, payload.receiver);
                        tracing::warn!(name: "template_failed", tenant, rule, receiver, "a receiver's template failed; it gets the error instead of the alerts");
                        return payload.templated(template, &[payload.stand_in(&expanded, &why)]).ok();
                    }
                }
            }
        };
        alerts.compute(&tenant, format).await
    }

    /// Returns the silences that may have been made from a match of the rule. Without them, a silenced match notifies.
    async fn silences(&self, receiver: &ReceiverSettings, rule: &RuleIdentity) -> Option<Vec<AlertmanagerSilence>> {
        let silences_of = Some(format!("{ALERT_NAME_LABEL}={}", serde_json::Value::from(rule.name.as_str())));
        let request = ReceiverRequest { silences_of, ..ReceiverRequest::post(receiver, None, Vec::new()) };
        let response = timeout(SILENCES_DEADLINE, self.term.alerts.context.env.receivers.send(request)).await;
        let body = response.ok()?.ok()?.body;
        self.term.alerts.compute(&rule.tenant, move || serde_json::from_slice(&body).ok()).await.ok()?
    }

    /// Returns what an error means for the notification, and chooses the form of its next attempt.
    fn on_error(&mut self, error: &SendError) -> RuleFailure {
        error.log(&self.term, &self.id, destination_name(&self.destination));
        self.error_codes += u32::from(matches!(error, SendError::ErrorCode { .. }));
        let is_refused = match error {
            SendError::Rejected(_) if self.form == Form::Shortest && !self.is_kept => {
                return RuleFailure::Permanent(error.to_string());
            }
            SendError::Rejected(_) => true,
            SendError::ErrorCode { .. } => self.error_codes.is_multiple_of(ERROR_CODES_PER_FORM),
            SendError::Status(_) | SendError::NoResponse(_) | SendError::NotConfigured | SendError::Template => false,
        };
        self.form = self.form.shorter().filter(|_| is_refused).unwrap_or(self.form);
        RuleFailure::Transient(error.to_string())
    }
}
