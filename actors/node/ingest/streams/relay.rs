//! Stores batches for senders that cannot be asked to retry, such as syslog clients. This node retries them itself, with the same
//! idempotency key.
//!
//! Nothing more is read from the sender meanwhile. This backpressure limits it to the rate at which a majority stores records.

use std::fmt;
use std::sync::Arc;

use axum::http::StatusCode;
use bytes::Bytes;
use millpond_core::limits;
use millpond_core::protocol::{ContentEncoding, DecodeOptions, MessageFraming, ProtocolError};
use tokio::time::{Instant, sleep};

use super::stream_buffer::StreamBuffer;
use crate::http::error::RequestError;
use crate::ingest::handler::{IngestHandler, stored_result};
use crate::ingest::{IngestResult, IngestStatus, NOT_FORMED, RetryDetection, SubmissionContent};
use crate::listeners::warnings::WarningLimiter;

/// Describes whether the sender resends a batch if this node fails.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResendPolicy {
    /// The batch is part number `piece` of a Fluent chunk, which the sender resends unchanged. `hash` identifies the chunk and covers its
    /// id. This node stops retrying after a timeout.
    Chunk { hash: u128, piece: u64 },
    /// A client that streams an HTTP upload retries like any HTTP client. This node stops retrying after a timeout.
    Upload(RetryDetection),
    /// The sender never resends. Identical batches are not deduplicated, and this node retries indefinitely.
    Never,
}

/// Ingests the message batches of one connection or port, and retries them on behalf of the sender. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngestRelay {
    pub(crate) ingest: IngestHandler,
    pub(crate) framing: MessageFraming,
    pub(crate) tenant: Arc<str>,
    pub(crate) preset: DecodeOptions,
    warnings: WarningLimiter,
    /// Separate, so that a sender with another encoding cannot hide the warnings about lost records.
    encoding_warnings: WarningLimiter,
}

impl IngestRelay {
    pub fn new(ingest: IngestHandler, framing: MessageFraming, tenant: &str, preset: DecodeOptions) -> Self {
        // A sender on a streaming protocol cannot react to a rejected record, so decode leniently.
        let preset = DecodeOptions { lenient: true, ..preset };
        let (warnings, encoding_warnings) = Default::default();
        Self { ingest, framing, tenant: tenant.into(), preset, warnings, encoding_warnings }
    }

    /// Returns a copy that uses the sender's address as the host of messages that have none.
    pub(crate) fn with_host(&self, address: std::net::IpAddr) -> Self {
        let mut relay = self.clone();
        // Fluent messages have no host, and may be resent from another address.
        if self.framing != MessageFraming::Forward {
            relay.preset.defaults.push(("host", address.to_canonical().to_string().into()));
        }
        relay
    }

    pub(crate) fn new_buffer(&self) -> StreamBuffer {
        StreamBuffer::new(self.framing, self.ingest.admission.empty_reservation())
    }

