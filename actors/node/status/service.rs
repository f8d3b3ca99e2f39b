//! The service that reports on the node, and serves the web page. It has no actor, so it works while actors fail.

use std::sync::Arc;

use prometheus_client::metrics::info::Info;

use super::live::{self, LiveRequest, LiveUpdates};
use super::remote::{CrashActor, GetTransfers, GetTree};
use crate::backup::BackupHandle;
use crate::http::web;
use crate::maintenance::StorageHandle;
use crate::metadata::service::MetadataHandle;
use crate::peers::call::serve;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision;
use crate::service::NodeService;

pub fn service(storage: &StorageHandle, metadata: &MetadataHandle, backups: &BackupHandle) -> NodeService {
    let context = &storage.context;
    context.metrics.insert(
        "build",
        "The version of this node",
        Info::new([("version", context.build.version.clone())]),
    );
    context.state.register_metrics(&context.metrics, Arc::clone(&context.env.clock));
    context.memory.register_metrics(&context.metrics);
    supervision::metrics::register(&context.metrics, &context.tree);
    let live = LiveUpdates::new(storage.clone());
    NodeService::new("status")
        .routes(super::routes::routes(storage.clone(), metadata.greeting(), backups.clone()))
        .routes(web::routes())
        .routes(live::routes::routes(live.clone()))
        .peer_method(RpcMethod::Live, &live, serve::<LiveRequest>)
        .peer_method(RpcMethod::Tree, context, serve::<GetTree>)
        .peer_method(RpcMethod::Crash, context, serve::<CrashActor>)
        .peer_method(RpcMethod::Copies, context, serve::<GetTransfers>)
}
