//! One end of the link between two nodes, as a state machine without I/O.
//!
//! The transport may drop, duplicate and reorder frames, and does not report failures. On top of it, a link provides at-most-once delivery
//! of Raft messages, calls that always get an outcome, and failure detection. It guarantees:
//!
//! - Only heartbeats are sent until both ends have accepted each other's hello, and while the peer is suspected.
//! - Each priority class has credit-based flow control, so a stalled peer cannot cause unbounded memory use.
//! - Every queue is bounded. On overflow, Raft messages are dropped and counted (Raft resends them), and calls fail.
//! - When an end restarts, with or without its process, it gets a new incarnation, and frames of earlier incarnations are rejected.
//!   Incarnations derive from the clock, which may go backwards, so any incarnation is accepted once the current one is suspected.
//!
//! A lost frame would leak its credit. Each heartbeat therefore carries the total sent. Data that was sent before the previous heartbeat
//! and still has not arrived is declared lost, and its credit is restored. Both ends learn of the loss, and calls that may be affected fail
//! with an unknown outcome.
//!
//! This module does not interpret hellos or messages, transmit frames or read the clock. The caller passes the time with every event.

mod envelope;
mod error;
mod events;
mod incoming;
mod outgoing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

pub use envelope::{
    FrameHeader, FrameKind, Heartbeat, LinkIncarnation, LinkPriority, RpcFault, RpcFaultCode, RpcMethod, VERSION,
};
pub use error::LinkError;
pub use events::{CallFailure, Effect, Event, LinkCounters, LinkState, LinkStatus};
use incoming::{LinkReceiveState, split_batch};
use outgoing::{LinkSendState, OutgoingFrame, QueuedRpcMessage, RAFT_PREFIX_BYTES};

use crate::id::{BootId, NodeId};
use crate::limits::{
    CALLS_WAITING_MAX, FAULT_BYTES_MAX, FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, HELLO_EVERY, LINK_CAMPAIGN_AFTER,
    LINK_HEARTBEAT, LINK_SUSPECT_AFTER, MESSAGE_BYTES_MAX, REFUSAL_BYTES_MAX,
};
use crate::mutant;

/// The result of validating a node's handshake message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum HandshakeStatus {
    Pending,
    Accepted,
    Refused(String),
}

/// What this end of a link knows about the other end, until that end restarts.
#[derive(Debug)]
struct PeerSession {
    incarnation: LinkIncarnation,
    hello: Option<Bytes>,
    verdict: HandshakeStatus,
    /// Whether the peer has accepted this node's handshake.
    peer_verdict: HandshakeStatus,
    incoming: LinkReceiveState,
    /// The peer's calls that this node has not responded to yet.
    serving: BTreeSet<u64>,
    /// The send time in the peer's last heartbeat, and the local time at which it arrived. Used to measure the round trip.
    echo: Option<(u64, Duration)>,
    /// The peer reports that some of this end's frames up to this sequence number were lost.
    missed: u64,
}

/// An outgoing RPC that has neither completed nor failed yet.
#[derive(Clone, Copy, Debug)]
struct PendingCall {
    deadline: Duration,
    /// Set once the first fragment of the request is sent.
    departure: Option<RequestSendPosition>,
}

/// The frame sequence numbers of both ends when a request was sent, used to tell whether a lost frame may belong to that call. The
/// request's frames are at or after `sequence`, and the response's frames are after `peer_sequence`.
#[derive(Clone, Copy, Debug)]
struct RequestSendPosition {
    /// The sequence number of the frame that carried the start of the request.
    sequence: u64,
    /// The sequence number of the newest frame received from the peer when the request was sent.
    peer_sequence: u64,
}

#[derive(Debug)]
pub struct LinkEndpoint {
    node: NodeId,
    peer_node: NodeId,
    incarnation: LinkIncarnation,
    hello: Bytes,
    now: Duration,
    last_received_at: Duration,
    /// How long the peer has sent nothing, summed over timer ticks. A late tick adds no more than an on-time one, so a pause of this
    /// process does not make the peer look dead.
    silence: Duration,
    ticked: Duration,
    heartbeat: Duration,
    heartbeats: u32,
    sequence: u64,
    state: LinkState,
    peer: Option<PeerSession>,
    outgoing: LinkSendState,
    /// Whether the last flush left data queued for lack of flow control credit.
    starved: bool,
    /// The received byte counts that were last reported to the peer, per priority class.
    reported_received: [u64; 2],
    calls: BTreeMap<u64, PendingCall>,
    /// The send time of the latest heartbeat that the peer has echoed.
    answered: Duration,
    counters: LinkCounters,
}

