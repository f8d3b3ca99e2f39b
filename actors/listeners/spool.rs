//! Disk space for large Fluent chunks that are still arriving.

use axum::http::StatusCode;
use millpond::limits;
use tokio::sync::oneshot;

use super::error::RequestError;
use crate::env::{Env, Lane};
use crate::site::memory::Account;

/// The disk space for the chunks of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Spool {
    pub(super) env: Env,
    pub(super) space: Account,
}

impl Spool {
    /// A spool in the node's data directory.
    pub fn new(env: Env) -> Self {
        Self { env, space: Account::new(limits::SPOOL_BYTES_MAX) }
    }

    /// Runs work that blocks or takes long.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let (done, outcome) = oneshot::channel();
        self.env.blocking.run(Lane::Work, Box::new(move || drop(done.send(work()))));
        outcome.await.unwrap_or_else(|_| Err(unavailable("the worker thread failed")))
    }
}

pub(super) fn unavailable(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot spool a large Fluent chunk: {why}"))
}
