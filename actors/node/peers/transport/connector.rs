//! The `connector` actor, which accepts connections from other nodes and dials them.
//!
//! Parent: `links`. It receives peer up and down events from `sessions`, the results of its own dials, and changes of the peer set. It
//! passes new connections to `sessions`.
//!
//! While two nodes are disconnected, the one with the lower ID dials and the other knocks (asks to be dialled), both with backoff. A knock
//! or a new peer triggers an immediate attempt. No new connection is opened during a handshake: the newest connection wins, so each would
//! abort the previous one and lose its data. A restart briefly closes the listening socket and starts from the current peer set.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::cluster::DuplicateProcessDecision;
use millpond_core::config::TlsMode;
use millpond_core::id::{DataDirId, NodeId};
use millpond_core::limits::{ACCEPT_RETRY, ARRIVAL_POLL, DIAL_DEADLINE, PEER_ARRIVALS_MAX, REDIAL_BACKOFF};
use ractor_cluster::NodeServerMessage;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::TransportShared;
use super::preamble::{
    ConnectionPreamble, ConnectionPurpose, ConnectionRejectReason, DuplicateProcess, PREAMBLE_BYTES, cluster_name_hash,
};
use super::stream::PeerStream;
use crate::runtime::supervision::{AbortOnDrop, Actor, ActorError, SelfRef, spawn_for_request};
use crate::security::tls::{self, MaybeTlsStream, NodeTlsContext};

/// A message to the actor that opens and accepts connections to other nodes.
#[derive(Debug)]
pub(super) enum ConnectorMessage {
    /// A peer became reachable.
    Up(NodeId),
    /// A peer became unreachable.
    Down(NodeId),
    /// A peer with a higher node ID asks this node to connect to it.
    DialRequested(NodeId),
    /// The backoff before the next connection attempt has elapsed.
    Retry(NodeId),
    /// A connection attempt finished. Holds the new connection, or `None` if this node only asked the peer to connect back.
    AttemptFinished(NodeId, Result<Option<MaybeTlsStream<TcpStream>>, DialError>),
    /// A peer was added, was removed, or changed its address.
    PeersChanged,
}

/// An error from connecting to a peer.
#[derive(Debug, Error)]
pub(super) enum DialError {
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Connecting or exchanging the first identification message (the preamble) timed out.
    #[error("no response within {DIAL_DEADLINE:?}")]
    Timeout,
    /// The TLS handshake failed.
    #[error("TLS: {0}")]
    Tls(String),
    /// The peer rejected the connection after this node identified itself.
    #[error("connection rejected: {0}")]
    Rejected(ConnectionRejectReason),
    /// The peer is already connected to another process with this node's ID.
    #[error("connection rejected: another process with this node ID is running at {0}")]
    DuplicateProcess(String, Option<DataDirId>),
}

#[derive(Default)]
struct DialState {
    address: String,
    connected: bool,
    /// Whether a connection attempt to this peer is in progress.
    trying: bool,
    /// Whether a connection that this node opened to the peer is still in the ractor_cluster handshake.
    handshaking: bool,
    /// Whether the peer has knocked since the last attempt finished.
    has_knocked: bool,
    attempts: u32,
    retry_timer: Option<AbortOnDrop>,
}

/// The state of the connector. Lost on restart.
pub(super) struct ConnectorActor {
    shared: Arc<TransportShared>,
    peers: BTreeMap<NodeId, DialState>,
    _listening: AbortOnDrop,
}

impl Actor for ConnectorActor {
    type Message = ConnectorMessage;
    type Arguments = Arc<TransportShared>;

    async fn pre_start(myself: &SelfRef<ConnectorMessage>, shared: Arc<TransportShared>) -> Result<Self, ActorError> {
        let listen_at = shared.config.listen;
        let listener = TcpListener::bind(listen_at)
            .await
            .map_err(|error| format!("cannot listen for peers at {listen_at}: {error}"))?;
        let _listening = myself.spawn_task(listen(listener, Arc::clone(&shared), myself.clone()));
        myself.cast_on_change(shared.links.subscribe_peers(), || ConnectorMessage::PeersChanged);
        let mut state = Self { shared, peers: BTreeMap::new(), _listening };
        state.update_peers(myself);
        Ok(state)
    }

    async fn handle(
        &mut self,
        myself: &SelfRef<ConnectorMessage>,
        message: ConnectorMessage,
    ) -> Result<(), ActorError> {
        match message {
            ConnectorMessage::Up(node) => self.up(node),
            ConnectorMessage::Down(node) => self.down(myself, node),
            ConnectorMessage::DialRequested(node) => self.dial_requested(myself, node),
            ConnectorMessage::Retry(node) => self.attempt(myself, node),
            ConnectorMessage::AttemptFinished(node, outcome) => self.attempt_finished(myself, node, outcome),
            ConnectorMessage::PeersChanged => self.update_peers(myself),
        }
        Ok(())
    }
}

