//! Senders on the stream protocols: syslog, GELF, Fluent forward and journald. They send what such senders cannot avoid: equal batches,
//! times that are far ahead or unreadable, and more streams than their tenant may have.
//!
//! What counts as an acknowledgement:
//!
//! - syslog, GELF, and Fluent without chunk ids: the node has read the connection to its end without an error. Nothing is sent again.
//! - Fluent with a chunk id: the `ack`. The chunk is sent again until it comes, and sometimes afterwards, as if the `ack` was lost.
//! - journald: status 202. The upload is sent again until then.
//!
//! Their records belong to tenants of their own, so the queries of other clients do not see them.

mod ledger;
mod wire;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use millpond::limits;
use millpond::protocol::{Framing, Preset};
use millpond_actors::listeners::relay::Relay;
use millpond_actors::listeners::stream;
use tokio::io::{AsyncWriteExt as _, join, simplex};
use tokio::time::{sleep, timeout};

use super::{AGAIN, MILLISECOND, Workload};
use crate::case::Senders;
use crate::client::call;
use crate::draw::Dice;
use crate::node::Node;
pub(super) use ledger::{Ledger, Shown};
pub(super) use wire::UNREADABLE;
use wire::{Message, Time};

/// The tenant whose streams an operator may limit.
pub(crate) const CROWDED: &str = "crowded";
/// The tenant of the other senders.
const ROOMY: &str = "senders";
/// Messages of one batch.
const MESSAGES_MAX: u64 = 5;
/// How far ahead a wrong clock is, in nanoseconds: much further than the clock of any node.
const AHEAD: i64 = 400 * 86_400 * 1_000_000_000;
/// Attempts at a chunk that may have a stream too many.
const CROWDED_ATTEMPTS: u64 = 4;
/// The buffer of a connection, which holds all that a sender writes to it.
const CONNECTION_BYTES: usize = 64 << 10;

/// How a sender behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Syslog,
    Gelf,
    /// Fluent forward that asks for no acknowledgement.
    ForwardUnacknowledged,
    Forward,
    /// Fluent forward with ever more streams, as the tenant [`CROWDED`].
    ForwardCrowded,
    Journald,
}

impl Kind {
    pub(super) const ALL: [Self; 6] =
        [Self::Syslog, Self::Gelf, Self::ForwardUnacknowledged, Self::Forward, Self::ForwardCrowded, Self::Journald];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Syslog => "syslog",
            Self::Gelf => "gelf",
            Self::ForwardUnacknowledged => "forward-unacknowledged",
            Self::Forward => "forward",
            Self::ForwardCrowded => "forward-crowded",
            Self::Journald => "journald",
        }
    }

    fn framing(self) -> Framing {
        match self {
            Self::Syslog => Framing::Syslog,
            Self::Gelf => Framing::Gelf,
            Self::ForwardUnacknowledged | Self::Forward | Self::ForwardCrowded => Framing::Forward,
            Self::Journald => Framing::Journal,
        }
    }

    /// Whether it gets a response, and sends again without one.
    fn retries(self) -> bool {
        matches!(self, Self::Forward | Self::ForwardCrowded | Self::Journald)
    }
}

pub(super) struct Sender {
    workload: Arc<Workload>,
    kind: Kind,
    dice: Dice,
    /// Batches so far, which gives each its id.
    batches: u64,
    /// Connections or uploads for the current batch.
    attempts: u64,
}

impl Sender {
    pub(super) fn new(workload: Arc<Workload>, kind: Kind, dice: Dice) -> Self {
        Self { workload, kind, dice, batches: 0, attempts: 0 }
    }

    /// Sends until the faults are over.
    pub(super) async fn run(mut self, Senders { pause_ms, unusable_times }: Senders) {
        while !self.workload.is_ending() {
            let messages = self.messages(unusable_times);
            let mut acknowledged = 0;
            for _ in 0..self.repeats() {
                acknowledged += self.send(&messages).await;
                sleep(Duration::from_millis(self.dice.between(1, 2 * pause_ms))).await;
                if self.workload.is_ending() {
                    break;
                }
            }
            if acknowledged > 1 {
                self.workload.observed.saw("equal batches acknowledged");
            }
        }
    }

    /// How often the same batch is sent as a new one.
    fn repeats(&mut self) -> u64 {
        if self.dice.one_in(3) { self.dice.between(2, 3) } else { 1 }
    }