    pub(crate) fn protocol(&self) -> &'static str {
        match self.framing {
            MessageFraming::Syslog => "syslog",
            MessageFraming::Gelf => "gelf",
            MessageFraming::JsonLines => "json-lines",
            MessageFraming::Forward => "forward",
            MessageFraming::Journal => "journald",
        }
    }

    /// Logs a rate-limited warning about an error that cannot be reported to the sender.
    pub(crate) fn warn(&self, why: &dyn fmt::Display) {
        if self.warnings.allows() {
            let from = self.preset.get("host").unwrap_or_default();
            tracing::warn!(
                protocol = self.protocol(),
                from = from.as_str(),
                why = why.to_string(),
                "failed to store records"
            );
        }
    }

    /// Counts and logs the messages that may have been stored garbled.
    fn record_invalid_encodings(&self, messages: usize) {
        if messages == 0 {
            return;
        }
        self.ingest.metrics.repaired(self.protocol(), "invalid_encoding", messages as u64);
        if self.encoding_warnings.allows() {
            let from = self.preset.get("host").unwrap_or_default();
            let expected = if self.preset.encoding.is_some() { "in the listener's encoding" } else { "UTF-8" };
            tracing::warn!(
                protocol = self.protocol(),
                from = from.as_str(),
                "messages are not valid {expected} and may be garbled: set `encoding` in [[listeners]] to the sender's, such as gbk"
            );
        }
    }

    /// Counts and logs a message that could not be received or decoded.
    pub(crate) fn record_failure(&self, refused: RequestError) -> RequestError {
        self.ingest.record_metrics(self.protocol(), refused.status, None);
        self.give_up(refused, 1)
    }

    fn give_up(&self, refused: RequestError, messages: usize) -> RequestError {
        let reason = match refused.status {
            StatusCode::PAYLOAD_TOO_LARGE => "too_large",
            _ if refused.is_retryable() => "unavailable",
            _ => "malformed",
        };
        self.ingest.metrics.refused(self.protocol(), reason, messages as u64);
        self.warn(&refused.message);
        refused
    }

    /// Stores a batch of complete messages. Rejected records are counted, logged and listed in the result.
    pub(crate) async fn store(
        &self,
        body: Bytes,
        messages: usize,
        resent: ResendPolicy,
    ) -> Result<IngestResult, RequestError> {
        let (is_resent, random) = (resent != ResendPolicy::Never, || self.ingest.random.next_u64());
        let retries = match resent {
            ResendPolicy::Chunk { hash, piece } => RetryDetection::by_key(format!("{hash:032x}-{piece}")),
            ResendPolicy::Upload(retries) => RetryDetection { nonce: Some(random()), ..retries },
            ResendPolicy::Never => RetryDetection::by_key(format!("{:016x}{:016x}", random(), random())),
        };
        let since = Instant::now();
        loop {
            let attempt = self.attempt(&body, &retries).await;
            let Some(failure) = stored_result(attempt.as_ref()).err() else {
                self.ingest.record_metrics(self.protocol(), StatusCode::OK, attempt.as_ref().ok());
                self.record_invalid_encodings(attempt.as_ref().map_or(0, |result| result.refusals.invalid_encodings));
                return attempt.inspect(|result| result.rejection_message().iter().for_each(|why| self.warn(why)));
            };
            self.ingest.record_metrics(self.protocol(), failure.status, None);
            // Limit the retries after an out-of-memory error, because the batch may need more memory than will ever be available.
            let is_large =
                matches!(attempt, Ok(IngestResult { status: IngestStatus::Malformed(ProtocolError::OutOfMemory), .. }));
            let gives_up = (is_resent || is_large) && since.elapsed() > limits::RELAY_TIMEOUT;
            // If this node has not joined a cluster, it may never do so. Fail at once if the sender can resend to another node.
            let is_not_member =
                matches!(attempt, Ok(IngestResult { status: IngestStatus::Unavailable(NOT_FORMED), .. }));
            if gives_up || is_not_member && is_resent || !failure.is_retryable() {
                return Err(self.give_up(failure, messages));
            }
            self.warn(&failure.message);
            sleep(limits::RELAY_RETRY).await;
        }
    }

    /// Submits the batch for ingest once. The caller has already reserved the memory for `body`.
    async fn attempt(&self, body: &Bytes, retries: &RetryDetection) -> Result<IngestResult, RequestError> {
        let content = self.ingest.check_rate_limit(SubmissionContent::Client {
            tenant: Arc::clone(&self.tenant),
            kind: self.framing.kind(),
            encoding: ContentEncoding::Identity,
            retries: retries.clone(),
            partial: true,
            preset: self.preset.clone(),
            import: None,
        })?;
        let reservation = self.ingest.admit(&content, 0)?;
        Ok(self.ingest.admission.submit(content, body.clone(), reservation).await)
    }
}
