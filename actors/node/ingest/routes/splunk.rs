//! The Splunk HTTP Event Collector API. A response is sent only after the records are stored, so any node can acknowledge any `ackId`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use millpond_core::access::Principal;
use millpond_core::protocol::{BodyPosition, RejectionReason, RequestBodyFormat};
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::{content, preset};
use crate::http::common::params::RequestParams;
use crate::http::common::response::json as answer_json;
use crate::http::error::RequestError;
use crate::ingest::handler::{IngestHandler, IngestResultRef, stored_result};
use crate::ingest::{IngestResult, SubmissionContent};

pub(super) const EVENTS: &[&str] =
    &["/services/collector", "/services/collector/event", "/services/collector/event/1.0"];
pub(super) const RAW: &[&str] = &["/services/collector/raw", "/services/collector/raw/1.0"];
pub(super) const HEALTH: &[&str] = &["/services/collector/health", "/services/collector/health/1.0"];

const PARAMETERS: [&str; 4] = ["host", "index", "source", "sourcetype"];

/// Splunk's status codes.
#[derive(Clone, Copy)]
enum SplunkStatusCode {
    Success = 0,
    TokenRequired = 2,
    InvalidToken = 4,
    NoData = 5,
    InvalidFormat = 6,
    Busy = 9,
    EventRequired = 12,
    Healthy = 17,
}

fn status_body(code: SplunkStatusCode, text: &str) -> Value {
    json!({ "text": text, "code": code as u8 })
}

pub(super) fn read_events(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, RequestBodyFormat::Splunk, preset(parts, &PARAMETERS)?)
}

pub(super) fn read_raw(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, RequestBodyFormat::SplunkRaw, preset(parts, &PARAMETERS)?)
}

fn failure(parts: &Parts, refused: &RequestError) -> Response {
    let (status, code) = match refused.status {
        StatusCode::UNAUTHORIZED if !parts.headers.contains_key("authorization") => {
            (refused.status, SplunkStatusCode::TokenRequired)
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => (StatusCode::FORBIDDEN, SplunkStatusCode::InvalidToken),
        status => {
            (status, if refused.is_retryable() { SplunkStatusCode::Busy } else { SplunkStatusCode::InvalidFormat })
        }
    };
    answer_json(status, &status_body(code, &refused.message))
}

fn stored(parts: &Parts, ingest_result: &IngestResult) -> Response {
    if let Some(why) = ingest_result.rejection_message() {
        let first = ingest_result.refusals.listed.first();
        let lacks_event = first.is_some_and(|refusal| matches!(refusal.reason, RejectionReason::Missing(_)));
        let mut body = status_body(
            if lacks_event { SplunkStatusCode::EventRequired } else { SplunkStatusCode::InvalidFormat },
            &why,
        );
        if let Some(BodyPosition::Record(number)) = first.map(|refusal| refusal.at) {
            body["invalid-event-number"] = (number - 1).into();
        }
        return answer_json(StatusCode::BAD_REQUEST, &body);
    }
    if ingest_result.accepted == 0 {
        return answer_json(StatusCode::BAD_REQUEST, &status_body(SplunkStatusCode::NoData, "No data"));
    }
    let mut body = status_body(SplunkStatusCode::Success, "Success");
    let in_address = RequestParams::from_query(parts.uri.query()).is_ok_and(|params| params.get("channel").is_some());
    if in_address || parts.headers.contains_key("x-splunk-request-channel") {
        // The ack id is random instead of sequential, because a Splunk channel may send to several nodes. Some clients store it in 31 bits.
        body["ackId"] = (RandomState::new().hash_one(()) >> 33).into();
    }
    answer_json(StatusCode::OK, &body)
}

pub(super) fn respond(parts: &Parts, result: IngestResultRef<'_>) -> Response {
    stored_result(result).map_or_else(|refused| failure(parts, &refused), |ingest_result| stored(parts, ingest_result))
}

pub(super) fn acks(parts: &Parts, body: &[u8], _: &IngestHandler) -> Response {
    #[derive(Deserialize)]
    struct AckRequest {
        acks: Vec<u64>,
    }
    let Ok(AckRequest { acks }) = serde_json::from_slice(body) else {
        return failure(parts, &RequestError::new(StatusCode::BAD_REQUEST, "expected a body such as {\"acks\":[7]}"));
    };
    answer_json(StatusCode::OK, &json!({ "acks": acks.into_iter().map(|id| (id, true)).collect::<BTreeMap<_, _>>() }))
}

pub(super) fn health(parts: &Parts, _: &[u8], ingest: &IngestHandler) -> Response {
    match ingest.context.state.ready() {
        Ok(()) => answer_json(StatusCode::OK, &status_body(SplunkStatusCode::Healthy, "HEC is healthy")),
        Err(why) => failure(parts, &RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}
