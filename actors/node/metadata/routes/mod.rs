//! The routes that show and change the cluster's members, shards and version.

pub(crate) mod catalogue;
pub mod cluster;
pub mod listing;
pub mod nodes;
