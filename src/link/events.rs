//! What a link is told, what it asks for, and what there is to see of it.

use std::time::Duration;

use bytes::Bytes;

use super::envelope::{Fault, Header, Life, Method};
use super::error::LinkError;
use crate::id::{Boot, ShardId};

/// What a link is told.
#[derive(Debug)]
pub enum Event {
    /// Time has passed; at least every `LINK_HEARTBEAT`.
    Tick,
    /// The transport has a fresh connection; what was on its way on an older one is lost.
    Opened,
    /// The connection has closed, and the peer's address refuses a new one: its process has ended.
    Gone,
    /// What this node says about itself from now on.
    Hello(Bytes),
    /// The answer to `Effect::Judge`.
    Judged {
        /// The life that was judged.
        life: Life,
        /// Accepted, or why not.
        verdict: Result<(), String>,
    },
    /// A frame came.
    Frame {
        /// Its header.
        header: Header,
        /// Its payload.
        payload: Bytes,
    },
    /// A Raft message is to be sent. It waits for `Flush`.
    Raft {
        /// Its group.
        shard: ShardId,
        /// Its bytes.
        message: Bytes,
        /// Whether it travels ahead of bulk.
        control: bool,
    },
    /// A call is to be made. It waits for `Flush`.
    Call {
        /// A number not used before by this node's process.
        call: u64,
        /// What is asked.
        method: Method,
        /// With what.
        body: Bytes,
        /// When the caller gives up, on the link's clock.
        deadline: Duration,
    },
    /// The outcome of a call that `Effect::Request` brought. It waits for `Flush`.
    Answer {
        /// The life of the peer that called.
        life: Life,
        /// Its number.
        call: u64,
        /// What came of it.
        outcome: Result<Bytes, Fault>,
    },
    /// Ask the peer for a sign of life: [`Link::sign_of_life`] tells when it came.
    Probe,
    /// Send what is queued and has credit.
    Flush,
}

/// What a link asks for.
#[derive(Debug)]
pub enum Effect {
    /// Send a frame.
    Send {
        /// Its encoded header.
        header: Bytes,
        /// Its payload.
        payload: Bytes,
    },
    /// Decide on the peer's hello and come back with `Event::Judged`.
    Judge {
        /// The life it belongs to.
        life: Life,
        /// What the peer says about itself.
        hello: Bytes,
    },
    /// Raft messages came.
    Raft(Vec<(ShardId, Bytes)>),
    /// The peer calls; come back with `Event::Answer`.
    Request {
        /// The peer's life.
        life: Life,
        /// Its number for the call.
        call: u64,
        /// What it asks.
        method: Method,
        /// With what.
        body: Bytes,
    },
    /// A call of this node has its outcome.
    Answered {
        /// Its number.
        call: u64,
        /// What came of it.
        outcome: Result<Bytes, CallFailure>,
    },
    /// The link's state is another.
    Changed(State),
    /// The peer's process is another than before.
    Restarted(Boot),
    /// The peer may lead nothing any more: it is gone, silent, or a new process.
    Doubted,
    /// Nothing was heard for too long: drop the connection, so that a fresh one can be made.
    Reconnect,
    /// A Raft message was dropped for want of room or of a peer.
    Dropped {
        /// Its group.
        shard: ShardId,
    },
    /// A frame was not taken.
    Rejected(LinkError),
}

/// Why a call has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// The request never left this node.
    Unreachable,
    /// The request left; whether it was carried out is not known.
    Unknown,
    /// Too many calls wait, or the queue is full; the request never left.
    Overloaded,
    /// The body is longer than `MESSAGE_BYTES_MAX`.
    TooLarge,
    /// The peer answered with a fault.
    Fault(Fault),
}

/// How a link stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Nothing was heard yet, or the hellos are under way.
    Connecting,
    /// Both ends accepted each other.
    Connected,
    /// Silent for longer than `LINK_SUSPECT_AFTER`, or gone.
    Suspected,
    /// One end did not accept the other's hello.
    Refused {
        /// Whether it was this end that refused.
        by_us: bool,
        /// Why.
        reason: String,
    },
}

/// What a link counts, since it was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Frames sent.
    pub frames_sent: u64,
    /// Payload bytes sent.
    pub bytes_sent: u64,
    /// Frames taken.
    pub frames_received: u64,
    /// Payload bytes taken.
    pub bytes_received: u64,
    /// Frames not taken: damaged, repeated, of an earlier life, unwelcome.
    pub rejected: u64,
    /// Raft messages and faults dropped before they left.
    pub dropped: u64,
    /// Bytes the peer sent that never came.
    pub lost_bytes: u64,
    /// Messages that lost a fragment.
    pub torn: u64,
}

/// What there is to see of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// How it stands.
    pub state: State,
    /// The peer's life, once heard.
    pub life: Option<Life>,
    /// Bulk bytes sent and not yet taken off by the peer; at most `LINK_CREDIT_BYTES`.
    pub outstanding: u64,
    /// Bytes that wait for credit or for a flush.
    pub queued: usize,
    /// Calls of this node that wait for an answer.
    pub calls: usize,
    /// The last measured time of a heartbeat there and back.
    pub round_trip: Option<Duration>,
    /// What was counted.
    pub counters: Counters,
}
