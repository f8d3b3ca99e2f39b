//! Receives syslog, GELF, JSON lines and Fluent forward over TCP and UDP.

pub(crate) mod chunks;
pub(crate) mod datagrams;
pub(crate) mod handshake;
pub(crate) mod heartbeat;
pub mod relay;
pub mod spool;
pub mod stream;
pub(crate) mod stream_buffer;
