//! The HTTP API.
//!
//! [`routes`] defines the route table. The endpoint modules ([`ingest`], [`query`], [`admin`], [`web`]) fill it, and [`server`]
//! serves it without depending on them.

pub mod admin;
pub mod auth;
pub mod common;
pub mod ingest;
pub mod query;
pub mod routes;
pub mod rules;
pub mod server;
pub mod web;
mod websocket;