impl LinkEndpoint {
    /// Creates an idle link from `node` to `peer`. `incarnation` identifies this run of the link, and `hello` is this node's handshake
    /// message. `credit_bytes` limits the bytes in flight per priority class. It is normally `LINK_CREDIT_BYTES`, and must be the same on
    /// both ends.
    #[must_use]
    pub fn new(node: NodeId, peer: NodeId, incarnation: LinkIncarnation, hello: Bytes, credit_bytes: usize) -> Self {
        assert!(credit_bytes >= 2 * (FRAME_BYTES_MAX + FRAME_OVERHEAD_BYTES), "half of the credit must fit a frame");
        assert!(node != peer, "a node cannot link to itself");
        assert!(incarnation.boot != BootId(0), "boot 0 is reserved for an unknown incarnation");
        Self {
            node,
            peer_node: peer,
            incarnation,
            hello,
            now: Duration::ZERO,
            last_received_at: Duration::ZERO,
            silence: Duration::ZERO,
            ticked: Duration::ZERO,
            heartbeat: Duration::ZERO,
            heartbeats: 0,
            sequence: 0,
            state: LinkState::Connecting,
            peer: None,
            outgoing: LinkSendState::new(credit_bytes),
            starved: false,
            reported_received: [0; 2],
            calls: BTreeMap::new(),
            answered: Duration::ZERO,
            counters: LinkCounters::default(),
        }
    }

    /// Handles one event. `now` is the time since any fixed origin, and is clamped so that it never decreases.
    pub fn step(&mut self, now: Duration, event: Event, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        match event {
            Event::Tick => self.tick(effects),
            Event::Opened => {
                self.outgoing.reset_credit();
                if let Some(peer) = &mut self.peer {
                    peer.incoming.forget_partials();
                }
                self.send_heartbeat(effects);
            }
            Event::PeerExited if self.state == LinkState::Connected => {
                self.set_state(LinkState::Suspected, effects);
                effects.push(Effect::PeerUnresponsive);
            }
            Event::PeerExited => {}
            Event::Hello(hello) if hello == self.hello => {}
            Event::Hello(hello) => {
                self.hello = hello;
                self.heartbeats = 0;
                self.send_heartbeat(effects);
            }
            Event::HelloValidated { incarnation, verdict } => self.on_hello_validated(incarnation, verdict, effects),
            Event::Frame { header, payload } => {
                if let Err(error) = self.frame(header, payload, effects) {
                    effects.push(Effect::Rejected(error));
                }
            }
            Event::Raft { shard, message, control } => {
                let fits = message.len() + RAFT_PREFIX_BYTES <= MESSAGE_BYTES_MAX;
                if !(fits && self.state == LinkState::Connected && self.outgoing.push_raft(shard, message, control)) {
                    self.counters.dropped += 1;
                    effects.push(Effect::Dropped { shard });
                }
            }
            Event::Call { call, method, body, deadline } => self.call(call, method, body, deadline, effects),
            Event::Response { incarnation, call, outcome } => self.answer(incarnation, call, outcome),
            Event::Probe => self.send_heartbeat(effects),
            Event::Flush => self.flush(effects),
        }
        assert!(self.calls.len() <= CALLS_WAITING_MAX, "the number of pending calls exceeds its limit");
    }

    #[must_use]
    pub const fn state(&self) -> &LinkState {
        &self.state
    }

    /// Returns the peer's incarnation, and the send time of the latest heartbeat that it has echoed.
    #[must_use]
    pub fn last_acknowledged_heartbeat(&self) -> Option<(LinkIncarnation, Duration)> {
        self.peer.as_ref().map(|peer| (peer.incarnation, self.answered))
    }

    /// Returns the outgoing bytes that are waiting for flow control credit or for a flush.
    #[must_use]
    pub const fn queued(&self) -> usize {
        self.outgoing.queued()
    }

    /// Returns whether the last flush left data queued for lack of flow control credit. It is sent automatically once credit arrives.
    #[must_use]
    pub const fn is_starved(&self) -> bool {
        self.starved
    }

    #[must_use]
    pub fn report(&self) -> LinkStatus {
        LinkStatus {
            state: self.state.clone(),
            outstanding: self.outgoing.outstanding(LinkPriority::Bulk),
            queued: self.outgoing.queued(),
            counters: self.counters,
        }
    }

