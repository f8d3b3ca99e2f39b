//! Where clients come in: HTTP, and further ports for the protocols that come as streams or datagrams.

mod datagrams;
mod handshake;
mod heartbeat;
pub mod http;
mod inbox;
pub mod port;
pub mod relay;
pub mod spool;
pub mod stream;
