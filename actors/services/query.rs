//! The service that runs queries for clients and scans shards for peers.

use super::Service;
use crate::inbound::PeerCall;
use crate::links::Method;
use crate::listeners::http;
use crate::query::metrics::QueryMetrics;
use crate::query::{QueryGate, SUPERVISOR};
use crate::site::Site;

pub fn service(site: &Site, queries: &QueryGate) -> Service {
    site.metrics.register::<QueryMetrics>();
    let read = |queries: &QueryGate, call: PeerCall| queries.serve_peer(call.from, &call.body, call.answer);
    Service::new(SUPERVISOR)
        .child(queries.supervisor(site))
        .routes(http::query::routes(queries.clone()))
        .peer_method(Method::Scan, queries, read)
        .peer_method(Method::Records, queries, read)
        .peer_method(Method::Leave, queries, |queries, call| queries.leave_peer(call.from, &call.body, call.answer))
}