    fn tick(&mut self, effects: &mut Vec<Effect>) {
        let was_trusted = self.silence < LINK_CAMPAIGN_AFTER;
        self.silence += (self.now - std::mem::replace(&mut self.ticked, self.now)).min(LINK_HEARTBEAT);
        if was_trusted && self.silence >= LINK_CAMPAIGN_AFTER && self.peer.is_some() {
            effects.push(Effect::PeerUnresponsive);
        }
        let silent = self.peer.is_some() && self.now.saturating_sub(self.last_received_at) > LINK_SUSPECT_AFTER;
        if silent && self.state != LinkState::Suspected {
            self.set_state(LinkState::Suspected, effects);
            effects.push(Effect::Reconnect);
        }
        let now = self.now;
        let expired = self.calls.iter().filter(|(_, waiting)| waiting.deadline <= now);
        let expired: Vec<u64> = expired.map(|(call, _)| *call).collect();
        for call in expired {
            let unsent = self.outgoing.cancel_unsent(call);
            let failure = if unsent { CallFailure::Unreachable } else { CallFailure::Unknown };
            self.answered(call, Err(failure), effects);
        }
        if self.now >= self.heartbeat {
            self.send_heartbeat(effects);
        }
    }

    fn frame(&mut self, header: FrameHeader, payload: Bytes, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        if header.from != self.peer_node || header.to != self.node {
            return Err(LinkError::Misaddressed { from: header.from, to: header.to });
        }
        header.check(payload.len())?;
        self.track_incarnation(header.life, effects)?;
        let Some(peer) = &mut self.peer else { return Err(LinkError::Stale { incarnation: header.life }) };
        peer.incoming.admit(header.sequence)?;
        let mut sent = header.sent;
        if mutant!(CreditNotReturned) && header.kind != FrameKind::Heartbeat && header.kind != FrameKind::Grant {
            let taken = (payload.len() + FRAME_OVERHEAD_BYTES) as u64;
            sent = peer.incoming.received.map(|received| received + taken);
        }
        peer.incoming.count(header.lane, sent);
        (self.last_received_at, self.silence) = (self.now, Duration::ZERO);
        if header.heard == self.incarnation {
            self.outgoing.acknowledge(header.received)?;
        } else if header.kind != FrameKind::Heartbeat {
            return Err(LinkError::Stale { incarnation: header.heard });
        }
        match header.kind {
            FrameKind::Heartbeat => self.on_heartbeat(&header, &payload, effects)?,
            FrameKind::Grant => {}
            FrameKind::Raft | FrameKind::Request | FrameKind::Answer | FrameKind::RpcFault => {
                self.on_message(&header, payload, effects)?
            }
        }
        self.update_state(effects);
        if self.starved || header.kind == FrameKind::Request {
            self.flush(effects);
        }
        self.grant(effects);
        Ok(())
    }

    /// Checks a frame's `incarnation` to detect a restart of the peer's end of the link. Resets the state kept about the peer after a
    /// restart, and returns an error if the frame was sent before the latest restart.
    fn track_incarnation(&mut self, incarnation: LinkIncarnation, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        let known = self.peer.as_ref().map(|peer| peer.incarnation);
        if known == Some(incarnation) {
            return Ok(());
        }
        let is_earlier = known.is_some_and(|known| known > incarnation) && self.state != LinkState::Suspected;
        if incarnation.boot == BootId(0) || is_earlier {
            return Err(LinkError::Stale { incarnation });
        }
        self.peer = Some(PeerSession {
            incarnation,
            hello: None,
            verdict: HandshakeStatus::Pending,
            peer_verdict: HandshakeStatus::Pending,
            incoming: LinkReceiveState::default(),
            serving: BTreeSet::new(),
            echo: None,
            missed: 0,
        });
        self.outgoing.reset_credit();
        self.reported_received = [0; 2];
        self.last_received_at = self.now;
        self.set_state(LinkState::Connecting, effects);
        if known.is_some_and(|known| known.boot != incarnation.boot) {
            effects.extend([Effect::Restarted(incarnation.boot), Effect::PeerUnresponsive]);
        }
        self.send_heartbeat(effects);
        Ok(())
    }

