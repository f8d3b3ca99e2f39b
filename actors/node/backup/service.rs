//! The service that backs up and restores the cluster.

use super::metrics::BackupMetrics;
use super::{BackupHandle, seal};
use crate::context::NodeContext;
use crate::kafka::KafkaHandle;
use crate::peers::links::RpcMethod;
use crate::service::NodeService;

pub fn service(context: &NodeContext, backups: &BackupHandle, kafka: &KafkaHandle) -> NodeService {
    context.metrics.register::<BackupMetrics>();
    NodeService::new("backup")
        .child(backups.spec())
        .routes(super::routes::routes(backups.clone()))
        .routes(super::routes::restore::routes(context.clone(), kafka.clone()))
        .peer_method(RpcMethod::Seal, context, |context, call| seal::serve(context, call.from, &call.body, call.answer))
}
