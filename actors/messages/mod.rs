//! What is said to a replica. The board, the log-writer, the ingesters and the other nodes all talk to replicas, and none of them
//! needs to know what a replica does.

pub mod append;
mod replica;

pub use self::replica::{ReadRefusal, ReplicaMessage};
