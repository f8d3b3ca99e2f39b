//! A pooled HTTP client that makes single attempts. The CLI, the demo, the benchmarks and the black-box tests use it directly.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use thiserror::Error;
use tokio::time::timeout;

use crate::credentials::Credentials;
pub use crate::encoder::{PushStreamEncoder, encode};
pub use crate::error_code::{ERROR_HEADER, ErrorDetails, TAIL_CANCELLED, is_cancellation};
use crate::limits::{CONNECT_TIMEOUT, KEEPALIVE_AFTER};
pub use crate::push_outcome::PushOutcome;
pub use crate::retrying_push::{PushAck, PushError, RetryingPushClient};

/// The response header that lists the shards that a push wrote to.
const SHARDS_HEADER: &str = "x-millpond-shards";

/// A request that got no complete response. The node may have processed it anyway.
#[derive(Debug, Error)]
pub enum ClientError {
    /// The URL or a header is invalid.
    #[error("{url}: invalid request: {source}")]
    Request { url: String, source: hyper::http::Error },
    /// The connection failed, or broke before the response headers arrived.
    #[error("{url}: no response: {source}")]
    Connection { url: String, source: hyper_util::client::legacy::Error },
    /// The connection broke during the response body.
    #[error("{url}: incomplete response: {source}")]
    Body { url: String, source: hyper::Error },
    #[error("{url}: no response within {after:?}")]
    Timeout { url: String, after: Duration },
}

/// A response with its complete body.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The response to a WebSocket handshake that was refused.
impl From<hyper::Response<Option<Vec<u8>>>> for HttpResponse {
    fn from(response: hyper::Response<Option<Vec<u8>>>) -> Self {
        let (parts, body) = response.into_parts();
        Self { status: parts.status, headers: parts.headers, body: body.unwrap_or_default().into() }
    }
}

impl HttpResponse {
    /// Returns the trimmed body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// Returns true if the same request may succeed later, or on another node.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 502 | 503 | 504)
    }

    /// A node answers a push with 204. A proxy's maintenance page has 200, and has stored nothing.
    pub(crate) fn acknowledges_push(&self) -> bool {
        self.status == StatusCode::NO_CONTENT
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
    }

    pub(crate) fn shards(&self) -> Vec<u32> {
        let shards = self.headers.get(SHARDS_HEADER).and_then(|value| value.to_str().ok()).unwrap_or("");
        shards.split(',').filter_map(|shard| shard.trim().parse().ok()).collect()
    }
}

/// A pool of connections to any number of nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    pool: Pool<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// If these are replaced, the pool keeps its TLS configuration.
    pub(crate) credentials: Credentials,
    pub(crate) deadline: Duration,
}

impl Client {
    /// Creates a client without credentials. `deadline` is the timeout for each complete response.
    pub fn new(deadline: Duration) -> Self {
        Self::with_credentials(deadline, Credentials::default())
    }

    /// Like [`Client::new`], but with credentials.
    pub fn with_credentials(deadline: Duration, credentials: Credentials) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE_AFTER));
        connector.enforce_http(false);
        let connector = HttpsConnector::from((connector, Arc::clone(&credentials.tls)));
        Self { pool: Pool::builder(TokioExecutor::new()).build(connector), credentials, deadline }
    }

    /// Returns a client that shares no connections with this one. A connection is driven by the runtime that opened it.
    #[cfg(feature = "tracing")]
    pub(crate) fn with_own_pool(self) -> Self {
        Self::with_credentials(self.deadline, self.credentials)
    }

    pub(crate) fn with_deadline(self, deadline: Duration) -> Self {
        Self { deadline, ..self }
    }

    pub async fn post_json(&self, url: &str, body: &Value) -> Result<HttpResponse, ClientError> {
        self.request(Method::POST, url, &[("content-type", "application/json")], body.to_string().into()).await
    }

    /// Sends one request and reads the complete response. An error status is returned as `Ok`.
    pub async fn request(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse, ClientError> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        for (name, value) in &self.credentials.headers {
            request = request.header(name, value);
        }
        let request =
            request.body(Full::new(body)).map_err(|source| ClientError::Request { url: url.to_owned(), source })?;
        timeout(self.deadline, self.send(url, request))
            .await
            .unwrap_or_else(|_| Err(ClientError::Timeout { url: url.to_owned(), after: self.deadline }))
    }

    async fn send(&self, url: &str, request: Request<Full<Bytes>>) -> Result<HttpResponse, ClientError> {
        let answer = self
            .pool
            .request(request)
            .await
            .map_err(|source| ClientError::Connection { url: url.to_owned(), source })?;
        let (header, body) = answer.into_parts();
        let body = body.collect().await.map_err(|source| ClientError::Body { url: url.to_owned(), source })?;
        Ok(HttpResponse { status: header.status, headers: header.headers, body: body.to_bytes() })
    }

    pub async fn get(&self, url: &str) -> Result<HttpResponse, ClientError> {
        self.request(Method::GET, url, &[], Bytes::new()).await
    }

    /// Sends a push body to a node, without retries.
    pub async fn push(&self, node: &str, body: Bytes) -> PushOutcome {
        PushOutcome::classify(self.post_push(node, &[], body).await)
    }

    pub(crate) async fn post_push(
        &self,
        node: &str,
        more: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse, ClientError> {
        let url = format!("{node}/loki/api/v1/push");
        let kind = (CONTENT_TYPE.as_str(), "application/x-protobuf");
        let headers: Vec<(&str, &str)> = std::iter::once(kind).chain(more.iter().copied()).collect();
        self.request(Method::POST, &url, &headers, body).await
    }
}
