//! A loopback HTTP server for the mock sources, and a proxy that stalls an import at a chosen batch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use hyper::http::request::Parts;
use millpond_client::http::Client;
use millpond_testbed::mock;
use tokio::sync::Notify;

pub type Reply = (u16, String);

/// Serves requests until the test ends, and returns the URL.
pub async fn serve<F>(handler: impl Fn(Parts, Bytes) -> F + Clone + Send + 'static) -> String
where
    F: Future<Output = Reply> + Send + 'static,
{
    let started = mock::serve(move |parts, body| {
        let reply = handler(parts, body);
        async move {
            let (status, text) = reply.await;
            Response::builder().status(status).body(Bytes::from(text)).unwrap()
        }
    });
    let (url, mut server) = started.await.unwrap();
    server.detach_all();
    url
}

pub fn parameters(parts: &Parts) -> BTreeMap<String, String> {
    form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect()
}

pub fn header<'p>(parts: &'p Parts, name: &str) -> &'p str {
    parts.headers.get(name).map_or("", |value| value.to_str().unwrap())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    BeforeStoring,
    AfterStoring,
}

/// Forwards requests to a node.
#[derive(Default)]
pub struct StallingProxy {
    /// How many more batches pass, and what happens to the one after them.
    plan: Mutex<Option<(usize, Stall)>>,
    pub stalled: Notify,
}

impl StallingProxy {
    pub async fn start(node: String) -> (Arc<Self>, String) {
        let (proxy, client) = (Arc::new(Self::default()), Client::new(Duration::from_secs(60)));
        let shared = Arc::clone(&proxy);
        let url =
            serve(move |parts, body| Arc::clone(&shared).forward(client.clone(), node.clone(), parts, body)).await;
        (proxy, url)
    }

    pub fn stall_after(&self, batches: usize, stall: Stall) {
        *self.plan.lock().unwrap() = Some((batches, stall));
    }

    fn count_batch(&self) -> Option<Stall> {
        let mut plan = self.plan.lock().unwrap();
        let (left, stall) = plan.take()?;
        *plan = left.checked_sub(1).map(|left| (left, stall));
        plan.is_none().then_some(stall)
    }

    async fn forward(self: Arc<Self>, client: Client, node: String, parts: Parts, body: Bytes) -> Reply {
        let stall = if parts.uri.path() == "/api/v1/import" { self.count_batch() } else { None };
        if stall != Some(Stall::BeforeStoring) {
            let names = parts.headers.keys().map(|name| name.as_str()).filter(|name| *name != "host");
            let headers: Vec<_> = names.map(|name| (name, header(&parts, name))).collect();
            let response = client.request(parts.method.clone(), &format!("{node}{}", parts.uri), &headers, body).await;
            let reply = response.map_or_else(|error| (502, error.to_string()), |ok| (ok.status.as_u16(), ok.text()));
            let Some(stall) = stall else { return reply };
            if reply.0 != 200 {
                self.stall_after(0, stall);
                return reply;
            }
        }
        self.stalled.notify_one();
        std::future::pending().await
    }
}
