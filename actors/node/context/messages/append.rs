//! The response to an append request, within a node or between nodes.

use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::ClusterCommandOutcome;
use millpond_core::id::NodeId;
use millpond_core::shard::{ControlOutcome, SubBatchResult};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::peers::links::RpcResponder;

/// The result of proposing a Raft entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The entry is durable on a majority and applied on the leader. Has one result per batch of records in the entry.
    Applied(Vec<SubBatchResult>),
    /// A command of the metadata group is durable on a majority and applied on the leader.
    #[serde(rename = "Governed")]
    Metadata(MetadataOutcome),
    /// The entry was not appended, because this replica is not the leader. Contains the leader's node, if known.
    NotLeader(Option<NodeId>),
    /// The entry was not appended, because the replica cannot accept it now. The sender may retry.
    Busy,
    /// The leader changed or the replica crashed. The entry may or may not be in the Raft log.
    Unknown,
    /// A fence or a tier command is durable on a majority and applied on the leader.
    Controlled(ControlOutcome),
}

impl AppendOutcome {
    /// Encodes the outcome for the node that forwarded the entry.
    pub fn encode(&self) -> Bytes {
        rmp_serde::to_vec(self).expect("serializing plain data cannot fail").into()
    }

    /// Decodes an outcome. Invalid bytes decode as `Unknown`.
    pub fn decode(bytes: &[u8]) -> Self {
        rmp_serde::from_slice(bytes).unwrap_or(Self::Unknown)
    }
}

/// The result of a metadata command that is committed and applied on the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataOutcome {
    /// The requested change is in effect, through this command or an earlier one.
    Done,
    /// The command conflicts with the cluster state, which is unchanged.
    Refused {
        /// `Retry` if the command may succeed after the state changes.
        class: ErrorClass,
        why: String,
    },
}

impl From<ClusterCommandOutcome> for MetadataOutcome {
    fn from(applied: ClusterCommandOutcome) -> Self {
        match applied {
            ClusterCommandOutcome::Refused { why } => Self::Refused { class: why.class(), why: why.to_string() },
            ClusterCommandOutcome::Nothing
            | ClusterCommandOutcome::Formed { .. }
            | ClusterCommandOutcome::Placed { .. }
            | ClusterCommandOutcome::MoveStarted { .. }
            | ClusterCommandOutcome::MoveEnded { .. }
            | ClusterCommandOutcome::Confirmed { .. }
            | ClusterCommandOutcome::RemovalExtended { .. }
            | ClusterCommandOutcome::Cancelled { .. }
            | ClusterCommandOutcome::NodeChanged { .. }
            | ClusterCommandOutcome::DataDirReplaced { .. }
            | ClusterCommandOutcome::ReplicationSet { .. }
            | ClusterCommandOutcome::VersionRaised { .. }
            | ClusterCommandOutcome::ShardsAdded { .. }
            | ClusterCommandOutcome::ShardsOpened { .. }
            | ClusterCommandOutcome::CatalogueChanged
            | ClusterCommandOutcome::AccessChanged => Self::Done,
        }
    }
}

/// The reply handle for an append. If it is dropped unused, for example by a panic or a closed mailbox, it sends `Unknown`, so the caller
/// always gets a response.
pub struct AppendReply(Option<ReplyCallback>);

type ReplyCallback = Box<dyn FnOnce(AppendOutcome) + Send>;

impl AppendReply {
    /// Replies through a callback, which must not block.
    pub fn new(notify: impl FnOnce(AppendOutcome) + Send + 'static) -> Self {
        Self(Some(Box::new(notify)))
    }

    /// Replies to the node that forwarded the entry.
    pub fn peer(answer: RpcResponder) -> Self {
        Self::new(|outcome| answer.send(Ok(outcome.encode())))
    }

    /// Replies to a task on this node.
    pub fn caller(reply: oneshot::Sender<AppendOutcome>) -> Self {
        // The task may have stopped waiting.
        Self::new(|outcome| drop(reply.send(outcome)))
    }

    /// Creates a reply handle that discards the outcome. Used for the replica's own proposals.
    pub fn discard() -> Self {
        Self(None)
    }

    pub fn send(mut self, outcome: AppendOutcome) {
        self.send_once(outcome);
    }

    fn send_once(&mut self, outcome: AppendOutcome) {
        if let Some(notify) = self.0.take() {
            notify(outcome);
        }
    }
}

impl Drop for AppendReply {
    fn drop(&mut self) {
        self.send_once(AppendOutcome::Unknown);
    }
}
