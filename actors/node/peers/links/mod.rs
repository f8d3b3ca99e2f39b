//! Messaging between nodes: one `peer-link` actor per peer, under the `links` supervisor, which tracks cluster membership.
//!
//! [`PeerLinks`] is the shared handle for sending. It stays valid across restarts of a peer link or the supervisor. [`PeerTrafficHandler`] handles
//! incoming traffic. The link protocol and its guarantees are in `millpond_core::link`; this module adds mailboxes, timers and reply channels.
//! It is independent of the message contents and the transport.

pub mod metrics;
mod peer_link;
mod peer_set;
mod supervisor;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterState;
use millpond_core::config::Config;
use millpond_core::id::{BootId, DataDirId, NodeId, ShardId};
use millpond_core::limits::NODES_MAX;
use millpond_core::link::{FrameHeader, LinkError};
pub use millpond_core::link::{LinkCounters, LinkIncarnation, RpcFault, RpcFaultCode, RpcMethod};
use millpond_core::placement::MemberState;
use serde::Serialize;
use thiserror::Error;
use tokio::sync::{oneshot, watch};

pub use peer_link::{PeerLinkActor, PeerLinkArguments, PeerLinkMessage};
pub(crate) use peer_set::PeerSet;
use peer_set::{PeerHandle, PeerSetChange};
pub use supervisor::{LinksActor, LinksArguments, LinksMessage};

use crate::runtime::env::{Env, PeerFrame};
use crate::runtime::supervision::{ActorAddress, ChildSpec, SupervisionTreeHandle};

/// The supervisor's name in the supervision tree.
pub const SUPERVISOR: &str = "links";

/// Handles traffic and events from peers. Implementations must not block.
pub trait PeerTrafficHandler: Send + Sync + 'static {
    /// Handles a batch of Raft messages, each tagged with its shard, in the order they were sent.
    fn raft(&self, from: NodeId, batch: Vec<(ShardId, Bytes)>);

    /// Handles an RPC request. Dropping `answer` responds with [`RpcFaultCode::Unanswered`].
    fn call(&self, from: NodeId, method: RpcMethod, body: Bytes, answer: RpcResponder);

    /// Validates a peer's handshake payload.
    ///
    /// # Errors
    /// The reason for rejecting the peer. Both nodes report it, and the handshake is retried.
    fn validate_hello(&self, from_claimed: NodeId, hello: Bytes) -> Result<(), String>;

    /// Returns this node's handshake payload. Polled once a second and after each [`Self::subscribe_hello_changes`] notification. A changed payload is sent to
    /// the peer immediately.
    fn local_hello(&self) -> Bytes;

    /// Returns a channel that signals when the handshake payload should be sent before the next regular poll.
    fn subscribe_hello_changes(&self) -> watch::Receiver<u64>;

    /// Called when the state of the link to `peer` changes.
    fn peer_state_changed(&self, peer: NodeId, state: PeerState);

    /// Called when the peer's process has restarted.
    fn peer_restarted(&self, peer: NodeId, boot: BootId);

    /// Called when `peer` has missed heartbeats but is not presumed down yet. It may no longer be the leader of any shard.
    fn peer_unresponsive(&self, peer: NodeId);
}

/// The state of the link to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerState {
    /// Not connected yet, or the handshake is in progress.
    Connecting,
    /// Both nodes accepted each other's handshake.
    Connected,
    /// Presumed down: the peer has been silent for too long, or its address refuses connections.
    Suspected,
    /// One node rejected the other's handshake, for this reason.
    Refused(String),
    /// This node is shutting down, or the peer was removed from the cluster.
    Closed,
}

/// The status and counters of the link to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PeerLinkReport {
    pub node: NodeId,
    /// The address used to connect to the peer.
    pub address: String,
    pub state: PeerState,
    /// The error of the last connection attempt. `None` after a successful one.
    pub connection: Option<String>,
    /// Bytes of bulk data in flight, counted against the flow control credit.
    pub credit_outstanding: u64,
    /// Outgoing bytes that are waiting for flow control credit or for a flush.
    pub queued_bytes: usize,
    /// Raft messages and RPC error responses that were dropped before sending, for example because the queue was full or the peer was
    /// unreachable.
    pub dropped: u64,
}

