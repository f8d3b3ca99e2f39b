//! The service that reports on the node as a whole: status, readiness, the metrics scrape and the web page. It has no actor.

use std::sync::Arc;

use prometheus_client::metrics::info::Info;

use super::NodeService;
use super::metadata::MetadataHandle;
use crate::backup::BackupHandle;
use crate::listeners::http::admin::ops;
use crate::listeners::http::web;
use crate::storage::StorageHandle;
use crate::supervision;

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
        .routes(ops::routes(storage.clone(), metadata.greeting(), backups.clone()))
        .routes(web::routes())
}
