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

use millpond::cluster::Arrival;
use millpond::config::TlsMode;
use millpond::id::NodeId;
use millpond::limits::{ACCEPT_RETRY, ARRIVAL_POLL, DIAL_DEADLINE, PEER_ARRIVALS_MAX, REDIAL_BACKOFF};
use ractor_cluster::NodeServerMessage;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::Shared;
use super::preamble::{PREAMBLE_BYTES, Preamble, Purpose, Turned, Twin, cluster_number};
use super::stream::PeerStream;
use crate::supervision::{Actor, ActorError, Own};
use crate::tls::{self, Tls, Wire};

/// A message to the connector.
#[derive(Debug)]
pub(super) enum ConnectorMessage {
    /// A peer's gateway became reachable.
    Up(NodeId),
    /// A peer's gateway became unreachable.
    Down(NodeId),
    /// A peer asks to be dialled.
    Knocked(NodeId),
    /// The backoff before the next attempt has elapsed.
    Again(NodeId),
    /// An attempt finished. A successful dial yields the connection, and a knock yields `None`.
    Tried(NodeId, Result<Option<Wire<TcpStream>>, DialError>),
    /// A peer was added, was removed, or changed its address.
    PeersChanged,
}

/// An error from connecting to a peer.
#[derive(Debug, Error)]
pub(super) enum DialError {
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Connecting or exchanging the preamble timed out.
    #[error("no response within {DIAL_DEADLINE:?}")]
    Deadline,
    /// The TLS handshake failed.
    #[error("TLS: {0}")]
    Tls(String),
    /// The peer rejected the preamble.
    #[error("connection rejected: {0}")]
    Turned(Box<str>),
    /// The peer is already connected to another process with this node's ID.
    #[error("connection rejected: another process with this node ID is running at {0}")]
    Twin(String),
}

#[derive(Debug)]
pub(super) struct ConnectorActor;

#[derive(Default)]
struct Peer {
    address: String,
    connected: bool,
    /// Whether a dial or knock is in progress.
    trying: bool,
    /// Whether an outgoing connection is in its session handshake.
    greeting: bool,
    attempts: u32,
    again: Option<JoinHandle<()>>,
}

/// The state of the connector. Lost on restart.
pub(super) struct ConnectorState {
    shared: Arc<Shared>,
    peers: BTreeMap<NodeId, Peer>,
    listening: JoinHandle<()>,
    following: JoinHandle<()>,
}

impl Drop for ConnectorState {
    fn drop(&mut self) {
        self.listening.abort();
        self.following.abort();
    }
}

impl Actor for ConnectorActor {
    type Message = ConnectorMessage;
    type Arguments = Arc<Shared>;
    type State = ConnectorState;

    async fn pre_start(
        &self,
        myself: &Own<ConnectorMessage>,
        shared: Arc<Shared>,
    ) -> Result<ConnectorState, ActorError> {
        let listen_at = shared.config.listen;
        let listener = TcpListener::bind(listen_at)
            .await
            .map_err(|error| format!("cannot listen for peers at {listen_at}: {error}"))?;
        let listening = tokio::spawn(listen(listener, Arc::clone(&shared), myself.clone()));
        let (mut known, follower) = (shared.links.known(), myself.clone());
        let following = tokio::spawn(async move {
            while known.changed().await.is_ok() && follower.cast(ConnectorMessage::PeersChanged).is_ok() {}
        });
        let mut state = ConnectorState { shared, peers: BTreeMap::new(), listening, following };
        state.follow(myself);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: &Own<ConnectorMessage>,
        message: ConnectorMessage,
        state: &mut ConnectorState,
    ) -> Result<(), ActorError> {
        match message {
            ConnectorMessage::Up(node) => state.up(node),
            ConnectorMessage::Down(node) => state.down(myself, node),
            ConnectorMessage::Knocked(node) => state.knocked(myself, node),
            ConnectorMessage::Again(node) => state.attempt(myself, node),
            ConnectorMessage::Tried(node, outcome) => state.tried(myself, node, outcome),
            ConnectorMessage::PeersChanged => state.follow(myself),
        }
        Ok(())
    }
}

