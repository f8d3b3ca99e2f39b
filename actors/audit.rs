//! `audit`: keeps who changed what and who was refused, from where, as records of a tenant of its own. They are stored like all others
//! and found with LogQL.
//!
//! Parent: `node`. Listeners tell it what they answered; it sends its records to an ingester, together once a second, and again until
//! they are stored. Refusals that are alike become one record. A restart loses what was told within the last second.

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

/// What a request did, or why it did nothing, as the answer to it carries it along.
#[derive(Clone, Debug)]
pub struct Did(pub Arc<str>);

/// Who asked for what.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Asked {
    who: String,
    from: Option<IpAddr>,
    method: String,
    path: String,
}

impl Asked {
    /// Somebody connected to the port of a protocol.
    pub fn to_send(protocol: &str, from: IpAddr) -> Self {
        Self { who: String::new(), from: Some(from), method: "CONNECT".to_owned(), path: protocol.to_owned() }
    }

    /// An HTTP request. The caller has removed from `method` and `path` whatever may be a credential.
    pub fn of(method: &str, path: &str, from: Option<IpAddr>, who: &str) -> Self {
        let path = path.chars().take(limits::AUDIT_PATH_MAX).collect();
        Self { who: redact(who), from, method: method.to_owned(), path }
    }
}

/// What became of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outcome {
    asked: Asked,
    status: u16,
    /// What was done, or why nothing was.
    said: String,
}

/// What the keeper is told.
#[derive(Debug)]
pub enum AuditMessage {
    /// Something happened, at this time.
    Happened(i64, Outcome),
    /// Send what there is.
    Tick,
    /// Whether what was sent is stored.
    Sent(bool),
}

/// The way to the keeper. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Audit {
    keeper: Address<AuditMessage>,
    env: Env,
    waiting: Arc<AtomicUsize>,
}

impl Audit {
    /// The way to a keeper that sits there.
    pub fn new(keeper: Address<AuditMessage>, env: Env) -> Self {
        Self { keeper, env, waiting: Arc::default() }
    }

    /// Where its keeper sits.
    pub fn keeper(&self) -> &Address<AuditMessage> {
        &self.keeper
    }

    /// Somebody was refused, and why.
    pub fn refused(&self, asked: Asked, status: u16, why: &str) {
        self.tell(Outcome { asked, status, said: redact(why) });
    }

    /// Something was asked for that operators want to know of later.
    pub fn answered(&self, asked: Asked, response: &Response) {
        let said = response.extensions().get::<Did>().map_or_else(String::new, |did| redact(&did.0));
        self.tell(Outcome { asked, status: response.status().as_u16(), said });
    }

    fn tell(&self, outcome: Outcome) {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= limits::AUDIT_WAITING_MAX {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return;
        }
        // A keeper that restarts has lost more than this.
        let _ = self.keeper.cast(AuditMessage::Happened(self.env.clock.now(), outcome));
    }
}

/// Keeps what it is told.
#[derive(Debug)]
pub struct Keeper;

/// What a keeper starts with.
#[derive(Clone, Debug)]
pub struct KeeperArguments {
    /// How others reach it.
    pub audit: Audit,
    /// The way to the ingesters.
    pub gate: Gate,
    /// The name of the node.
    pub node: String,
}

/// The state of a keeper.
#[derive(Debug)]
pub struct KeeperState {
    arguments: KeeperArguments,
    /// What is not sent yet: when it happened first, and how often.
    told: BTreeMap<Outcome, (i64, u64)>,
    /// What is on its way, under a key by which it is stored once.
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
                // What was done is told each time; of refusals that are alike, how many there were.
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
            // A life that ended does not want to know.
            let _ = myself.cast(AuditMessage::Sent(!again));
        });
    }

    /// One record.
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
