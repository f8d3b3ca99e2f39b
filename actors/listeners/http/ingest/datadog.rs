//! The Datadog logs API. Responds with 202 if all records were stored, and otherwise with a list of errors.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use millpond::access::Identity;
use millpond::protocol::BodyKind;
use serde_json::json;

use super::request::{content, preset};
use crate::ingest::Content;
use crate::listeners::error::RequestError;
use crate::listeners::http::common::response::json as answer_json;
use crate::listeners::ingest_handler::{IngestHandler, IngestResultRef, all_stored};

pub(super) fn read(head: &Parts, who: &Identity) -> Result<Content, RequestError> {
    content(head, who, BodyKind::Datadog, preset(head, &["service", "hostname", "ddsource", "ddtags"])?)
}

pub(super) fn answer(_: &Parts, landed: IngestResultRef<'_>) -> Response {
    let Err(RequestError { status, why, .. }) = all_stored(landed) else {
        return answer_json(StatusCode::ACCEPTED, &json!({}));
    };
    let error = json!({ "status": status.as_str(), "title": status.canonical_reason(), "detail": why });
    answer_json(status, &json!({ "errors": [error] }))
}

/// Confirms an API key. The key has already been authenticated.
pub(super) fn validate(_: &Parts, _: &[u8], _: &IngestHandler) -> Response {
    answer_json(StatusCode::OK, &json!({ "valid": true }))
}
