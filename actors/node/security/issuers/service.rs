//! The service for external token issuers: refreshes their keys and serves sign-in.

use super::{IssuersActor, TrustedJwtIssuers};
use crate::context::NodeContext;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

/// Creates the service for external token issuers. It has no actor if there are none and a reload cannot add one.
pub fn service(context: &NodeContext, issuers: &TrustedJwtIssuers, is_reloadable: bool) -> NodeService {
    let service = NodeService::new("issuers").routes(super::routes::routes(issuers.clone()));
    if issuers.is_empty() && !(is_reloadable && context.config().node.authentication) {
        return service;
    }
    let (address, issuers) = (context.tree.register("issuers", Some(ROOT)), issuers.clone());
    service.child(ChildSpec::new::<IssuersActor>(&address, context.env.knobs.isolated, move || issuers.clone()))
}
