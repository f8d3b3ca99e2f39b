//! Client listeners: HTTP, and extra ports for stream and datagram protocols.

mod chunks;
mod datagrams;
pub mod error;
mod handshake;
mod heartbeat;
pub mod http;
pub mod ingest_handler;
pub mod kafka;
pub mod metrics;
pub mod port;
pub mod port_listener;
pub mod relay;
pub mod spool;
pub mod stream;
mod stream_buffer;
mod warnings;
