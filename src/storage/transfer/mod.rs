//! Snapshot transfer: fetches a group's newest snapshot file and its segments from another node.
//!
//! [`wire`] defines the messages. [`SnapshotLeases`] keeps a source's files from being deleted during a transfer. [`TransferRateLimiter`] limits a node's transfer
//! rate. [`SnapshotTransfer`] is the receiver's state machine. [`repair`] selects what to fetch when a single file is damaged.
//!
//! Files are identified by length and hash, so a transfer can resume after a restart, switch to another source, and reuse local files. This
//! module does not know who needs a transfer, what the files contain, or how bytes are sent.

mod error;
mod fetch;
mod lease;
mod plan;
mod rate_limiter;
pub mod repair;
#[cfg(test)]
mod tests;
pub mod wire;

pub use error::TransferError;
pub use fetch::{Effect, Event, FetchFailure, FetchProgress, SnapshotTransfer};
pub use lease::{LeasePurpose, SnapshotLeases};
pub use rate_limiter::{TransferBandwidth, TransferDirection, TransferRateLimiter};
