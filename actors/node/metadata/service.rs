//! The service for the metadata group: cluster formation, membership, tokens and tenants.

use std::sync::Arc;

use millpond_core::cluster::{ClusterFormation, NodeIdentity, StaleDataDirDetector};
use tokio::sync::watch;

use super::routes::{cluster, nodes};
use super::{HandshakeState, MetadataArguments, MetadataMessage, MetadataSupervisor, leadership, propose, settings};
use crate::context::NodeContext;
use crate::context::registry::SharedRegistry;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::{ActorAddress, ChildSpec, ROOT, RestartPolicy};
use crate::service::NodeService;

/// Gives other services access to the metadata actor and to the current contents of this node's handshake with its peers.
#[derive(Clone, Debug)]
pub struct MetadataHandle {
    pub(crate) address: ActorAddress<MetadataMessage>,
    greeting: watch::Sender<Arc<HandshakeState>>,
}

impl MetadataHandle {
    /// Creates the handle. `identity` and `generations` are the values stored in the data directory.
    pub fn new(context: &NodeContext, identity: NodeIdentity, generations: StaleDataDirDetector) -> Self {
        let formation = ClusterFormation::new(settings(context), identity).with_generations(generations);
        let greeting = HandshakeState::new(formation, context.env.boot, Arc::clone(&context.build));
        Self {
            address: context.tree.register("metadata", Some(ROOT)),
            greeting: watch::Sender::new(Arc::new(greeting)),
        }
    }

    pub(crate) fn greeting(&self) -> watch::Receiver<Arc<HandshakeState>> {
        self.greeting.subscribe()
    }
}

pub fn service(context: &NodeContext, handle: &MetadataHandle, registry: SharedRegistry) -> NodeService {
    let arguments = MetadataArguments { context: context.clone(), registry, greeting: handle.greeting.clone() };
    NodeService::new("metadata")
        .child(ChildSpec::new::<MetadataSupervisor>(&handle.address, RestartPolicy::VITAL, move || arguments.clone()))
        .routes(nodes::routes(context.clone(), handle.greeting()))
        .routes(cluster::routes(context.clone()))
        .routes(crate::security::routes::routes(context.clone()))
        .peer_method(RpcMethod::Govern, context, |context, call| propose::serve(context, call.body, call.answer))
        .peer_method(RpcMethod::Transfer, context, |context, call| leadership::serve(context, &call.body, call.answer))
}
