//! Black-box tests that run the `millpond` binary as real processes.

#![allow(clippy::unwrap_used, clippy::expect_used, unreachable_pub, reason = "a test fails by panicking")]

mod agent;
mod alerts;
mod backup;
mod backup_tier;
mod bad_input;
mod bench;
mod browser_security;
mod client;
mod connection_limits;
mod container;
mod crash_actor;
mod damage;
mod deletes;
mod encryption;
mod harness;
mod import;
mod kill_and_restart;
mod loki_api;
mod operator_errors;
mod partitions;
mod pipelines;
mod procedures;
mod protocols;
mod proxy;
mod queries;
mod rehome;
mod reload;
mod replication;
mod retention;
mod search;
mod search_cli;
mod secure;
mod shard_add;
mod smoke;
mod snapshot_transfer;
mod split_reads;
mod stopped_node;
mod store;
mod stream_limit;
mod terminal;
mod tier;
mod upgrade;
mod wrong_data_dir;
