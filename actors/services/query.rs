//! The service that runs queries for clients and scans shards for peers.

use super::Service;
use crate::context::NodeContext;
use crate::inbound::PeerCall;
use crate::links::Method;
use crate::listeners::http;
use crate::query::metrics::QueryMetrics;
use crate::query::{QueryAdmission, SUPERVISOR};

pub fn service(context: &NodeContext, queries: &QueryAdmission) -> Service {
    context.metrics.register::<QueryMetrics>();
    let read = |queries: &QueryAdmission, call: PeerCall| queries.serve_peer(call.from, &call.body, call.answer);
    Service::new(SUPERVISOR)
        .child(queries.supervisor(context))
        .routes(http::query::routes(queries.clone()))
        .peer_method(Method::Scan, queries, read)
        .peer_method(Method::Records, queries, read)
        .peer_method(Method::Leave, queries, |queries, call| {
            queries.cancel_peer_read(call.from, &call.body, call.answer)
        })
}
