//! Helpers for the demo, the benchmarks and the black-box tests: local clusters, protocol encoders, and readers of cluster state.

pub mod encoders;
pub mod kafka;
pub mod local;
pub mod observe;
pub mod ports;
