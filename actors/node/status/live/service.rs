//! The service that lets operators watch actors, replicas and transfers on any node. It has no actor, so it works while actors fail.

use super::{LiveUpdates, peers};
use crate::maintenance::StorageHandle;
use crate::peers::links::RpcMethod;
use crate::service::NodeService;

pub fn service(storage: &StorageHandle) -> NodeService {
    let (context, live) = (&storage.context, LiveUpdates::new(storage.clone()));
    NodeService::new("live")
        .routes(super::routes::routes(live.clone()))
        .peer_method(RpcMethod::Live, &live, |live, call| live.serve(&call.body, call.answer))
        .peer_method(RpcMethod::Tree, context, |context, call| peers::serve_tree(context, call.answer))
        .peer_method(RpcMethod::Crash, context, |context, call| peers::serve_crash(context, &call.body, call.answer))
        .peer_method(RpcMethod::Copies, context, |context, call| peers::serve_transfers(context, call.answer))
}