impl ConnectorActor {
    /// Disconnects removed peers, and immediately dials peers that are new or have a new address.
    fn update_peers(&mut self, myself: &SelfRef<ConnectorMessage>) {
        self.shared.disconnect_removed_peers();
        let addresses = self.shared.links.subscribe_peers().borrow().addresses();
        self.peers.retain(|node, _| addresses.contains_key(node));
        for (node, address) in addresses {
            let connected = self.shared.route(node).is_some();
            let peer = self.peers.entry(node).or_insert_with(|| DialState { connected, ..DialState::default() });
            if peer.address != address {
                (peer.address, peer.attempts) = (address, 0);
                self.attempt(myself, node);
            }
        }
    }

    fn up(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.connected, peer.handshaking, peer.attempts) = (true, false, 0);
        peer.retry_timer = None;
    }

    fn down(&mut self, myself: &SelfRef<ConnectorMessage>, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.connected, peer.handshaking) = (false, false);
        self.schedule_retry(myself, node, None);
    }

    /// Handles a peer's request to be dialled. Ignores it during a handshake, because a process that resumes from a pause finds many such
    /// requests queued.
    fn dial_requested(&mut self, myself: &SelfRef<ConnectorMessage>, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|peer| !peer.handshaking) {
            peer.has_knocked = !peer.connected;
            self.attempt(myself, node);
        }
    }

    fn attempt(&mut self, myself: &SelfRef<ConnectorMessage>, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.connected || peer.trying || peer.address.is_empty() {
            return;
        }
        peer.retry_timer = None;
        (peer.trying, peer.handshaking) = (true, false);
        let (shared, address) = (Arc::clone(&self.shared), peer.address.clone());
        myself.cast_when(async move {
            let dialling = dial(&shared, node, &address);
            let outcome = tokio::time::timeout(DIAL_DEADLINE, dialling).await.unwrap_or(Err(DialError::Timeout));
            ConnectorMessage::AttemptFinished(node, outcome)
        });
    }

    fn attempt_finished(
        &mut self,
        myself: &SelfRef<ConnectorMessage>,
        node: NodeId,
        outcome: Result<Option<MaybeTlsStream<TcpStream>>, DialError>,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.trying = false;
        if std::mem::take(&mut peer.has_knocked) || outcome.is_ok() {
            self.shared.set_moved(node, outcome.is_err());
        }
        if peer.connected {
            return;
        }
        match outcome {
            // Delay the next connection attempt, so that the handshake can finish or the peer can connect back.
            Ok(dialled) => {
                peer.handshaking = dialled.is_some();
                self.schedule_retry(myself, node, Some(2 * DIAL_DEADLINE));
                if let Some(wire) = dialled {
                    hand_over(&self.shared, wire, node, false);
                }
            }
            Err(error) => {
                let why = format!("{}: {error}", peer.address);
                tracing::debug!(%node, error = %why, "cannot connect to peer");
                self.shared.links.connection_failed(node, &why);
                if matches!(&error, DialError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused) {
                    self.shared.links.connection_refused(node);
                }
                if let DialError::DuplicateProcess(address, data_dir) = error {
                    self.shared.links.report_duplicate_process(address, data_dir);
                }
                self.schedule_retry(myself, node, None);
            }
        }
    }

    /// Schedules the next attempt after `wait`, or else after an exponential backoff with up to 50% jitter.
    fn schedule_retry(&mut self, myself: &SelfRef<ConnectorMessage>, node: NodeId, wait: Option<Duration>) {
        let random = &self.shared.config.random;
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let wait = wait.unwrap_or_else(|| {
            let (first, longest) = REDIAL_BACKOFF;
            let full = first.saturating_mul(1 << peer.attempts.min(16)).min(longest);
            peer.attempts += 1;
            let jitter = u32::try_from(random.next_u64() % 512).expect("below 512");
            full / 2 + full / 1_024 * jitter
        });
        peer.retry_timer = Some(AbortOnDrop(myself.cast_after(wait, ConnectorMessage::Retry(node))));
    }
}

/// Connects to a peer and identifies this node. Returns the connection if this node has the lower ID. Otherwise the connection only asks
/// the peer to dial back, and this returns `None`, unless the peer is a member that does not know this node's address.
async fn dial(
    shared: &TransportShared,
    peer: NodeId,
    address: &str,
) -> Result<Option<MaybeTlsStream<TcpStream>>, DialError> {
    if shared.config.node > peer {
        match dial_for(ConnectionPurpose::Knock, shared, peer, address).await {
            Err(DialError::Rejected(ConnectionRejectReason::UnknownNode))
                if shared.links.data_dir_of(peer).is_some() => {}
            outcome => return outcome.map(|_| None),
        }
    }
    dial_for(ConnectionPurpose::Session, shared, peer, address).await.map(Some)
}

