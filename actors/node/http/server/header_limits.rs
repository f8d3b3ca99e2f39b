//! Size limits for the URL and the headers of every request.

use axum::http::{StatusCode, request};
use millpond_core::limits;

use crate::http::error::RequestError;

/// Rejects a URL or headers that are too long. hyper itself rejects much longer ones with 431.
pub(super) fn check(parts: &request::Parts) -> Result<(), RequestError> {
    let length = parts.uri.path().len() + parts.uri.query().map_or(0, |query| query.len() + 1);
    if length > limits::URI_BYTES_MAX {
        let most = limits::URI_BYTES_MAX;
        let why = format!("the URL has {length} bytes, but the limit is {most}");
        return Err(RequestError::new(StatusCode::URI_TOO_LONG, why));
    }
    let headers: usize = parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if headers > limits::HEADER_BYTES_MAX {
        let most = limits::HEADER_BYTES_MAX;
        let why = format!("the headers have {headers} bytes, but the limit is {most}");
        return Err(RequestError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why));
    }
    Ok(())
}