impl ConnectorState {
    /// Disconnects removed peers, and immediately dials peers that are new or have a new address.
    fn follow(&mut self, myself: &Own<ConnectorMessage>) {
        self.shared.part_with_strangers();
        let addresses = self.shared.links.known().borrow().addresses();
        self.peers.retain(|node, _| addresses.contains_key(node));
        for (node, address) in addresses {
            let connected = self.shared.route(node).is_some();
            let peer = self.peers.entry(node).or_insert_with(|| Peer { connected, ..Peer::default() });
            if peer.address != address {
                (peer.address, peer.attempts) = (address, 0);
                self.attempt(myself, node);
            }
        }
    }

    fn up(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.connected, peer.greeting, peer.attempts) = (true, false, 0);
        if let Some(again) = peer.again.take() {
            again.abort();
        }
    }

    fn down(&mut self, myself: &Own<ConnectorMessage>, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        (peer.connected, peer.greeting) = (false, false);
        self.try_later(myself, node, None);
    }

    /// Ignores knocks during a handshake, because a process that resumes from a pause finds many of them queued.
    fn knocked(&mut self, myself: &Own<ConnectorMessage>, node: NodeId) {
        if self.peers.get(&node).is_some_and(|peer| !peer.greeting) {
            self.attempt(myself, node);
        }
    }

    fn attempt(&mut self, myself: &Own<ConnectorMessage>, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.connected || peer.trying {
            return;
        }
        if let Some(again) = peer.again.take() {
            again.abort();
        }
        (peer.trying, peer.greeting) = (true, false);
        let (shared, address, myself) = (Arc::clone(&self.shared), peer.address.clone(), myself.clone());
        tokio::spawn(async move {
            let dialling = dial(&shared, node, &address);
            let outcome = tokio::time::timeout(DIAL_DEADLINE, dialling).await.unwrap_or(Err(DialError::Deadline));
            // The connector may have stopped in the meantime.
            let _ = myself.cast(ConnectorMessage::Tried(node, outcome));
        });
    }

    fn tried(
        &mut self,
        myself: &Own<ConnectorMessage>,
        node: NodeId,
        outcome: Result<Option<Wire<TcpStream>>, DialError>,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.trying = false;
        if peer.connected {
            return;
        }
        match outcome {
            // Allow time for the handshake, or for the peer to dial back.
            Ok(dialled) => {
                peer.greeting = dialled.is_some();
                self.try_later(myself, node, Some(2 * DIAL_DEADLINE));
                if let Some(wire) = dialled {
                    hand_over(&self.shared, wire, node, false);
                }
            }
            Err(error) => {
                let why = format!("{}: {error}", peer.address);
                tracing::debug!(%node, error = %why, "cannot connect to peer");
                self.shared.links.unconnected(node, &why);
                if matches!(&error, DialError::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused) {
                    self.shared.links.gone(node);
                }
                if let DialError::Twin(address) = error {
                    self.shared.links.has_twin(address);
                }
                self.try_later(myself, node, None);
            }
        }
    }

    /// Schedules the next attempt after `wait`, or else after an exponential backoff with up to 50% jitter.
    fn try_later(&mut self, myself: &Own<ConnectorMessage>, node: NodeId, wait: Option<Duration>) {
        let random = &self.shared.config.random;
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let wait = wait.unwrap_or_else(|| {
            let (first, longest) = REDIAL_BACKOFF;
            let full = first.saturating_mul(1 << peer.attempts.min(16)).min(longest);
            peer.attempts += 1;
            let jitter = u32::try_from(random.draw() % 512).expect("below 512");
            full / 2 + full / 1_024 * jitter
        });
        if let Some(before) = peer.again.replace(myself.cast_after(wait, ConnectorMessage::Again(node))) {
            before.abort();
        }
    }
}

