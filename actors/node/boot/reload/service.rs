//! The service that reloads the configuration on request. It has no actor.

use super::ConfigReloader;
use crate::context::NodeContext;
use crate::service::NodeService;

pub fn service(context: &NodeContext, reloader: &ConfigReloader) -> NodeService {
    NodeService::new("reload").routes(super::routes::routes(context.env.node, reloader.clone()))
}
