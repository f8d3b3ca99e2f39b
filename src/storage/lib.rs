//! Storage: the disk abstraction and the files that Millpond keeps on it. This module does not interpret Raft entries, decide when to seal,
//! or know which replica leads.

pub mod bundle;
pub mod cleanup;
pub mod disk;
pub mod error;
pub mod index_cache;
pub mod lossy;
pub mod quarantine;
mod redb_backend;
pub mod registry;
pub mod repair;
pub mod scrub;
pub mod segment;
pub mod segment_list;
pub mod snapshot;
pub mod snapshot_edit;
pub mod snapshot_transfer;
mod sparse;
#[cfg(test)]
mod tests;
pub mod tier;
pub mod transfer;
pub mod wal;
