//! Client listeners: HTTP, and extra ports for stream and datagram protocols.

pub mod metrics;
pub mod port;
pub mod port_listener;
pub mod service;
pub(crate) mod warnings;
