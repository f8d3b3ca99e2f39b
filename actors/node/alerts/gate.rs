//! Paces the requests to one receiver, sends them, and decides what their responses mean.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use millpond_core::config::ReceiverSettings;
use millpond_core::limits;
use serde_json::Value;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use super::RuleFailure;
use super::budget::Budget;
use super::term::Term;
use crate::runtime::env::receivers::{ReceiverError, ReceiverRequest, ReceiverResponse};
use crate::runtime::supervision::lock_unpoisoned;
use crate::runtime::tenant_slots::TenantSlots;

/// Why a receiver has not accepted a request. The text is what the rule's tenant may know.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    /// The same request would keep the later ones waiting forever.
    #[error("it rejected a request with status {0}")]
    Rejected(u16),
    /// Such a service gives a length and a rate that it refuses the same status.
    #[error("it responded with status 200, but with {key} {code}")]
    ErrorCode { key: String, code: String },
    #[error("it responded with status {0}")]
    Status(u16),
    #[error("{}", .0.summary)]
    NoResponse(ReceiverError),
    #[error("it is not configured for this tenant on the evaluator's node")]
    NotConfigured,
    #[error("its template fails, even for an alert without labels")]
    Template,
}

/// Paces the requests of all rules to one receiver.
#[derive(Debug)]
pub(super) struct ReceiverGate {
    receiver: ReceiverSettings,
    requests: Arc<Semaphore>,
    /// A tenant's further requests wait here, so that another tenant's request is the next to get a turn.
    turns: TenantSlots,
    not_before: Mutex<Instant>,
    pub(super) retries: Budget,
    /// Notified when a retry succeeds, so that the others need not wait for their budget.
    pub(super) recovered: Notify,
}

impl ReceiverGate {
    pub(super) fn of(term: &Term, receiver: &ReceiverSettings) -> Arc<Self> {
        let (mut gates, pause) = (lock_unpoisoned(&term.gates), receiver.pause());
        if let Some(gate) = gates.get(receiver.name.as_str()).filter(|gate| gate.receiver == *receiver) {
            return Arc::clone(gate);
        }
        // A receiver may hang on the alerts of one tenant only.
        let most = limits::RECEIVER_REQUESTS_MAX;
        let (of_tenant, of_all) = if pause.is_zero() { (most, 2 * most) } else { (1, 1) };
        let (requests, turns) = (Arc::new(Semaphore::new(of_all)), TenantSlots::new(of_tenant));
        let (not_before, recovered) = (Mutex::new(Instant::now()), Notify::new());
        let retries = Budget::default();
        let gate = Arc::new(Self { receiver: receiver.clone(), requests, turns, not_before, retries, recovered });
        gates.insert(receiver.name.to_string(), Arc::clone(&gate));
        gate
    }

    /// Keeps further requests back for `pause`, and returns when the next may start.
    fn hold(&self, pause: Duration) -> Instant {
        let mut not_before = lock_unpoisoned(&self.not_before);
        *not_before = (*not_before).max(Instant::now() + pause);
        *not_before
    }

    /// Waits until a tenant may send a request. Fails if a reload changes the receiver meanwhile, so that none goes to its old address.
    /// Also fails while a pause outlasts that between two retries, so that the caller can turn to a replacement.
    pub(super) async fn turn(&self, term: &Term, tenant: &str) -> Result<[OwnedSemaphorePermit; 2], RuleFailure> {
        let mut config = term.alerts.context.config.subscribe();
        let changed = async { drop(config.wait_for(|it| !it.cluster.alerts.receivers.contains(&self.receiver)).await) };
        let turn = async {
            let turn = self.turns.acquire(tenant).await;
            let permit = Arc::clone(&self.requests).acquire_owned().await.expect("the semaphore is never closed");
            let not_before = self.hold(Duration::ZERO);
            if not_before > Instant::now() + limits::RULE_RETRY.1.max(self.receiver.pause()) {
                return Err(RuleFailure::Transient("it has asked for a pause".to_owned()));
            }
            sleep_until(not_before).await;
            Ok([turn, permit])
        };
        tokio::select! {
            biased;
            () = changed => Err(RuleFailure::Transient("its settings have changed".to_owned())),
            turn = turn => turn,
        }
    }

    pub(super) async fn send(&self, term: &Term, request: ReceiverRequest) -> Result<(), SendError> {
        let error_key = request.receiver.error_key.clone();
        let response = timeout(limits::RECEIVER_DEADLINE, term.alerts.context.env.receivers.send(request)).await;
        let silent = |_| Err(ReceiverError { summary: "it did not respond in time", detail: String::new() });
        self.hold(self.receiver.pause());
        match response.unwrap_or_else(silent) {
            Ok(ReceiverResponse { status: 200..300, body, .. }) => {
                error_key.map_or(Ok(()), |key| check_code(key, &body))
            }
            Ok(ReceiverResponse { status: status @ (400 | 413 | 422), .. }) => Err(SendError::Rejected(status)),
            Ok(ReceiverResponse { status, retry_after, .. }) => {
                self.hold(retry_after.unwrap_or(limits::RULE_RETRY.0).min(limits::RECEIVER_RETRY_AFTER_MAX));
                Err(SendError::Status(status))
            }
            Err(error) => {
                self.hold(limits::RULE_RETRY.0);
                Err(SendError::NoResponse(error))
            }
        }
    }
}

impl SendError {
    /// Logs the error, unless the rule's last request to the receiver had the same.
    pub(super) fn log(&self, term: &Term, id: &str, receiver: &str) {
        let (error, detail) =
            (self.to_string(), if let Self::NoResponse(error) = self { Some(&error.detail) } else { None });
        if term.alerts.statuses.with(id, |status| status.receiver_errors.get(receiver) != Some(&error)) {
            tracing::warn!(name: "notification_failed", receiver, error, detail, "cannot notify a receiver");
        }
    }
}

/// Only a number is repeated from the response.
fn check_code(key: String, body: &[u8]) -> Result<(), SendError> {
    let document: Value = serde_json::from_slice(body).unwrap_or_default();
    match document[&key].as_i64().or_else(|| document[&key].as_str()?.parse().ok()) {
        Some(0) => Ok(()),
        code => Err(SendError::ErrorCode { key, code: code.map_or_else(|| "missing".to_owned(), |it| it.to_string()) }),
    }
}
