//! GELF over HTTP. Responds with 202 if all records were stored, and otherwise with a plain text error.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use millpond::access::Identity;
use millpond::protocol::BodyKind;

use super::request::{content, preset};
use crate::ingest::Content;
use crate::listeners::error::RequestError;
use crate::listeners::ingest_handler::{IngestResultRef, all_stored};

pub(super) fn read(head: &Parts, who: &Identity) -> Result<Content, RequestError> {
    content(head, who, BodyKind::Gelf, preset(head, &[])?)
}

pub(super) fn answer(_: &Parts, landed: IngestResultRef<'_>) -> Response {
    all_stored(landed).map_or_else(RequestError::into_response, |()| StatusCode::ACCEPTED.into_response())
}
