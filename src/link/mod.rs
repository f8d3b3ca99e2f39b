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

pub use envelope::{Fault, FaultCode, Header, Heartbeat, Kind, Lane, Life, Method, VERSION};
pub use error::LinkError;
pub use events::{CallFailure, Counters, Effect, Event, Report, State};
use incoming::{Incoming, split_batch};
use outgoing::{Cut, Letter, Outgoing, RAFT_PREFIX_BYTES};

use crate::id::{Boot, NodeId};
use crate::limits::{
    CALLS_WAITING_MAX, FAULT_BYTES_MAX, FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, HELLO_EVERY, LINK_DOUBT_AFTER,
    LINK_HEARTBEAT, LINK_SUSPECT_AFTER, MESSAGE_BYTES_MAX, REFUSAL_BYTES_MAX,
};
use crate::mutant;

/// The result of validating a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Pending,
    Accepted,
    Refused(String),
}

/// The state of one incarnation of the peer.
#[derive(Debug)]
struct Peer {
    life: Life,
    hello: Option<Bytes>,
    verdict: Verdict,
    /// The peer's verdict on this node's hello.
    welcome: Verdict,
    incoming: Incoming,
    /// The peer's calls that this node has not responded to yet.
    serving: BTreeSet<u64>,
    /// The `at` field of the peer's last heartbeat, and the time it arrived.
    echo: Option<(u64, Duration)>,
    /// The peer reports that some of this end's frames up to this sequence number were lost.
    missed: u64,
}

/// An outgoing call that has no outcome yet.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    deadline: Duration,
    /// Set once the first fragment of the request is sent.
    left: Option<Departure>,
}

/// The sequence numbers of both ends when a request was sent. The request's frames are at or after `sequence`, and the response's frames
/// are after `heard`.
#[derive(Clone, Copy, Debug)]
struct Departure {
    /// The frame that carried the start of the request.
    sequence: u64,
    /// The newest frame received from the peer at that time.
    heard: u64,
}

#[derive(Debug)]
pub struct Link {
    node: NodeId,
    peer_node: NodeId,
    life: Life,
    hello: Bytes,
    now: Duration,
    heard: Duration,
    /// The time since the last frame, summed over ticks. A late tick counts as a punctual one, so a local pause is not blamed on the peer.
    silence: Duration,
    ticked: Duration,
    heartbeat: Duration,
    heartbeats: u32,
    sequence: u64,
    state: State,
    peer: Option<Peer>,
    outgoing: Outgoing,
    /// Whether the last flush left data queued for lack of credit.
    starved: bool,
    /// The received byte counts in the last header sent.
    told: [u64; 2],
    calls: BTreeMap<u64, Waiting>,
    round_trip: Option<Duration>,
    /// The send time of the latest heartbeat that the peer has echoed.
    answered: Duration,
    counters: Counters,
    lost_before: (u64, u64),
}

impl Link {
    /// Creates an idle link from `node` to `peer` with incarnation `life` and this node's `hello`. `credit_bytes` limits the bytes in
    /// flight per priority class. It is normally `LINK_CREDIT_BYTES`, and must be the same on both ends.
    #[must_use]
    pub fn new(node: NodeId, peer: NodeId, life: Life, hello: Bytes, credit_bytes: usize) -> Self {
        assert!(credit_bytes >= 2 * (FRAME_BYTES_MAX + FRAME_OVERHEAD_BYTES), "half of the credit must fit a frame");
        assert!(node != peer, "a node cannot link to itself");
        assert!(life.boot != Boot(0), "boot 0 is reserved for an unknown incarnation");
        Self {
            node,
            peer_node: peer,
            life,
            hello,
            now: Duration::ZERO,
            heard: Duration::ZERO,
            silence: Duration::ZERO,
            ticked: Duration::ZERO,
            heartbeat: Duration::ZERO,
            heartbeats: 0,
            sequence: 0,
            state: State::Connecting,
            peer: None,
            outgoing: Outgoing::new(credit_bytes),
            starved: false,
            told: [0; 2],
            calls: BTreeMap::new(),
            round_trip: None,
            answered: Duration::ZERO,
            counters: Counters::default(),
            lost_before: (0, 0),
        }
    }

