//! Reads request bodies, and discards unread bodies.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use millpond_core::limits;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::http::error::RequestError;
use crate::runtime::supervision::spawn_for_request;

/// Discards the rest of a body in the background, up to a size and time limit. If the socket closed while the client was still sending, the
/// client would never read the response.
pub fn drain(body: Body) {
    if body.is_end_stream() {
        return;
    }
    let mut rest = Limited::new(body, limits::BODY_DRAIN_BYTES_MAX);
    spawn_for_request(timeout(
        limits::BODY_DRAIN_TIMEOUT,
        async move { while let Some(Ok(_)) = rest.frame().await {} },
    ));
}

/// Reads a JSON body. An empty body is treated as `{}`.
pub async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, RequestError> {
    read_json_limited(request, limits::ADMIN_BODY_BYTES_MAX).await
}

/// Like [`read_json`], with a size limit of `max_bytes` bytes.
pub async fn read_json_limited<T: DeserializeOwned>(request: Request, max_bytes: usize) -> Result<T, RequestError> {
    let (parts, body) = request.into_parts();
    check_content_type(&parts.headers)?;
    parse_json(&read_limited(body, max_bytes).await?)
}

/// Reads a whole body of at most `max_bytes` bytes.
pub async fn read_limited(body: Body, max_bytes: usize) -> Result<Bytes, RequestError> {
    read_named(body, max_bytes, "request body").await
}

/// Like [`read_limited`]. `what` names the body in errors.
pub(super) async fn read_named(body: Body, max_bytes: usize, what: &str) -> Result<Bytes, RequestError> {
    let read = Limited::new(body, max_bytes).collect();
    let Ok(read) = timeout(limits::BODY_IDLE_TIMEOUT, read).await else {
        return Err(RequestError::new(StatusCode::REQUEST_TIMEOUT, format!("timed out reading the {what}")));
    };
    read.map(http_body_util::Collected::to_bytes).map_err(|error| {
        if error.is::<LengthLimitError>() {
            let why = format!("the {what} exceeds the limit of {max_bytes} bytes");
            RequestError::new(StatusCode::PAYLOAD_TOO_LARGE, why)
        } else {
            RequestError::bad_request(format!("the {what} is incomplete"))
        }
    })
}

/// Requires the JSON content type to prevent CSRF: a web page can send a form or plain text to any site, but not JSON.
fn check_content_type(headers: &HeaderMap) -> Result<(), RequestError> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "send the request with `Content-Type: application/json`"))
}

pub fn parse_json<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, RequestError> {
    let bytes: &[u8] = if bytes.is_empty() { b"{}" } else { bytes };
    serde_json::from_slice(bytes).map_err(|error| RequestError::bad_request(format!("invalid request body: {error}")))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct EmptyJsonBody {}

    #[test]
    fn an_empty_body_is_an_empty_object_and_a_form_is_rejected() {
        assert!(parse_json::<EmptyJsonBody>(&Bytes::new()).is_ok());
        assert!(parse_json::<EmptyJsonBody>(&Bytes::from_static(b"{\"force\":true}")).is_err());
        let headers = |kind: &'static str| HeaderMap::from_iter([(header::CONTENT_TYPE, kind.parse().unwrap())]);
        assert!(check_content_type(&headers("application/json; charset=utf-8")).is_ok());
        for kind in ["text/plain", "application/x-www-form-urlencoded"] {
            assert_eq!(check_content_type(&headers(kind)).unwrap_err().status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
        }
        assert!(check_content_type(&HeaderMap::new()).is_err());
    }
}
