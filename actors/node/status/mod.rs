//! Reports on a node for operators: status, readiness, metrics, the supervision tree and live updates.

pub mod live;
pub mod remote;
pub mod routes;
pub mod service;
pub mod tree;
