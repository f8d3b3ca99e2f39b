//! Sends the commands' requests to the nodes of a cluster. [`ClusterClient`] alone decides when a request goes to another node.

pub(crate) mod admin;
pub(crate) mod catalogue;
mod client;
pub(crate) mod credentials;
mod failure;
pub(crate) mod query;
mod request;

pub(crate) use client::{Backoff, ClusterClient};
pub(crate) use failure::{Failure, Refusal, describe_query_error};
pub(crate) use request::{Policy, Request};
