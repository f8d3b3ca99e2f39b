//! A webhook on loopback that accepts every request, and notes when it arrived.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The number of requests that may arrive before an observer reads them.
const UNREAD_MAX: usize = 4_096;
/// How long to wait for a notification.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Webhook {
    pub(super) url: String,
    requests: broadcast::Sender<(Instant, Bytes)>,
    /// Stops the server on drop.
    _server: JoinSet<()>,
}

impl Webhook {
    pub(super) async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("starting the webhook")?;
        let (url, requests) = (format!("http://{}/", listener.local_addr()?), broadcast::Sender::new(UNREAD_MAX));
        let (mut server, sender) = (JoinSet::new(), requests.clone());
        server.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let sender = sender.clone();
                let accept = service_fn(move |request| receive(request, sender.clone()));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), accept));
            }
        });
        Ok(Self { url, requests, _server: server })
    }

    /// Returns a future of the time at which a request with `text` in its body arrives. It sees all requests after this call.
    pub(super) fn receipt(&self, text: String) -> impl Future<Output = Result<Instant>> {
        let mut requests = self.requests.subscribe();
        async move {
            let find = async {
                loop {
                    let (at, body) = requests.recv().await?;
                    if memchr::memmem::find(&body, text.as_bytes()).is_some() {
                        return Ok(at);
                    }
                }
            };
            let found = timeout(RECEIPT_TIMEOUT, find).await;
            found.with_context(|| format!("the webhook did not receive {text} within {RECEIPT_TIMEOUT:?}"))?
        }
    }
}

async fn receive(
    request: Request<Incoming>,
    requests: broadcast::Sender<(Instant, Bytes)>,
) -> hyper::Result<Response<Empty<Bytes>>> {
    let body = request.into_body().collect().await?.to_bytes();
    // Most of the time nobody waits for a request.
    let _ = requests.send((Instant::now(), body));
    Ok(Response::new(Empty::new()))
}
