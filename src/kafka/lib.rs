//! Kafka's protocol, on top of shards. Partition N of every topic is shard N, and a message's offset is its record's plus a base. Topics share the
//! shards, so their offsets have gaps, as in a compacted topic.
//!
//! | module | job |
//! |---|---|
//! | [`wire`], [`error`], [`api`] | the encoding, error codes, and each request with its response |
//! | [`topic`], [`page`] | which records a topic or feed has, and how they are sent to a consumer |
//! | [`offset_base`] | that base, which a restore raises |
//! | [`login`] | SASL PLAIN, and the tenant of a connection |
//! | [`groups`] | the coordinator of consumer groups and their committed offsets |
//!
//! Record batches are in `millpond_decode::protocol::kafka`.

pub mod api;
pub mod error;
mod feed;
pub mod groups;
pub mod login;
pub mod offset_base;
pub mod page;
pub mod topic;
pub mod wire;
