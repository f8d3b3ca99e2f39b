//! The service that watches the disk and the health of the node.

use super::ballast::BallastedDisk;
use super::disk_watch::{DiskWatch, DiskWatchArguments};
use super::metrics;
use crate::context::NodeContext;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

pub fn service(context: &NodeContext, disk: BallastedDisk) -> NodeService {
    metrics::register(&context.metrics, &context.env.disk, &context.state);
    let arguments = DiskWatchArguments {
        config: context.config.subscribe(),
        node_state: context.state.clone(),
        env: context.env.clone(),
        tree: context.tree.clone(),
        disk,
    };
    let address = context.tree.register("disk", Some(ROOT));
    NodeService::new("disk")
        .child(ChildSpec::new::<DiskWatch>(&address, context.env.knobs.isolated, move || arguments.clone()))
}
