//! The integration tests of the simulation, linked as one binary.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod coordinator;
mod driver;
mod fuzz;
mod history;
mod lines;
mod logql;
mod regressions;
mod search;
mod spool;
mod wal;
