//! The service that backs up and restores the cluster.

use super::NodeService;
use crate::backup::metrics::BackupMetrics;
use crate::backup::{BackupHandle, seal};
use crate::context::NodeContext;
use crate::links::RpcMethod;
use crate::listeners::http::admin;

pub fn service(context: &NodeContext, backups: &BackupHandle) -> NodeService {
    context.metrics.register::<BackupMetrics>();
    NodeService::new("backup")
        .child(backups.spec())
        .routes(admin::backup::routes(backups.clone()))
        .routes(admin::restore::routes(context.clone()))
        .peer_method(RpcMethod::Seal, context, |context, call| seal::serve(context, call.from, &call.body, call.answer))
}
