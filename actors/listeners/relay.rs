//! Stores batches for a sender that cannot be told to send them again. The relay tries again itself, under the same key.
//!
//! Nothing more is read from that sender meanwhile, so it sends no faster than a majority stores.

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

/// Who sends a batch again when this node fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Resent {
    /// A Fluent sender, byte for byte. The hash covers the chunk's id. The relay gives up after a while.
    Chunk { hash: u128, piece: u64 },
    /// The client of an upload, as any other request. The relay gives up after a while.
    Upload(Retries),
    /// Nobody. Two batches with the same bytes are two, and the relay does not give up.
    Never,
}

/// The way in for one stream. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Relay {
    pub(super) intake: IngestHandler,
    pub(super) framing: Framing,
    pub(super) tenant: Arc<str>,
    pub(super) preset: Preset,
    /// When the log last said what was refused; shared by all clones.
    complained: Arc<Mutex<Option<Instant>>>,
}

impl Relay {
    /// One for the records of a tenant.
    pub fn new(intake: IngestHandler, framing: Framing, tenant: &str, preset: Preset) -> Self {
        // No sender on a stream can act on a rejection.
        let preset = Preset { lenient: true, ..preset };
        Self { intake, framing, tenant: tenant.into(), preset, complained: Arc::default() }
    }

    /// The same for a sender whose address stands for its host where a message names none.
    pub(super) fn of_host(&self, address: std::net::IpAddr) -> Self {
        let mut relay = self.clone();
        // Fluent has no host, and sends again from any address.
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

    /// Says in the log what a sender will not hear, but not for each message.
    pub(super) fn complain(&self, why: &dyn fmt::Display) {
        let mut last = self.complained.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|last| last.elapsed() >= limits::REFUSED_LOG_EVERY) {
            *last = Some(Instant::now());
            let from = self.preset.get("host").unwrap_or_default();
            tracing::warn!(
                protocol = self.protocol(),
                from = from.as_str(),
                why = why.to_string(),
                "records are not stored"
            );
        }
    }

    /// Counts and logs a message that cannot be read or received.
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

    /// Stores so many whole messages. Records that are refused are counted and logged, and are in the landing.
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
            // It may need more memory than there ever is.
            let is_large = matches!(landed, Ok(Landing { verdict: Verdict::Malformed(ProtocolError::NoRoom), .. }));
            let gives_up = (is_resent || is_large) && since.elapsed() > limits::RELAY_PATIENCE;
            // A node may wait outside for good. Its sender is better off at another.
            let is_outside = matches!(landed, Ok(Landing { verdict: Verdict::Unavailable(NOT_FORMED), .. }));
            if gives_up || is_outside && is_resent || !failure.may_pass() {
                return Err(self.give_up(failure, messages));
            }
            self.complain(&failure.why);
            sleep(limits::RELAY_RETRY).await;
        }
    }

    /// The body itself is charged by whoever holds it.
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
