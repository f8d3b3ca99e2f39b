//! The inputs, outputs and statistics of a link.

use std::time::Duration;

use bytes::Bytes;

use super::envelope::{FrameHeader, LinkIncarnation, RpcFault, RpcMethod};
use super::error::LinkError;
use crate::id::{BootId, ShardId};

/// An input to a link.
#[derive(Debug)]
pub enum Event {
    /// A timer tick. Must be sent at least every `LINK_HEARTBEAT`.
    Tick,
    /// The transport opened a new connection. Data in flight on the previous one is lost.
    Opened,
    /// The connection closed and the peer's address refuses new ones, so its process has exited.
    PeerExited,
    /// Sets the handshake message that this node sends to the peer.
    Hello(Bytes),
    /// The result of validating the peer's handshake, as requested by `Effect::ValidateHello`.
    HelloValidated {
        /// Identifies the peer's end of the link at the time of the handshake, so that a result from before a peer restart is recognized.
        incarnation: LinkIncarnation,
        verdict: Result<(), String>,
    },
    /// A frame arrived.
    Frame { header: FrameHeader, payload: Bytes },
    /// Queues a Raft message until the next `Flush`.
    Raft {
        shard: ShardId,
        message: Bytes,
        /// Whether to send this Raft message ahead of bulk data.
        control: bool,
    },
    /// Queues a call until the next `Flush`.
    Call {
        /// A call number that this process has not used before.
        call: u64,
        method: RpcMethod,
        body: Bytes,
        /// When the call times out, measured like the `now` passed to [`LinkEndpoint::step`].
        deadline: Duration,
    },
    /// Queues the response to an `Effect::Request` until the next `Flush`.
    Response {
        /// Identifies the peer's end of the link at the time of the request, so that a response from before a peer restart is recognized.
        incarnation: LinkIncarnation,
        call: u64,
        outcome: Result<Bytes, RpcFault>,
    },
    /// Sends a heartbeat immediately. [`LinkEndpoint::last_acknowledged_heartbeat`] shows when the peer has echoed it.
    Probe,
    /// Sends as much queued data as flow control allows.
    Flush,
}

/// An action or notification for the link's caller.
#[derive(Debug)]
pub enum Effect {
    /// Send a frame.
    Send { header: Bytes, payload: Bytes },
    /// Validate the peer's handshake message, then send `Event::HelloValidated`.
    ValidateHello { incarnation: LinkIncarnation, hello: Bytes },
    /// Raft messages arrived.
    Raft(Vec<(ShardId, Bytes)>),
    /// Handle the peer's call, then send `Event::Response`.
    Request { incarnation: LinkIncarnation, call: u64, method: RpcMethod, body: Bytes },
    /// An outgoing call completed.
    CallCompleted { call: u64, outcome: Result<Bytes, CallFailure> },
    /// The link state changed.
    Changed(LinkState),
    /// The peer's process restarted.
    Restarted(BootId),
    /// The first stage of failure detection: the peer has exited, restarted or been briefly silent, so it may no longer lead any group.
    PeerUnresponsive,
    /// The peer has been silent for too long. Close the connection so that a new one can be opened.
    Reconnect,
    /// A Raft message was dropped because it is too large, the queue is full or the peer is not connected.
    Dropped { shard: ShardId },
    /// A received frame was rejected.
    Rejected(LinkError),
}

/// The reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// The request was never sent.
    Unreachable,
    /// The request was sent, and may or may not have been executed.
    Unknown,
    /// Too many calls are pending or the queue is full. The request was never sent.
    Overloaded,
    /// The body is longer than `MESSAGE_BYTES_MAX`.
    TooLarge,
    /// The peer responded with an error.
    Fault(RpcFault),
}

/// The connection state of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Nothing has been received yet, or the handshake is in progress.
    Connecting,
    /// Both ends accepted each other's handshake.
    Connected,
    /// The peer is presumed down: it has exited or been silent for longer than `LINK_SUSPECT_AFTER`.
    Suspected,
    /// One end rejected the other's handshake.
    Refused { by_us: bool, reason: String },
}

/// Counters since the link was started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounters {
    /// Payload bytes sent.
    pub bytes_sent: u64,
    /// Raft messages and RPC error responses that were dropped before sending.
    pub dropped: u64,
}

/// A snapshot of a link's state and statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    pub state: LinkState,
    /// Bulk bytes that the peer has not acknowledged. At most `LINK_CREDIT_BYTES`.
    pub outstanding: u64,
    /// Outgoing bytes that are waiting for flow control credit or for a flush.
    pub queued: usize,
    pub counters: LinkCounters,
}
