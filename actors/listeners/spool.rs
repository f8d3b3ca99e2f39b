//! Disk space for large Fluent chunks that are still arriving.

use axum::http::StatusCode;
use millpond::limits;
use tokio::sync::oneshot;

use super::error::RequestError;
use crate::context::memory::MemoryPool;
use crate::env::{Env, ThreadPoolKind};

/// The limited temporary disk space in which a node buffers large Fluent chunks. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChunkSpool {
    pub(super) env: Env,
    pub(super) space: MemoryPool,
}

impl ChunkSpool {
    pub fn new(env: Env) -> Self {
        Self { env, space: MemoryPool::new(limits::SPOOL_BYTES_MAX) }
    }

    /// Runs blocking or slow work on a worker thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let (done, outcome) = oneshot::channel();
        self.env.blocking.run(ThreadPoolKind::Work, Box::new(move || drop(done.send(work()))));
        outcome.await.unwrap_or_else(|_| Err(spool_error("the worker thread failed")))
    }
}

pub(super) fn spool_error(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot spool a large Fluent chunk: {why}"))
}
