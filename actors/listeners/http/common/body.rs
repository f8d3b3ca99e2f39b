//! What is left of a request that was answered unread.

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use millpond::limits;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::listeners::error::RequestError;

/// Takes a body from the socket, to a bound, while the answer goes out: a client that is still sending when its socket
/// closes never reads why.
pub fn drain(body: Body) {
    if body.is_end_stream() {
        return;
    }
    let mut rest = Limited::new(body, limits::BODY_DRAIN_BYTES_MAX);
    tokio::spawn(timeout(limits::BODY_DRAIN_TIMEOUT, async move { while let Some(Ok(_)) = rest.frame().await {} }));
}

/// Reads a body; an empty one is an empty object.
pub async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, RequestError> {
    read_json_limited(request, limits::ADMIN_BODY_BYTES_MAX).await
}

/// The same for a body of at most so many bytes.
pub async fn read_json_limited<T: DeserializeOwned>(request: Request, most: usize) -> Result<T, RequestError> {
    let (head, body) = request.into_parts();
    check_kind(&head.headers)?;
    let read = Limited::new(body, most).collect();
    let Ok(read) = timeout(limits::BODY_IDLE_TIMEOUT, read).await else {
        return Err(RequestError::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time"));
    };
    let bytes = read.map(http_body_util::Collected::to_bytes).map_err(|error| {
        if error.is::<LengthLimitError>() {
            let why = format!("such a body has at most {most} bytes");
            RequestError::new(StatusCode::PAYLOAD_TOO_LARGE, why)
        } else {
            RequestError::bad_request("the body broke off")
        }
    })?;
    parse_json(&bytes)
}

/// A web page can make a browser send a form or plain text to any address, but not JSON.
fn check_kind(headers: &HeaderMap) -> Result<(), RequestError> {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "send it with `Content-Type: application/json`"))
}

pub fn parse_json<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, RequestError> {
    let bytes: &[u8] = if bytes.is_empty() { b"{}" } else { bytes };
    serde_json::from_slice(bytes)
        .map_err(|error| RequestError::bad_request(format!("the body is not as expected: {error}")))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Nothing {}

    #[test]
    fn an_empty_body_is_an_empty_object_and_a_form_is_refused() {
        assert!(parse_json::<Nothing>(&Bytes::new()).is_ok());
        assert!(parse_json::<Nothing>(&Bytes::from_static(b"{\"force\":true}")).is_err());
        let headers = |kind: &'static str| HeaderMap::from_iter([(header::CONTENT_TYPE, kind.parse().unwrap())]);
        assert!(check_kind(&headers("application/json; charset=utf-8")).is_ok());
        for kind in ["text/plain", "application/x-www-form-urlencoded"] {
            assert_eq!(check_kind(&headers(kind)).unwrap_err().status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
        }
        assert!(check_kind(&HeaderMap::new()).is_err());
    }
}
