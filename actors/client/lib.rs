//! A client for Millpond's HTTP API, and readers for the log files that it sends. It does not depend on the node.

pub mod credentials;
pub mod http;
pub mod input;
