//! Tests of the client against mock nodes. `tests/client.rs` in the repository's root runs it against a real cluster.

#![allow(clippy::unwrap_used, unreachable_pub, reason = "a test fails by panicking")]

// The balancer is private and depends on nothing else, so it is compiled into this binary.
#[path = "../balancer.rs"]
mod balancer;
mod balancing;
mod error_codes;
mod layer;
mod mock;
mod push;
mod reads;
