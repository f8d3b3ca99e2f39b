//! The commands that change a cluster's nodes, shards, version and configuration.

pub(crate) mod config;
pub(crate) mod crash;
pub(crate) mod node;
pub(crate) mod probes;
pub(crate) mod rebalance;
pub(crate) mod replication;
pub(crate) mod shard;
pub(crate) mod shrink;
pub(crate) mod split_brain;
pub(crate) mod upgrade;
