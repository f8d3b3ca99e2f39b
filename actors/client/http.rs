//! A pooled HTTP client, an encoder for Loki push bodies, and the retry policy for pushes. The CLI, the demo, the benchmarks and the
//! black-box tests all use it.
//!
//! It uses only the public API. The encoder is written by hand so that it shares no code with the decoder that it tests.
//!
//! A push body is this protobuf message, compressed as a snappy block:
//!
//! ```text
//! PushRequest { 1 streams*: { 1 labels: string, 2 entries*: {
//!     1 timestamp: { 1 seconds: int64, 2 nanos: int32 }, 2 line: string, 3 metadata*: { 1 name: string, 2 value: string } } } }
//! ```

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
use millpond_decode::protocol::{LENIENT_HEADER, SHARDS_HEADER};
use serde_json::Value;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout};

use crate::credentials::Credentials;

const KEY_HEADER: &str = "idempotency-key";
/// The TCP connect timeout. Short, because nodes are expected to be on a nearby network.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The initial and the maximum delay before a retry.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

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

impl HttpResponse {
    /// Returns the trimmed body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }
}

/// A pool of connections to any number of nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    pool: Pool<HttpsConnector<HttpConnector>, Full<Bytes>>,
    credentials: Credentials,
    deadline: Duration,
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
        connector.enforce_http(false);
        let connector = HttpsConnector::from((connector, Arc::clone(credentials.tls())));
        Self { pool: Pool::builder(TokioExecutor::new()).build(connector), credentials, deadline }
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
        for (name, value) in self.credentials.headers() {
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
        self.push_with(node, &[], body).await
    }

    async fn push_with(&self, node: &str, more: &[(&str, &str)], body: Bytes) -> PushOutcome {
        let url = format!("{node}/loki/api/v1/push");
        let kind = (CONTENT_TYPE.as_str(), "application/x-protobuf");
        let headers: Vec<(&str, &str)> = std::iter::once(kind).chain(more.iter().copied()).collect();
        PushOutcome::classify(self.request(Method::POST, &url, &headers, body).await)
    }
}

/// The result of one attempt to store records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The records are stored on a majority of replicas.
    Stored {
        /// The shards that were written, if the node reported them.
        shards: Vec<u32>,
    },
    /// The records may or may not be stored. The same request must be sent again in full.
    Retry {
        reason: String,
        /// The delay from the response's `Retry-After` header.
        after: Option<Duration>,
    },
    /// The node rejected some or all of the records. A retry would change nothing.
    Refused { status: StatusCode, text: String },
}

impl PushOutcome {
    /// Classifies a response or a transport error.
    pub fn classify(answer: Result<HttpResponse, ClientError>) -> Self {
        let answer = match answer {
            Ok(answer) => answer,
            Err(ClientError::Request { url, source }) => {
                return Self::Refused { status: StatusCode::BAD_REQUEST, text: format!("{url}: {source}") };
            }
            Err(error) => return Self::Retry { reason: error.to_string(), after: None },
        };
        let again = [StatusCode::TOO_MANY_REQUESTS, StatusCode::INTERNAL_SERVER_ERROR, StatusCode::BAD_GATEWAY];
        let maybe = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT, StatusCode::REQUEST_TIMEOUT];
        if answer.status.is_success() {
            let shards = answer.headers.get(SHARDS_HEADER).and_then(|value| value.to_str().ok()).unwrap_or("");
            Self::Stored { shards: shards.split(',').filter_map(|shard| shard.trim().parse().ok()).collect() }
        } else if again.contains(&answer.status) || maybe.contains(&answer.status) {
            let after = answer.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            let reason = format!("{}: {}", answer.status, answer.text());
            Self::Retry { reason, after: after.map(Duration::from_secs) }
        } else {
            Self::Refused { status: answer.status, text: answer.text() }
        }
    }
}

/// A push that failed after any retries.
#[derive(Debug, Error)]
pub enum PushError {
    #[error("rejected with {status}: {text}")]
    Refused { status: StatusCode, text: String },
    /// No node acknowledged the push in time. It may still have been stored.
    #[error(
        "not acknowledged by {} within {:.1} s, so the records may or may not be stored; last error: {last}",
        nodes.join(", "), after.as_secs_f64()
    )]
    Unconfirmed {
        nodes: Vec<String>,
        after: Duration,
        /// The error of the last attempt.
        last: String,
    },
}

