//! `connector`: listens for the other nodes and dials them.
//!
//! Parent: `links`. It receives word from `sessions` when a peer is up or down, the outcomes of its own dials, and word
//! when the peers are others than before; it sends connections to `sessions`. Of two nodes the lower dials and the
//! higher knocks, each as long as they are not connected, with backoff; a knock makes the lower dial at once, and so
//! does a peer that is new. While a connection has its handshake no other is made: the newest one wins, so each further
//! one would break the one before, and what travels on it. A restart closes the listening socket for a moment and begins
//! with the peers of then.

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

/// What a connector is told.
#[derive(Debug)]
pub(super) enum ConnectorMessage {
    /// A peer's gateway can be reached.
    Up(NodeId),
    /// It cannot any more.
    Down(NodeId),
    /// A peer asks to be dialled.
    Knocked(NodeId),
    /// The wait before the next attempt is over.
    Again(NodeId),
    /// A dial or a knock is done; a dial gives the connection.
    Tried(NodeId, Result<Option<Wire<TcpStream>>, DialError>),
    /// The peers are others than before, or elsewhere.
    PeersChanged,
}

/// Why a peer was not reached.
#[derive(Debug, Error)]
pub(super) enum DialError {
    /// The network said so.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Neither connected nor answered in time.
    #[error("no answer within {DIAL_DEADLINE:?}")]
    Deadline,
    /// They did not agree on TLS.
    #[error("TLS: {0}")]
    Tls(String),
    /// The node there would not have it.
    #[error("turned away: {0}")]
    Turned(Box<str>),
    /// The node there is connected to another process of this node.
    #[error("turned away: another process of this node runs at {0}")]
    Twin(String),
}

/// Listens and dials.
#[derive(Debug)]
pub(super) struct ConnectorActor;

#[derive(Default)]
struct Peer {
    address: String,
    connected: bool,
    /// A dial or a knock is under way.
    trying: bool,
    /// A connection that this node dialled has its handshake.
    greeting: bool,
    attempts: u32,
    again: Option<JoinHandle<()>>,
}