/// An error from an RPC to another node.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PeerRpcError {
    /// The request was not sent: the peer is not connected, or the request timed out while it was still queued.
    #[error("node {0} is not reachable")]
    Unreachable(NodeId),
    /// Too many requests to the node are pending. This one was not sent.
    #[error("too many pending requests to node {0}")]
    Overloaded(NodeId),
    /// The request exceeds the maximum message size.
    #[error("the request to node {0} is too large")]
    TooLarge(NodeId),
    /// The call timed out or the link failed. The request may or may not have been executed.
    #[error("node {0} did not answer in time")]
    Timeout(NodeId),
    /// The node responded with an error.
    #[error("the request to node {node} failed with error code {code:?}", code = fault.code)]
    Fault { node: NodeId, fault: RpcFault },
}

impl PeerRpcError {
    /// Returns true if the request was definitely not executed.
    #[must_use]
    pub const fn is_certainly_unsent(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Overloaded(_) | Self::TooLarge(_) => true,
            Self::Timeout(_) => false,
            Self::Fault { fault, .. } => matches!(fault.code, RpcFaultCode::Overloaded | RpcFaultCode::UnknownMethod),
        }
    }

    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        match self {
            Self::Unreachable(_) | Self::Overloaded(_) | Self::Timeout(_) | Self::Fault { .. } => ErrorClass::Retry,
            Self::TooLarge(_) => ErrorClass::Refuse,
        }
    }
}

/// Sends the response to a peer's RPC. If dropped unused, it responds with [`RpcFaultCode::Unanswered`].
pub struct RpcResponder {
    to: ActorAddress<PeerLinkMessage>,
    incarnation: LinkIncarnation,
    call: u64,
    sent: bool,
}

impl RpcResponder {
    fn new(to: ActorAddress<PeerLinkMessage>, incarnation: LinkIncarnation, call: u64) -> Self {
        Self { to, incarnation, call, sent: false }
    }

    pub fn send(mut self, outcome: Result<Bytes, RpcFault>) {
        self.send_once(outcome);
    }

    fn send_once(&mut self, outcome: Result<Bytes, RpcFault>) {
        if !std::mem::replace(&mut self.sent, true) {
            // If the link is down, the caller's RPC has already failed.
            let _ = self.to.cast(PeerLinkMessage::Answer { incarnation: self.incarnation, call: self.call, outcome });
        }
    }
}

impl fmt::Debug for RpcResponder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Answer({} call {})", self.to.name(), self.call)
    }
}

impl Drop for RpcResponder {
    fn drop(&mut self) {
        self.send_once(Err(RpcFault::of(RpcFaultCode::Unanswered)));
    }
}

struct LinksShared {
    node: NodeId,
    tree: SupervisionTreeHandle,
    /// The peers that the configuration listed at the start.
    configured: BTreeMap<NodeId, String>,
    /// The current configuration, whose addresses take precedence over all others.
    config: OnceLock<watch::Receiver<Arc<Config>>>,
    /// The addresses of cluster members that peers have reported. For a joining node, this may be the only way to find the leader. An unknown
    /// node that has connected to this one has an empty address.
    discovered: watch::Sender<BTreeMap<NodeId, String>>,
    /// Whether unknown nodes may connect, because this one has no cluster yet and its configured peers may all be gone.
    accepts_unknown: AtomicBool,
    /// The current peers. Written when a peer is added or removed, and borrowed briefly on every send.
    peer_set: watch::Sender<PeerSet>,
    cluster: OnceLock<watch::Receiver<Arc<ClusterState>>>,
    /// The address and data directory of a duplicate process with this node's ID, if a peer has reported one.
    duplicate: watch::Sender<Option<(String, Option<DataDirId>)>>,
    /// The frames that were malformed, addressed to another node, or sent by an unknown node.
    unroutable_frames: AtomicU64,
}

