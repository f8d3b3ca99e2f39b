//! The wire format of frame headers and heartbeats between nodes.
//!
//! ```text
//! header      version u8 (1), then one MessagePack array (rmp-serde, structs as arrays):
//!             from, to, life [boot, incarnation], heard [boot, incarnation], sequence, lane, kind, code, call,
//!             message, fragment, fragments, length, sent [control, bulk], received [control, bulk]
//! heartbeat   payload of kind 0, one MessagePack array:
//!             at, echo, held, missed, accepted, refusal (string), hello (binary or nil)
//! raft        payload of kind 2, repeated: shard u32, length u32 (little-endian), message
//! request     payload of kind 3: the body; `code` is the method, `call` the caller's call number
//! response    payload of kind 4: the body; `call` is the number of the request
//! fault       payload of kind 5: the detail; `code` is the fault code, `call` the number of the request
//! grant       kind 1 has no payload; its header carries the credit
//! ```
//!
//! A message longer than `FRAME_BYTES_MAX` is split into frames with the same `message` number. Every fragment but the last is exactly
//! `FRAME_BYTES_MAX` long.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error::LinkError;
use crate::id::{BootId, NodeId};
use crate::limits::{FRAME_BYTES_MAX, HELLO_BYTES_MAX, MESSAGE_BYTES_MAX, REFUSAL_BYTES_MAX};
use crate::versioned;

/// The frame format version that this node uses.
pub const VERSION: u8 = 1;

/// Identifies one run of one end of a link between nodes. It changes on every restart, and a larger value is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LinkIncarnation {
    /// Identifies the run of the node's process. Never zero.
    pub boot: BootId,
    /// Counts the starts of the link within that process.
    pub incarnation: u64,
}

macro_rules! wire {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $code:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(into = "u8", try_from = "u8")]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $code),+
        }

        impl From<$name> for u8 {
            fn from(value: $name) -> u8 {
                value as u8
            }
        }

        impl TryFrom<u8> for $name {
            type Error = LinkError;

            fn try_from(found: u8) -> Result<Self, LinkError> {
                match found {
                    $($code => Ok(Self::$variant),)+
                    _ => Err(LinkError::UnknownCode { of: stringify!($name), found }),
                }
            }
        }
    };
}

wire! {
    /// The priority class of a frame. Each class has its own flow control credit.
    LinkPriority {
        /// Small, urgent messages: heartbeats, votes and acknowledgements.
        Control = 0,
        /// Large messages, which may wait for flow control credit.
        Bulk = 1,
    }
}

wire! {
    /// The payload type of a frame.
    FrameKind {
        /// Shows that the sender is alive. Also carries flow control credit and, periodically, the handshake message.
        Heartbeat = 0,
        /// Carries only flow control credit.
        Grant = 1,
        /// A batch of Raft messages.
        Raft = 2,
        /// The request of a call.
        Request = 3,
        /// The successful response to a call.
        Answer = 4,
        /// The error response to a call.
        RpcFault = 5,
    }
}

wire! {
    /// The remote procedures that a node serves. An unknown number gets `RpcFaultCode::UnknownMethod`.
    RpcMethod {
        /// Appends an encoded batch to a shard that the node leads.
        Append = 1,
        /// Runs part of a query.
        Scan = 2,
        /// Reads records by offset.
        Records = 3,
        /// Lists the files of a Raft group's newest snapshot, and keeps them from being deleted for a while.
        Manifest = 4,
        /// Reads a chunk of one of a snapshot's files.
        Chunk = 5,
        /// Proposes a command to the metadata group, which the node leads.
        Govern = 6,
        /// Reports the status of the node and of the groups that it leads.
        Report = 7,
        /// Returns the running and proposed replica moves. Served by the leader of the metadata group.
        Plan = 8,
        /// Transfers the leadership of a shard that the node leads.
        Transfer = 9,
        /// For a backup, writes the in-memory records of a shard that the node leads to a segment, and lists the files of the resulting
        /// snapshot.
        Seal = 10,
        /// Cancels part of a query.
        Leave = 11,
        /// Returns the node's actor supervision tree.
        Tree = 12,
        /// Returns the next update for a live view of the node's actors.
        Live = 13,
        /// Makes an actor panic, for fault injection.
        Crash = 14,
        /// Reports the progress of incoming snapshot transfers.
        Copies = 15,
        /// Reads a block of a segment that the leader has sealed or compacted.
        Block = 16,
        /// Reports the progress of deletes and the state of the disk, or checks that the node can read an object in the tier.
        Storage = 17,
        /// Lists the running queries of the node's clients, or cancels one.
        Queries = 18,
        /// Reports the health of rules. Served by the leader of the metadata group.
        Alerts = 19,
        /// Asks the coordinator for the members of consumer groups, or to delete a group.
        Groups = 20,
    }
}

