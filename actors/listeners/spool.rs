//! Disk space for large Fluent chunks that are still arriving.

use axum::http::StatusCode;
use millpond::limits;
use tokio::sync::oneshot;

use super::error::RequestError;
use crate::env::{Env, Lane};
use crate::site::memory::Account;

/// A node's spool space. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Spool {
    pub(super) env: Env,
    pub(super) space: Account,
}

impl Spool {
    pub fn new(env: Env) -> Self {
        Self { env, space: Account::new(limits::SPOOL_BYTES_MAX) }
    }

    /// Runs blocking or slow work on a worker thread.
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
