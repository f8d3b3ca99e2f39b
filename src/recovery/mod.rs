//! The decisions of `millpond recover` and `store attach`: what a surviving replica or the tier holds, which delete requests the new cluster inherits, and where its
//! offsets continue. Files are reached only through [`crate::storage::disk::Disk`].

mod deletes;
pub mod description;
mod files;
mod offsets;
mod replica;
#[cfg(test)]
mod tests;

pub use deletes::{InheritedDelete, foreign_deletes, inherited_deletes, reopen_deletes};
pub use files::{DamagedSegment, ShardFiles};
pub use offsets::{referenced_offsets, resume_offset};
pub use replica::{ReplicaError, SurvivingReplica};
