//! Actor supervision: starting actors, restarting them, and giving up.
//!
//! This module adds the conventions for all actors on top of ractor, which runs the mailboxes and catches panics:
//! - [`Actor`] is the trait that each actor implements. A wrapper counts its messages, updates its record in the tree and can inject a
//!   panic.
//! - [`ActorAddress`] is an actor's stable address. It survives restarts, and a cast returns the message if the actor is not running.
//!   [`SelfRef`] refers to one incarnation (one run of the actor between restarts), so timers and completions of an earlier incarnation
//!   never reach a later one.
//! - [`SupervisedChildren`] restarts children one-for-one within a [`RestartPolicy`], which is plain data and is shown in the tree.
//!
//! ractor's own supervision is not enough: its default supervisor stops when a child exits, its mailboxes do not report their length, and
//! its registry needs names that are unique per process, while a simulation runs several nodes in one process.
//!
//! This module knows nothing about specific actors.

mod actor;
mod address;
mod budget;
mod children;
mod history;
pub mod metrics;
mod progress;
mod record;
mod root;
mod task;
#[cfg(test)]
pub(crate) mod tests;
mod tree;

pub use actor::{Actor, ActorError};
pub use address::{ActorAddress, SelfRef, UndeliveredMessage};
pub use budget::{RestartBudget, RestartDecision, RestartLimitAction, RestartPolicy};
pub use children::{ChildSpec, SupervisedChildren, SupervisorActor, SupervisorMessage};
pub use history::{NodeEventHistory, NodeEventKind, NodeHistoryEvent};
pub(crate) use record::lock_unpoisoned;
pub use record::{ActorRecord, ActorRow};
pub use root::{RootActorHandle, RootExit, spawn_root};
pub use task::{AbortOnDrop, NoMessage, on_panic, spawn_for_request};
pub use tree::{CrashRequestError, ROOT, SupervisionTreeHandle, TreeIdentity};
