//! Streams a query result as a response body.
//!
//! A result that fits in one chunk is sent with its length. A larger one is encoded as the client reads it. If the client stops reading for
//! too long, the body fails, so a truncated result never looks complete.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::Frame;
use millpond::limits;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::query::{Reply, Rest};

pub(super) fn body(reply: Reply) -> Body {
    let Some(rest) = reply.rest else { return Body::from(reply.first) };
    let taken = Instant::now();
    let sending = Arc::new(Mutex::new(Sending { first: Some(reply.first), rest: Some(rest), taken }));
    let watch = tokio::spawn(watch(Arc::clone(&sending)));
    Body::new(Pieces { sending, watch })
}

/// The unsent part of a result.
struct Sending {
    first: Option<Bytes>,
    /// `None` once the client has timed out.
    rest: Option<Rest>,
    /// The time at which the client last read a chunk.
    taken: Instant,
}

fn locked(sending: &Mutex<Sending>) -> MutexGuard<'_, Sending> {
    sending.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Frees a result that its client is not reading. The timeout is shorter if other queries are waiting for memory.
async fn watch(sending: Arc<Mutex<Sending>>) {
    loop {
        let slow_at = {
            let mut sending = locked(&sending);
            let Some(rest) = &sending.rest else { return };
            let patience =
                if rest.is_in_demand() { limits::ANSWER_SLOW_AFTER_SHORT } else { limits::ANSWER_SLOW_AFTER };
            if sending.taken.elapsed() >= patience {
                tracing::warn!(?patience, "disconnecting a client that stopped reading its query result");
                (sending.first, sending.rest) = (None, None);
                return;
            }
            sending.taken + patience
        };
        // Wake up early, because other queries may start waiting for memory.
        sleep_until(slow_at.min(Instant::now() + limits::ANSWER_SLOW_AFTER_SHORT)).await;
    }
}

/// A response body that yields the chunks of a result.
struct Pieces {
    sending: Arc<Mutex<Sending>>,
    watch: JoinHandle<()>,
}

impl Drop for Pieces {
    fn drop(&mut self) {
        self.watch.abort();
        locked(&self.sending).rest = None;
    }
}

/// Aborts the connection of a client that stopped reading.
#[derive(Debug, thiserror::Error)]
#[error("the client stopped reading the query result")]
struct TooSlow;

impl hyper::body::Body for Pieces {
    type Data = Bytes;
    type Error = TooSlow;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, TooSlow>>> {
        let mut sending = locked(&self.sending);
        sending.taken = Instant::now();
        let piece = match (sending.first.take(), &mut sending.rest) {
            (Some(first), _) => Some(Ok(first)),
            (None, Some(rest)) => rest.next_piece().map(Ok),
            (None, None) => Some(Err(TooSlow)),
        };
        Poll::Ready(piece.map(|piece| piece.map(Frame::data)))
    }
}
