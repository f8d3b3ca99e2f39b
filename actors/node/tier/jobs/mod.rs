//! The maintenance jobs that change the tier: they upload, describe and remove its objects.

pub(crate) mod describer;
pub(crate) mod former;
pub(crate) mod loss;
pub(crate) mod sweep;
pub(crate) mod tierer;
pub mod upload;
