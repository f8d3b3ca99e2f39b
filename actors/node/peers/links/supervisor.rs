//! The `links` actor, which supervises the transport and one `peer-link-N` actor per peer.
//!
//! Parent: `node`. It watches the metadata group's state and starts a peer link for each new node. The link to a removed node is stopped
//! after a short grace period, so that the handshake can inform that node of its removal. Subscribers of [`PeerLinks`] see both changes. A
//! restart recreates all children for the current peers.

use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::limits;
use tokio::sync::watch;

use super::{PeerLinks, PeerState, PeerTrafficHandler};
use crate::runtime::env::Env;
use crate::runtime::supervision::{Actor, ActorError, ChildSpec, SelfRef, SupervisedChildren};

/// A message to the `links` supervisor.
#[derive(Debug)]
pub enum LinksMessage {
    /// The cluster state, the configuration or the discovered addresses changed, so the peer set must be updated.
    ClusterChanged,
    /// The delay before closing the links to removed nodes has elapsed.
    GracePeriodElapsed,
}

pub struct LinksArguments {
    pub links: PeerLinks,
    pub env: Env,
    pub inbound: Arc<dyn PeerTrafficHandler>,
    /// The state of the metadata group, as last applied on this node.
    pub cluster: watch::Receiver<Arc<ClusterState>>,
    /// The transport's actors, in start order. Empty if frames are delivered by other means.
    pub transport: Vec<ChildSpec>,
}

pub struct LinksActor {
    links: PeerLinks,
    env: Env,
    inbound: Arc<dyn PeerTrafficHandler>,
    cluster: watch::Receiver<Arc<ClusterState>>,
    /// Whether the link to a removed node is being kept open briefly, so that the node learns of its removal. New peers are added only
    /// afterwards.
    in_grace_period: bool,
    children: SupervisedChildren,
}

impl Actor for LinksActor {
    type Message = LinksMessage;
    type Arguments = LinksArguments;

    async fn pre_start(myself: &SelfRef<LinksMessage>, arguments: LinksArguments) -> Result<Self, ActorError> {
        let LinksArguments { links, env, inbound, cluster, transport } = arguments;
        links.shared.cluster.get_or_init(|| cluster.clone());
        myself.cast_on_change(cluster.clone(), || LinksMessage::ClusterChanged);
        myself.cast_on_change(links.subscribe_discovered_peers(), || LinksMessage::ClusterChanged);
        if let Some(config) = links.shared.config.get() {
            myself.cast_on_change(config.clone(), || LinksMessage::ClusterChanged);
        }
        let children = SupervisedChildren::new(myself);
        let mut state = Self { links, env, inbound, cluster, in_grace_period: false, children };
        // A node may have been removed while this actor was restarting.
        state.update_peers();
        for spec in state.links.specs(&state.env, &state.inbound).into_iter().chain(transport) {
            state.children.start(spec).await?;
        }
        Ok(state)
    }

    async fn handle(&mut self, myself: &SelfRef<LinksMessage>, message: LinksMessage) -> Result<(), ActorError> {
        match message {
            LinksMessage::ClusterChanged if self.in_grace_period => {}
            LinksMessage::ClusterChanged if self.links.removes_a_peer(&self.cluster.borrow()) => {
                self.in_grace_period = true;
                drop(myself.cast_after(limits::REMOVED_PEER_GRACE, LinksMessage::GracePeriodElapsed));
            }
            LinksMessage::ClusterChanged | LinksMessage::GracePeriodElapsed => {
                self.in_grace_period = false;
                if self.update_peers() {
                    for spec in self.links.specs(&self.env, &self.inbound) {
                        self.children.add(spec);
                    }
                }
            }
        }
        Ok(())
    }

    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        Some(&mut self.children)
    }
}

impl LinksActor {
    /// Updates the peer set and stops the links to removed peers. Returns true if anything changed.
    fn update_peers(&mut self) -> bool {
        let cluster = Arc::clone(&self.cluster.borrow());
        let change = self.links.update_peers(&cluster);
        for (node, name) in &change.removed {
            tracing::info!(%node, "removed a peer");
            self.children.remove(name, "the node was removed from the cluster");
            // A peer link actor that is waiting to restart cannot report that it is closed.
            self.inbound.peer_state_changed(*node, PeerState::Closed);
        }
        change.any
    }
}
