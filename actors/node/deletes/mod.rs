//! Delete requests, and the maintenance jobs that erase deleted and expired records.

pub(crate) mod coordinator;
pub(crate) mod eraser;
pub(crate) mod missed;
pub(crate) mod purger;
pub mod requests;
pub(crate) mod rewrite;
pub mod routes;
pub(crate) mod rules;
