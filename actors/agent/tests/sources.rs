//! The sources, on real files and with a clock that the tests advance.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "sources/backlog.rs"]
mod backlog;
#[path = "sources/copies.rs"]
mod copies;
#[path = "sources/follower.rs"]
mod follower;
#[path = "sources/input.rs"]
mod input;
#[path = "sources/model.rs"]
mod model;
#[path = "sources/records.rs"]
mod records;
#[path = "sources/rotation.rs"]
mod rotation;
#[path = "sources/selection.rs"]
mod selection;