/// Connects to a peer and sends the preamble. Returns the connection if this node has the lower ID; otherwise this is a knock.
async fn dial(shared: &Shared, peer: NodeId, address: &str) -> Result<Option<Wire<TcpStream>>, DialError> {
    let config = &shared.config;
    let purpose = if config.node < peer { Purpose::Session } else { Purpose::Knock };
    let mut wire = reach(config.tls.as_ref(), peer, address).await?;
    let cluster = cluster_number(&config.cluster);
    wire.write_all(&Preamble { purpose, from: config.node, to: peer, cluster }.encode()).await?;
    wire.flush().await?;
    // A rejection of our certificate surfaces on this read, because the server verifies it after our side of the handshake is done.
    let verdict = wire.read_u8().await.map_err(of_tls);
    if let Some(turned) = Turned::of(verdict?) {
        return Err(match Twin::read(&mut wire).await {
            // A delayed knock can arrive after this process has connected, so the reported duplicate may be this process itself.
            Ok(twin) if twin.boot != config.boot => DialError::Twin(twin.address),
            Ok(_) | Err(_) => DialError::Turned(turned.to_string().into()),
        });
    }
    Ok((purpose == Purpose::Session).then_some(wire))
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a peer. In `TlsMode::Both`, falls back to plaintext for peers that have not migrated to TLS yet.
async fn reach(tls: Option<&Tls>, peer: NodeId, address: &str) -> Result<Wire<TcpStream>, DialError> {
    let stream = connect(address).await?;
    let Some(tls) = tls.filter(|tls| tls.of_nodes() != TlsMode::Off) else { return Ok(Wire::Plain(stream)) };
    match tls.dial(peer, stream).await {
        Ok(stream) => Ok(Wire::Tls(Box::new(stream))),
        Err(error) if tls.of_nodes() == TlsMode::Both && !is_of_certificates(&error) => {
            Ok(Wire::Plain(connect(address).await?))
        }
        Err(error) => Err(of_tls(error)),
    }
}

/// Converts an I/O error, using `DialError::Tls` if TLS caused it.
fn of_tls(error: io::Error) -> DialError {
    tls::in_words(&error).map_or(DialError::Io(error), DialError::Tls)
}

/// Returns true if both ends support TLS but one rejected the other's certificate.
fn is_of_certificates(error: &io::Error) -> bool {
    let said: Option<&rustls::Error> = error.get_ref().and_then(|said| said.downcast_ref());
    said.is_some_and(|said| matches!(said, rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)))
}

fn hand_over(shared: &Shared, wire: Wire<TcpStream>, peer: NodeId, is_server: bool) {
    if let Some(sessions) = shared.sessions() {
        let stream = PeerStream::new(wire, peer, is_server);
        // If `sessions` is restarting, the connection is dropped and dialled again later.
        let _ = sessions.cast(NodeServerMessage::ConnectionOpenedExternal { stream, is_server });
    }
}