wire! {
    /// The error code of a failed call. Codes below 128 are reserved for the link.
    RpcFaultCode {
        /// The node runs a version that does not have this method.
        UnknownMethod = 1,
        /// The node is serving too many calls and did not start this one.
        Overloaded = 2,
        /// The handler stopped without responding, or the send queue had no space for the response.
        Unanswered = 3,
        /// The response exceeds the maximum message size.
        TooLarge = 4,
        /// The method returned an error. The detail is method-specific.
        Application = 128,
    }
}

/// The error response to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcFault {
    pub code: RpcFaultCode,
    /// Method-specific detail. Empty for the link's own codes.
    pub detail: Bytes,
}

impl RpcFault {
    /// Creates an RPC error response without detail.
    #[must_use]
    pub const fn of(code: RpcFaultCode) -> Self {
        Self { code, detail: Bytes::new() }
    }

    /// Creates an RPC error response with a reason in the method's own encoding.
    #[must_use]
    pub const fn application(detail: Bytes) -> Self {
        Self { code: RpcFaultCode::Application, detail }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrameHeader {
    pub from: NodeId,
    /// The recipient. Any other node drops the frame.
    pub to: NodeId,
    /// Identifies the current run of the sender's end of the link.
    pub life: LinkIncarnation,
    /// The run of the receiver's end of the link that the sender last heard from, or zero if it has received nothing yet. It shows whether
    /// the sender has noticed a restart.
    pub heard: LinkIncarnation,
    /// The frame's sequence number, which starts at 1 whenever the sender's end of the link restarts.
    pub sequence: u64,
    /// The priority class whose flow control credit the frame consumes.
    pub lane: LinkPriority,
    pub kind: FrameKind,
    /// The RPC method of a request, or the error code of an error response.
    pub code: u8,
    /// The id of the RPC, unique until the caller's end of the link restarts.
    pub call: u64,
    /// The id of the message that this frame is a fragment of, unique until the sender's end of the link restarts.
    pub message: u64,
    /// The index of this fragment.
    pub fragment: u32,
    /// The number of fragments in the message.
    pub fragments: u32,
    /// The length of the whole message in bytes.
    pub length: u32,
    /// For flow control: the total bytes sent in each priority class since the sender's end of the link started, including this frame.
    pub sent: [u64; 2],
    /// For flow control: the total bytes per priority class that this frame's sender has received from the other node since that node's end
    /// of the link last restarted.
    pub received: [u64; 2],
}

impl FrameHeader {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        versioned::encode(VERSION, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, LinkError> {
        Ok(versioned::decode(VERSION, bytes)?)
    }

    /// Checks that the fragment fields and the payload length are consistent and within the limits.
    pub(super) fn check(&self, payload: usize) -> Result<(), LinkError> {
        let length = self.length as usize;
        let (fragment, fragments) = (self.fragment as usize, self.fragments as usize);
        let expected = fragment_count(length);
        let start = fragment.saturating_mul(FRAME_BYTES_MAX);
        let sound = length <= MESSAGE_BYTES_MAX
            && fragments == expected
            && fragment < fragments
            && payload == length.saturating_sub(start).min(FRAME_BYTES_MAX);
        if sound {
            Ok(())
        } else {
            Err(LinkError::Fragment {
                fragment: self.fragment,
                fragments: self.fragments,
                length: self.length,
                payload,
            })
        }
    }
}

/// Returns the number of frames for a message of `length` bytes. An empty message takes one.
pub(super) const fn fragment_count(length: usize) -> usize {
    if length == 0 { 1 } else { length.div_ceil(FRAME_BYTES_MAX) }
}

/// The payload of a heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender's clock in microseconds. Only the sender interprets it, when it is echoed.
    pub at: u64,
    /// The timestamp (`at`) of the last heartbeat received from the other end, or zero. Echoed to measure the round trip.
    pub echo: u64,
    /// The microseconds between receiving the echoed heartbeat and sending this one.
    pub held: u64,
    /// Some of the receiver's frames up to this sequence number were lost. Zero if none were.
    pub missed: u64,
    /// Whether the sender has accepted the handshake that the receiver sent after its last restart.
    pub accepted: bool,
    /// The reason why the sender rejected the receiver's handshake, or empty.
    pub refusal: String,
    /// The sender's encoded handshake message. Only some heartbeats include it.
    pub hello: Option<serde_bytes::ByteBuf>,
}

impl Heartbeat {
    /// Encodes the heartbeat.
    ///
    /// # Panics
    /// Panics if the hello exceeds `HELLO_BYTES_MAX` or the rejection reason exceeds `REFUSAL_BYTES_MAX`.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        assert!(
            self.hello.as_ref().is_none_or(|hello| hello.len() <= HELLO_BYTES_MAX),
            "the hello exceeds HELLO_BYTES_MAX"
        );
        assert!(self.refusal.len() <= REFUSAL_BYTES_MAX, "the rejection reason exceeds REFUSAL_BYTES_MAX");
        Bytes::from(rmp_serde::to_vec(self).expect("serializing plain data cannot fail"))
    }

