//! The endpoint for `systemd-journal-upload`. Its first request contains the whole journal, so the body is stored in batches.
//!
//! The client resumes after its last request that got a 202. Entries older than the retention therefore also get a 202, or it would never
//! get past them. Entries of a stream over the tenant's stream limit get a 429, so they stay in the journal until they can be stored.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use millpond_core::access::Principal;
use millpond_core::limits;
use millpond_core::protocol::RequestBodyFormat;
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::request::{content, preset};
use crate::http::common::headers::header_text;
use crate::http::error::RequestError;
use crate::ingest::handler::{IngestResultRef, stored_result};
use crate::ingest::streams::relay::{IngestRelay, ResendPolicy};
use crate::ingest::streams::stream_buffer::FlushMode;
use crate::ingest::{IngestResult, IngestStatus, RetryDetection, SubmissionContent};

const TYPE: &str = "application/vnd.fdo.journal";

pub(super) fn read(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    if !header_text(&parts.headers, header::CONTENT_TYPE.as_str())?.is_some_and(|media| media.starts_with(TYPE)) {
        let why = format!("send the output of `journalctl -o export` with `Content-Type: {TYPE}`");
        return Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    content(parts, identity, RequestBodyFormat::Journal, preset(parts, &[])?)
}

/// Stores a body of any length. Reading pauses while a batch is being stored.
pub(super) async fn upload(
    relay: &IngestRelay,
    retries: RetryDetection,
    body: &mut Body,
) -> Result<IngestResult, RequestError> {
    let (mut inbox, mut last_received) = (relay.new_buffer(), Instant::now());
    let mut upload = JournalUpload { relay, retries, all: IngestResult::empty(IngestStatus::Stored) };
    loop {
        let flush = match timeout(limits::UPLOAD_LINGER, body.frame()).await {
            Ok(None) => break,
            // The client will resend the entries that are not stored yet.
            Ok(Some(Err(error))) => {
                return Err(RequestError::bad_request(format!("the request body is incomplete: {error}")));
            }
            Ok(Some(Ok(frame))) => {
                inbox.feed(&frame.into_data().unwrap_or_default()).await?;
                last_received = Instant::now();
                FlushMode::Full
            }
            Err(_)
                if last_received.elapsed()
                    < if inbox.len() > 0 { limits::BODY_TIMEOUT } else { limits::KEEP_ALIVE } =>
            {
                FlushMode::Paused
            }
            Err(_) => return Err(RequestError::new(StatusCode::REQUEST_TIMEOUT, "the request body has stalled")),
        };
        while let Some(batch) = inbox.next_batch(flush).map_err(|error| relay.record_failure(error.into()))? {
            upload.store(batch.body, batch.messages).await?;
        }
    }
    if let Some(rest) = inbox.rest() {
        upload.store(rest, 1).await?;
    }
    Ok(upload.all)
}

struct JournalUpload<'r> {
    relay: &'r IngestRelay,
    retries: RetryDetection,
    all: IngestResult,
}

impl JournalUpload<'_> {
    async fn store(&mut self, batch: Bytes, entries: usize) -> Result<(), RequestError> {
        // Mix a running hash of all batches so far into the idempotency key, so that an identical batch later in the upload is not mistaken
        // for a retry.
        self.retries.position = xxh3_64_with_seed(&batch, self.retries.position).max(1);
        let stored = self.relay.store(batch, entries, ResendPolicy::Upload(self.retries.clone())).await?;
        if !stored.is_complete() {
            return Err(RequestError::new(
                StatusCode::TOO_MANY_REQUESTS,
                stored.rejection_message().unwrap_or_default(),
            ));
        }
        self.all.add(stored);
        Ok(())
    }
}

pub(super) fn respond(_: &Parts, result: IngestResultRef<'_>) -> Response {
    let accepted = |stored: &IngestResult| stored.rejection_message().unwrap_or_else(|| "OK.".to_owned()) + "\n";
    stored_result(result)
        .map_or_else(RequestError::into_response, |stored| (StatusCode::ACCEPTED, accepted(stored)).into_response())
}
