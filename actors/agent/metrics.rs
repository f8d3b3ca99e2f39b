//! The agent's metrics, and the HTTP endpoint for them and for health checks.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use millpond_actors::runtime::host::system::now;
use millpond_actors::runtime::metrics::{self, Metrics};
use millpond_actors::runtime::supervision::{self, SupervisionTreeHandle};
use millpond_client::{BreakerState, Client};
use prometheus_client::metrics::MetricType;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::shipper::{Shipper, ShipperStatus};

/// Enough for a few scrapers and probes. Further connections wait.
const CONNECTIONS_MAX: usize = 32;
/// The time for one request. Each connection serves one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed `accept`, as when no descriptor is left.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// A metric's name, its help, and how to read it.
type StatusMetric = (&'static str, &'static str, fn(&ShipperStatus) -> u64);

const COUNTERS: [StatusMetric; 12] = [
    ("agent_read_records", "Records read from the sources", |status| status.sources.records),
    ("agent_read_bytes", "Bytes read from the sources", |status| status.sources.read_bytes),
    ("agent_sent_records", "Records that the cluster has stored", |status| status.sent_records),
    ("agent_refused_records", "Records that the cluster rejected for good", |status| status.refused_records),
    ("agent_damaged_frames", "Damaged batches that were skipped in the spool", |status| status.spool.damaged_frames),
    ("agent_rotations", "Rotations of followed files", |status| status.sources.rotations),
    ("agent_lost_files", "Files that disappeared before their end was read", |status| status.sources.lost_files),
    ("agent_lost_bytes", "Bytes that were known to be unread in lost files", |status| status.sources.lost_bytes),
    ("agent_truncated_records", "Records that were too long", |status| status.sources.truncated_records),
    ("agent_unreadable_records", "Records that could not be parsed", |status| status.sources.unreadable_records),
    ("agent_untimed_records", "Records without a readable timestamp", |status| status.sources.untimed_records),
    ("agent_journal_restarts", "Restarts of journalctl", |status| status.sources.journal_restarts),
];

const GAUGES: [StatusMetric; 8] = [
    ("agent_files", "Files that are followed", |status| status.sources.files),
    ("agent_open_files", "Followed files that are open", |status| status.sources.open_files),
    ("agent_skipped_files", "Matching files that are binary or unreadable", |status| status.sources.skipped_files),
    ("agent_unread_bytes", "Bytes in followed files that are not read yet", |status| status.sources.unread_bytes),
    ("agent_spool_bytes", "Size of the spool's files", |status| status.spool.bytes),
    ("agent_spool_records", "Records in the spool that are not stored yet", |status| status.spool.records),
    ("agent_spool_full", "1 if reading is paused because the spool accepts nothing", |status| status.is_paused.into()),
    ("agent_spool_age_seconds", "Age of the oldest batch that is not stored yet", |status| {
        let nanos = status.in_flight_since.map_or(0, |since| now().saturating_sub(since));
        u64::try_from(nanos / 1_000_000_000).unwrap_or(0)
    }),
];

pub struct Endpoint {
    listener: TcpListener,
    metrics: Metrics,
    shipper: Arc<Shipper>,
}

impl Endpoint {
    pub fn new(
        listener: TcpListener,
        shipper: &Arc<Shipper>,
        client: Client,
        tree: &SupervisionTreeHandle,
    ) -> Arc<Self> {
        let metrics = Metrics::default();
        for (name, help, read) in COUNTERS {
            let shipper = Arc::clone(shipper);
            metrics.counter(name, help, move || read(&shipper.status()));
        }
        for (name, help, read) in GAUGES {
            let shipper = Arc::clone(shipper);
            metrics.gauge(name, help, move || Some(read(&shipper.status())));
        }
        let per_node = |name, help, kind, read: fn(&millpond_client::NodeStatus) -> u64| {
            let client = client.clone();
            metrics.sampled(name, help, kind, move || {
                client.nodes().iter().map(|node| ([("node", node.url.clone())], read(node))).collect()
            });
        };
        per_node("agent_node_up", "1 if a node's circuit breaker is closed", MetricType::Gauge, |node| {
            (node.breaker == BreakerState::Closed).into()
        });
        per_node("agent_node_failures", "Failed requests to a node", MetricType::Counter, |node| node.failures);
        supervision::metrics::register(&metrics, tree);
        Arc::new(Self { listener, metrics, shipper: Arc::clone(shipper) })
    }

    pub async fn serve(self: Arc<Self>) {
        let mut connections = JoinSet::new();
        loop {
            while connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }
            let Ok((stream, _)) = self.listener.accept().await else {
                sleep(ACCEPT_DELAY).await;
                continue;
            };
            let endpoint = Arc::clone(&self);
            let service = service_fn(move |request: hyper::Request<_>| {
                std::future::ready(Ok::<_, Infallible>(endpoint.respond(request.uri().path())))
            });
            let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            connections.spawn(timeout(REQUEST_TIMEOUT, connection));
        }
    }

    fn respond(&self, path: &str) -> Response<Full<Bytes>> {
        let plain = |status, text: &str| (status, "text/plain; charset=utf-8", format!("{text}\n"));
        let (status, kind, text) = match path {
            "/metrics" => match self.metrics.encode() {
                Ok(text) => (StatusCode::OK, metrics::CONTENT_TYPE, text),
                Err(_) => plain(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode the metrics"),
            },
            "/livez" => plain(StatusCode::OK, "alive"),
            // This ignores the cluster, so that its outage does not stop a rollout of agents.
            "/ready" if self.shipper.status().is_reading => plain(StatusCode::OK, "ready"),
            "/ready" => plain(StatusCode::SERVICE_UNAVAILABLE, "the reader is not running"),
            _ => plain(StatusCode::NOT_FOUND, "the agent serves /metrics, /ready and /livez"),
        };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_metric() {
        let manual = include_str!("../../docs/AGENT.md");
        let counters = COUNTERS.map(|(name, ..)| format!("`millpond_{name}_total`"));
        let gauges = GAUGES.map(|(name, ..)| format!("`millpond_{name}`"));
        let missing: Vec<_> = counters.iter().chain(&gauges).filter(|name| !manual.contains(*name)).collect();
        assert!(missing.is_empty(), "add to docs/AGENT.md: {missing:?}");
    }
}
