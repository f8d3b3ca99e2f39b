//! The Datadog logs API. Responds with 202 if all records were stored, and otherwise with a list of errors.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use millpond_core::access::Principal;
use millpond_core::protocol::RequestBodyFormat;
use serde_json::json;

use super::request::{content, preset};
use crate::http::common::response::json as answer_json;
use crate::http::error::RequestError;
use crate::ingest::SubmissionContent;
use crate::ingest::handler::{IngestHandler, IngestResultRef, require_all_stored};

pub(super) fn read(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, RequestBodyFormat::Datadog, preset(parts, &["service", "hostname", "ddsource", "ddtags"])?)
}

pub(super) fn respond(_: &Parts, result: IngestResultRef<'_>) -> Response {
    let Err(RequestError { status, message, .. }) = require_all_stored(result) else {
        return answer_json(StatusCode::ACCEPTED, &json!({}));
    };
    let error = json!({ "status": status.as_str(), "title": status.canonical_reason(), "detail": message });
    answer_json(status, &json!({ "errors": [error] }))
}

/// Confirms an API key. The key has already been authenticated.
pub(super) fn validate(_: &Parts, _: &[u8], _: &IngestHandler) -> Response {
    answer_json(StatusCode::OK, &json!({ "valid": true }))
}
