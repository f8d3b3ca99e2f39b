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
use xxhash_rust::xxh3::xxh3_128;

use super::http::intake::{Intake, Refused, outcome};
use super::inbox::Inbox;
use crate::ingest::{Content, Landing, NOT_FORMED, Verdict};

/// Who sends a batch again when this node fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resent {
    /// Its sender, byte for byte. The batch is known by its content, and the relay gives up after a while.
    BySender,
    /// Nobody. Two batches with the same bytes are two, and the relay does not give up.
    Never,
}

/// The way in for one stream. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Relay {
    pub(super) intake: Intake,
    pub(super) framing: Framing,
    pub(super) tenant: Arc<str>,
    pub(super) preset: Preset,
    /// When the log last said what was refused; shared by all clones.
    complained: Arc<Mutex<Option<Instant>>>,
}

impl Relay {
    /// One for the records of a tenant.
    pub fn new(intake: Intake, framing: Framing, tenant: &str, preset: Preset) -> Self {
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

    fn protocol(&self) -> &'static str {
        match self.framing {
            Framing::Syslog => "syslog",
            Framing::Gelf => "gelf",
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

    /// Counts a stream or a datagram that cannot be read.
    pub(super) fn unreadable(&self, error: ProtocolError) -> Refused {
        let refused = Refused::from(error);
        self.intake.count(self.protocol(), refused.status, None);
        self.complain(&refused.why);
        refused
    }

    /// Stores whole messages. Records that are refused are counted, and are no failure: sent again they would be refused again.
    pub(super) async fn store(&self, body: Bytes, resent: Resent) -> Result<Landing, Refused> {
        let key = match resent {
            Resent::BySender => xxh3_128(&body),
            Resent::Never => u128::from(self.intake.random.draw()) << 64 | u128::from(self.intake.random.draw()),
        };
        let since = Instant::now();
        loop {
            let landed = self.attempt(&body, key).await;
            let failure = outcome(landed.as_ref()).err();
            self.intake.count(
                self.protocol(),
                failure.as_ref().map_or(StatusCode::OK, |failure| failure.status),
                landed.as_ref().ok(),
            );
            let Some(failure) = failure else {
                return landed.inspect(|landing| landing.refused().iter().for_each(|why| self.complain(why)));
            };
            self.complain(&failure.why);
            // It may need more memory than there ever is.
            let is_large = matches!(landed, Ok(Landing { verdict: Verdict::Malformed(ProtocolError::NoRoom), .. }));
            let gives_up = (resent == Resent::BySender || is_large) && since.elapsed() > limits::RELAY_PATIENCE;
            // A node may wait outside for good. Its sender is better off at another.
            let is_outside = matches!(landed, Ok(Landing { verdict: Verdict::Unavailable(NOT_FORMED), .. }));
            if gives_up || is_outside && resent == Resent::BySender || !failure.may_pass() {
                return Err(failure);
            }
            sleep(limits::RELAY_RETRY).await;
        }
    }

    /// The body itself is charged by whoever holds it.
    async fn attempt(&self, body: &Bytes, key: u128) -> Result<Landing, Refused> {
        let content = self.intake.paced(Content::Sent {
            tenant: Arc::clone(&self.tenant),
            kind: self.framing.kind(),
            encoding: Encoding::Identity,
            idempotency_key: Some(format!("{key:032x}")),
            partial: true,
            preset: self.preset.clone(),
        })?;
        Ok(self.intake.gate.submit(content, body.clone(), self.intake.admit(0)?).await)
    }
}
