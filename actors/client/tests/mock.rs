//! A node that records its requests, and responds as a test tells it to.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Response};
use hyper_util::rt::TokioIo;
use millpond_client::{Client, ClientBuilder};
use prost::Message;
use tokio::net::TcpListener;

/// A generous timeout, because the host may be busy.
pub const WAIT: Duration = Duration::from_secs(60);

pub enum Reply {
    Status(u16, String),
    /// 429 with this `Retry-After`.
    Throttled(u64),
    /// Closes the connection after reading the request.
    HangUp,
    Silence,
}

pub fn status(status: u16, text: &str) -> Reply {
    Reply::Status(status, text.to_owned())
}

#[derive(Clone, Debug)]
pub struct Request {
    pub path: String,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Request {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    pub fn form(&self) -> BTreeMap<String, String> {
        form_urlencoded::parse(&self.body).into_owned().collect()
    }

    pub fn streams(&self) -> Vec<Stream> {
        PushRequest::decode(&snap::raw::Decoder::new().decompress_vec(&self.body).unwrap()[..]).unwrap().streams
    }
}

type Script = Box<dyn FnMut(&Request) -> Reply + Send>;

pub struct MockNode {
    pub url: String,
    state: Arc<Mutex<(Script, Vec<Request>)>>,
}

impl MockNode {
    pub async fn start(script: impl FnMut(&Request) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new((Box::new(script) as Script, Vec::new())));
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let state = Arc::clone(&shared);
                let service = service_fn(move |request| respond(Arc::clone(&state), request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Self { url, state }
    }

    pub async fn healthy() -> Self {
        Self::start(|_| status(204, "")).await
    }

    /// Starts a node that gives these replies, and then accepts everything.
    pub async fn replying(replies: impl IntoIterator<Item = Reply>) -> Self {
        let mut replies = Vec::from_iter(replies).into_iter();
        Self::start(move |_| replies.next().unwrap_or_else(|| status(204, ""))).await
    }

    pub fn recover(&self) {
        self.state.lock().unwrap().0 = Box::new(|_| status(204, ""));
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder([&self.url])
    }

    pub fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().1.clone()
    }

    pub fn pushes(&self) -> Vec<Request> {
        self.requests().into_iter().filter(|request| request.path == "/loki/api/v1/push").collect()
    }
}

async fn respond(
    state: Arc<Mutex<(Script, Vec<Request>)>>,
    request: hyper::Request<Incoming>,
) -> Result<Response<Full<Bytes>>, &'static str> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.map_err(|_| "incomplete request")?.to_bytes();
    let request = Request { path: parts.uri.path().to_owned(), headers: parts.headers, body };
    let reply = {
        let (script, requests) = &mut *state.lock().unwrap();
        requests.push(request.clone());
        script(&request)
    };
    let response = Response::builder().header("x-millpond-shards", "3, 7");
    match reply {
        Reply::Status(status, text) => Ok(response.status(status).body(text.into()).unwrap()),
        Reply::Throttled(seconds) => Ok(response.status(429).header("retry-after", seconds).body("".into()).unwrap()),
        Reply::HangUp => Err("hung up"),
        Reply::Silence => std::future::pending().await,
    }
}

pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(WAIT, poll).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}

#[derive(Clone, PartialEq, Message)]
struct PushRequest {
    #[prost(message, repeated, tag = "1")]
    streams: Vec<Stream>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Stream {
    #[prost(string, tag = "1")]
    pub labels: String,
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Entry {
    #[prost(message, required, tag = "1")]
    pub timestamp: Timestamp,
    #[prost(string, tag = "2")]
    pub line: String,
    #[prost(message, repeated, tag = "3")]
    pub metadata: Vec<Pair>,
}

impl Entry {
    pub fn fields(&self) -> Vec<(&str, &str)> {
        self.metadata.iter().map(|pair| (pair.name.as_str(), pair.value.as_str())).collect()
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.metadata.iter().find(|pair| pair.name == name).map(|pair| pair.value.as_str())
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Timestamp {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(int32, tag = "2")]
    pub nanos: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Pair {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}