    /// Handles one event. `now` is the time since any fixed origin, and is clamped so that it never decreases.
    pub fn step(&mut self, now: Duration, event: Event, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        match event {
            Event::Tick => self.tick(effects),
            Event::Opened => {
                self.outgoing.forgive();
                if let Some(peer) = &mut self.peer {
                    peer.incoming.forget_partials();
                }
                self.send_heartbeat(effects);
            }
            Event::Gone if self.state == State::Connected => {
                self.change(State::Suspected, effects);
                effects.push(Effect::Doubted);
            }
            Event::Gone => {}
            Event::Hello(hello) if hello == self.hello => {}
            Event::Hello(hello) => {
                self.hello = hello;
                self.heartbeats = 0;
                self.send_heartbeat(effects);
            }
            Event::Judged { life, verdict } => self.judged(life, verdict, effects),
            Event::Frame { header, payload } => {
                if let Err(error) = self.frame(header, payload, effects) {
                    self.counters.rejected += 1;
                    effects.push(Effect::Rejected(error));
                }
            }
            Event::Raft { shard, message, control } => {
                let fits = message.len() + RAFT_PREFIX_BYTES <= MESSAGE_BYTES_MAX;
                if !(fits && self.state == State::Connected && self.outgoing.raft(shard, message, control)) {
                    self.counters.dropped += 1;
                    effects.push(Effect::Dropped { shard });
                }
            }
            Event::Call { call, method, body, deadline } => self.call(call, method, body, deadline, effects),
            Event::Answer { life, call, outcome } => self.answer(life, call, outcome),
            Event::Probe => self.send_heartbeat(effects),
            Event::Flush => self.pump(effects),
        }
        assert!(self.calls.len() <= CALLS_WAITING_MAX, "the number of pending calls exceeds its limit");
    }

    #[must_use]
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Returns the peer's incarnation, and the send time of the latest heartbeat that it has echoed.
    #[must_use]
    pub fn sign_of_life(&self) -> Option<(Life, Duration)> {
        self.peer.as_ref().map(|peer| (peer.life, self.answered))
    }

    /// Returns the bytes waiting for credit or for a flush.
    #[must_use]
    pub const fn queued(&self) -> usize {
        self.outgoing.queued()
    }

    /// Returns whether the last flush left data queued for lack of credit. It is sent automatically once credit arrives.
    #[must_use]
    pub const fn is_starved(&self) -> bool {
        self.starved
    }

    #[must_use]
    pub fn report(&self) -> Report {
        let mut counters = self.counters;
        let of_life = self.peer.as_ref().map_or((0, 0), |peer| (peer.incoming.lost, peer.incoming.torn));
        counters.lost_bytes = self.lost_before.0.saturating_add(of_life.0);
        counters.torn = self.lost_before.1 + of_life.1;
        Report {
            state: self.state.clone(),
            life: self.peer.as_ref().map(|peer| peer.life),
            outstanding: self.outgoing.outstanding(Lane::Bulk),
            queued: self.outgoing.queued(),
            calls: self.calls.len(),
            round_trip: self.round_trip,
            counters,
        }
    }

