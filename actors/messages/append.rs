//! The response to an append request, within a node or between nodes.

use bytes::Bytes;
use millpond::class::Class;
use millpond::cluster::Applied;
use millpond::id::NodeId;
use millpond::shard::Verdict;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::links::Answer;

/// The result of proposing an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendOutcome {
    /// The entry is durable on a majority and applied on the leader. Has one result per sub-batch.
    Applied(Vec<Verdict>),
    /// Like `Applied`, for a command of the metadata group.
    Governed(Governed),
    /// The entry was not appended, because this replica is not the leader. Contains the leader's node, if known.
    NotLeader(Option<NodeId>),
    /// The entry was not appended, because the replica cannot accept it now. The sender may retry.
    Busy,
    /// The leader changed or the replica crashed. The entry may or may not be in the Raft log.
    Unknown,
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
pub enum Governed {
    /// The requested change is in effect, through this command or an earlier one.
    Done,
    /// The command conflicts with the cluster state, which is unchanged.
    Refused {
        /// `Retry` if the command may succeed after the state changes.
        class: Class,
        why: String,
    },
}

impl From<Applied> for Governed {
    fn from(applied: Applied) -> Self {
        match applied {
            Applied::Refused { why } => Self::Refused { class: why.class(), why: why.to_string() },
            Applied::Nothing
            | Applied::Formed { .. }
            | Applied::Placed { .. }
            | Applied::Began { .. }
            | Applied::Ended { .. }
            | Applied::Confirmed { .. }
            | Applied::Widened { .. }
            | Applied::Cancelled { .. }
            | Applied::NodeChanged { .. }
            | Applied::StoreReplaced { .. }
            | Applied::ReplicationSet { .. }
            | Applied::LevelRaised { .. }
            | Applied::AccessChanged => Self::Done,
        }
    }
}

/// The reply handle for an append. If it is dropped unused, for example by a panic or a closed mailbox, it sends `Unknown`, so the caller
/// always gets a response.
pub struct AppendReply(Option<Waiter>);

type Waiter = Box<dyn FnOnce(AppendOutcome) + Send>;

impl AppendReply {
    /// Replies through a callback, which must not block.
    pub fn new(tell: impl FnOnce(AppendOutcome) + Send + 'static) -> Self {
        Self(Some(Box::new(tell)))
    }

    /// Replies to the node that forwarded the entry.
    pub fn peer(answer: Answer) -> Self {
        Self::new(|outcome| answer.send(Ok(outcome.encode())))
    }

    /// Replies to a task on this node.
    pub fn caller(reply: oneshot::Sender<AppendOutcome>) -> Self {
        // The task may have stopped waiting.
        Self::new(|outcome| drop(reply.send(outcome)))
    }

    /// Discards the outcome. Used for the replica's own proposals.
    pub fn nobody() -> Self {
        Self(None)
    }

    pub fn send(mut self, outcome: AppendOutcome) {
        self.tell(outcome);
    }

    fn tell(&mut self, outcome: AppendOutcome) {
        if let Some(tell) = self.0.take() {
            tell(outcome);
        }
    }
}

impl Drop for AppendReply {
    fn drop(&mut self) {
        self.tell(AppendOutcome::Unknown);
    }
}
