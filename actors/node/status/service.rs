//! The service that reports on the node as a whole: status, readiness, the metrics scrape and the web page. It has no actor.

use std::sync::Arc;

use prometheus_client::metrics::info::Info;

use crate::backup::BackupHandle;
use crate::http::web;
use crate::maintenance::StorageHandle;
use crate::metadata::service::MetadataHandle;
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
    NodeService::new("status")
        .routes(super::routes::routes(storage.clone(), metadata.greeting(), backups.clone()))
        .routes(web::routes())
}
