//! Watches this node's disk for stalls and lack of space, and announces the node's health.

pub mod ballast;
pub mod disk_watch;
pub(crate) mod drop_pause;
pub mod metrics;
pub mod service;
pub mod timed_disk;
