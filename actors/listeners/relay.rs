//! Stores batches for senders that cannot be asked to retry. The relay retries them itself, with the same idempotency key.
//!
//! Nothing more is read from the sender meanwhile. This backpressure limits it to the rate at which a majority stores records.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::StatusCode;
use bytes::Bytes;
use millpond::limits;
use millpond::protocol::{Encoding, Framing, Preset, ProtocolError};
use tokio::time::{Instant, sleep};

use super::error::RequestError;
use super::inbox::Inbox;
use super::ingest_handler::{IngestHandler, outcome};
use crate::ingest::{Content, Landing, NOT_FORMED, Retries, Verdict};

/// Describes whether the sender resends a batch if this node fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Resent {
    /// A Fluent sender resends the same bytes. The hash includes the chunk id. The relay gives up after a timeout.
    Chunk { hash: u128, piece: u64 },
    /// An upload client retries like any HTTP client. The relay gives up after a timeout.
    Upload(Retries),
    /// The sender never resends. Identical batches are not deduplicated, and the relay retries indefinitely.
    Never,
}

/// Stores the batches of one connection or port. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Relay {
    pub(super) intake: IngestHandler,
    pub(super) framing: Framing,
    pub(super) tenant: Arc<str>,
    pub(super) preset: Preset,
    /// The time of the last warning, shared by all clones.
    complained: Arc<Mutex<Option<Instant>>>,
}

impl Relay {
    pub fn new(intake: IngestHandler, framing: Framing, tenant: &str, preset: Preset) -> Self {
        // A stream sender cannot react to a rejection.
        let preset = Preset { lenient: true, ..preset };
        Self { intake, framing, tenant: tenant.into(), preset, complained: Arc::default() }
    }

    /// Returns a relay that uses the sender's address as the host of messages that have none.
    pub(super) fn of_host(&self, address: std::net::IpAddr) -> Self {
        let mut relay = self.clone();
        // Fluent messages have no host, and may be resent from another address.
        if self.framing != Framing::Forward {
            relay.preset.values.push(("host", address.to_canonical().to_string().into()));
        }
        relay
    }

    pub(super) fn inbox(&self) -> Inbox {
        Inbox::new(self.framing, self.intake.gate.empty_charge())
    }

    pub(super) fn protocol(&self) -> &'static str {
        match self.framing {
            Framing::Syslog => "syslog",
            Framing::Gelf => "gelf",
            Framing::JsonLines => "json-lines",
            Framing::Forward => "forward",
            Framing::Journal => "journald",
        }
    }

    /// Logs a rate-limited warning about an error that cannot be reported to the sender.
    pub(super) fn complain(&self, why: &dyn fmt::Display) {
        let mut last = self.complained.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| last.elapsed() >= limits::REFUSED_LOG_EVERY) {
            *last = Some(Instant::now());
            let from = self.preset.get("host").unwrap_or_default();
            tracing::warn!(
                protocol = self.protocol(),
                from = from.as_str(),
                why = why.to_string(),
                "failed to store records"
            );
        }
    }

    /// Counts and logs a message that could not be received or decoded.
    pub(super) fn failed(&self, refused: RequestError) -> RequestError {
        self.intake.count(self.protocol(), refused.status, None);
        self.give_up(refused, 1)
    }

    fn give_up(&self, refused: RequestError, messages: usize) -> RequestError {
        let reason = match refused.status {
            StatusCode::PAYLOAD_TOO_LARGE => "too_large",
            _ if refused.may_pass() => "unavailable",
            _ => "malformed",
        };
        self.intake.metrics.ingest.refused(self.protocol(), reason, messages as u64);
        self.complain(&refused.why);
        refused
    }

    /// Stores a batch of complete messages. Rejected records are counted, logged and listed in the result.
    pub(super) async fn store(&self, body: Bytes, messages: usize, resent: Resent) -> Result<Landing, RequestError> {
        let (is_resent, draw) = (resent != Resent::Never, || self.intake.random.draw());
        let retries = match resent {
            Resent::Chunk { hash, piece } => Retries::by_key(format!("{hash:032x}-{piece}")),
            Resent::Upload(retries) => Retries { draw: Some(draw()), ..retries },
            Resent::Never => Retries::by_key(format!("{:016x}{:016x}", draw(), draw())),
        };
        let since = Instant::now();
        loop {
            let landed = self.attempt(&body, &retries).await;
            let Some(failure) = outcome(landed.as_ref()).err() else {
                self.intake.count(self.protocol(), StatusCode::OK, landed.as_ref().ok());
                return landed.inspect(|landing| landing.refused().iter().for_each(|why| self.complain(why)));
            };
            self.intake.count(self.protocol(), failure.status, None);
            // The batch may need more memory than will ever be available.
            let is_large = matches!(landed, Ok(Landing { verdict: Verdict::Malformed(ProtocolError::NoRoom), .. }));
            let gives_up = (is_resent || is_large) && since.elapsed() > limits::RELAY_PATIENCE;
            // This node may never join a cluster, so the sender should fail over to another.
            let is_outside = matches!(landed, Ok(Landing { verdict: Verdict::Unavailable(NOT_FORMED), .. }));
            if gives_up || is_outside && is_resent || !failure.may_pass() {
                return Err(self.give_up(failure, messages));
            }
            self.complain(&failure.why);
            sleep(limits::RELAY_RETRY).await;
        }
    }

    /// Makes one attempt. The owner of the body has already reserved its memory.
    async fn attempt(&self, body: &Bytes, retries: &Retries) -> Result<Landing, RequestError> {
        let content = self.intake.paced(Content::Sent {
            tenant: Arc::clone(&self.tenant),
            kind: self.framing.kind(),
            encoding: Encoding::Identity,
            retries: retries.clone(),
            partial: true,
            preset: self.preset.clone(),
        })?;
        Ok(self.intake.gate.submit(content, body.clone(), self.intake.admit(0)?).await)
    }
}
