//! `systemd-journal-upload`. Its first request holds the whole journal, so the body is stored piece by piece.
//!
//! It goes on behind its last request that was answered 202. So entries that are refused are answered 202 too, or it would never get
//! past them.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use millpond::access::Identity;
use millpond::limits;
use millpond::protocol::BodyKind;
use tokio::time::{Instant, timeout};

use super::{Landed, content, preset};
use crate::ingest::{Content, Landing, Verdict};
use crate::listeners::http::intake::{Refused, outcome, text};
use crate::listeners::http::query::refusal;
use crate::listeners::relay::{Relay, Resent};

const TYPE: &str = "application/vnd.fdo.journal";

pub(super) fn read(head: &Parts, who: &Identity) -> Result<Content, Refused> {
    if !text(&head.headers, header::CONTENT_TYPE.as_str())?.is_some_and(|media| media.starts_with(TYPE)) {
        let why = format!("send what `journalctl -o export` writes, with `Content-Type: {TYPE}`");
        return Err(Refused::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    content(head, who, BodyKind::Journal, preset(head, &[])?)
}

/// Stores a body of any length. Nothing more of it is read while a batch is stored.
pub(in crate::listeners::http) async fn upload(relay: &Relay, body: &mut Body) -> Result<Landing, Refused> {
    let (mut inbox, mut all, mut heard) = (relay.inbox(), Landing::of(Verdict::Stored), Instant::now());
    loop {
        let pauses = match timeout(limits::UPLOAD_LINGER, body.frame()).await {
            Ok(None) => break,
            // The client sends the entries again that are not stored by now.
            Ok(Some(Err(error))) => {
                return Err(Refused::new(StatusCode::BAD_REQUEST, format!("the body broke off: {error}")));
            }
            Ok(Some(Ok(frame))) => {
                inbox.feed(&frame.into_data().unwrap_or_default()).await?;
                heard = Instant::now();
                false
            }
            Err(_) if heard.elapsed() < if inbox.len() > 0 { limits::BODY_TIMEOUT } else { limits::KEEP_ALIVE } => true,
            Err(_) => return Err(Refused::new(StatusCode::REQUEST_TIMEOUT, "the body makes no progress")),
        };
        while let Some(batch) = inbox.batch(pauses).map_err(|error| relay.unreadable(error))? {
            all.add(relay.store(batch.body, Resent::BySender).await?);
        }
    }
    if let Some(rest) = inbox.rest() {
        all.add(relay.store(rest, Resent::BySender).await?);
    }
    Ok(all)
}

pub(super) fn answer(_: &Parts, landed: Landed<'_>) -> Response {
    let accepted = |landing: &Landing| landing.refused().unwrap_or_else(|| "OK.".to_owned()) + "\n";
    outcome(landed).map_or_else(refusal, |landing| (StatusCode::ACCEPTED, accepted(landing)).into_response())
}
