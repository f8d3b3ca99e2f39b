//! The HTTP API.
//!
//! [`routes`] defines the route table. The endpoint modules ([`ingest`], [`query`], [`admin`], [`web`]) fill it, and [`server`]
//! serves it without depending on them.

pub mod auth;
pub mod common;
pub mod error;
pub mod route_table;
pub mod server;
pub mod web;
pub(crate) mod websocket;
