//! Helpers for the demo, the benchmarks and the black-box tests: local clusters, protocol encoders, a mock server, and readers of cluster
//! state.

pub mod encoders;
pub mod kafka;
pub mod local;
pub mod mock;
pub mod observe;
pub mod ports;