/// A handle for sending to other nodes. Cheap to clone.
#[derive(Clone)]
pub struct PeerLinks {
    shared: Arc<LinksShared>,
}

impl fmt::Debug for PeerLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.shared.peer_set.borrow().peers.keys()).finish()
    }
}

impl PeerLinks {
    /// Creates links from `node` to its configured `peers`, before the cluster state is known. No actor runs until
    /// [`LinksActor`] starts.
    pub fn new(node: NodeId, tree: &SupervisionTreeHandle, peers: &[(NodeId, String)]) -> Self {
        assert!(peers.iter().all(|(peer, _)| *peer != node), "a node cannot be its own peer");
        let configured = peers.iter().cloned().collect();
        let (peer_set, unroutable_frames) = (watch::Sender::new(PeerSet::default()), AtomicU64::new(0));
        let (tree, received, duplicate) = (tree.clone(), watch::Sender::default(), watch::Sender::default());
        let links = Self {
            shared: Arc::new(LinksShared {
                node,
                tree,
                config: OnceLock::new(),
                cluster: OnceLock::new(),
                configured,
                discovered: received,
                accepts_unknown: AtomicBool::new(false),
                peer_set,
                duplicate,
                unroutable_frames,
            }),
        };
        links.update_peers(&ClusterState::default());
        links
    }

    /// Updates the peer set from the configuration and `cluster`. Removed peers are dropped from the supervision tree, but the supervisor
    /// must stop their actors.
    fn update_peers(&self, cluster: &ClusterState) -> PeerSetChange {
        let LinksShared { node, tree, configured, discovered: received, peer_set, .. } = &*self.shared;
        let mut named = received.borrow().clone();
        named.extend(configured.iter().map(|(node, address)| (*node, address.clone())));
        let make = |peer, address| {
            let link = tree.register(&format!("peer-link-{peer}"), Some(SUPERVISOR));
            PeerHandle::new(peer, address, link)
        };
        let moved = |peer| self.configured_address(peer);
        let mut change = PeerSetChange::default();
        peer_set.send_if_modified(|known| {
            change = known.update(*node, &named, cluster, moved, make);
            change.any
        });
        for (_, name) in &change.removed {
            tree.unregister(name);
        }
        change
    }

    /// Dials each peer at the address that `config` has for it, if any. The stored address cannot be changed without a majority, and there is
    /// none while it is wrong. Call this once, before [`LinksActor`] starts.
    pub fn follow_config(&self, config: watch::Receiver<Arc<Config>>) {
        self.shared.config.get_or_init(|| config);
    }

    /// Sets the cluster members learned from peers, replacing the previous list. They are treated like configured peers. If this node
    /// `accepts_unknown` ones, they become peers by connecting. The transport still checks their cookies and certificates.
    pub fn set_discovered_peers(&self, nodes: BTreeMap<NodeId, String>, accepts_unknown: bool) {
        self.shared.accepts_unknown.store(accepts_unknown, Ordering::Relaxed);
        self.shared.discovered.send_if_modified(|received| {
            let unknown = received.clone().into_iter().filter(|(_, address)| address.is_empty() && accepts_unknown);
            let nodes = unknown.chain(nodes).collect();
            let news = *received != nodes;
            *received = nodes;
            news
        });
    }

    fn accepts_unknown(&self) -> bool {
        self.shared.accepts_unknown.load(Ordering::Relaxed)
    }

    /// Returns true if `node` may have a connection to this node.
    pub(crate) fn accepts(&self, node: NodeId) -> bool {
        self.is_peer(node) || self.accepts_unknown() && node != self.shared.node
    }

    pub(crate) fn configured_address(&self, node: NodeId) -> Option<String> {
        self.shared.config.get()?.borrow().cluster.peer_address(node)
    }

