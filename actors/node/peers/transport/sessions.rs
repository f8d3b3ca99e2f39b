//! The `sessions` actor, which replaces ractor_cluster's node server and accepts only known peers.
//!
//! Parent: `links`. It receives connections from the connector, handshake progress from the sessions, and gateway changes from the process
//! group. It publishes the route to each peer's gateway and notifies the connector when a route is lost. A restart closes all sessions,
//! which are then redialled.
//!
//! A peer identifies itself three times: in the preamble, in the session handshake, and in each frame header. This actor checks that the
//! first two match. The link checks the third.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use millpond_core::id::{BootId, NodeId};
use millpond_core::limits::{DIAL_DEADLINE, FRAME_BYTES_MAX, HANDSHAKES_PER_PEER_MAX};
use prost::Message;
use ractor::pg::GroupChangeMessage;
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, SupervisionEvent};
use ractor_cluster::node::{NodeConnectionMode, SessionCheckReply};
use ractor_cluster::{ClusterBidiStream, NetworkStream, NodeServerMessage, NodeSession, NodeSessionMessage};

use super::connector::ConnectorMessage;
use super::gateway::GROUP;
use super::stream::parse_label;
use super::{PEER_REMOVED, PeerRoute, TransportShared};
use crate::runtime::supervision::{ActorAddress, spawn_for_request};

/// The maximum bytes that ractor_cluster's own encoding adds to a frame.
const ENVELOPE_BYTES_MAX: u64 = 4 << 10;

/// Mirrors ractor_cluster's node name message, which is not exported. It is converted by encoding and decoding it.
#[derive(Clone, PartialEq, Message)]
struct NodeName {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    flags: Option<RactorNodeFlags>,
    #[prost(string, tag = "3")]
    connection_string: String,
}

#[derive(Clone, PartialEq, Message)]
struct RactorNodeFlags {
    #[prost(uint32, tag = "1")]
    version: u32,
}

fn session_name(node: NodeId, boot: BootId) -> String {
    format!("millpond-{node}-{boot}")
}

/// Parses the node ID and boot number from a session name.
fn parse_name(name: &str) -> Option<(NodeId, BootId)> {
    let (node, boot) = name.strip_prefix("millpond-")?.split_once('-')?;
    Some((NodeId(node.parse().ok()?), BootId(boot.parse().ok()?)))
}

fn own_name<M: Message + Default>(node: NodeId, boot: BootId) -> M {
    let name = session_name(node, boot);
    let message = NodeName { connection_string: name.clone(), name, flags: Some(RactorNodeFlags { version: 1 }) };
    M::decode(message.encode_to_vec().as_slice()).expect("the fields match ractor_cluster's message")
}

#[derive(Clone)]
pub(super) struct SessionsArguments {
    pub(super) shared: Arc<TransportShared>,
    pub(super) connector: ActorAddress<ConnectorMessage>,
}

#[derive(Default)]
pub(super) struct SessionsActor;

struct PeerSession {
    actor: ActorRef<NodeSessionMessage>,
    /// Distinguishes this session's remote actors from those of other sessions.
    number: u64,
    /// The node ID that the peer claimed when it opened the connection.
    peer: NodeId,
    address: String,
    boot: Option<BootId>,
    authenticated: bool,
    ready: bool,
}

pub(super) struct SessionsState {
    arguments: SessionsArguments,
    sessions: BTreeMap<ActorId, PeerSession>,
}

impl Actor for SessionsActor {
    type Msg = NodeServerMessage;
    type Arguments = SessionsArguments;
    type State = SessionsState;

