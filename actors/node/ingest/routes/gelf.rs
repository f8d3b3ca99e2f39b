//! GELF over HTTP. Responds with 202 if all records were stored, and otherwise with a plain text error.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use millpond_core::access::Principal;
use millpond_core::protocol::RequestBodyFormat;

use super::request::{content, preset};
use crate::http::error::RequestError;
use crate::ingest::SubmissionContent;
use crate::ingest::handler::{IngestResultRef, require_all_stored};

pub(super) fn read(parts: &Parts, identity: &Principal) -> Result<SubmissionContent, RequestError> {
    content(parts, identity, RequestBodyFormat::Gelf, preset(parts, &[])?)
}

pub(super) fn respond(_: &Parts, result: IngestResultRef<'_>) -> Response {
    require_all_stored(result).map_or_else(RequestError::into_response, |()| StatusCode::ACCEPTED.into_response())
}
