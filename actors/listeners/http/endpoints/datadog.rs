//! What clients of Datadog hear: 202 where everything was stored, else a list of errors.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use millpond::access::Identity;
use millpond::protocol::BodyKind;
use serde_json::json;

use super::{Landed, content, preset};
use crate::ingest::Content;
use crate::listeners::http::intake::{Intake, Refused, all_stored};
use crate::listeners::http::json::json as answer_json;

pub(super) fn read(head: &Parts, who: &Identity) -> Result<Content, Refused> {
    content(head, who, BodyKind::Datadog, preset(head, &["service", "hostname", "ddsource", "ddtags"])?)
}

pub(super) fn answer(_: &Parts, landed: Landed<'_>) -> Response {
    let Err(Refused { status, why, .. }) = all_stored(landed) else {
        return answer_json(StatusCode::ACCEPTED, &json!({}));
    };
    let error = json!({ "status": status.as_str(), "title": status.canonical_reason(), "detail": why });
    answer_json(status, &json!({ "errors": [error] }))
}

/// The guard has let the key in.
pub(super) fn validate(_: &Parts, _: &[u8], _: &Intake) -> Response {
    answer_json(StatusCode::OK, &json!({ "valid": true }))
}
