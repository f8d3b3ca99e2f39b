//! The HTTP server: accepts connections, applies the checks common to all requests, and dispatches to a route table.

pub(crate) mod connection;
mod forwarded;
mod header_limits;
mod hosts;
pub mod listener;
mod origins;
mod paths;
pub mod runtimes;
pub mod service;
pub mod slots;
mod socket;
#[cfg(test)]
mod tests;
mod timeouts;
