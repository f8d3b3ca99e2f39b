//! The Splunk HTTP Event Collector API. A response is sent only after the records are stored, so any node can acknowledge any `ackId`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use millpond::access::Identity;
use millpond::protocol::{BodyKind, BodyPosition, RefusalReason};
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::{content, preset};
use crate::ingest::{Content, Landing};
use crate::listeners::error::RequestError;
use crate::listeners::http::common::params::Params;
use crate::listeners::http::common::response::json as answer_json;
use crate::listeners::ingest_handler::{IngestHandler, IngestResultRef, outcome};

pub(super) const EVENTS: &[&str] =
    &["/services/collector", "/services/collector/event", "/services/collector/event/1.0"];
pub(super) const RAW: &[&str] = &["/services/collector/raw", "/services/collector/raw/1.0"];
pub(super) const HEALTH: &[&str] = &["/services/collector/health", "/services/collector/health/1.0"];

const PARAMETERS: [&str; 4] = ["host", "index", "source", "sourcetype"];

/// Splunk's status codes.
#[derive(Clone, Copy)]
enum Code {
    Success = 0,
    TokenRequired = 2,
    InvalidToken = 4,
    NoData = 5,
    InvalidFormat = 6,
    Busy = 9,
    EventRequired = 12,
    Healthy = 17,
}

fn said(code: Code, text: &str) -> Value {
    json!({ "text": text, "code": code as u8 })
}

pub(super) fn read_events(head: &Parts, who: &Identity) -> Result<Content, RequestError> {
    content(head, who, BodyKind::Splunk, preset(head, &PARAMETERS)?)
}

pub(super) fn read_raw(head: &Parts, who: &Identity) -> Result<Content, RequestError> {
    content(head, who, BodyKind::SplunkRaw, preset(head, &PARAMETERS)?)
}

fn failure(head: &Parts, refused: &RequestError) -> Response {
    let (status, code) = match refused.status {
        StatusCode::UNAUTHORIZED if !head.headers.contains_key("authorization") => {
            (refused.status, Code::TokenRequired)
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => (StatusCode::FORBIDDEN, Code::InvalidToken),
        status => (status, if refused.may_pass() { Code::Busy } else { Code::InvalidFormat }),
    };
    answer_json(status, &said(code, &refused.why))
}

fn stored(head: &Parts, landing: &Landing) -> Response {
    if let Some(why) = landing.refused() {
        let first = landing.refusals.named.first();
        let lacks_event = first.is_some_and(|refusal| matches!(refusal.reason, RefusalReason::Missing(_)));
        let mut body = said(if lacks_event { Code::EventRequired } else { Code::InvalidFormat }, &why);
        if let Some(BodyPosition::Record(number)) = first.map(|refusal| refusal.at) {
            body["invalid-event-number"] = (number - 1).into();
        }
        return answer_json(StatusCode::BAD_REQUEST, &body);
    }
    if landing.accepted == 0 {
        return answer_json(StatusCode::BAD_REQUEST, &said(Code::NoData, "No data"));
    }
    let mut body = said(Code::Success, "Success");
    let in_address = Params::of_url(head.uri.query()).is_ok_and(|params| params.get("channel").is_some());
    if in_address || head.headers.contains_key("x-splunk-request-channel") {
        // Random instead of sequential, because a channel may send to several nodes. Some clients store it in 31 bits.
        body["ackId"] = (RandomState::new().hash_one(()) >> 33).into();
    }
    answer_json(StatusCode::OK, &body)
}

pub(super) fn answer(head: &Parts, landed: IngestResultRef<'_>) -> Response {
    outcome(landed).map_or_else(|refused| failure(head, &refused), |landing| stored(head, landing))
}

pub(super) fn acks(head: &Parts, body: &[u8], _: &IngestHandler) -> Response {
    #[derive(Deserialize)]
    struct Asked {
        acks: Vec<u64>,
    }
    let Ok(Asked { acks }) = serde_json::from_slice(body) else {
        return failure(head, &RequestError::new(StatusCode::BAD_REQUEST, "expected a body such as {\"acks\":[7]}"));
    };
    answer_json(StatusCode::OK, &json!({ "acks": acks.into_iter().map(|id| (id, true)).collect::<BTreeMap<_, _>>() }))
}

pub(super) fn health(head: &Parts, _: &[u8], intake: &IngestHandler) -> Response {
    match intake.gate.ready() {
        Ok(()) => answer_json(StatusCode::OK, &said(Code::Healthy, "HEC is healthy")),
        Err(why) => failure(head, &RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)),
    }
}
