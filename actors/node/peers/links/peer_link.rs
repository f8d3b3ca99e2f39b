//! The `peer-link-N` actor, which runs this node's end of the link to node N.
//!
//! Parent: `links`. It receives outgoing messages for N, incoming frames from the transport, and timer ticks. It sends frames through
//! `env.peers`, passes incoming messages to `PeerTrafficHandler`, and delivers RPC responses. If it restarts, or stops because N left the cluster,
//! queued messages are lost and pending RPCs fail. The peer sees a restart as a new incarnation of the link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_core::id::{BootId, NodeId, ShardId};
use millpond_core::limits::{FRAME_BYTES_MAX, LINK_FLUSH_BURST, LINK_HEARTBEAT, LINK_LINGER, LINK_NOTIFY_LINGER};
use millpond_core::link::{
    CallFailure, Effect, Event, FrameHeader, LinkEndpoint, LinkIncarnation, LinkState, RpcFault, RpcMethod,
};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::{PeerLinkReport, PeerRpcError, PeerState, PeerTrafficHandler, RpcResponder};
use crate::runtime::env::{Env, PeerFrame};
use crate::runtime::supervision::{Actor, ActorError, NodeEventKind, SelfRef};

/// The number of ticks between polls of this node's handshake payload.
const HELLO_TICKS: u64 = 4;

/// A message to a peer link actor.
pub enum PeerLinkMessage {
    /// The periodic heartbeat timer fired.
    Tick,
    /// Sends the queued outgoing messages to the peer.
    Flush,
    /// The transport has opened a new connection to the peer.
    Opened,
    /// The peer's address refuses connections.
    ConnectionRefused,
    /// This node's handshake payload may have changed.
    HelloChanged,
    /// Sends the handshake payload, after a short delay that batches changes.
    SendHello,
    /// A frame arrived from the peer.
    Frame { header: Box<FrameHeader>, payload: Bytes },
    /// Sends a Raft message.
    Raft {
        shard: ShardId,
        message: Bytes,
        /// Whether this is a Raft control message, which is sent ahead of bulk data.
        control: bool,
    },
    /// Sends an RPC to the peer.
    Call {
        method: RpcMethod,
        body: Bytes,
        /// How long the caller waits for the response.
        deadline: Duration,
        reply: oneshot::Sender<Result<Bytes, PeerRpcError>>,
    },
    /// Sends a liveness probe to the peer, and replies with the `BootId` (which changes at each restart) of the process that responds.
    Probe(oneshot::Sender<BootId>),
    /// The response to an RPC from the peer.
    Answer {
        /// Identifies which start of the peer's link actor sent the request. It changes when that actor restarts.
        incarnation: LinkIncarnation,
        /// The request ID.
        call: u64,
        outcome: Result<Bytes, RpcFault>,
    },
    /// The result of validating the peer's handshake.
    HelloValidated {
        /// Identifies which start of the peer's link actor sent the handshake. It changes when that actor restarts.
        incarnation: LinkIncarnation,
        /// `Err` holds the reason for rejecting the peer's handshake.
        verdict: Result<(), String>,
    },
}

pub struct PeerLinkArguments {
    pub peer: NodeId,
    pub env: Env,
    pub inbound: Arc<dyn PeerTrafficHandler>,
    /// Publishes the link's status.
    pub report: watch::Sender<PeerLinkReport>,
}

/// Whether sending the queued outgoing messages to the peer is already scheduled, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlushSchedule {
    None,
    /// The message that triggers sending the queued data is already in the actor's mailbox.
    Queued,
    /// A timer will trigger sending the queued data after a short batching delay.
    Later,
}

/// The actor that runs this node's end of the link to one peer.
pub struct PeerLinkActor {
    arguments: PeerLinkArguments,
    link: LinkEndpoint,
    effects: Vec<Effect>,
    /// Whether outgoing data was waiting for flow control credit after the last event.
    starved: bool,
    started: Instant,
    flush: FlushSchedule,
    /// The time, since `started`, from which the next flush need not wait.
    next_flush: Duration,
    /// Whether a `SendHello` message is scheduled.
    hello_scheduled: bool,
    ticks: u64,
    calls: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Bytes, PeerRpcError>>>,
    /// Pending liveness probes and their send times.
    probes: Vec<(Duration, oneshot::Sender<BootId>)>,
}

impl Actor for PeerLinkActor {
    type Message = PeerLinkMessage;
    type Arguments = PeerLinkArguments;

