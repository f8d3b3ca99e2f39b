//! Sends HTTP requests to a simulated node by calling its routes directly. If the node dies, the request fails as if the connection broke.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::time::timeout;

use millpond_actors::http::auth::ConnectionInfo;

use crate::node::SimNode;

/// How long a client waits for a response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// An HTTP response.
pub struct HttpResponse {
    pub status: StatusCode,
    /// The shard's end offset, from the `x-millpond-end-offset` header.
    pub end: Option<u64>,
    /// The offset for the next read, from the `x-millpond-next-offset` header.
    pub next: Option<u64>,
    pub body: Bytes,
}

/// Sends a request. Returns `None` if the node is down, dies during the request, or times out.
pub async fn call(
    node: &SimNode,
    method: Method,
    uri: &str,
    headers: &[(&str, &str)],
    body: Bytes,
) -> Option<HttpResponse> {
    let up = node.up()?;
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::from(body)).expect("the workload makes well-formed requests");
    let answer = async {
        let response = up.http.serve(request, &ConnectionInfo::default()).await;
        let status = response.status();
        let [end, next] = ["x-millpond-end-offset", "x-millpond-next-offset"]
            .map(|name| response.headers().get(name)?.to_str().ok()?.parse().ok());
        let body = response.into_body().collect().await.ok()?.to_bytes();
        Some(HttpResponse { status, end, next, body })
    };
    tokio::select! {
        biased;
        () = up.incarnation.ended() => None,
        answer = timeout(REQUEST_TIMEOUT, answer) => answer.ok().flatten(),
    }
}

/// Sends a GET request. See [`call`].
pub async fn get(node: &SimNode, uri: &str) -> Option<HttpResponse> {
    call(node, Method::GET, uri, &[], Bytes::new()).await
}

/// Percent-encodes a query parameter value.
pub fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}
