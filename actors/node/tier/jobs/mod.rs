//! The maintenance jobs that change the tier: they upload, describe and remove its objects.

mod decoy;
pub(crate) mod describer;
pub(crate) mod former;
pub(crate) mod loss;
mod owner;
pub(crate) mod sweep;
pub(crate) mod tierer;
pub mod upload;
pub(crate) mod watcher;
