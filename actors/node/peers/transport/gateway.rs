//! The `gateway` actor, the only actor of a node that other nodes can reach.
//!
//! Parent: `links`. It receives frames from all peers and forwards each to its peer link. A restart loses the frames in its mailbox. Peers
//! discover the new gateway through the process group.
//!
//! On the wire, a frame is a cast with the header as its metadata and the payload as its argument. Neither is copied.

use bytes::Bytes;
use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::peers::links::PeerLinks;
use crate::runtime::env::PeerFrame;

/// The name of the ractor process group through which nodes discover each other's gateway actors.
pub(super) const GROUP: &str = "millpond-gateways";

/// A message to the gateway actor, which receives all frames from other nodes.
#[derive(Debug)]
pub(super) enum GatewayMessage {
    Frame(PeerFrame),
    /// A message that nodes of this version never send.
    Unknown,
}

impl ractor::Message for GatewayMessage {
    fn serializable() -> bool {
        true
    }

    fn serialize(self) -> Result<SerializedMessage, BoxedDowncastErr> {
        match self {
            Self::Frame(PeerFrame { header, payload }) => Ok(SerializedMessage::Cast {
                variant: String::new(),
                args: payload.into(),
                metadata: Some(header.into()),
            }),
            Self::Unknown => Err(BoxedDowncastErr),
        }
    }

    /// Never fails, because ractor silently drops messages that fail to deserialize.
    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        let SerializedMessage::Cast { args, metadata: Some(header), .. } = message else { return Ok(Self::Unknown) };
        Ok(Self::Frame(PeerFrame { header: Bytes::from(header), payload: Bytes::from(args) }))
    }
}

#[derive(Default)]
pub(super) struct GatewayActor;

impl Actor for GatewayActor {
    type Msg = GatewayMessage;
    type Arguments = PeerLinks;
    type State = PeerLinks;

    async fn pre_start(
        &self,
        myself: ActorRef<GatewayMessage>,
        links: PeerLinks,
    ) -> Result<PeerLinks, ActorProcessingErr> {
        ractor::pg::join(GROUP.to_owned(), vec![myself.get_cell()]);
        Ok(links)
    }

    async fn handle(
        &self,
        _: ActorRef<GatewayMessage>,
        message: GatewayMessage,
        links: &mut PeerLinks,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            GatewayMessage::Frame(frame) => links.receive_frame(frame),
            // Pass on an empty header, so that the message is counted and logged like any malformed frame.
            GatewayMessage::Unknown => links.receive_frame(PeerFrame { header: Bytes::new(), payload: Bytes::new() }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ractor::Message;

    use super::*;

    #[test]
    fn a_frame_is_moved_not_copied() {
        let payload = Bytes::from(vec![7u8; 100_000]);
        let at = payload.as_ptr();
        let frame = PeerFrame { header: Bytes::from_static(b"header"), payload };
        let message = GatewayMessage::Frame(frame).serialize().unwrap();
        let GatewayMessage::Frame(back) = GatewayMessage::deserialize(message).unwrap() else {
            panic!("a frame should deserialize as a frame");
        };
        assert_eq!((back.payload.as_ptr(), back.payload.len()), (at, 100_000));
        assert_eq!(back.header, "header");
    }

    #[test]
    fn message_that_is_not_a_frame_deserializes_as_unknown() {
        let message = SerializedMessage::Cast { variant: String::new(), args: vec![], metadata: None };
        assert!(matches!(GatewayMessage::deserialize(message), Ok(GatewayMessage::Unknown)));
    }
}