    fn on_heartbeat(
        &mut self,
        header: &FrameHeader,
        payload: &Bytes,
        effects: &mut Vec<Effect>,
    ) -> Result<(), LinkError> {
        let heartbeat = Heartbeat::decode(payload)?;
        let now = self.now;
        let ours = header.heard == self.incarnation;
        let Some(peer) = &mut self.peer else { return Ok(()) };
        peer.incoming.heartbeat(header.sequence, header.sent);
        peer.echo = Some((heartbeat.at, now));
        if ours {
            // Clamp the peer's report of lost frames to what was actually sent. A bogus value would otherwise fail all future calls.
            peer.missed = peer.missed.max(heartbeat.missed.min(self.sequence));
            peer.peer_verdict = match (heartbeat.accepted, heartbeat.refusal.is_empty()) {
                (true, _) => HandshakeStatus::Accepted,
                (false, true) => HandshakeStatus::Pending,
                (false, false) => HandshakeStatus::Refused(heartbeat.refusal),
            };
            let round_trip = micros(now).checked_sub(heartbeat.echo.saturating_add(heartbeat.held));
            if heartbeat.echo != 0 && round_trip.is_some() {
                self.answered = self.answered.max(Duration::from_micros(heartbeat.echo));
            }
        }
        if let Some(hello) = heartbeat.hello.map(|hello| Bytes::from(hello.into_vec()))
            && (peer.verdict != HandshakeStatus::Accepted || peer.hello.as_ref() != Some(&hello))
        {
            peer.hello = Some(hello.clone());
            effects.push(Effect::ValidateHello { incarnation: peer.incarnation, hello });
        }
        if !mutant!(LossUnnoticed) {
            self.fail_lost_calls(effects);
        }
        Ok(())
    }

    /// Fails the calls whose request or response may have been lost, instead of waiting for their deadlines.
    fn fail_lost_calls(&mut self, effects: &mut Vec<Effect>) {
        let Some(peer) = &self.peer else { return };
        let (of_ours, of_theirs) = (peer.missed, peer.incoming.missed);
        let may_be_lost =
            |departure: RequestSendPosition| departure.sequence <= of_ours || departure.peer_sequence < of_theirs;
        let lost = self.calls.iter().filter(|(_, waiting)| waiting.departure.is_some_and(may_be_lost));
        for call in lost.map(|(call, _)| *call).collect::<Vec<u64>>() {
            self.answered(call, Err(CallFailure::Unknown), effects);
        }
    }