    async fn pre_start(
        &self,
        myself: ActorRef<NodeServerMessage>,
        arguments: SessionsArguments,
    ) -> Result<SessionsState, ActorProcessingErr> {
        ractor::pg::monitor(GROUP.to_owned(), myself.get_cell());
        // If this actor was restarted, its earlier sessions stopped with it, so clear their routes.
        arguments.shared.routes.write().unwrap_or_else(PoisonError::into_inner).clear();
        for peer in arguments.shared.links.subscribe_peers().borrow().addresses().into_keys() {
            let _ = arguments.connector.cast(ConnectorMessage::Down(peer));
        }
        *arguments.shared.sessions.write().unwrap_or_else(PoisonError::into_inner) = Some(myself);
        Ok(SessionsState { arguments, sessions: BTreeMap::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<NodeServerMessage>,
        message: NodeServerMessage,
        state: &mut SessionsState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            NodeServerMessage::ConnectionOpenedExternal { stream, is_server } => {
                state.open(&myself, stream, is_server).await;
            }
            NodeServerMessage::UpdateSession { actor_id, name } => state.check_peer_name(actor_id, &name.name),
            NodeServerMessage::CheckSession { peer_name, reply } => {
                let verdict = if state.may_connect(&peer_name.name) {
                    SessionCheckReply::ThisConnectionContinues
                } else {
                    SessionCheckReply::OtherConnectionContinues
                };
                // A failed reply is harmless: the session that asked has ended.
                let _ = reply.send(verdict);
            }
            NodeServerMessage::ConnectionAuthenticated(session) => state.authenticated(session),
            NodeServerMessage::ConnectionReady(session) => state.ready(session),
            // Return no sessions, which disables ractor_cluster's peer discovery.
            NodeServerMessage::GetSessions(reply) => drop(reply.send(Default::default())),
            NodeServerMessage::ConnectionOpened { .. }
            | NodeServerMessage::SubscribeToEvents { .. }
            | NodeServerMessage::UnsubscribeToEvents(_)
            | NodeServerMessage::PortChanged { .. } => {
                tracing::warn!("the session server received an unsupported message")
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<NodeServerMessage>,
        event: SupervisionEvent,
        state: &mut SessionsState,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(session, error) => state.ended(session.get_id(), &error.to_string()),
            SupervisionEvent::ActorTerminated(session, _, reason) => {
                state.ended(session.get_id(), reason.as_deref().unwrap_or("closed"));
            }
            SupervisionEvent::ProcessGroupChanged(GroupChangeMessage::Join(_, _, gateways)) => {
                state.add_gateways(&gateways);
            }
            SupervisionEvent::ProcessGroupChanged(GroupChangeMessage::Leave(..))
            | SupervisionEvent::ActorStarted(_)
            | SupervisionEvent::PidLifecycleEvent(_) => {}
        }
        Ok(())
    }
}

impl SessionsState {
    async fn open(
        &mut self,
        myself: &ActorRef<NodeServerMessage>,
        stream: Box<dyn ClusterBidiStream>,
        is_server: bool,
    ) {
        let label = stream.peer_label();
        let Some((peer, address)) = label.as_deref().and_then(parse_label) else { return };
        if !self.arguments.shared.links.accepts(peer) {
            // The peer was removed just after the connection was established.
            return;
        }
        let handshakes = self.sessions.values().filter(|session| session.peer == peer && !session.ready).count();
        if handshakes >= HANDSHAKES_PER_PEER_MAX {
            tracing::warn!(%peer, handshakes, "dropped a connection: too many handshakes with this peer are in progress");
            return;
        }
        let config = &self.arguments.shared.config;
        let number = self.arguments.shared.session_number.fetch_add(1, Ordering::Relaxed);
        let name = own_name(config.node, config.boot);
        let cookie = config.cookie.clone();
        let session = NodeSession::new(number, is_server, cookie, myself.clone(), name, NodeConnectionMode::Isolated)
            .with_max_inbound_frame_size(FRAME_BYTES_MAX as u64 + ENVELOPE_BYTES_MAX);
        let (reader, writer) = stream.split();
        let stream = NetworkStream::External { peer_label: label, local_label: None, reader, writer };
        match Actor::spawn_linked(None, session, stream, myself.get_cell()).await {
            Ok((actor, _ends)) => {
                stop_unless_ready(actor.clone(), DIAL_DEADLINE);
                let session =
                    PeerSession { actor, number, peer, address, boot: None, authenticated: false, ready: false };
                self.sessions.insert(session.actor.get_id(), session);
            }
            Err(error) => tracing::warn!(%peer, %error, "cannot start a peer session"),
        }
    }

    /// Checks that the name in the session handshake matches the node ID that the peer claimed when it opened the connection.
    fn check_peer_name(&mut self, id: ActorId, name: &str) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        match parse_name(name) {
            Some((node, boot)) if node == session.peer => session.boot = Some(boot),
            Some(_) | None => {
                let why = format!("the peer identified itself with the unexpected name {name:?}");
                self.arguments.shared.links.connection_failed(session.peer, &why);
                session.actor.stop(Some(why));
            }
        }
    }

    /// Returns true if the named node is a peer and no more recently started process of that node is connected.
    fn may_connect(&self, name: &str) -> bool {
        let Some((node, boot)) = parse_name(name) else { return false };
        let newer = self.sessions.values().any(|session| {
            session.authenticated && session.peer == node && session.boot.is_some_and(|connected| connected > boot)
        });
        self.arguments.shared.links.accepts(node) && !newer
    }

    /// Closes the peer's older sessions. They must be broken, or the peer would not have opened a new one.
    fn authenticated(&mut self, id: ActorId) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.authenticated = true;
        let peer = session.peer;
        for (other, session) in &self.sessions {
            if *other != id && session.authenticated && session.peer == peer {
                session.actor.stop(Some("replaced by a newer session".to_owned()));
            }
        }
    }

