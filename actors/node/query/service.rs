//! The service that runs queries for clients and scans shards for peers.

use super::metrics::QueryMetrics;
use super::{QueryAdmission, SUPERVISOR};
use crate::context::NodeContext;
use crate::peers::inbound::PeerCall;
use crate::peers::links::RpcMethod;
use crate::service::NodeService;
use crate::status::live;

pub fn service(context: &NodeContext, queries: &QueryAdmission) -> NodeService {
    context.metrics.register::<QueryMetrics>();
    let read = |queries: &QueryAdmission, call: PeerCall| queries.serve_peer(call.from, &call.body, call.answer);
    NodeService::new(SUPERVISOR)
        .child(queries.supervisor(context))
        .routes(super::routes::routes(queries.clone()))
        .routes(super::routes::running::routes(queries.running().clone()))
        .peer_method(RpcMethod::Queries, queries.running(), |running, call| {
            live::queries::serve(running, &call.body, call.answer)
        })
        .peer_method(RpcMethod::Scan, queries, read)
        .peer_method(RpcMethod::Records, queries, read)
        .peer_method(RpcMethod::Leave, queries, |queries, call| {
            queries.cancel_peer_read(call.from, &call.body, call.answer)
        })
}
