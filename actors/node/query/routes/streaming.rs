//! Streams a query result as a response body.
//!
//! A result that fits in one chunk is sent with its length. A larger one is encoded as the client reads it. If the client stops reading for
//! too long, the body fails, so a truncated result never looks complete.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::Frame;
use millpond_core::limits;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::query::{QueryReply, UnencodedQueryReply};
use crate::runtime::supervision::{lock_unpoisoned, spawn_for_request};

pub(super) fn body(reply: QueryReply) -> Body {
    let Some(rest) = reply.rest else { return Body::from(reply.first) };
    let last_read = Instant::now();
    let sending = Arc::new(Mutex::new(UnsentQueryResult { first: Some(reply.first), rest: Some(rest), last_read }));
    let watch = spawn_for_request(watch(Arc::clone(&sending)));
    Body::new(QueryResultBody { sending, watch })
}

/// The unsent part of a result.
struct UnsentQueryResult {
    first: Option<Bytes>,
    /// The rest of the query result, or `None` once the client has timed out.
    rest: Option<UnencodedQueryReply>,
    /// The time at which the client last read a chunk.
    last_read: Instant,
}

/// Frees a result that its client is not reading. The timeout is shorter if other queries are waiting for memory.
async fn watch(sending: Arc<Mutex<UnsentQueryResult>>) {
    loop {
        let slow_at = {
            let mut sending = lock_unpoisoned(&sending);
            let Some(rest) = &sending.rest else { return };
            let patience = if rest.has_memory_pressure() {
                limits::RESPONSE_STALL_TIMEOUT_LOW_MEMORY
            } else {
                limits::RESPONSE_STALL_TIMEOUT
            };
            if sending.last_read.elapsed() >= patience {
                tracing::warn!(?patience, "disconnecting a client that stopped reading its query result");
                (sending.first, sending.rest) = (None, None);
                return;
            }
            sending.last_read + patience
        };
        // Recheck before the deadline, because a shorter timeout applies once other queries start waiting for memory.
        sleep_until(slow_at.min(Instant::now() + limits::RESPONSE_STALL_TIMEOUT_LOW_MEMORY)).await;
    }
}

/// A response body that yields the chunks of a result.
struct QueryResultBody {
    sending: Arc<Mutex<UnsentQueryResult>>,
    watch: JoinHandle<()>,
}

impl Drop for QueryResultBody {
    fn drop(&mut self) {
        self.watch.abort();
        lock_unpoisoned(&self.sending).rest = None;
    }
}

/// Aborts the connection of a client that stopped reading.
#[derive(Debug, thiserror::Error)]
#[error("the client stopped reading the query result")]
struct SlowClientError;

impl hyper::body::Body for QueryResultBody {
    type Data = Bytes;
    type Error = SlowClientError;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, SlowClientError>>> {
        let mut sending = lock_unpoisoned(&self.sending);
        sending.last_read = Instant::now();
        let piece = match (sending.first.take(), &mut sending.rest) {
            (Some(first), _) => Some(Ok(first)),
            (None, Some(rest)) => rest.next_chunk().map(Ok),
            (None, None) => Some(Err(SlowClientError)),
        };
        Poll::Ready(piece.map(|piece| piece.map(Frame::data)))
    }
}