async fn dial_for(
    purpose: ConnectionPurpose,
    shared: &TransportShared,
    peer: NodeId,
    address: &str,
) -> Result<MaybeTlsStream<TcpStream>, DialError> {
    let config = &shared.config;
    let mut wire = connect_with_tls_fallback(config.tls.as_ref(), peer, address).await?;
    let cluster = cluster_name_hash(&config.cluster);
    wire.write_all(&ConnectionPreamble { purpose, from: config.node, to: peer, cluster }.encode()).await?;
    wire.flush().await?;
    // A rejection of our certificate surfaces on this read, because the server verifies it after our side of the handshake is done.
    let verdict = wire.read_u8().await.map_err(to_dial_error);
    if let Some(reason) = ConnectionRejectReason::from_code(verdict?) {
        // Any program may have taken the peer's address, and its response must not stop this node.
        if reason != ConnectionRejectReason::UnknownNode {
            return Err(DialError::Rejected(reason));
        }
        return Err(match DuplicateProcess::read(&mut wire).await {
            // The peer reports a connected process with this node's ID. Compare boot IDs, because it may be this very process if the
            // request was delayed.
            Ok(twin) if twin.boot != config.boot => DialError::DuplicateProcess(twin.address, twin.data_dir),
            Ok(_) | Err(_) => DialError::Rejected(reason),
        });
    }
    Ok(wire)
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a peer. In `TlsMode::Both`, falls back to plaintext for peers that have not migrated to TLS yet.
async fn connect_with_tls_fallback(
    tls: Option<&NodeTlsContext>,
    peer: NodeId,
    address: &str,
) -> Result<MaybeTlsStream<TcpStream>, DialError> {
    let stream = connect(address).await?;
    let Some(tls) = tls.filter(|tls| tls.node_mode() != TlsMode::Off) else { return Ok(MaybeTlsStream::Plain(stream)) };
    match tls.dial(peer, stream).await {
        Ok(stream) => Ok(stream),
        Err(error) if tls.node_mode() == TlsMode::Both && !is_certificate_error(&error) => {
            Ok(MaybeTlsStream::Plain(connect(address).await?))
        }
        Err(error) => Err(to_dial_error(error)),
    }
}

/// Converts an I/O error, using `DialError::Tls` if TLS caused it.
fn to_dial_error(error: io::Error) -> DialError {
    tls::describe_handshake_error(&error).map_or(DialError::Io(error), DialError::Tls)
}

/// Returns true if both ends support TLS but one rejected the other's certificate.
fn is_certificate_error(error: &io::Error) -> bool {
    let cause: Option<&rustls::Error> = error.get_ref().and_then(|cause| cause.downcast_ref());
    cause.is_some_and(|cause| matches!(cause, rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)))
}

fn hand_over(shared: &TransportShared, wire: MaybeTlsStream<TcpStream>, peer: NodeId, is_server: bool) {
    if let Some(sessions) = shared.sessions() {
        let stream = PeerStream::new(wire, peer, is_server);
        // If `sessions` is restarting, the connection is dropped and dialled again later.
        let _ = sessions.cast(NodeServerMessage::ConnectionOpenedExternal { stream, is_server });
    }
}

/// Accepts connections, limiting how many may be waiting to identify themselves.
async fn listen(listener: TcpListener, shared: Arc<TransportShared>, connector: SelfRef<ConnectorMessage>) {
    let arrivals = Arc::new(Semaphore::new(PEER_ARRIVALS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&arrivals).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a peer connection");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let (shared, connector) = (Arc::clone(&shared), connector.clone());
        spawn_for_request(async move {
            let welcoming = handle_incoming(stream, &shared, &connector);
            match tokio::time::timeout(DIAL_DEADLINE, welcoming).await {
                Ok(Ok(())) => {}
                Ok(Err(error @ DialError::Tls(_))) => {
                    tracing::warn!(%from, %error, "rejected a connection from a node")
                }
                Ok(Err(error)) => tracing::debug!(%from, %error, "incoming peer connection failed"),
                Err(_) => tracing::debug!("timed out waiting for the preamble of a peer connection"),
            }
            drop(permit);
        });
    }
}

async fn starts_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    Ok(first[0] == tls::FIRST_BYTE)
}

