//! Reads request headers.

use axum::http::{HeaderMap, StatusCode};

use crate::http::error::RequestError;

const TENANT_HEADER: &str = "x-scope-orgid";

/// Returns a header's value. Fails if the header is repeated or is not ASCII.
pub fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Result<Option<&'h str>, RequestError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(RequestError::new(StatusCode::BAD_REQUEST, format!("the header {name} appears more than once")));
    }
    let bad = |_| RequestError::new(StatusCode::BAD_REQUEST, format!("the header {name} is not ASCII text"));
    value.to_str().map(Some).map_err(bad)
}

/// Returns the value of `X-Scope-OrgID`.
pub fn tenant_header(headers: &HeaderMap) -> Result<Option<&str>, RequestError> {
    header_text(headers, TENANT_HEADER)
}
