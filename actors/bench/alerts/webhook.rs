//! A webhook on loopback that accepts every request, and notes when it arrived.

use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::Response;
use millpond_testbed::mock;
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
        let requests = broadcast::Sender::<(Instant, Bytes)>::new(UNREAD_MAX);
        let sender = requests.clone();
        let started = mock::serve(move |_, body| {
            // Most of the time nobody waits for a request.
            let _ = sender.send((Instant::now(), body));
            std::future::ready(Response::new(Bytes::new()))
        });
        let (url, server) = started.await.context("starting the webhook")?;
        Ok(Self { url: format!("{url}/"), requests, _server: server })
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
