//! `/api/v1/tree`: the supervision tree of a node, with each actor's state and restarts.

use std::collections::BTreeMap;
use std::fmt;

use millpond_base::id::{BootId, NodeId};
use serde::{Deserialize, Serialize};

/// The key in [`ActorReport::details`] that marks a running actor which has stopped making progress.
pub const STALLED: &str = "stalled";

/// An actor's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ActorState {
    /// The actor is starting or restarting and does not handle messages yet.
    Starting,
    Running,
    /// The actor failed and is waiting to be restarted.
    BackingOff,
    /// The actor failed more often than its restart policy allows. It is retried later, or its parent stops.
    Down,
    /// The actor is intentionally not running.
    Stopped,
}

impl fmt::Display for ActorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The response to `GET /api/v1/tree`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActorTreeReport {
    pub node: NodeId,
    pub name: String,
    /// Identifies this run of the process.
    pub boot: BootId,
    /// The process start time, in RFC 3339 format.
    pub started: String,
    /// The process uptime.
    pub seconds: f64,
    /// The root actors, with their children nested.
    pub actors: Vec<ActorReport>,
}

/// One actor of an [`ActorTreeReport`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ActorReport {
    /// The actor's full name, such as `shard-3/replica`. Unique within the node.
    pub name: String,
    /// The last component of the actor's name without its number, such as `shard` for `shard-3`.
    pub kind: String,
    /// The supervisor's name, or `None` for the root.
    pub parent: Option<String>,
    pub state: ActorState,
    /// The time at which the actor entered `state`, in RFC 3339 format.
    pub since: String,
    /// Seconds that the actor has been in its current state.
    pub seconds: f64,
    pub restarts: u64,
    /// The reason why the actor last exited.
    pub last_reason: Option<String>,
    /// The time of the last exit, in RFC 3339 format.
    pub last_exit: Option<String>,
    /// Whether the actor or its supervisor asked for the last exit. Older releases do not report it.
    pub last_exit_planned: Option<bool>,
    /// The number of queued messages.
    pub mailbox: u64,
    /// The number of messages that the actor has handled, across restarts.
    pub handled: u64,
    /// The restart policy, as text.
    pub restart: Option<String>,
    /// Details set by the actor, such as role, term, leader and applied index.
    pub details: BTreeMap<String, String>,
    pub children: Vec<ActorReport>,
}

/// One item of the response to `GET /api/v1/tree?all=true`: a node's tree, or the error in fetching it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeActorTree {
    pub node: NodeId,
    pub url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tree: Option<ActorTreeReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
