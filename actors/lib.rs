//! The actors of a running node. They perform the I/O for the decision logic in `millpond_core`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests await their own tasks"))]

pub mod alerts;
pub mod audit;
pub mod backup;
pub mod boot;
pub mod clock;
pub mod context;
pub mod env;
pub mod host;
pub mod inbound;
pub mod ingest;
pub mod issuers;
pub mod kafka;
pub mod links;
pub mod listeners;
pub mod live;
pub mod messages;
pub mod metadata;
pub mod metrics;
pub mod node;
pub mod ownership;
pub mod preflight;
pub mod query;
pub mod recovery;
pub mod reload;
pub mod secrets;
pub mod services;
pub mod shards;
pub mod state;
pub mod state_machine;
pub mod storage;
pub mod supervision;
pub mod testbed;
pub mod tier;
pub mod timestamp;
pub mod tls;
pub mod transport;
pub mod tree;
pub mod wal_writer;
