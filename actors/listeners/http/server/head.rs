//! What every request's head must keep to, whichever route it is for.

use axum::http::{StatusCode, request};
use millpond::limits;

use crate::listeners::error::RequestError;

/// Refuses an address or headers that are too long; what is far too long hyper refuses before, with 431.
pub(super) fn judge(head: &request::Parts) -> Result<(), RequestError> {
    let length = head.uri.path().len() + head.uri.query().map_or(0, |query| query.len() + 1);
    if length > limits::URI_BYTES_MAX {
        let most = limits::URI_BYTES_MAX;
        let why = format!("the address has {length} bytes, {most} are allowed");
        return Err(RequestError::new(StatusCode::URI_TOO_LONG, why));
    }
    let headers: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if headers > limits::HEADER_BYTES_MAX {
        let most = limits::HEADER_BYTES_MAX;
        let why = format!("the headers have {headers} bytes, {most} are allowed");
        return Err(RequestError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why));
    }
    Ok(())
}
