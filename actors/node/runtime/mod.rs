//! What every actor runs on: supervision, metrics, and the clock, disk and threads of the host.

pub mod clock;
pub mod env;
pub mod host;
pub mod metrics;
pub mod supervision;
pub mod tenant_slots;
pub mod timestamp;