/// Reads and validates the first message of an incoming connection, which identifies the sender, then accepts the connection or responds
/// with a rejection code.
async fn handle_incoming(
    stream: TcpStream,
    shared: &TransportShared,
    connector: &SelfRef<ConnectorMessage>,
) -> Result<(), DialError> {
    stream.set_nodelay(true)?;
    let mut wire = match shared.config.tls.as_ref().filter(|tls| tls.node_mode() != TlsMode::Off) {
        Some(tls) if starts_tls(&stream).await? => tls.accept_node(stream).await.map_err(to_dial_error)?,
        Some(tls) if tls.node_mode() == TlsMode::Only => {
            return reject(MaybeTlsStream::Plain(stream), ConnectionRejectReason::TlsRequired).await;
        }
        Some(_) | None => MaybeTlsStream::Plain(stream),
    };
    let mut bytes = [0; PREAMBLE_BYTES];
    wire.read_exact(&mut bytes).await?;
    let preamble = match ConnectionPreamble::decode(&bytes).and_then(|read| validate_preamble(shared, &wire, read)) {
        Ok(preamble) => preamble,
        Err(reason) => return reject(wire, reason).await,
    };
    if let Some(twin) = find_duplicate_process(shared, preamble.from).await {
        wire.write_all(&twin.encode()).await?;
        wire.flush().await?;
        tracing::warn!(node = %preamble.from, runs_at = twin.address, "rejected a second process with the same node ID");
        return Ok(());
    }
    wire.write_u8(0).await?;
    wire.flush().await?;
    match preamble.purpose {
        ConnectionPurpose::Session => hand_over(shared, wire, preamble.from, true),
        // The peer asks this node to connect to it. A failed send is harmless: the connector actor dials every peer when it restarts.
        ConnectionPurpose::Knock => drop(connector.cast(ConnectorMessage::DialRequested(preamble.from))),
    }
    Ok(())
}

async fn reject(mut wire: MaybeTlsStream<TcpStream>, reason: ConnectionRejectReason) -> Result<(), DialError> {
    wire.write_u8(reason as u8).await?;
    wire.flush().await?;
    let from = wire.stream().peer_addr().map_or_else(|_| String::new(), |from| from.to_string());
    tracing::warn!(from, reason = reason.local_message(), "rejected a connection from a node");
    Ok(())
}

/// Probes the process already connected as `node`. Returns it if it is alive, or `None` once the new connection may replace it.
async fn find_duplicate_process(shared: &TransportShared, node: NodeId) -> Option<DuplicateProcess> {
    let mut sign = shared.links.probe(node);
    let mut answered = None;
    loop {
        // Count the existing connection only if its peer link is up. A process whose link was rejected for having the wrong data directory
        // must not lock out the real node.
        let route = shared.route(node).filter(|_| shared.links.is_connected(node));
        match DuplicateProcessDecision::of(route.is_some(), answered.is_some()) {
            DuplicateProcessDecision::Accept => return None,
            DuplicateProcessDecision::Duplicate => {
                return Some(DuplicateProcess {
                    boot: answered?,
                    address: route?.address,
                    data_dir: shared.links.data_dir_of(node),
                });
            }
            DuplicateProcessDecision::Wait => {}
        }
        tokio::select! {
            biased;
            // If the peer link actor restarts, the liveness check of the existing process is abandoned and the new connection is accepted.
            boot = &mut sign => answered = Some(boot.ok()?),
            () = tokio::time::sleep(ARRIVAL_POLL) => {}
        }
    }
}

/// Checks the preamble against this node, and the peer's certificate, if any, against the node ID that the peer claims.
fn validate_preamble(
    shared: &TransportShared,
    wire: &MaybeTlsStream<TcpStream>,
    preamble: ConnectionPreamble,
) -> Result<ConnectionPreamble, ConnectionRejectReason> {
    let config = &shared.config;
    let (lower, can_dial) = (preamble.from < config.node, shared.can_dial(preamble.from));
    let is_session = preamble.purpose == ConnectionPurpose::Session;
    if preamble.cluster != cluster_name_hash(&config.cluster) {
        Err(ConnectionRejectReason::WrongCluster)
    } else if preamble.to != config.node {
        Err(ConnectionRejectReason::WrongNode)
    } else if !(can_dial || is_session && shared.links.accepts(preamble.from)) {
        Err(ConnectionRejectReason::UnknownNode)
    } else if can_dial && lower != is_session {
        Err(ConnectionRejectReason::WrongDirection)
    } else if config
        .tls
        .as_ref()
        .zip(wire.certificate())
        .is_some_and(|(tls, shown)| !tls.is_certificate_of(shown, preamble.from))
    {
        Err(ConnectionRejectReason::WrongCertificate)
    } else {
        Ok(preamble)
    }
}