    fn tick(&mut self, effects: &mut Vec<Effect>) {
        let was_trusted = self.silence < LINK_DOUBT_AFTER;
        self.silence += (self.now - std::mem::replace(&mut self.ticked, self.now)).min(LINK_HEARTBEAT);
        if was_trusted && self.silence >= LINK_DOUBT_AFTER && self.peer.is_some() {
            effects.push(Effect::Doubted);
        }
        let silent = self.peer.is_some() && self.now.saturating_sub(self.heard) > LINK_SUSPECT_AFTER;
        if silent && self.state != State::Suspected {
            self.change(State::Suspected, effects);
            effects.push(Effect::Reconnect);
        }
        let now = self.now;
        let expired = self.calls.iter().filter(|(_, waiting)| waiting.deadline <= now);
        let expired: Vec<u64> = expired.map(|(call, _)| *call).collect();
        for call in expired {
            let unsent = self.outgoing.take_back(call);
            let failure = if unsent { CallFailure::Unreachable } else { CallFailure::Unknown };
            self.answered(call, Err(failure), effects);
        }
        if self.now >= self.heartbeat {
            self.send_heartbeat(effects);
        }
    }

    fn frame(&mut self, header: Header, payload: Bytes, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        if header.from != self.peer_node || header.to != self.node {
            return Err(LinkError::Misaddressed { from: header.from, to: header.to });
        }
        header.check(payload.len())?;
        self.meet(header.life, effects)?;
        let Some(peer) = &mut self.peer else { return Err(LinkError::Stale { life: header.life }) };
        peer.incoming.admit(header.sequence)?;
        let mut sent = header.sent;
        if mutant!(CreditNotReturned) && header.kind != Kind::Heartbeat && header.kind != Kind::Grant {
            let taken = (payload.len() + FRAME_OVERHEAD_BYTES) as u64;
            sent = peer.incoming.received.map(|received| received + taken);
        }
        peer.incoming.count(header.lane, sent);
        (self.heard, self.silence) = (self.now, Duration::ZERO);
        self.counters.frames_received += 1;
        self.counters.bytes_received += payload.len() as u64;
        if header.heard == self.life {
            self.outgoing.acknowledge(header.received)?;
        } else if header.kind != Kind::Heartbeat {
            return Err(LinkError::Stale { life: header.heard });
        }
        match header.kind {
            Kind::Heartbeat => self.take_heartbeat(&header, &payload, effects)?,
            Kind::Grant => {}
            Kind::Raft | Kind::Request | Kind::Answer | Kind::Fault => self.take_message(&header, payload, effects)?,
        }
        self.settle(effects);
        if self.starved || header.kind == Kind::Request {
            self.pump(effects);
        }
        self.grant(effects);
        Ok(())
    }

    /// Switches to the peer's incarnation `life` if it is new, or returns an error if it is stale.
    fn meet(&mut self, life: Life, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        let known = self.peer.as_ref().map(|peer| peer.life);
        if known == Some(life) {
            return Ok(());
        }
        let is_earlier = known.is_some_and(|known| known > life) && self.state != State::Suspected;
        if life.boot == Boot(0) || is_earlier {
            return Err(LinkError::Stale { life });
        }
        if let Some(peer) = self.peer.take() {
            self.lost_before.0 = self.lost_before.0.saturating_add(peer.incoming.lost);
            self.lost_before.1 += peer.incoming.torn;
        }
        self.peer = Some(Peer {
            life,
            hello: None,
            verdict: Verdict::Pending,
            welcome: Verdict::Pending,
            incoming: Incoming::default(),
            serving: BTreeSet::new(),
            echo: None,
            missed: 0,
        });
        self.outgoing.forgive();
        self.told = [0; 2];
        self.heard = self.now;
        self.change(State::Connecting, effects);
        if known.is_some_and(|known| known.boot != life.boot) {
            effects.extend([Effect::Restarted(life.boot), Effect::Doubted]);
        }
        self.send_heartbeat(effects);
        Ok(())
    }

