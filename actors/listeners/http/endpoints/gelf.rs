//! GELF over HTTP: 202 where everything was stored, else plain text.

use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use millpond::access::Identity;
use millpond::protocol::BodyKind;

use super::{Landed, content, preset};
use crate::ingest::Content;
use crate::listeners::http::intake::{Refused, all_stored};
use crate::listeners::http::query::refusal;

pub(super) fn read(head: &Parts, who: &Identity) -> Result<Content, Refused> {
    content(head, who, BodyKind::Gelf, preset(head, &[])?)
}

pub(super) fn answer(_: &Parts, landed: Landed<'_>) -> Response {
    all_stored(landed).map_or_else(refusal, |()| StatusCode::ACCEPTED.into_response())
}