    async fn pre_start(myself: &SelfRef<PeerLinkMessage>, arguments: PeerLinkArguments) -> Result<Self, ActorError> {
        let incarnation = LinkIncarnation { boot: arguments.env.boot, incarnation: myself.incarnation().0 };
        let credit = arguments.env.knobs.link_credit_bytes;
        let link =
            LinkEndpoint::new(arguments.env.node, arguments.peer, incarnation, arguments.inbound.local_hello(), credit);
        let now = Instant::now();
        let mut state = Self {
            arguments,
            link,
            effects: Vec::new(),
            starved: false,
            started: now,
            flush: FlushSchedule::None,
            next_flush: LINK_LINGER,
            hello_scheduled: false,
            ticks: 0,
            calls: 0,
            waiting: BTreeMap::new(),
            probes: Vec::new(),
        };
        state.advance(myself, Event::Opened);
        state.publish_report(None);
        myself.cast_every(LINK_HEARTBEAT, || PeerLinkMessage::Tick);
        myself.cast_on_change(state.arguments.inbound.subscribe_hello_changes(), || PeerLinkMessage::HelloChanged);
        Ok(state)
    }

    async fn handle(&mut self, myself: &SelfRef<PeerLinkMessage>, message: PeerLinkMessage) -> Result<(), ActorError> {
        match message {
            PeerLinkMessage::Tick => self.tick(myself),
            PeerLinkMessage::Flush => self.flush(myself),
            PeerLinkMessage::Opened => {
                self.advance(myself, Event::Hello(self.arguments.inbound.local_hello()));
                self.advance(myself, Event::Opened);
            }
            PeerLinkMessage::ConnectionRefused => self.advance(myself, Event::PeerExited),
            PeerLinkMessage::HelloChanged => {
                if !std::mem::replace(&mut self.hello_scheduled, true) {
                    drop(myself.cast_after(LINK_NOTIFY_LINGER, PeerLinkMessage::SendHello));
                }
            }
            PeerLinkMessage::SendHello => {
                self.hello_scheduled = false;
                self.advance(myself, Event::Hello(self.arguments.inbound.local_hello()));
            }
            PeerLinkMessage::Frame { header, payload } => {
                self.advance(myself, Event::Frame { header: *header, payload });
                self.complete_probes();
            }
            PeerLinkMessage::Raft { shard, message, control } => {
                self.advance(myself, Event::Raft { shard, message, control });
                self.schedule_flush(myself);
            }
            PeerLinkMessage::Call { method, body, deadline, reply } => {
                self.calls += 1;
                self.waiting.insert(self.calls, reply);
                let (call, deadline) = (self.calls, self.started.elapsed() + deadline);
                self.advance(myself, Event::Call { call, method, body, deadline });
                self.schedule_flush(myself);
            }
            PeerLinkMessage::Probe(reply) => {
                self.probes.push((self.started.elapsed(), reply));
                self.advance(myself, Event::Probe);
            }
            PeerLinkMessage::Answer { incarnation, call, outcome } => {
                self.advance(myself, Event::Response { incarnation, call, outcome });
                self.schedule_flush(myself);
            }
            PeerLinkMessage::HelloValidated { incarnation, verdict } => {
                self.advance(myself, Event::HelloValidated { incarnation, verdict })
            }
        }
        Ok(())
    }
}

impl Drop for PeerLinkActor {
    /// Also after a panic: the next incarnation would never report the loss of a peer that it has not heard.
    fn drop(&mut self) {
        self.publish_report(Some(PeerState::Closed));
        self.arguments.inbound.peer_state_changed(self.arguments.peer, PeerState::Closed);
    }
}

