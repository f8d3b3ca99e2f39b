//! Sends the commands' requests to the nodes of a cluster.

pub(crate) mod admin;
pub(crate) mod credentials;
pub(crate) mod idempotent;
pub(crate) mod request;
pub(crate) mod retry;
