//! Messages to a replica. They have their own module so that senders (shared node state, the WAL writer, ingesters and peer handlers) do
//! not depend on the replica actor.

pub mod append;
mod replica;

pub use self::replica::{PreviewRefusal, PurgeDelay, ReadRefusal, ReplicaMessage};

pub use crate::shards::state_machine::StatePreview;
