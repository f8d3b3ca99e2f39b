//! The production transport between nodes, built on ractor_cluster.
//!
//! ractor_cluster provides TCP sessions, a cookie handshake and proxies for remote actors. It has no reconnects, no timeouts and no way to
//! detect a paused peer, and it picks arbitrarily between two connections of the same pair of nodes. This module fills those gaps:
//!
//! - `gateway` is the only actor of a node that other nodes can reach. A frame is a cast to the peer's gateway.
//! - `sessions` replaces ractor_cluster's node server. It accepts only known peers, keeps the newest session of each, and stops sessions
//!   whose handshake times out.
//! - `connector` listens and dials. The node with the lower ID opens the session. The other node can only "knock": it connects briefly to
//!   request an immediate dial, unless the first does not know its address. Each connection starts with a preamble that identifies the
//!   node and its cluster.
//! - If a process connects with the ID of an already connected node, it waits. It is rejected as a duplicate if the existing process
//!   responds to a heartbeat, and accepted if the existing connection is lost.
//! - A connection is closed if a read or write stalls for too long ([`stream`]), if the link suspects the peer, or if the peer is removed.
//!
//! The peer set comes from [`PeerLinks`], which tracks cluster membership. A joining node is rejected until its peers know about it, and keeps
//! retrying. A node dials or knocks as soon as it learns of a new peer.
//!
//! A cast to a remote actor returns `Ok` even if the peer is paused or down, so the transport never confirms delivery; the link layer
//! detects loss. The cookie prevents accidental connections between clusters and is not a security measure. TLS is: both ends present a
//! certificate, which must match the node in the preamble. A cluster can migrate to TLS one node at a time. During the migration, a node
//! tries TLS first and falls back to plaintext if the peer does not support it.
//!
//! Only one node can run per process, because ractor's process groups and actor IDs are global.

mod connector;
mod gateway;
mod preamble;
mod sessions;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Instant;

use millpond_core::id::{BootId, NodeId};
use millpond_core::limits::LINK_SUSPECT_AFTER;
use ractor::ActorRef;
use ractor_cluster::{NodeServerMessage, NodeSessionMessage};

use crate::peers::links::{PeerLinks, SUPERVISOR};
use crate::runtime::env::{PeerFrame, PeerLink, RandomSource};
use crate::runtime::supervision::{ActorAddress, ChildSpec, RestartPolicy, SupervisionTreeHandle};
use crate::security::tls::NodeTlsContext;

use connector::{ConnectorActor, ConnectorMessage};
use gateway::{GatewayActor, GatewayMessage};
use sessions::{SessionsActor, SessionsArguments};

/// The reason given when closing the session of a removed peer.
const PEER_REMOVED: &str = "the node is no longer a peer";

/// The transport's identity, listen address and security settings.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    pub node: NodeId,
    /// Identifies this run of the node's process. It changes on every restart.
    pub boot: BootId,
    /// The cluster name. Nodes of other clusters are rejected.
    pub cluster: String,
    /// The shared value for the connection handshake. Must be the same on all nodes of the cluster.
    pub cookie: String,
    pub listen: SocketAddr,
    /// Provides jitter for the reconnect backoff.
    pub random: Arc<dyn RandomSource>,
    pub tls: Option<NodeTlsContext>,
}

/// The connection to a peer, and the peer's gateway actor, which receives the frames sent over it.
#[derive(Clone, Debug)]
struct PeerRoute {
    session: ActorRef<NodeSessionMessage>,
    gateway: ActorRef<GatewayMessage>,
    address: String,
    /// When the route was established.
    since: Instant,
}

/// State shared by the three transport actors: the routes to peers and the current `sessions` actor. Written when a connection opens or
/// closes.
#[derive(Debug)]
struct TransportShared {
    config: TransportConfig,
    links: PeerLinks,
    routes: RwLock<BTreeMap<NodeId, PeerRoute>>,
    /// The peers that have knocked, but did not respond at their last known address.
    moved: RwLock<BTreeSet<NodeId>>,
    sessions: RwLock<Option<ActorRef<NodeServerMessage>>>,
    /// The next session number. It identifies a session's remote actors, so it must stay unique across restarts of `sessions`.
    session_number: AtomicU64,
}