    fn ready(&mut self, id: ActorId) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.ready = true;
        let number = session.number;
        let members = ractor::pg::get_members(&GROUP.to_owned());
        let gateways: Vec<_> = members.into_iter().filter(|cell| belongs_to_session(cell, number)).collect();
        self.add_gateways(&gateways);
    }

    /// Records how to reach each newly discovered gateway actor of a peer whose session is ready.
    fn add_gateways(&mut self, gateways: &[ActorCell]) {
        for gateway in gateways {
            let session =
                self.sessions.values().find(|session| session.ready && belongs_to_session(gateway, session.number));
            let Some(session) = session else { continue };
            let (gateway, since) = (gateway.clone().into(), Instant::now());
            let route = PeerRoute { session: session.actor.clone(), gateway, address: session.address.clone(), since };
            let shared = &self.arguments.shared;
            shared.set_route(session.peer, Some(route));
            if !shared.links.accepts(session.peer) {
                // The node is no longer a peer. This is checked after its connection is added to the routes, so that a concurrent removal
                // is caught either here or by the connector actor.
                session.actor.stop(Some(PEER_REMOVED.to_owned()));
                continue;
            }
            tracing::info!(peer = %session.peer, session = session.number, "connected");
            shared.links.connection_opened(session.peer);
            // This message may be lost: a restarted connector actor reads the routes anyway.
            let _ = self.arguments.connector.cast(ConnectorMessage::Up(session.peer));
        }
    }

    fn ended(&mut self, id: ActorId, reason: &str) {
        let Some(session) = self.sessions.remove(&id) else { return };
        let SessionsArguments { shared, connector } = &self.arguments;
        if session.ready {
            tracing::info!(peer = %session.peer, session = session.number, reason, "session ended");
        } else {
            let hint = "the connection closed during the handshake: the cookies differ, or two nodes have the same ID";
            tracing::warn!(peer = %session.peer, reason = hint, "cannot establish a session with a peer");
            shared.links.connection_failed(session.peer, hint);
        }
        if shared.route(session.peer).is_some_and(|route| route.session.get_id() == id) {
            shared.set_route(session.peer, None);
        }
        if self.sessions.values().any(|other| other.peer == session.peer) {
            // Do not report the peer as down while it has another session. That session either takes over or reports it when it ends.
            return;
        }
        // This message may be lost: a restarted connector actor reads the routes anyway.
        let _ = connector.cast(ConnectorMessage::Down(session.peer));
    }
}

/// Returns true if a remote gateway belongs to the session with this number.
fn belongs_to_session(gateway: &ActorCell, number: u64) -> bool {
    matches!(gateway.get_id(), ActorId::Remote { node_id, .. } if node_id == number)
}

/// Stops a session if its handshake has not completed after `within`.
fn stop_unless_ready(session: ActorRef<NodeSessionMessage>, within: Duration) {
    spawn_for_request(async move {
        tokio::time::sleep(within).await;
        let ready = ractor::call_t!(session, NodeSessionMessage::GetReadyState, 1_000);
        if !matches!(ready, Ok(true)) {
            session.stop(Some("the handshake timed out".to_owned()));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_name_round_trips() {
        assert_eq!(parse_name(&session_name(NodeId(3), BootId(77))), Some((NodeId(3), BootId(77))));
        for strange in ["", "millpond-", "millpond-1", "millpond-x-1", "millpond-1-", "other-1-2"] {
            assert_eq!(parse_name(strange), None, "{strange}");
        }
    }
}
