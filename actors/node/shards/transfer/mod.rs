//! File transfers between nodes. `fetcher` downloads a snapshot for a local group, `source` serves snapshots to other nodes, and `blocks`
//! transfers a newly sealed segment from a leader to its followers.

pub mod blocks;
pub mod fetcher;
pub mod manifest;
pub mod source;
#[cfg(test)]
pub(crate) mod tests;
