//! The service that measures disk usage.

use super::NodeService;
use crate::context::NodeContext;
use crate::host::disk_watch::{DiskWatch, DiskWatchArguments};
use crate::host::metrics;
use crate::supervision::{ChildSpec, ROOT};

pub fn service(context: &NodeContext) -> NodeService {
    metrics::register(&context.metrics, &context.env.disk, &context.state);
    let (config, node_state, env) = (context.config.subscribe(), context.state.clone(), context.env.clone());
    NodeService::new("disk").child(ChildSpec::new(
        &context.tree.register("disk", Some(ROOT)),
        context.env.knobs.isolated,
        move || {
            (DiskWatch, DiskWatchArguments { config: config.clone(), node_state: node_state.clone(), env: env.clone() })
        },
    ))
}
