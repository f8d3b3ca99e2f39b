//! The log agent behind `millpond agent` and `millpond send --follow`.
//!
//! Sources turn files and the journal into batches. Each batch is written to the [`spool`] together with the source positions after it,
//! and is sent only once it is durable. So a restart resends the same bytes under the same idempotency key, and reads on from where the
//! last batch ended. The [`shipper`] runs both halves.

pub mod input;
pub mod metrics;
pub mod shipper;
pub mod sources;
pub mod spool;
pub mod tree;