    /// Decodes a heartbeat. Fails if it is malformed, or if its hello or rejection reason is too long.
    pub fn decode(bytes: &[u8]) -> Result<Self, LinkError> {
        let heartbeat: Self = rmp_serde::from_slice(bytes)?;
        let hello = heartbeat.hello.as_ref().map_or(0, |hello| hello.len());
        if hello > HELLO_BYTES_MAX || heartbeat.refusal.len() > REFUSAL_BYTES_MAX {
            return Err(LinkError::HeartbeatTooLarge { hello, refusal: heartbeat.refusal.len() });
        }
        Ok(heartbeat)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn header() -> impl Strategy<Value = FrameHeader> {
        let numbers = prop::array::uniform12(any::<u64>());
        (numbers, any::<[u32; 3]>(), any::<u8>(), 0u8..2, 0u8..6).prop_map(|(n, f, code, priority, kind)| FrameHeader {
            from: NodeId(n[0]),
            to: NodeId(n[1]),
            life: LinkIncarnation { boot: BootId(n[2]), incarnation: n[3] },
            heard: LinkIncarnation { boot: BootId(n[4]), incarnation: n[5] },
            sequence: n[6],
            lane: LinkPriority::try_from(priority).unwrap(),
            kind: FrameKind::try_from(kind).unwrap(),
            code,
            call: n[7],
            message: n[8],
            fragment: f[0],
            fragments: f[1],
            length: f[2],
            sent: [n[9], n[10]],
            received: [n[11], n[0]],
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn a_header_round_trips(header in header()) {
            prop_assert_eq!(FrameHeader::decode(&header.encode()).unwrap(), header);
        }

        #[test]
        fn a_heartbeat_round_trips(at: u64, echo: u64, accepted: bool, refusal in "[a-z ]{0,200}",
                                  hello in prop::option::of(prop::collection::vec(any::<u8>(), 0..500))) {
            let hello = hello.map(serde_bytes::ByteBuf::from);
            let heartbeat = Heartbeat { at, echo, held: 3, missed: at ^ echo, accepted, refusal, hello };
            prop_assert_eq!(Heartbeat::decode(&heartbeat.encode()).unwrap(), heartbeat);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), version in any::<bool>()) {
            let bytes = if version { [&[VERSION], bytes.as_slice()].concat() } else { bytes };
            if let Ok(header) = FrameHeader::decode(&bytes) {
                let _ = header.check(bytes.len());
            }
            let _ = Heartbeat::decode(&bytes);
        }

        #[test]
        fn a_truncated_or_corrupt_header_never_causes_a_panic(header in header(), at: usize, flip in 1u8.., cut: bool) {
            let mut bytes = header.encode().to_vec();
            let at = at % bytes.len();
            if cut { bytes.truncate(at) } else { bytes[at] ^= flip }
            if let Ok(header) = FrameHeader::decode(&bytes) {
                let _ = header.check(0);
            }
        }
    }

    #[test]
    fn an_unsupported_version_is_reported() {
        assert!(matches!(FrameHeader::decode(&[9, 1, 2]), Err(LinkError::Version { found: 9 })));
    }
}
