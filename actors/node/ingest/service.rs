//! The service that accepts records: the ingesters and the HTTP endpoints of all ingest protocols.

use super::IngestAdmission;
use super::handler::IngestHandler;
use super::ingester::{Ingester, IngesterMessage};
use super::metrics::IngestMetrics;
use crate::context::NodeContext;
use crate::runtime::supervision::{ActorAddress, ChildSpec};
use crate::service::NodeService;

const SUPERVISOR: &str = "ingest";

/// Creates the handle through which records are submitted. There is one ingester for each worker thread.
pub fn admission(context: &NodeContext) -> IngestAdmission {
    let address = |number| context.tree.register(&format!("ingester-{number}"), Some(SUPERVISOR));
    IngestAdmission::new(context, (0..context.env.blocking.workers()).map(address).collect())
}

pub fn service(context: &NodeContext, admission: &IngestAdmission, handler: &IngestHandler) -> NodeService {
    context.metrics.register::<IngestMetrics>();
    let (for_child, admission) = (context.clone(), admission.clone());
    NodeService::new(SUPERVISOR)
        .supervisor(context, move || {
            admission.ingesters().iter().map(|address| ingester(&for_child, address)).collect()
        })
        .routes(super::routes::routes(handler.clone()).merge(super::routes::pipelines::routes(context.clone())))
}

fn ingester(context: &NodeContext, address: &ActorAddress<IngesterMessage>) -> ChildSpec {
    let strategy = context.config().cluster.routing;
    let context = context.clone();
    ChildSpec::new::<Ingester>(address, context.env.knobs.isolated, move || (context.clone(), strategy))
}
