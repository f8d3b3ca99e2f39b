//! What talks to nodes from outside: an HTTP client, clusters on this machine, and what to send them.

pub mod credentials;
pub mod dialect;
pub mod http;
pub mod input;
pub mod local;
pub mod observe;
pub mod ports;