    fn take_heartbeat(&mut self, header: &Header, payload: &Bytes, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        let heartbeat = Heartbeat::decode(payload)?;
        let now = self.now;
        let ours = header.heard == self.life;
        let Some(peer) = &mut self.peer else { return Ok(()) };
        peer.incoming.heartbeat(header.sequence, header.sent);
        peer.echo = Some((heartbeat.at, now));
        if ours {
            // Clamp to what was actually sent. A bogus value would otherwise fail all future calls.
            peer.missed = peer.missed.max(heartbeat.missed.min(self.sequence));
            peer.welcome = match (heartbeat.accepted, heartbeat.refusal.is_empty()) {
                (true, _) => Verdict::Accepted,
                (false, true) => Verdict::Pending,
                (false, false) => Verdict::Refused(heartbeat.refusal),
            };
            let there_and_back = micros(now).checked_sub(heartbeat.echo.saturating_add(heartbeat.held));
            if let (true, Some(elapsed)) = (heartbeat.echo != 0, there_and_back) {
                self.round_trip = Some(Duration::from_micros(elapsed));
                self.answered = self.answered.max(Duration::from_micros(heartbeat.echo));
            }
        }
        if let Some(hello) = heartbeat.hello.map(|hello| Bytes::from(hello.into_vec()))
            && (peer.verdict != Verdict::Accepted || peer.hello.as_ref() != Some(&hello))
        {
            peer.hello = Some(hello.clone());
            effects.push(Effect::Judge { life: peer.life, hello });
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
        let may_be_lost = |left: Departure| left.sequence <= of_ours || left.heard < of_theirs;
        let lost = self.calls.iter().filter(|(_, waiting)| waiting.left.is_some_and(may_be_lost));
        for call in lost.map(|(call, _)| *call).collect::<Vec<u64>>() {
            self.answered(call, Err(CallFailure::Unknown), effects);
        }
    }

    fn take_message(&mut self, header: &Header, payload: Bytes, effects: &mut Vec<Effect>) -> Result<(), LinkError> {
        let Some(peer) = &mut self.peer else { return Ok(()) };
        if peer.verdict != Verdict::Accepted {
            return Err(LinkError::Unwelcome);
        }
        let body = match peer.incoming.assemble(header, payload) {
            Ok(Some(body)) => body,
            Ok(None) => return Ok(()),
            Err(error) => {
                if !mutant!(LossUnnoticed) {
                    self.tear(header, effects);
                }
                return Err(error);
            }
        };
        match header.kind {
            Kind::Raft => effects.push(Effect::Raft(split_batch(&body)?)),
            Kind::Request => {
                if !peer.serving.contains(&header.call) {
                    self.serve(header, body, effects);
                }
            }
            Kind::Answer => self.answered(header.call, Ok(body), effects),
            Kind::Fault => {
                let code = FaultCode::try_from(header.code)?;
                self.answered(header.call, Err(CallFailure::Fault(Fault { code, detail: body })), effects);
            }
            Kind::Heartbeat | Kind::Grant => unreachable!("heartbeats and grants are handled by the caller"),
        }
        Ok(())
    }

    /// Handles a message that lost a fragment, by failing the call that it belongs to.
    fn tear(&mut self, header: &Header, effects: &mut Vec<Effect>) {
        match header.kind {
            // If the link is down, the peer's calls have already failed and nothing queued would be sent.
            Kind::Request if self.state == State::Connected => {
                self.queue_fault(header.call, Fault::of(FaultCode::Unanswered));
                self.pump(effects);
            }
            Kind::Answer | Kind::Fault => self.answered(header.call, Err(CallFailure::Unknown), effects),
            Kind::Request | Kind::Raft | Kind::Heartbeat | Kind::Grant => {}
        }
    }

    fn serve(&mut self, header: &Header, body: Bytes, effects: &mut Vec<Effect>) {
        let Some(peer) = &mut self.peer else { return };
        let (life, call) = (peer.life, header.call);
        let code = match Method::try_from(header.code) {
            Ok(method) if peer.serving.len() < CALLS_WAITING_MAX => {
                peer.serving.insert(call);
                effects.push(Effect::Request { life, call, method, body });
                return;
            }
            Ok(_) => FaultCode::Overloaded,
            Err(_) => FaultCode::UnknownMethod,
        };
        self.queue_fault(call, Fault::of(code));
    }

    fn answer(&mut self, life: Life, call: u64, outcome: Result<Bytes, Fault>) {
        let known = self.peer.as_mut().is_some_and(|peer| peer.life == life && peer.serving.remove(&call));
        if !known || self.state != State::Connected {
            return;
        }
        let outcome = match outcome {
            Ok(body) if body.len() > MESSAGE_BYTES_MAX => Err(Fault::of(FaultCode::TooLarge)),
            Err(fault) if fault.detail.len() > FAULT_BYTES_MAX => Err(Fault::of(fault.code)),
            Ok(_) | Err(_) => outcome,
        };
        match outcome {
            Ok(body) => {
                if !self.outgoing.letter(Letter { kind: Kind::Answer, code: 0, call, body }) {
                    self.queue_fault(call, Fault::of(FaultCode::Unanswered));
                }
            }
            Err(fault) => self.queue_fault(call, fault),
        }
    }

    fn queue_fault(&mut self, call: u64, fault: Fault) {
        let letter = Letter { kind: Kind::Fault, code: fault.code.into(), call, body: fault.detail };
        if !self.outgoing.letter(letter) {
            self.counters.dropped += 1;
        }
    }

    fn call(&mut self, call: u64, method: Method, body: Bytes, deadline: Duration, effects: &mut Vec<Effect>) {
        let failure = if self.state != State::Connected {
            Some(CallFailure::Unreachable)
        } else if body.len() > MESSAGE_BYTES_MAX {
            Some(CallFailure::TooLarge)
        } else if self.calls.len() >= CALLS_WAITING_MAX
            || !self.outgoing.letter(Letter { kind: Kind::Request, code: method.into(), call, body })
        {
            Some(CallFailure::Overloaded)
        } else {
            None
        };
        if let Some(failure) = failure {
            effects.push(Effect::Answered { call, outcome: Err(failure) });
            return;
        }
        let before = self.calls.insert(call, Waiting { deadline, left: None });
        assert!(before.is_none(), "call numbers must be unique");
    }

    fn answered(&mut self, call: u64, outcome: Result<Bytes, CallFailure>, effects: &mut Vec<Effect>) {
        if self.calls.remove(&call).is_some() {
            effects.push(Effect::Answered { call, outcome });
        }
    }

    fn judged(&mut self, life: Life, verdict: Result<(), String>, effects: &mut Vec<Effect>) {
        let Some(peer) = &mut self.peer else { return };
        if peer.life != life {
            return;
        }
        let before = std::mem::replace(
            &mut peer.verdict,
            match verdict {
                Ok(()) => Verdict::Accepted,
                Err(reason) => Verdict::Refused(shortened(reason)),
            },
        );
        let changed = peer.verdict != before;
        if self.state != State::Suspected {
            self.settle(effects);
        }
        if changed {
            self.send_heartbeat(effects);
        }
    }

    /// Updates the link state from both handshake verdicts.
    fn settle(&mut self, effects: &mut Vec<Effect>) {
        let Some(peer) = &self.peer else { return };
        let refused = |by_us, reason: &String| State::Refused { by_us, reason: reason.clone() };
        let state = match (&peer.verdict, &peer.welcome) {
            (Verdict::Refused(reason), _) => refused(true, reason),
            (_, Verdict::Refused(reason)) => refused(false, reason),
            (Verdict::Accepted, Verdict::Accepted) => State::Connected,
            (Verdict::Pending | Verdict::Accepted, Verdict::Pending | Verdict::Accepted) => State::Connecting,
        };
        self.change(state, effects);
    }

    fn change(&mut self, state: State, effects: &mut Vec<Effect>) {
        if self.state == state {
            return;
        }
        if self.state == State::Connected {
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
            effects.push(Effect::Answered { call, outcome: Err(failure) });
        }
    }

    fn pump(&mut self, effects: &mut Vec<Effect>) {
        if self.state != State::Connected {
            return;
        }
        while let Some(cut) = self.outgoing.next() {
            self.send(cut, effects);
        }
        self.starved = self.outgoing.queued() > 0;
    }

    /// Sends a credit grant once half of the credit is owed and no other frame has returned it.
    fn grant(&mut self, effects: &mut Vec<Effect>) {
        let Some(peer) = &self.peer else { return };
        let received = peer.incoming.received;
        let owed = (0..2).map(|lane| received[lane] - self.told[lane]).max().unwrap_or(0);
        if owed >= self.outgoing.credit_bytes / 2 {
            self.send(bare(Kind::Grant, Bytes::new()), effects);
        }
    }

    fn send_heartbeat(&mut self, effects: &mut Vec<Effect>) {
        let told_lately = self.state == State::Connected && !self.heartbeats.is_multiple_of(HELLO_EVERY);
        let (verdict, echo) = self.peer.as_ref().map_or((None, None), |peer| (Some(&peer.verdict), peer.echo));
        let heartbeat = Heartbeat {
            at: micros(self.now).max(1),
            echo: echo.map_or(0, |(at, _)| at),
            held: echo.map_or(0, |(_, came)| micros(self.now.saturating_sub(came))),
            missed: self.peer.as_ref().map_or(0, |peer| peer.incoming.missed),
            accepted: verdict == Some(&Verdict::Accepted),
            refusal: if let Some(Verdict::Refused(reason)) = verdict { reason.clone() } else { String::new() },
            hello: (!told_lately).then(|| serde_bytes::ByteBuf::from(self.hello.to_vec())),
        };
        self.heartbeats = self.heartbeats.wrapping_add(1);
        self.heartbeat =
            (self.heartbeat + LINK_HEARTBEAT).clamp(self.now + LINK_HEARTBEAT / 2, self.now + LINK_HEARTBEAT);
        self.send(bare(Kind::Heartbeat, heartbeat.encode()), effects);
    }

    fn send(&mut self, cut: Cut, effects: &mut Vec<Effect>) {
        self.sequence += 1;
        if cut.kind == Kind::Request
            && cut.fragment == 0
            && let Some(waiting) = self.calls.get_mut(&cut.call)
        {
            let heard = self.peer.as_ref().map_or(0, |peer| peer.incoming.highest);
            waiting.left = Some(Departure { sequence: self.sequence, heard });
        }
        self.told = self.peer.as_ref().map_or([0; 2], |peer| peer.incoming.received);
        let header = Header {
            from: self.node,
            to: self.peer_node,
            life: self.life,
            heard: self.peer.as_ref().map_or(Life::default(), |peer| peer.life),
            sequence: self.sequence,
            lane: cut.lane,
            kind: cut.kind,
            code: cut.code,
            call: cut.call,
            message: cut.message,
            fragment: cut.fragment,
            fragments: cut.fragments,
            length: cut.length,
            sent: self.outgoing.sent,
            received: self.told,
        };
        self.counters.frames_sent += 1;
        self.counters.bytes_sent += cut.payload.len() as u64;
        effects.push(Effect::Send { header: header.encode(), payload: cut.payload });
    }
}

/// Creates a frame that consumes no credit.
fn bare(kind: Kind, payload: Bytes) -> Cut {
    let length = u32::try_from(payload.len()).expect("a heartbeat is small");
    Cut { lane: Lane::Control, kind, code: 0, call: 0, message: 0, fragment: 0, fragments: 1, length, payload }
}

/// Truncates a rejection reason to `REFUSAL_BYTES_MAX`. Never returns an empty string, which would mean no rejection.
fn shortened(mut reason: String) -> String {
    if reason.is_empty() {
        return "no reason given".to_owned();
    }
    let whole = (0..=reason.len().min(REFUSAL_BYTES_MAX)).rev().find(|at| reason.is_char_boundary(*at));
    reason.truncate(whole.unwrap_or(0));
    reason
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