    pub(crate) fn has_address(&self, node: NodeId) -> bool {
        self.watch(node).is_some_and(|report| !report.borrow().address.is_empty())
    }

    /// Subscribes to the addresses of the cluster members that peers have reported.
    pub(crate) fn subscribe_discovered_peers(&self) -> watch::Receiver<BTreeMap<NodeId, String>> {
        self.shared.discovered.subscribe()
    }

    /// Returns true if `cluster` has removed one of the current peers.
    fn removes_a_peer(&self, cluster: &ClusterState) -> bool {
        let removed = |state| state == MemberState::Removed;
        cluster.members().iter().any(|(node, member)| removed(member.state) && self.is_peer(*node))
    }

    /// Subscribes to the peer set.
    pub(crate) fn subscribe_peers(&self) -> watch::Receiver<PeerSet> {
        self.shared.peer_set.subscribe()
    }

    pub(crate) fn is_peer(&self, node: NodeId) -> bool {
        self.shared.peer_set.borrow().contains(node)
    }

    /// Returns the specification with which the `links` supervisor starts each peer's link actor.
    pub fn specs(&self, env: &Env, inbound: &Arc<dyn PeerTrafficHandler>) -> Vec<ChildSpec> {
        let spec = |(&node, peer): (&NodeId, &PeerHandle)| {
            let (env, inbound, report) = (env.clone(), Arc::clone(inbound), peer.report.clone());
            ChildSpec::new::<PeerLinkActor>(&peer.link, env.knobs.isolated, move || PeerLinkArguments {
                peer: node,
                env: env.clone(),
                inbound: Arc::clone(&inbound),
                report: report.clone(),
            })
        };
        self.shared.peer_set.borrow().peers.iter().map(spec).collect()
    }

    /// Sends a message to a peer link's mailbox. Returns false if that actor is not running.
    fn cast(&self, peer: NodeId, message: PeerLinkMessage) -> bool {
        self.shared.peer_set.borrow().peers.get(&peer).is_some_and(|peer| peer.link.cast(message).is_ok())
    }

    /// Queues a Raft message to be sent in the next batch. Delivery is not guaranteed, which Raft tolerates.
    pub fn raft(&self, to: NodeId, shard: ShardId, message: Bytes, control: bool) {
        // Messages are lost while the peer link restarts, as they can be on any network.
        let _ = self.cast(to, PeerLinkMessage::Raft { shard, message, control });
    }