/// The acknowledgement of a push that is stored on a majority of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushAck {
    /// The shards that were written, if the node reported them.
    pub shards: Vec<u32>,
    pub attempts: u32,
    /// The start of the successful attempt.
    pub attempt_began: Instant,
}

/// Sends push bodies to one node, and fails over to the next node on an error.
#[derive(Clone, Debug)]
pub struct RetryingPushClient {
    client: Client,
    nodes: Vec<String>,
    current_node: usize,
    /// How long a push is retried before it fails.
    pub retry_timeout: Duration,
    /// Whether nodes are asked to replace unusable timestamps instead of refusing their records.
    pub is_lenient: bool,
}

impl RetryingPushClient {
    /// Creates a pusher that starts with node `at`, modulo the number of nodes. Panics if `nodes` is empty.
    pub fn new(client: Client, nodes: Vec<String>, at: usize, retry_timeout: Duration) -> Self {
        assert!(!nodes.is_empty(), "a pusher needs a node");
        Self { client, current_node: at % nodes.len(), nodes, retry_timeout, is_lenient: false }
    }

    /// Sends the same bytes until a node acknowledges or rejects them, or until `retry_timeout` has elapsed.
    pub async fn push(&mut self, body: &Bytes) -> Result<PushAck, PushError> {
        self.push_with_key(None, body).await
    }

    /// Like [`RetryingPushClient::push`], but with an idempotency key. Identical bytes are stored again if their key differs.
    pub async fn push_with_key(&mut self, key: Option<&str>, body: &Bytes) -> Result<PushAck, PushError> {
        let began = Instant::now();
        let mut attempts = 0;
        let mut backoff = BACKOFF.0;
        let headers = [key.map(|key| (KEY_HEADER, key)), self.is_lenient.then_some((LENIENT_HEADER, "true"))];
        let headers: Vec<_> = headers.into_iter().flatten().collect();
        loop {
            let attempt_began = Instant::now();
            attempts += 1;
            match self.client.push_with(&self.nodes[self.current_node], &headers, body.clone()).await {
                PushOutcome::Stored { shards } => return Ok(PushAck { shards, attempts, attempt_began }),
                PushOutcome::Refused { status, text } => return Err(PushError::Refused { status, text }),
                PushOutcome::Retry { reason, after } => {
                    if began.elapsed() >= self.retry_timeout {
                        let nodes = self.nodes.clone();
                        return Err(PushError::Unconfirmed { nodes, after: began.elapsed(), last: reason });
                    }
                    self.current_node = (self.current_node + 1) % self.nodes.len();
                    sleep(after.map_or(backoff, |after| after.min(BACKOFF.1))).await;
                    backoff = (backoff * 2).min(BACKOFF.1);
                }
            }
        }
    }
}

/// One stream of a push body, encoded incrementally.
#[derive(Clone, Debug)]
pub struct PushStreamEncoder {
    labels: String,
    entries: Vec<u8>,
    scratch: Vec<u8>,
    records: usize,
    line_bytes: usize,
}

impl PushStreamEncoder {
    /// Creates an empty stream. `labels` uses LogQL syntax, such as `{a="b"}`.
    pub fn new(labels: impl Into<String>) -> Self {
        Self { labels: labels.into(), entries: Vec::new(), scratch: Vec::new(), records: 0, line_bytes: 0 }
    }

    pub fn push<'a>(&mut self, timestamp: i64, line: &str, metadata: impl IntoIterator<Item = (&'a str, &'a str)>) {
        self.scratch.clear();
        let mut time = Vec::with_capacity(16);
        put_varint(&mut time, 1 << 3);
        put_varint(&mut time, timestamp.div_euclid(1_000_000_000).cast_unsigned());
        put_varint(&mut time, 2 << 3);
        put_varint(&mut time, timestamp.rem_euclid(1_000_000_000).cast_unsigned());
        put_bytes(&mut self.scratch, 1, &time);
        put_bytes(&mut self.scratch, 2, line.as_bytes());
        for (name, value) in metadata {
            let mut pair = Vec::with_capacity(name.len() + value.len() + 8);
            put_bytes(&mut pair, 1, name.as_bytes());
            put_bytes(&mut pair, 2, value.as_bytes());
            put_bytes(&mut self.scratch, 3, &pair);
        }
        put_bytes(&mut self.entries, 2, &self.scratch);
        self.records += 1;
        self.line_bytes += line.len();
    }

    pub fn records(&self) -> usize {
        self.records
    }

    /// Returns the size of the lines, without labels or metadata.
    pub fn line_bytes(&self) -> usize {
        self.line_bytes
    }

    /// Returns the encoded size before compression.
    pub fn encoded_bytes(&self) -> usize {
        self.entries.len() + self.labels.len()
    }
}

