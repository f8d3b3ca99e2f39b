//! Reads request headers.

use axum::http::{HeaderMap, StatusCode};

use crate::listeners::error::RequestError;

/// Says who sends.
const TENANT_HEADER: &str = "x-scope-orgid";

/// A header that may come once, as text.
pub fn header_text<'h>(headers: &'h HeaderMap, name: &str) -> Result<Option<&'h str>, RequestError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(RequestError::new(StatusCode::BAD_REQUEST, format!("the header {name} came twice")));
    }
    let bad = |_| RequestError::new(StatusCode::BAD_REQUEST, format!("the header {name} is not ASCII text"));
    value.to_str().map(Some).map_err(bad)
}

/// The tenant that a request names.
pub fn named_tenant(headers: &HeaderMap) -> Result<Option<&str>, RequestError> {
    header_text(headers, TENANT_HEADER)
}
