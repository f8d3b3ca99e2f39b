//! The commands that report on a cluster without changing it.

pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod status;
pub(crate) mod tree;