/// Encodes and compresses a push body.
pub fn encode<'a>(streams: impl IntoIterator<Item = &'a PushStreamEncoder>) -> Bytes {
    let mut request = Vec::new();
    for stream in streams {
        let mut part = Vec::with_capacity(stream.encoded_bytes() + 16);
        put_bytes(&mut part, 1, stream.labels.as_bytes());
        part.extend_from_slice(&stream.entries);
        put_bytes(&mut request, 1, &part);
    }
    snap::raw::Encoder::new().compress_vec(&request).expect("a body is far below snappy's limit of 4 GiB").into()
}

fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

fn put_bytes(into: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_varint(into, field << 3 | 2);
    put_varint(into, bytes.len() as u64);
    into.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct PushRequest {
        #[prost(message, repeated, tag = "1")]
        streams: Vec<Stream>,
    }
    #[derive(Clone, PartialEq, Message)]
    struct Stream {
        #[prost(string, tag = "1")]
        labels: String,
        #[prost(message, repeated, tag = "2")]
        entries: Vec<Entry>,
    }
    #[derive(Clone, PartialEq, Message)]
    struct Entry {
        #[prost(message, optional, tag = "1")]
        timestamp: Option<Timestamp>,
        #[prost(string, tag = "2")]
        line: String,
        #[prost(message, repeated, tag = "3")]
        metadata: Vec<Pair>,
    }
    #[derive(Clone, PartialEq, Message)]
    struct Timestamp {
        #[prost(int64, tag = "1")]
        seconds: i64,
        #[prost(int32, tag = "2")]
        nanos: i32,
    }
    #[derive(Clone, PartialEq, Message)]
    struct Pair {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(string, tag = "2")]
        value: String,
    }

    #[test]
    fn a_body_decodes_as_a_loki_push_request() {
        let mut stream = PushStreamEncoder::new(r#"{a="b"}"#);
        stream.push(1_700_000_000_000_000_007, "first", []);
        stream.push(-1, &"x".repeat(300), [("trace", "42")]);
        let body = snap::raw::Decoder::new().decompress_vec(&encode([&stream])).unwrap();
        let decoded = PushRequest::decode(&body[..]).unwrap();
        let timestamp = |seconds, nanos| Some(Timestamp { seconds, nanos });
        let entries = vec![
            Entry { timestamp: timestamp(1_700_000_000, 7), line: "first".into(), metadata: vec![] },
            Entry {
                timestamp: timestamp(-1, 999_999_999),
                line: "x".repeat(300),
                metadata: vec![Pair { name: "trace".into(), value: "42".into() }],
            },
        ];
        assert_eq!(decoded.streams, [Stream { labels: r#"{a="b"}"#.into(), entries }]);
        assert_eq!((stream.records(), stream.line_bytes()), (2, 305));
    }

    #[test]
    fn a_response_is_classified_as_stored_retryable_or_rejected() {
        let answer = |status: u16, name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            Ok(HttpResponse {
                status: StatusCode::from_u16(status).unwrap(),
                headers,
                body: Bytes::from_static(b"why\n"),
            })
        };
        assert_eq!(
            PushOutcome::classify(answer(204, SHARDS_HEADER, "3, 7")),
            PushOutcome::Stored { shards: vec![3, 7] }
        );
        let PushOutcome::Retry { after, .. } = PushOutcome::classify(answer(503, "retry-after", "2")) else {
            panic!("retried")
        };
        assert_eq!(after, Some(Duration::from_secs(2)));
        let refused = PushOutcome::Refused { status: StatusCode::BAD_REQUEST, text: "why".into() };
        assert_eq!(PushOutcome::classify(answer(400, "retry-after", "2")), refused);
    }
}
