//! The service that connects this node to its peers and dispatches their messages.

use std::sync::Arc;

use super::inbound::PeerHandler;
use super::links::{LinksActor, LinksArguments, PeerTrafficHandler, SUPERVISOR, metrics};
use super::transport::Transport;
use crate::context::NodeContext;
use crate::metadata::service::MetadataHandle;
use crate::runtime::supervision::{ChildSpec, ROOT, RestartPolicy};
use crate::service::NodeService;

/// Creates the service that connects to peers. `transport` is `None` on a single node and in the simulation.
pub fn service(context: &NodeContext, transport: Option<Transport>, metadata: &MetadataHandle) -> NodeService {
    metrics::register(&context.metrics, &context.links);
    context.links.follow_config(context.config.subscribe());
    let (address, context, metadata) =
        (context.tree.register(SUPERVISOR, Some(ROOT)), context.clone(), metadata.clone());
    NodeService::new(SUPERVISOR).child_with_peer_methods(move |methods| {
        let (greeting, metadata) = (metadata.greeting(), metadata.address.clone());
        let inbound: Arc<dyn PeerTrafficHandler> =
            Arc::new(PeerHandler { context: context.clone(), metadata, greeting, methods: methods.clone() });
        ChildSpec::new::<LinksActor>(&address, RestartPolicy::VITAL, move || LinksArguments {
            links: context.links.clone(),
            env: context.env.clone(),
            inbound: Arc::clone(&inbound),
            cluster: context.state.cluster().subscribe(),
            transport: transport.iter().flat_map(Transport::specs).collect(),
        })
    })
}