impl TransportShared {
    fn route(&self, peer: NodeId) -> Option<PeerRoute> {
        self.routes.read().unwrap_or_else(PoisonError::into_inner).get(&peer).cloned()
    }

    fn set_route(&self, peer: NodeId, route: Option<PeerRoute>) {
        let mut routes = self.routes.write().unwrap_or_else(PoisonError::into_inner);
        match route {
            Some(route) => drop(routes.insert(peer, route)),
            None => drop(routes.remove(&peer)),
        }
    }

    /// Returns false if a peer must open the session, whatever its ID. An address in the cluster file is never given up, so that a clone
    /// on another host cannot take that peer's place.
    fn can_dial(&self, peer: NodeId) -> bool {
        let has_moved = self.moved.read().unwrap_or_else(PoisonError::into_inner).contains(&peer);
        self.links.has_address(peer) && (!has_moved || self.links.configured_address(peer).is_some())
    }

    fn set_moved(&self, peer: NodeId, has_moved: bool) {
        let mut moved = self.moved.write().unwrap_or_else(PoisonError::into_inner);
        moved.remove(&peer);
        moved.extend(has_moved.then_some(peer));
    }

    fn sessions(&self) -> Option<ActorRef<NodeServerMessage>> {
        self.sessions.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Closes the connections to nodes that are no longer peers.
    fn disconnect_removed_peers(&self) {
        let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner);
        for (_, route) in routes.iter().filter(|(node, _)| !self.links.accepts(**node)) {
            route.session.stop(Some(PEER_REMOVED.to_owned()));
        }
    }
}

impl PeerLink for TransportShared {
    fn send(&self, to: NodeId, frame: PeerFrame) {
        let routes = self.routes.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(route) = routes.get(&to) {
            // If the session just ended, the frame is lost, as it can be on any network.
            let _ = route.gateway.cast(GatewayMessage::Frame(frame));
        }
    }

    fn reconnect(&self, peer: NodeId) {
        // Keep a connection that was opened within the failure detection timeout: it has already replaced the unresponsive one.
        if let Some(route) = self.route(peer).filter(|route| route.since.elapsed() > LINK_SUSPECT_AFTER) {
            route.session.stop(Some("the peer is not responding".to_owned()));
        }
    }
}

/// The TCP transport that carries frames between this node and its peers.
#[derive(Debug)]
pub struct Transport {
    shared: Arc<TransportShared>,
    connector: ActorAddress<ConnectorMessage>,
    tree: SupervisionTreeHandle,
}

impl Transport {
    /// Creates a transport that delivers incoming frames to `links`. It is inactive until the actors from [`Self::specs`] start.
    pub fn new(config: TransportConfig, tree: &SupervisionTreeHandle, links: &PeerLinks) -> Self {
        let shared = TransportShared {
            config,
            links: links.clone(),
            routes: RwLock::default(),
            moved: RwLock::default(),
            sessions: RwLock::default(),
            session_number: AtomicU64::new(1),
        };
        let connector = tree.register("connector", Some(SUPERVISOR));
        Self { shared: Arc::new(shared), connector, tree: tree.clone() }
    }

    /// Returns the handle through which peer links send frames.
    pub fn peers(&self) -> Arc<dyn PeerLink> {
        Arc::clone(&self.shared) as Arc<dyn PeerLink>
    }

    /// Returns the child specs for the `links` supervisor, in start order.
    pub fn specs(&self) -> Vec<ChildSpec> {
        let register = |name| self.tree.register_plain(name, Some(SUPERVISOR));
        let gateway =
            ChildSpec::plain::<GatewayActor>(register("gateway"), RestartPolicy::VITAL, self.shared.links.clone());
        let arguments = SessionsArguments { shared: Arc::clone(&self.shared), connector: self.connector.clone() };
        let sessions = ChildSpec::plain::<SessionsActor>(register("sessions"), RestartPolicy::VITAL, arguments);
        let shared = Arc::clone(&self.shared);
        let connector =
            ChildSpec::new::<ConnectorActor>(&self.connector, RestartPolicy::VITAL, move || Arc::clone(&shared));
        vec![gateway, sessions, connector]
    }
}
