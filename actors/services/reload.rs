//! The service that reloads the configuration on request. It has no actor.

use super::NodeService;
use crate::context::NodeContext;
use crate::listeners::http::admin::reload;
use crate::reload::ConfigReloader;

pub fn service(context: &NodeContext, reloader: &ConfigReloader) -> NodeService {
    NodeService::new("reload").routes(reload::routes(context.env.node, reloader.clone()))
}