    fn messages(&mut self, unusable_times: bool) -> Vec<Message> {
        let now = self.workload.now();
        let now = now - now % MILLISECOND;
        // Half of the batches have only usable times, since only those can be mistaken for a retry by their content.
        let usable = Time::Usable(now);
        let odd = *self.dice.pick(&[usable, usable, Time::FarAhead(now + AHEAD), Time::Unreadable]);
        // Syslog without a readable time has no header, and the whole message becomes the line.
        let is_sent = unusable_times && (self.kind, odd) != (Kind::Syslog, Time::Unreadable);
        let odd = if is_sent { odd } else { usable };
        let mut messages = Vec::new();
        for _ in 0..self.dice.between(1, MESSAGES_MAX) {
            let time = *self.dice.pick(&[usable, odd]);
            let is_new = self.kind == Kind::ForwardCrowded && self.dice.one_in(3);
            let stream = if is_new { 2 + self.batches } else { self.dice.below(2) };
            let message = self.workload.ledger().message(self.kind.name(), time, format!("service-{stream}"));
            messages.extend(std::iter::repeat_n(message, if self.dice.one_in(5) { 2 } else { 1 }));
        }
        messages
    }

    /// Sends a batch as a new one. Returns how many copies of it were acknowledged.
    async fn send(&mut self, messages: &[Message]) -> u64 {
        (self.batches, self.attempts) = (self.batches + 1, 0);
        // A connection without acknowledgements may carry the batch several times.
        let copies = if self.kind.retries() { 1 } else { self.repeats() };
        // A node without a majority does not know how late it is, and takes a time that is far ahead as it is. Another attempt at
        // the same batch may replace that time, and then counts as a different request.
        let versions = if messages.iter().any(|message| matches!(message.time, Time::FarAhead(_))) { 2 } else { 1 };
        (0..copies * versions).for_each(|_| self.workload.ledger().sent(messages));
        let body = wire::encode(self.kind.framing(), messages, self.kind.retries().then_some(self.batches));
        let acknowledged =
            if self.kind.retries() { self.insist(&body).await } else { self.attempt(&body, copies).await };
        // An upload is recognized by its body only if every entry has a usable time.
        if self.kind == Kind::Journald && messages.iter().any(|message| !matches!(message.time, Time::Usable(_))) {
            (versions..self.attempts * versions).for_each(|_| self.workload.ledger().sent(messages));
        }
        let (name, first) = (self.kind.name(), messages[0].number);
        self.workload.observed.trace.line(format_args!("{name} sent {copies} from message {first}: {acknowledged}"));
        if !acknowledged {
            return 0;
        }
        (0..copies).for_each(|_| self.workload.ledger().acknowledged(messages));
        copies
    }

    /// Sends the same bytes until they are acknowledged. Only the crowded sender gives up.
    async fn insist(&mut self, body: &[u8]) -> bool {
        while !self.attempt(body, 1).await {
            if self.kind == Kind::ForwardCrowded && (self.attempts == CROWDED_ATTEMPTS || self.workload.is_ending()) {
                return false;
            }
            sleep(AGAIN).await;
        }
        if self.dice.one_in(4) && !self.workload.is_ending() && self.attempt(body, 1).await {
            self.workload.observed.saw("acknowledged batch sent again");
        }
        true
    }

    /// One connection or upload to any node. Returns whether it was acknowledged.
    async fn attempt(&mut self, body: &[u8], copies: u64) -> bool {
        self.attempts += 1;
        let node = Arc::clone(self.dice.pick(&self.workload.nodes_on()));
        if self.kind == Kind::Journald {
            let headers = [("content-type", "application/vnd.fdo.journal"), ("x-scope-orgid", ROOMY)];
            let response = call(&node, Method::POST, "/upload", &headers, body.to_vec().into()).await;
            return response.is_some_and(|response| response.status.is_success());
        }
        let Some((ended_well, response)) = self.connect(&node, body, copies).await else { return false };
        if self.kind == Kind::ForwardCrowded && ended_well && response.is_empty() {
            self.workload.observed.saw("acknowledgement withheld");
        }
        if self.kind.retries() { response == wire::ack(self.batches) } else { ended_well }
    }

    /// Writes copies of `body` to one connection and closes it. Returns whether the node read it to its end, and what the node wrote.
    async fn connect(&mut self, node: &Node, body: &[u8], copies: u64) -> Option<(bool, Vec<u8>)> {
        let up = node.up()?;
        let tenant = if self.kind == Kind::ForwardCrowded { CROWDED } else { ROOMY };
        let relay = Relay::new(up.entrance.ingest_handler().clone(), self.kind.framing(), tenant, Preset::default());
        let ((incoming, mut outgoing), mut response) = (simplex(CONNECTION_BYTES), Vec::new());
        let gap = Duration::from_millis(self.dice.scaled(1, 200));
        let writing = async {
            for _ in 0..copies {
                outgoing.write_all(body).await.expect("the other half is open");
                sleep(gap).await;
            }
            outgoing.shutdown().await.expect("the other half is open");
            pending().await
        };
        // A node outside the cluster keeps a connection waiting for good.
        let serving = timeout(limits::INGEST_DEADLINE, stream::serve(&relay, join(incoming, &mut response), pending()));
        let ended_well = tokio::select! {
            biased;
            () = up.life.ended() => false,
            () = writing => false,
            served = serving => matches!(served, Ok(Ok(()))),
        };
        Some((ended_well, response))
    }
}
