//! `audit`: the audit log. Records changes and refused requests, with the caller and its address, in a dedicated tenant. Audit records are
//! stored like any others and can be queried with LogQL.
//!
//! Parent: `node`. Listeners report their responses to this actor. It sends the records to an ingester in one batch per second and retries
//! until they are stored. Identical refusals are merged into one record. A restart loses the events of the last second, and counts them.

pub mod service;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::response::Response;
use bytes::Bytes;
use millpond_core::access::{AUDIT_TENANT, redact};
use millpond_core::limits;
use millpond_core::protocol::{ContentEncoding, DecodeOptions, ProtocolError, RequestBodyFormat};
use prometheus_client::metrics::counter::Counter;
use serde_json::json;

use crate::context::state::NodeState;
use crate::ingest::{IngestAdmission, IngestStatus, RetryDetection, SubmissionContent};
use crate::runtime::env::Env;
use crate::runtime::metrics::Metrics;
use crate::runtime::supervision::{Actor, ActorAddress, ActorError, SelfRef};

/// The status of a request whose client disconnected before the response, as in nginx and Loki.
pub const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Text for the audit log that a handler attaches to its HTTP response: what the request did, or why it did nothing.
#[derive(Clone, Debug)]
pub struct AuditDetail(pub Arc<str>);

/// The caller and the target of an audited request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuditRequest {
    who: String,
    from: Option<IpAddr>,
    method: String,
    path: String,
}

impl AuditRequest {
    /// Describes a connection to an ingest protocol's port.
    pub fn connection(protocol: &str, from: IpAddr) -> Self {
        Self { who: String::new(), from: Some(from), method: "CONNECT".to_owned(), path: protocol.to_owned() }
    }

    /// Describes an HTTP request. The caller must remove anything that could be a credential from `method` and `path`.
    pub fn http(method: &str, path: &str, from: Option<IpAddr>, who: &str) -> Self {
        let path = path.chars().take(limits::AUDIT_PATH_MAX).collect();
        Self { who: redact(who), from, method: method.to_owned(), path }
    }
}

/// An audited request and its result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuditEvent {
    request: AuditRequest,
    status: u16,
    /// What the request did, or why it did nothing.
    detail: String,
}

#[derive(Debug)]
pub enum AuditMessage {
    /// An event to record, and its timestamp in nanoseconds since the Unix epoch.
    Event(i64, AuditEvent, QueuePlace),
    /// Sends the pending audit events to an ingester.
    Tick,
    /// Reports that the submission of a batch of audit records has finished. `false` means that it must be retried.
    Sent(bool),
}

/// An event's place in the mailbox. It counts the event as dropped unless the actor has received it.
#[derive(Debug)]
pub struct QueuePlace {
    waiting: Arc<AtomicUsize>,
    dropped: Option<Counter>,
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        self.dropped.as_ref().map(Counter::inc);
    }
}

/// A handle to the audit actor. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AuditHandle {
    writer: ActorAddress<AuditMessage>,
    env: Env,
    node_state: NodeState,
    waiting: Arc<AtomicUsize>,
    dropped: Counter,
}

impl AuditHandle {
    pub fn new(writer: ActorAddress<AuditMessage>, env: Env, node_state: NodeState, metrics: &Metrics) -> Self {
        let dropped = metrics.add(
            "audit_dropped_events",
            "Audit events that were dropped because too many waited, their actor restarted or they were rejected",
        );
        Self { writer, env, node_state, waiting: Arc::default(), dropped }
    }

    /// Records a refused request and the reason.
    pub fn refused(&self, request: AuditRequest, status: u16, why: &str) {
        self.record(AuditEvent { request, status, detail: redact(why) });
    }

    /// Records a change that did not come over HTTP.
    pub fn changed(&self, request: AuditRequest, detail: &str) {
        self.record(AuditEvent { request, status: 200, detail: redact(detail) });
    }

    /// Records an audited request and its response.
    pub fn completed(&self, request: AuditRequest, response: &Response) {
        let detail = response.extensions().get::<AuditDetail>().map_or_else(String::new, |did| redact(&did.0));
        self.record(AuditEvent { request, status: response.status().as_u16(), detail });
    }

    /// Returns a guard that records the request if it is dropped before [`UnansweredChange::answered`].
    pub fn begin_change(&self, request: AuditRequest) -> UnansweredChange<'_> {
        UnansweredChange { audit: self, request: Some(request) }
    }

    fn record(&self, outcome: AuditEvent) {
        // A record that a wrong clock has dated would be rejected.
        let now = self.node_state.time().agreed(self.env.clock.now());
        let is_full = self.waiting.fetch_add(1, Ordering::Relaxed) >= limits::AUDIT_WAITING_MAX;
        let place = QueuePlace { waiting: Arc::clone(&self.waiting), dropped: Some(self.dropped.clone()) };
        // Dropping the place counts the event.
        if !is_full {
            drop(self.writer.cast(AuditMessage::Event(now, outcome, place)));
        }
    }
}

/// A request that may change the cluster. A client that disconnects cancels its handler, and must not avoid the audit log that way.
#[derive(Debug)]
pub struct UnansweredChange<'a> {
    audit: &'a AuditHandle,
    request: Option<AuditRequest>,
}

impl UnansweredChange<'_> {
    pub fn answered(mut self) {
        self.request = None;
    }
}