    /// Sends an RPC to a peer and waits up to `deadline` for the response.
    ///
    /// # Errors
    /// Fails immediately if the peer is unreachable or overloaded. Returns a timeout if the outcome is unknown.
    pub fn call(
        &self,
        to: NodeId,
        method: RpcMethod,
        body: Bytes,
        deadline: Duration,
    ) -> impl Future<Output = Result<Bytes, PeerRpcError>> + Send + use<> {
        let (reply, answer) = oneshot::channel();
        let cast = self.cast(to, PeerLinkMessage::Call { method, body, deadline, reply });
        async move {
            if !cast {
                return Err(PeerRpcError::Unreachable(to));
            }
            match tokio::time::timeout(deadline, answer).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) | Err(_) => Err(PeerRpcError::Timeout(to)),
            }
        }
    }

    /// Returns the status of each peer, ordered by node ID.
    pub fn peers(&self) -> Vec<PeerLinkReport> {
        self.shared.peer_set.borrow().peers.values().map(|peer| peer.report.borrow().clone()).collect()
    }

    /// Subscribes to a peer's status until the peer is removed. Returns `None` if the node is not a peer.
    pub fn watch(&self, peer: NodeId) -> Option<watch::Receiver<PeerLinkReport>> {
        self.shared.peer_set.borrow().peers.get(&peer).map(|peer| peer.report.subscribe())
    }

    /// Routes a frame from the transport to the sender's peer link.
    pub fn receive_frame(&self, frame: PeerFrame) {
        let taken = FrameHeader::decode(&frame.header).and_then(|header| {
            if self.accepts_unknown() && header.to == self.shared.node && !self.is_peer(header.from) {
                // The frame is lost, and the new link begins with a handshake.
                self.shared.discovered.send_if_modified(|nodes| {
                    let is_new = !nodes.contains_key(&header.from) && nodes.len() < NODES_MAX;
                    is_new && nodes.insert(header.from, String::new()).is_none()
                });
                return Ok(());
            }
            let misaddressed = LinkError::Misaddressed { from: header.from, to: header.to };
            let known = self.shared.peer_set.borrow();
            let peer = known.peers.get(&header.from).filter(|_| header.to == self.shared.node);
            let peer = peer.ok_or(misaddressed)?;
            // Frames are lost while the peer link restarts, as they can be on any network.
            let _ = peer.link.cast(PeerLinkMessage::Frame { header: Box::new(header), payload: frame.payload });
            Ok(())
        });
        if let Err(error) = taken {
            let strays = self.shared.unroutable_frames.fetch_add(1, Ordering::Relaxed) + 1;
            if strays.is_power_of_two() {
                tracing::warn!(%error, strays, "dropping malformed or misaddressed frames from other nodes");
            }
        }
    }

    /// Returns true if the peer is connected and its handshake was accepted.
    pub fn is_connected(&self, peer: NodeId) -> bool {
        let known = self.shared.peer_set.borrow();
        known.peers.get(&peer).is_some_and(|peer| peer.report.borrow().state == PeerState::Connected)
    }

    /// Sends a liveness probe to a peer. The returned channel yields the `BootId` (which changes at each restart) of the process that
    /// responds, and stays pending if none does.
    pub fn probe(&self, peer: NodeId) -> oneshot::Receiver<BootId> {
        let (reply, sign) = oneshot::channel();
        // If the peer link is not running, `reply` is dropped and the receiver gets an error.
        let _ = self.cast(peer, PeerLinkMessage::Probe(reply));
        sign
    }

    /// Records that a peer is connected to a duplicate process with this node's ID, running at `address`.
    pub fn report_duplicate_process(&self, address: String, data_dir: Option<DataDirId>) {
        self.shared.duplicate.send_replace(Some((address, data_dir)));
    }

    /// Returns the data directory that the cluster has on record for a peer.
    pub fn data_dir_of(&self, peer: NodeId) -> Option<DataDirId> {
        self.shared.cluster.get()?.borrow().members().get(&peer).map(|member| member.store)
    }

    /// Subscribes to reports of another process running with this node's ID. The value is that process's address and data directory.
    pub(crate) fn subscribe_duplicate_process(&self) -> watch::Receiver<Option<(String, Option<DataDirId>)>> {
        self.shared.duplicate.subscribe()
    }

    /// Called by the transport when it has a new connection to a peer.
    pub fn connection_opened(&self, peer: NodeId) {
        if let Some(peer) = self.shared.peer_set.borrow().peers.get(&peer) {
            peer.report.send_modify(|report| report.connection = None);
            // This message may be lost: a restarted peer link actor sends a handshake anyway.
            let _ = peer.link.cast(PeerLinkMessage::Opened);
        }
    }

    /// Called by the transport when it has no connection to a peer and the peer's address refuses new ones.
    pub fn connection_refused(&self, peer: NodeId) {
        // This message may be lost: a restarted peer link actor starts out disconnected anyway.
        let _ = self.cast(peer, PeerLinkMessage::ConnectionRefused);
    }

    /// Called by the transport to record why connecting to a peer failed.
    pub fn connection_failed(&self, peer: NodeId, why: &str) {
        if let Some(peer) = self.shared.peer_set.borrow().peers.get(&peer) {
            peer.report.send_if_modified(|report| {
                let changed = report.connection.as_deref() != Some(why);
                report.connection = Some(why.to_owned());
                changed
            });
        }
    }
}
