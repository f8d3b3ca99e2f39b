//! `audit`: the audit log. Records changes and refused requests, with the caller and its address, in a dedicated tenant. Audit records are
//! stored like any others and can be queried with LogQL.
//!
//! Parent: `node`. Listeners report their responses to this actor. It sends the records to an ingester in one batch per second and retries
//! until they are stored. Identical refusals are merged into one record. A restart loses the events of the last second.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::response::Response;
use bytes::Bytes;
use millpond::access::{AUDIT_TENANT, redact};
use millpond::limits;
use millpond::protocol::{BodyKind, Encoding, Preset, ProtocolError};
use serde_json::json;

use crate::env::Env;
use crate::ingest::{Content, Gate, Retries, Verdict};
use crate::supervision::{Actor, ActorError, Address, Own};

/// A response extension that describes what the request did, or why it did nothing.
#[derive(Clone, Debug)]
pub struct Did(pub Arc<str>);

/// The caller and the target of an audited request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asked {
    who: String,
    from: Option<IpAddr>,
    method: String,
    path: String,
}

impl Asked {
    /// Describes a connection to an ingest protocol's port.
    pub fn to_send(protocol: &str, from: IpAddr) -> Self {
        Self { who: String::new(), from: Some(from), method: "CONNECT".to_owned(), path: protocol.to_owned() }
    }

    /// Describes an HTTP request. The caller must remove anything that could be a credential from `method` and `path`.
    pub fn of(method: &str, path: &str, from: Option<IpAddr>, who: &str) -> Self {
        let path = path.chars().take(limits::AUDIT_PATH_MAX).collect();
        Self { who: redact(who), from, method: method.to_owned(), path }
    }
}

/// An audited request and its result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outcome {
    asked: Asked,
    status: u16,
    /// What the request did, or why it did nothing.
    said: String,
}

#[derive(Debug)]
pub enum AuditMessage {
    /// An event and its timestamp.
    Happened(i64, Outcome),
    /// Sends the pending events.
    Tick,
    /// A batch was submitted. `false` means that it must be retried.
    Sent(bool),
}

/// A handle to the audit actor. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Audit {
    keeper: Address<AuditMessage>,
    env: Env,
    waiting: Arc<AtomicUsize>,
}

impl Audit {
    pub fn new(keeper: Address<AuditMessage>, env: Env) -> Self {
        Self { keeper, env, waiting: Arc::default() }
    }

    pub fn keeper(&self) -> &Address<AuditMessage> {
        &self.keeper
    }

    /// Records a refused request and the reason.
    pub fn refused(&self, asked: Asked, status: u16, why: &str) {
        self.tell(Outcome { asked, status, said: redact(why) });
    }

    /// Records an audited request and its response.
    pub fn answered(&self, asked: Asked, response: &Response) {
        let said = response.extensions().get::<Did>().map_or_else(String::new, |did| redact(&did.0));
        self.tell(Outcome { asked, status: response.status().as_u16(), said });
    }

    fn tell(&self, outcome: Outcome) {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= limits::AUDIT_WAITING_MAX {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return;
        }
        // If the actor is restarting, this event is lost along with the other unsent ones.
        let _ = self.keeper.cast(AuditMessage::Happened(self.env.clock.now(), outcome));
    }
}

/// The actor that writes audit records.
#[derive(Debug)]
pub struct Keeper;

#[derive(Clone, Debug)]
pub struct KeeperArguments {
    pub audit: Audit,
    pub gate: Gate,
    /// The node's name.
    pub node: String,
}

#[derive(Debug)]
pub struct KeeperState {
    arguments: KeeperArguments,
    /// Unsent events, each with the timestamp of its first occurrence and a count.
    told: BTreeMap<Outcome, (i64, u64)>,
    /// The batch being sent, with its idempotency key.
    sending: Option<(String, Bytes)>,
    under_way: bool,
    number: u64,
}

impl Actor for Keeper {
    type Message = AuditMessage;
    type Arguments = KeeperArguments;
    type State = KeeperState;

    async fn pre_start(
        &self,
        myself: &Own<AuditMessage>,
        arguments: KeeperArguments,
    ) -> Result<KeeperState, ActorError> {
        arguments.audit.waiting.store(0, Ordering::Relaxed);
        drop(myself.cast_every(limits::AUDIT_EVERY, || AuditMessage::Tick));
        Ok(KeeperState { arguments, told: BTreeMap::new(), sending: None, under_way: false, number: 0 })
    }

    async fn handle(
        &self,
        myself: &Own<AuditMessage>,
        message: AuditMessage,
        state: &mut KeeperState,
    ) -> Result<(), ActorError> {
        match message {
            AuditMessage::Happened(at, outcome) => {
                state.arguments.audit.waiting.fetch_sub(1, Ordering::Relaxed);
                // Identical events are counted instead of being recorded separately.
                let first = state.told.entry(outcome).or_insert((at, 0));
                first.1 += 1;
                if state.told.len() > limits::AUDIT_WAITING_MAX {
                    state.told.pop_first();
                }
            }
            AuditMessage::Tick => state.send(myself),
            AuditMessage::Sent(stored) => {
                state.under_way = false;
                if stored {
                    state.sending = None;
                }
            }
        }
        Ok(())
    }
}

impl KeeperState {
    fn send(&mut self, myself: &Own<AuditMessage>) {
        if self.under_way {
            return;
        }
        if self.sending.is_none() && !self.told.is_empty() {
            let lines = std::mem::take(&mut self.told).into_iter();
            let body: String = lines.map(|(outcome, first)| self.line(&outcome, first)).collect();
            self.number += 1;
            let key = format!("audit-{}-{}-{}", self.arguments.node, self.arguments.audit.env.boot, self.number);
            self.sending = Some((key, body.into()));
        }
        let Some((key, body)) = self.sending.clone() else { return };
        let Ok(charge) = self.arguments.gate.admit(body.len()) else { return };
        self.under_way = true;
        let (gate, myself) = (self.arguments.gate.clone(), myself.clone());
        tokio::spawn(async move {
            let content = Content::Sent {
                tenant: AUDIT_TENANT.into(),
                kind: BodyKind::Json,
                encoding: Encoding::Identity,
                retries: Retries::by_key(key),
                partial: true,
                preset: Preset::default(),
            };
            let landing = gate.submit(content, body, charge).await;
            let again = matches!(
                landing.verdict,
                Verdict::Unavailable(_)
                    | Verdict::TimedOut
                    | Verdict::Malformed(ProtocolError::TooFast { .. } | ProtocolError::NoRoom)
            );
            // The send fails only if this incarnation of the actor has stopped.
            let _ = myself.cast(AuditMessage::Sent(!again));
        });
    }

    /// Formats an event as a JSON line.
    fn line(&self, Outcome { asked, status, said }: &Outcome, (at, times): (i64, u64)) -> String {
        let Asked { who, from, method, path } = asked;
        let from = from.map_or_else(|| "unknown".to_owned(), |from| from.to_string());
        let known = if who.is_empty() { "somebody" } else { who };
        let refused = *status >= 400;
        let outcome = if refused { "was refused" } else { "was done" };
        let said = if said.is_empty() { String::new() } else { format!(": {said}") };
        let record = json!({
            "ts": at.to_string(),
            "msg": format!("{known} from {from}: {method} {path} {outcome}{said}"),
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
