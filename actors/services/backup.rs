//! The service that backs up and restores the cluster.

use super::Service;
use crate::backup::metrics::BackupMetrics;
use crate::backup::{Backups, seal};
use crate::context::NodeContext;
use crate::links::Method;
use crate::listeners::http::admin;

pub fn service(context: &NodeContext, backups: &Backups) -> Service {
    context.metrics.register::<BackupMetrics>();
    Service::new("backup")
        .child(backups.spec())
        .routes(admin::backup::routes(backups.clone()))
        .routes(admin::restore::routes(context.clone()))
        .peer_method(Method::Seal, context, |context, call| seal::serve(context, call.from, &call.body, call.answer))
}