/// One life of a connector.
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
    /// Parts with nodes that are no peers any more, and tries at once those that are new or have another address.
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

    /// A peer that was stopped finds many knocks when it goes on; the first is enough.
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
            // A connector that ended has no use for it.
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
            // The handshake, or the peer's dial, has its time now.
            Ok(dialled) => {
                peer.greeting = dialled.is_some();
                self.try_later(myself, node, Some(2 * DIAL_DEADLINE));
                if let Some(wire) = dialled {
                    hand_over(&self.shared, wire, node, false);
                }
            }
            Err(error) => {
                let why = format!("{}: {error}", peer.address);
                tracing::debug!(%node, error = %why, "peer not reached");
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

    /// Plans the next attempt: after `wait`, or after a backoff that doubles, with jitter of a half.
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

/// Connects to a peer and says who is there; as the lower node it returns the connection.
async fn dial(shared: &Shared, peer: NodeId, address: &str) -> Result<Option<Wire<TcpStream>>, DialError> {
    let config = &shared.config;
    let purpose = if config.node < peer { Purpose::Session } else { Purpose::Knock };
    let mut wire = reach(config.tls.as_ref(), peer, address).await?;
    let cluster = cluster_number(&config.cluster);
    wire.write_all(&Preamble { purpose, from: config.node, to: peer, cluster }.encode()).await?;
    wire.flush().await?;
    // Who is not believed hears it here: the peer looks at our certificate after we have looked at its own.
    let verdict = wire.read_u8().await.map_err(of_tls);
    if let Some(turned) = Turned::of(verdict?) {
        return Err(match Twin::read(&mut wire).await {
            // A knock of this life may come late, when it is connected.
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

/// Connects to a peer. While a cluster changes over to TLS, some of its nodes may not speak it yet.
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

/// An error, as one of TLS where it is.
fn of_tls(error: io::Error) -> DialError {
    tls::in_words(&error).map_or(DialError::Io(error), DialError::Tls)
}

/// Whether both speak TLS, and one does not believe the other.
fn is_of_certificates(error: &io::Error) -> bool {
    let said: Option<&rustls::Error> = error.get_ref().and_then(|said| said.downcast_ref());
    said.is_some_and(|said| matches!(said, rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)))
}

fn hand_over(shared: &Shared, wire: Wire<TcpStream>, peer: NodeId, is_server: bool) {
    if let Some(sessions) = shared.sessions() {
        let stream = PeerStream::new(wire, peer, is_server);
        // While `sessions` restarts the connection is dropped, and dialled again.
        let _ = sessions.cast(NodeServerMessage::ConnectionOpenedExternal { stream, is_server });
    }
}

/// Takes connections, a bounded number at a time until they have said who they are.
async fn listen(listener: TcpListener, shared: Arc<Shared>, connector: Own<ConnectorMessage>) {
    let arrivals = Arc::new(Semaphore::new(PEER_ARRIVALS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&arrivals).acquire_owned().await else { return };
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a peer's connection could not be accepted");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        let (shared, connector) = (Arc::clone(&shared), connector.clone());
        tokio::spawn(async move {
            let welcoming = welcome(stream, &shared, &connector);
            match tokio::time::timeout(DIAL_DEADLINE, welcoming).await {
                Ok(Ok(())) => {}
                Ok(Err(error @ DialError::Tls(_))) => tracing::warn!(%from, %error, "a node was turned away"),
                Ok(Err(error)) => tracing::debug!(%from, %error, "a connection was not welcomed"),
                Err(_) => tracing::debug!("a connection did not say who it is in time"),
            }
            drop(permit);
        });
    }
}

/// Greets who comes, in TLS where it speaks that; otherwise says why not.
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

/// Hears who is there and lets it in, or says why not.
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
        tracing::warn!(node = %preamble.from, runs_at = twin.address, "a second process of a node was turned away");
        return Ok(());
    }
    wire.write_u8(0).await?;
    wire.flush().await?;
    match preamble.purpose {
        Purpose::Session => hand_over(shared, wire, preamble.from, true),
        // A connector that ended dials when it starts again.
        Purpose::Knock => drop(connector.cast(ConnectorMessage::Knocked(preamble.from))),
    }
    Ok(())
}

async fn turn_away(mut wire: Wire<TcpStream>, turned: Turned) -> Result<(), DialError> {
    wire.write_u8(turned as u8).await?;
    wire.flush().await?;
    let from = wire.stream().peer_addr().map_or_else(|_| String::new(), |from| from.to_string());
    tracing::warn!(from, reason = turned.of_us(), "a node was turned away");
    Ok(())
}

/// A certificate names its node, and the node may say nothing else of itself.
fn prove(shared: &Shared, wire: &Wire<TcpStream>, preamble: Preamble) -> Result<Preamble, Turned> {
    let (Some(tls), Some(certificate)) = (&shared.config.tls, wire.certificate()) else { return Ok(preamble) };
    if tls.names(certificate, preamble.from) { Ok(preamble) } else { Err(Turned::WrongCertificate) }
}

/// The process that is connected as this node and lives; `None` once another may take its place.
async fn twin_of(shared: &Shared, node: NodeId) -> Option<Twin> {
    let mut sign = shared.links.probe(node);
    let mut answered = None;
    loop {
        // Whoever is connected with another folder is not the node, and keeps it from nothing.
        let route = shared.route(node).filter(|_| shared.links.accepts(node));
        match Arrival::of(route.is_some(), answered.is_some()) {
            Arrival::Welcome => return None,
            Arrival::Twin => return Some(Twin { boot: answered?, address: route?.address }),
            Arrival::Waits => {}
        }
        tokio::select! {
            biased;
            // A link that restarts hears from whoever comes.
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