impl PeerLinkActor {
    fn tick(&mut self, myself: &SelfRef<PeerLinkMessage>) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(HELLO_TICKS) {
            self.advance(myself, Event::Hello(self.arguments.inbound.local_hello()));
        }
        self.advance(myself, Event::Tick);
        self.publish_report(None);
    }

    /// Feeds one event to the link's state machine and executes the resulting effects.
    fn advance(&mut self, myself: &SelfRef<PeerLinkMessage>, event: Event) {
        assert!(self.effects.is_empty(), "effects must be executed before the next step");
        let mut effects = std::mem::take(&mut self.effects);
        self.link.step(self.started.elapsed(), event, &mut effects);
        for effect in effects.drain(..) {
            self.execute(myself, effect);
        }
        self.effects = effects;
        let starved = self.link.is_starved();
        if starved && !self.starved {
            tracing::debug!(name: "credit_exhausted", peer = %self.arguments.peer, queued = self.link.queued(), "bulk data is waiting for flow control credit");
        }
        self.starved = starved;
    }

    fn execute(&mut self, myself: &SelfRef<PeerLinkMessage>, effect: Effect) {
        let PeerLinkArguments { peer, env, inbound, .. } = &self.arguments;
        let peer = *peer;
        match effect {
            Effect::Send { header, payload } => env.peers.send(peer, PeerFrame { header, payload }),
            Effect::ValidateHello { incarnation, hello } => {
                let verdict = inbound.validate_hello(peer, hello);
                // Sending fails only if this actor is stopping, when the result is no longer needed.
                let _ = myself.cast(PeerLinkMessage::HelloValidated { incarnation, verdict });
            }
            Effect::Raft(batch) => inbound.raft(peer, batch),
            Effect::Request { incarnation, call, method, body } => {
                inbound.call(peer, method, body, RpcResponder::new(myself.address(), incarnation, call));
            }
            Effect::CallCompleted { call, outcome } => {
                if let Some(reply) = self.waiting.remove(&call) {
                    // The caller may have stopped waiting.
                    let _ = reply.send(outcome.map_err(|failure| call_error(peer, failure)));
                }
            }
            Effect::Changed(state) => {
                let state = peer_state(state);
                tracing::info!(%peer, ?state, "peer link state changed");
                myself.detail("link", format_args!("{state:?}"));
                if state == PeerState::Connected {
                    myself.record_event(NodeEventKind::PeerConnected, &format!("node {peer} is connected"));
                } else if self.arguments.report.borrow().state == PeerState::Connected {
                    myself.record_event(NodeEventKind::PeerLost, &format!("node {peer} is no longer connected"));
                }
                inbound.peer_state_changed(peer, state.clone());
                self.publish_report(Some(state));
            }
            Effect::Restarted(boot) => {
                tracing::info!(%peer, %boot, "peer restarted");
                myself.record_event(NodeEventKind::PeerRestarted, &format!("node {peer} restarted"));
                inbound.peer_restarted(peer, boot);
            }
            Effect::PeerUnresponsive => inbound.peer_unresponsive(peer),
            Effect::Reconnect => env.peers.reconnect(peer),
            Effect::Dropped { shard } => tracing::debug!(%peer, %shard, "raft message dropped"),
            Effect::Rejected(error) => tracing::debug!(%peer, %error, "frame dropped"),
        }
    }

    fn complete_probes(&mut self) {
        if self.probes.is_empty() {
            return;
        }
        let Some((incarnation, answered)) = self.link.last_acknowledged_heartbeat() else { return };
        // Complete every liveness probe sent up to the time that the peer echoed. Compare in microseconds, the precision of the echo.
        for (_, reply) in self.probes.extract_if(.., |(request, _)| request.as_micros() <= answered.as_micros()) {
            // The task that requested the liveness probe may have stopped waiting.
            let _ = reply.send(incarnation.boot);
        }
    }

    /// Schedules sending the queued messages, after the actor has handled its current mailbox. To batch messages, flushes after the first
    /// `LINK_FLUSH_BURST` of a burst are at least `LINK_LINGER` apart, unless a full frame is queued.
    fn schedule_flush(&mut self, myself: &SelfRef<PeerLinkMessage>) {
        let queued = self.link.queued();
        if queued == 0 || self.flush == FlushSchedule::Queued || *self.link.state() != LinkState::Connected {
            return;
        }
        let wait = self.next_flush.saturating_sub(self.started.elapsed());
        if wait.is_zero() || (queued >= FRAME_BYTES_MAX && !self.link.is_starved()) {
            self.flush = FlushSchedule::Queued;
            // Sending fails only if this actor is stopping, which discards the queue anyway.
            let _ = myself.cast(PeerLinkMessage::Flush);
        } else if self.flush == FlushSchedule::None {
            self.flush = FlushSchedule::Later;
            drop(myself.cast_after(wait, PeerLinkMessage::Flush));
        }
    }

    /// Sends the queued messages, and uses up one of the flushes that the link saved while it was idle.
    fn flush(&mut self, myself: &SelfRef<PeerLinkMessage>) {
        let now = self.started.elapsed();
        // A timer that fires late saves no flushes, because the link was busy.
        let saved_max = if self.flush == FlushSchedule::Later { 0 } else { LINK_FLUSH_BURST - 1 };
        self.next_flush = self.next_flush.clamp(now.saturating_sub(LINK_LINGER * saved_max), now) + LINK_LINGER;
        self.flush = FlushSchedule::None;
        self.advance(myself, Event::Flush);
    }

    fn publish_report(&self, state: Option<PeerState>) {
        let report = self.link.report();
        self.arguments.report.send_modify(|shown| {
            shown.state = state.unwrap_or_else(|| peer_state(report.state));
            shown.credit_outstanding = report.outstanding;
            shown.queued_bytes = report.queued;
            shown.dropped = report.counters.dropped;
        });
    }
}

fn peer_state(state: LinkState) -> PeerState {
    match state {
        LinkState::Connecting => PeerState::Connecting,
        LinkState::Connected => PeerState::Connected,
        LinkState::Suspected => PeerState::Suspected,
        LinkState::Refused { by_us: true, reason } => PeerState::Refused(reason),
        LinkState::Refused { by_us: false, reason } => {
            PeerState::Refused(format!("the peer rejects this node: {reason}"))
        }
    }
}

fn call_error(node: NodeId, failure: CallFailure) -> PeerRpcError {
    match failure {
        CallFailure::Unreachable => PeerRpcError::Unreachable(node),
        CallFailure::Unknown => PeerRpcError::Timeout(node),
        CallFailure::Overloaded => PeerRpcError::Overloaded(node),
        CallFailure::TooLarge => PeerRpcError::TooLarge(node),
        CallFailure::Fault(fault) => PeerRpcError::Fault { node, fault },
    }
}
