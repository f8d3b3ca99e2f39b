//! The service that runs queries for clients and scans shards for peers.

use super::NodeService;
use crate::context::NodeContext;
use crate::inbound::PeerCall;
use crate::links::RpcMethod;
use crate::listeners::http;
use crate::live;
use crate::query::metrics::QueryMetrics;
use crate::query::{QueryAdmission, SUPERVISOR};

pub fn service(context: &NodeContext, queries: &QueryAdmission) -> NodeService {
    context.metrics.register::<QueryMetrics>();
    let read = |queries: &QueryAdmission, call: PeerCall| queries.serve_peer(call.from, &call.body, call.answer);
    NodeService::new(SUPERVISOR)
        .child(queries.supervisor(context))
        .routes(http::query::routes(queries.clone()))
        .routes(http::admin::queries::routes(queries.running().clone()))
        .peer_method(RpcMethod::Queries, queries.running(), |running, call| {
            live::queries::serve(running, &call.body, call.answer)
        })
        .peer_method(RpcMethod::Scan, queries, read)
        .peer_method(RpcMethod::Records, queries, read)
        .peer_method(RpcMethod::Leave, queries, |queries, call| {
            queries.cancel_peer_read(call.from, &call.body, call.answer)
        })
}
