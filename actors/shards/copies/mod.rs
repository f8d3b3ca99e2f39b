//! Copies of snapshots between nodes: `fetcher` makes one for a group of this node, `source` serves those that other nodes make from
//! here.

pub mod blocks;
pub mod fetcher;
pub mod source;
#[cfg(test)]
pub(crate) mod tests;
