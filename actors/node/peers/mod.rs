//! Communication between nodes: connections, the links over them, and calls.

pub mod call;
pub mod inbound;
pub mod links;
pub mod service;
pub mod transport;