    fn on_message(&mut self, header: &FrameHeader, payload: Bytes, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        let Some(peer) = &mut self.peer else { return Ok(()) };
        if peer.verdict != HandshakeStatus::Accepted {
            return Err(LinkError::NotAccepted);
        }
        let body = match peer.incoming.assemble(header, payload) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(()),
            Err(error) => {
                if !mutant!(LossUnnoticed) {
                    self.on_incomplete_message(header, effects);
                }
                return Err(error);
            }
        };
        match header.kind {
            FrameKind::Raft => effects.push(Effect::Raft(split_batch(&body)?)),
            FrameKind::Request => {
                if !peer.serving.contains(&header.call) {
                    self.serve(header, body, effects);
                }
            }
            FrameKind::Answer => self.answered(header.call, Ok(body), effects),
            FrameKind::RpcFault => {
                let code = RpcFaultCode::try_from(header.code)?;
                self.answered(header.call, Err(CallFailure::Fault(RpcFault { code, detail: body })), effects);
            }
            FrameKind::Heartbeat | FrameKind::Grant => unreachable!("heartbeats and grants are handled by the caller"),
        }
        Ok(())
    }

    /// Handles a message that lost a fragment, by failing the call that it belongs to.
    fn on_incomplete_message(&mut self, header: &FrameHeader, effects: &mut Vec<Effect>) {
        match header.kind {
            // Send an error response for the incomplete request only while connected. Otherwise the peer has already failed its calls, and
            // nothing would be sent.
            FrameKind::Request if self.state == LinkState::Connected => {
                self.queue_fault(header.call, RpcFault::of(RpcFaultCode::Unanswered));
                self.flush(effects);
            }
            FrameKind::Answer | FrameKind::RpcFault => self.answered(header.call, Err(CallFailure::Unknown), effects),
            FrameKind::Request | FrameKind::Raft | FrameKind::Heartbeat | FrameKind::Grant => {}
        }
    }

    fn serve(&mut self, header: &FrameHeader, body: Bytes, effects: &mut Vec<Effect>) {
        let Some(peer) = &mut self.peer else { return };
        let (incarnation, call) = (peer.incarnation, header.call);
        let code = match RpcMethod::try_from(header.code) {
            Ok(method) if peer.serving.len() < CALLS_WAITING_MAX => {
                peer.serving.insert(call);
                effects.push(Effect::Request { incarnation, call, method, body });
                return;
            }
            Ok(_) => RpcFaultCode::Overloaded,
            Err(_) => RpcFaultCode::UnknownMethod,
        };
        self.queue_fault(call, RpcFault::of(code));
    }

    fn answer(&mut self, incarnation: LinkIncarnation, call: u64, outcome: Result<Bytes, RpcFault>) {
        let known =
            self.peer.as_mut().is_some_and(|peer| peer.incarnation == incarnation && peer.serving.remove(&call));
        if !known || self.state != LinkState::Connected {
            return;
        }
        let fault = match outcome {
            Ok(body) if body.len() > MESSAGE_BYTES_MAX => RpcFault::of(RpcFaultCode::TooLarge),
            Ok(body) => {
                if self.outgoing.push_call_message(QueuedRpcMessage { kind: FrameKind::Answer, code: 0, call, body }) {
                    return;
                }
                RpcFault::of(RpcFaultCode::Unanswered)
            }
            Err(fault) if fault.detail.len() > FAULT_BYTES_MAX => RpcFault::of(fault.code),
            Err(fault) => fault,
        };
        self.queue_fault(call, fault);
    }

    fn queue_fault(&mut self, call: u64, fault: RpcFault) {
        let call_message =
            QueuedRpcMessage { kind: FrameKind::RpcFault, code: fault.code.into(), call, body: fault.detail };
        if !self.outgoing.push_call_message(call_message) {
            self.counters.dropped += 1;
        }
    }

    fn call(&mut self, call: u64, method: RpcMethod, body: Bytes, deadline: Duration, effects: &mut Vec<Effect>) {
        let request = QueuedRpcMessage { kind: FrameKind::Request, code: method.into(), call, body };
        let failure = if self.state != LinkState::Connected {
            CallFailure::Unreachable
        } else if request.body.len() > MESSAGE_BYTES_MAX {
            CallFailure::TooLarge
        } else if self.calls.len() >= CALLS_WAITING_MAX || !self.outgoing.push_call_message(request) {
            CallFailure::Overloaded
        } else {
            let before = self.calls.insert(call, PendingCall { deadline, departure: None });
            assert!(before.is_none(), "call numbers must be unique");
            return;
        };
        effects.push(Effect::CallCompleted { call, outcome: Err(failure) });
    }

    fn answered(&mut self, call: u64, outcome: Result<Bytes, CallFailure>, effects: &mut Vec<Effect>) {
        if self.calls.remove(&call).is_some() {
            effects.push(Effect::CallCompleted { call, outcome });
        }
    }

    fn on_hello_validated(
        &mut self,
        incarnation: LinkIncarnation,
        verdict: Result<(), String>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(peer) = &mut self.peer else { return };
        if peer.incarnation != incarnation {
            return;
        }
        let before = std::mem::replace(
            &mut peer.verdict,
            match verdict {
                Ok(()) => HandshakeStatus::Accepted,
                Err(reason) => HandshakeStatus::Refused(truncate_reason(reason)),
            },
        );
        let changed = peer.verdict != before;
        if self.state != LinkState::Suspected {
            self.update_state(effects);
        }
        if changed {
            self.send_heartbeat(effects);
        }
    }

    /// Updates the link state from whether each end has accepted the other's handshake.
    fn update_state(&mut self, effects: &mut Vec<Effect>) {
        let Some(peer) = &self.peer else { return };
        let refused = |by_us, reason: &String| LinkState::Refused { by_us, reason: reason.clone() };
        let state = match (&peer.verdict, &peer.peer_verdict) {
            (HandshakeStatus::Refused(reason), _) => refused(true, reason),
            (_, HandshakeStatus::Refused(reason)) => refused(false, reason),
            (HandshakeStatus::Accepted, HandshakeStatus::Accepted) => LinkState::Connected,
            (
                HandshakeStatus::Pending | HandshakeStatus::Accepted,
                HandshakeStatus::Pending | HandshakeStatus::Accepted,
            ) => LinkState::Connecting,
        };
        self.set_state(state, effects);
    }

    fn set_state(&mut self, state: LinkState, effects: &mut Vec<Effect>) {
        if self.state == state {
            return;
        }
        if self.state == LinkState::Connected {
            self.fail_everything(effects);
        }
        self.state = state.clone();
        effects.push(Effect::Changed(state));
    }

    /// Drops all queued data and fails all pending calls.
    fn fail_everything(&mut self, effects: &mut Vec<Effect>) {
        let (dropped, unsent) = self.outgoing.clear();
        self.counters.dropped += dropped;
        for (call, _) in std::mem::take(&mut self.calls) {
            let failure = if unsent.contains(&call) { CallFailure::Unreachable } else { CallFailure::Unknown };
            effects.push(Effect::CallCompleted { call, outcome: Err(failure) });
        }
    }

    fn flush(&mut self, effects: &mut Vec<Effect>) {
        if self.state != LinkState::Connected {
            return;
        }
        while let Some(frame) = self.outgoing.next() {
            self.send(frame, effects);
        }
        self.starved = self.outgoing.queued() > 0;
    }

    /// Sends a frame that only returns flow control credit to the peer, once half of its credit is used and no other frame has returned it.
    fn grant(&mut self, effects: &mut Vec<Effect>) {
        let Some(peer) = &self.peer else { return };
        let received = peer.incoming.received;
        let owed = (0..2).map(|priority| received[priority] - self.reported_received[priority]).max().unwrap_or(0);
        if owed >= self.outgoing.credit_bytes / 2 {
            self.send(control_frame(FrameKind::Grant, Bytes::new()), effects);
        }
    }

    fn send_heartbeat(&mut self, effects: &mut Vec<Effect>) {
        let skip_hello = self.state == LinkState::Connected && !self.heartbeats.is_multiple_of(HELLO_EVERY);
        let (verdict, echo) = self.peer.as_ref().map_or((None, None), |peer| (Some(&peer.verdict), peer.echo));
        let heartbeat = Heartbeat {
            at: micros(self.now).max(1),
            echo: echo.map_or(0, |(at, _)| at),
            held: echo.map_or(0, |(_, came)| micros(self.now.saturating_sub(came))),
            missed: self.peer.as_ref().map_or(0, |peer| peer.incoming.missed),
            accepted: verdict == Some(&HandshakeStatus::Accepted),
            refusal: if let Some(HandshakeStatus::Refused(reason)) = verdict { reason.clone() } else { String::new() },
            hello: (!skip_hello).then(|| serde_bytes::ByteBuf::from(self.hello.to_vec())),
        };
        self.heartbeats = self.heartbeats.wrapping_add(1);
        self.heartbeat =
            (self.heartbeat + LINK_HEARTBEAT).clamp(self.now + LINK_HEARTBEAT / 2, self.now + LINK_HEARTBEAT);
        self.send(control_frame(FrameKind::Heartbeat, heartbeat.encode()), effects);
    }

    fn send(&mut self, frame: OutgoingFrame, effects: &mut Vec<Effect>) {
        self.sequence += 1;
        if frame.kind == FrameKind::Request
            && frame.fragment == 0
            && let Some(waiting) = self.calls.get_mut(&frame.call)
        {
            let received = self.peer.as_ref().map_or(0, |peer| peer.incoming.highest);
            waiting.departure = Some(RequestSendPosition { sequence: self.sequence, peer_sequence: received });
        }
        self.reported_received = self.peer.as_ref().map_or([0; 2], |peer| peer.incoming.received);
        let header = FrameHeader {
            from: self.node,
            to: self.peer_node,
            life: self.incarnation,
            heard: self.peer.as_ref().map_or(LinkIncarnation::default(), |peer| peer.incarnation),
            sequence: self.sequence,
            lane: frame.priority,
            kind: frame.kind,
            code: frame.code,
            call: frame.call,
            message: frame.message,
            fragment: frame.fragment,
            fragments: frame.fragments,
            length: frame.length,
            sent: self.outgoing.sent,
            received: self.reported_received,
        };
        self.counters.bytes_sent += frame.payload.len() as u64;
        effects.push(Effect::Send { header: header.encode(), payload: frame.payload });
    }
}

/// Creates a frame that is exempt from flow control.
fn control_frame(kind: FrameKind, payload: Bytes) -> OutgoingFrame {
    OutgoingFrame::whole(LinkPriority::Control, kind, 0, payload)
}

/// Truncates a rejection reason to `REFUSAL_BYTES_MAX`. Never returns an empty string, which would mean no rejection.
fn truncate_reason(mut reason: String) -> String {
    if reason.is_empty() {
        return "no reason given".to_owned();
    }
    reason.truncate(reason.floor_char_boundary(REFUSAL_BYTES_MAX));
    reason
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