impl Drop for UnansweredChange<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            let detail = "the client disconnected, and the change may have been made".to_owned();
            self.audit.record(AuditEvent { request, status: CLIENT_CLOSED_REQUEST, detail });
        }
    }
}

#[derive(Clone, Debug)]
pub struct AuditWriterArguments {
    pub audit: AuditHandle,
    pub admission: IngestAdmission,
    /// The node's name.
    pub node: String,
}

/// The actor that writes audit records.
#[derive(Debug)]
pub struct AuditWriter {
    arguments: AuditWriterArguments,
    /// Unsent events, each with the timestamp of its first occurrence and a count.
    pending: BTreeMap<AuditEvent, (i64, u64)>,
    /// The batch of audit records being sent, with its idempotency key and its number of events.
    sending: Option<(String, Bytes, u64)>,
    in_flight: bool,
    number: u64,
}

impl Actor for AuditWriter {
    type Message = AuditMessage;
    type Arguments = AuditWriterArguments;

    async fn pre_start(myself: &SelfRef<AuditMessage>, arguments: AuditWriterArguments) -> Result<Self, ActorError> {
        drop(myself.cast_every(limits::AUDIT_EVERY, || AuditMessage::Tick));
        Ok(Self { arguments, pending: BTreeMap::new(), sending: None, in_flight: false, number: 0 })
    }

    async fn handle(&mut self, myself: &SelfRef<AuditMessage>, message: AuditMessage) -> Result<(), ActorError> {
        match message {
            AuditMessage::Event(at, outcome, mut place) => {
                place.dropped = None;
                // Identical events are counted instead of being recorded separately.
                let first = self.pending.entry(outcome).or_insert((at, 0));
                first.1 += 1;
                if self.pending.len() > limits::AUDIT_WAITING_MAX
                    && let Some((_, (_, times))) = self.pending.pop_first()
                {
                    self.arguments.audit.dropped.inc_by(times);
                }
            }
            AuditMessage::Tick => self.send(myself),
            AuditMessage::Sent(stored) => {
                self.in_flight = false;
                if stored {
                    self.sending = None;
                }
            }
        }
        Ok(())
    }
}

impl Drop for AuditWriter {
    fn drop(&mut self) {
        let unconfirmed = self.sending.as_ref().map_or(0, |(.., events)| *events);
        self.arguments.audit.dropped.inc_by(unconfirmed + self.pending_events());
    }
}

impl AuditWriter {
    fn pending_events(&self) -> u64 {
        self.pending.values().map(|(_, times)| times).sum()
    }

    fn send(&mut self, myself: &SelfRef<AuditMessage>) {
        if self.in_flight {
            return;
        }
        if self.sending.is_none() && !self.pending.is_empty() {
            let events = self.pending_events();
            let lines = std::mem::take(&mut self.pending).into_iter();
            let body: String = lines.map(|(outcome, first)| self.line(&outcome, first)).collect();
            self.number += 1;
            let AuditWriterArguments { node, audit, .. } = &self.arguments;
            let key = format!("audit-{node}-{}-{}-{}", audit.env.boot, myself.incarnation(), self.number);
            self.sending = Some((key, body.into(), events));
        }
        let Some((key, body, events)) = self.sending.clone() else { return };
        let Ok(charge) = self.arguments.admission.admit(Some(AUDIT_TENANT), body.len()) else { return };
        self.in_flight = true;
        let (admission, dropped) = (self.arguments.admission.clone(), self.arguments.audit.dropped.clone());
        let records = body.iter().filter(|byte| **byte == b'\n').count();
        myself.cast_when(async move {
            let content = SubmissionContent::Client {
                tenant: AUDIT_TENANT.into(),
                kind: RequestBodyFormat::Json,
                encoding: ContentEncoding::Identity,
                retries: RetryDetection::by_key(key),
                partial: true,
                preset: DecodeOptions::default(),
                import: None,
            };
            let result = admission.submit_own(content, body, charge).await;
            let again = matches!(
                result.status,
                IngestStatus::Unavailable(_)
                    | IngestStatus::TimedOut
                    | IngestStatus::Malformed(ProtocolError::RateLimited { .. } | ProtocolError::OutOfMemory)
            );
            if !again {
                let stored = if matches!(result.status, IngestStatus::Stored) { result.accepted } else { 0 };
                dropped.inc_by(if stored == 0 { events } else { records.saturating_sub(stored) as u64 });
            }
            AuditMessage::Sent(!again)
        });
    }

    /// Formats an event as a JSON line.
    fn line(&self, AuditEvent { request, status, detail }: &AuditEvent, (at, times): (i64, u64)) -> String {
        let AuditRequest { who, from, method, path } = request;
        let from = from.map_or_else(|| "unknown".to_owned(), |from| from.to_string());
        let known = if who.is_empty() { "somebody" } else { who };
        let refused = *status >= 400;
        let outcome = match *status {
            CLIENT_CLOSED_REQUEST => "was abandoned",
            _ if refused => "was refused",
            _ => "was done",
        };
        let detail = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        let record = json!({
            "ts": at.to_string(),
            "msg": format!("{known} from {from}: {method} {path} {outcome}{detail}"),
            "level": if refused { "warn" } else { "info" },
            "labels": { "service_name": "millpond-audit", "node": self.arguments.node },
            "who": who,
            "from": from,
            "method": method,
            "path": path,
            "status": status.to_string(),
            "times": times.to_string(),
        });
        format!("{record}\n")
    }
}
