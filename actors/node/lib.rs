//! The actors of a running node. They perform the I/O for the decision logic in `millpond_core`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests await their own tasks"))]

pub mod alerts;
pub mod backup;
pub mod boot;
pub mod context;
pub mod deletes;
pub mod disk_health;
pub mod http;
pub mod ingest;
pub mod kafka;
pub mod listeners;
pub mod maintenance;
pub mod metadata;
pub mod peers;
pub mod query;
pub mod recovery;
pub mod runtime;
pub mod security;
pub mod service;
pub mod shards;
pub mod status;
pub mod store_ownership;
pub mod tier;