/// Accepts connections, limiting how many may be waiting to identify themselves.
async fn listen(listener: TcpListener, shared: Arc<Shared>, connector: Own<ConnectorMessage>) {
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
        tokio::spawn(async move {
            let welcoming = welcome(stream, &shared, &connector);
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

/// Performs the TLS handshake if the client starts one. Returns the stream as the inner `Err` if it is plaintext and TLS is required.
async fn greet(tls: Option<&Tls>, stream: TcpStream) -> Result<Result<Wire<TcpStream>, TcpStream>, DialError> {
    stream.set_nodelay(true)?;
    let Some(tls) = tls.filter(|tls| tls.of_nodes() != TlsMode::Off) else { return Ok(Ok(Wire::Plain(stream))) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first[0] == tls::FIRST_BYTE {
        let stream = tls.accept_node(stream).await.map_err(of_tls)?;
        return Ok(Ok(Wire::Tls(Box::new(stream))));
    }
    Ok(if tls.of_nodes() == TlsMode::Only { Err(stream) } else { Ok(Wire::Plain(stream)) })
}

/// Reads and validates the preamble of an incoming connection, then accepts it or responds with a rejection code.
async fn welcome(stream: TcpStream, shared: &Shared, connector: &Own<ConnectorMessage>) -> Result<(), DialError> {
    let mut wire = match greet(shared.config.tls.as_ref(), stream).await? {
        Ok(wire) => wire,
        Err(plain) => return turn_away(Wire::Plain(plain), Turned::Plain).await,
    };
    let mut bytes = [0; PREAMBLE_BYTES];
    wire.read_exact(&mut bytes).await?;
    let judged = Preamble::decode(&bytes).and_then(|preamble| judge(shared, preamble));
    let preamble = match judged.and_then(|preamble| prove(shared, &wire, preamble)) {
        Ok(preamble) => preamble,
        Err(turned) => return turn_away(wire, turned).await,
    };
    if let Some(twin) = twin_of(shared, preamble.from).await {
        wire.write_all(&twin.encode()).await?;
        wire.flush().await?;
        tracing::warn!(node = %preamble.from, runs_at = twin.address, "rejected a second process with the same node ID");
        return Ok(());
    }
    wire.write_u8(0).await?;
    wire.flush().await?;
    match preamble.purpose {
        Purpose::Session => hand_over(shared, wire, preamble.from, true),
        // If the connector has stopped, it dials anyway when it restarts.
        Purpose::Knock => drop(connector.cast(ConnectorMessage::Knocked(preamble.from))),
    }
    Ok(())
}

async fn turn_away(mut wire: Wire<TcpStream>, turned: Turned) -> Result<(), DialError> {
    wire.write_u8(turned as u8).await?;
    wire.flush().await?;
    let from = wire.stream().peer_addr().map_or_else(|_| String::new(), |from| from.to_string());
    tracing::warn!(from, reason = turned.of_us(), "rejected a connection from a node");
    Ok(())
}

/// Checks that the peer's certificate, if any, matches the node ID in the preamble.
fn prove(shared: &Shared, wire: &Wire<TcpStream>, preamble: Preamble) -> Result<Preamble, Turned> {
    let (Some(tls), Some(certificate)) = (&shared.config.tls, wire.certificate()) else { return Ok(preamble) };
    if tls.names(certificate, preamble.from) { Ok(preamble) } else { Err(Turned::WrongCertificate) }
}

/// Probes the process already connected as `node`. Returns it if it is alive, or `None` once the new connection may replace it.
async fn twin_of(shared: &Shared, node: NodeId) -> Option<Twin> {
    let mut sign = shared.links.probe(node);
    let mut answered = None;
    loop {
        // A connected process whose handshake was rejected (it has another data directory) must not lock out the real node.
        let route = shared.route(node).filter(|_| shared.links.accepts(node));
        match Arrival::of(route.is_some(), answered.is_some()) {
            Arrival::Welcome => return None,
            Arrival::Twin => return Some(Twin { boot: answered?, address: route?.address }),
            Arrival::Waits => {}
        }
        tokio::select! {
            biased;
            // If the peer link restarts, the probe is dropped and the new connection is accepted.
            boot = &mut sign => answered = Some(boot.ok()?),
            () = tokio::time::sleep(ARRIVAL_POLL) => {}
        }
    }
}

fn judge(shared: &Shared, preamble: Preamble) -> Result<Preamble, Turned> {
    let config = &shared.config;
    let lower = preamble.from < config.node;
    if preamble.cluster != cluster_number(&config.cluster) {
        Err(Turned::WrongCluster)
    } else if preamble.to != config.node {
        Err(Turned::WrongNode)
    } else if !shared.links.knows(preamble.from) {
        Err(Turned::UnknownNode)
    } else if lower != (preamble.purpose == Purpose::Session) {
        Err(Turned::WrongWay)
    } else {
        Ok(preamble)
    }
}
