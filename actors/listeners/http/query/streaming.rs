//! An answer as the body of a response: what fits one piece is sent whole, with its length; the rest is written as the client
//! takes it. A client that takes nothing for too long loses its answer, and never gets one that only looks whole.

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

/// The body of an answer.
pub(super) fn body(reply: Reply) -> Body {
    let Some(rest) = reply.rest else { return Body::from(reply.first) };
    let taken = Instant::now();
    let sending = Arc::new(Mutex::new(Sending { first: Some(reply.first), rest: Some(rest), taken }));
    let watch = tokio::spawn(watch(Arc::clone(&sending)));
    Body::new(Pieces { sending, watch })
}

/// An answer that is being sent.
struct Sending {
    first: Option<Bytes>,
    /// None once the reader was too slow.
    rest: Option<Rest>,
    /// When the reader last took a piece.
    taken: Instant,
}

fn locked(sending: &Mutex<Sending>) -> MutexGuard<'_, Sending> {
    sending.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lets go of an answer whose reader takes nothing of it, sooner where others wait for its memory.
async fn watch(sending: Arc<Mutex<Sending>>) {
    loop {
        let slow_at = {
            let mut sending = locked(&sending);
            let Some(rest) = &sending.rest else { return };
            let patience =
                if rest.is_in_demand() { limits::ANSWER_SLOW_AFTER_SHORT } else { limits::ANSWER_SLOW_AFTER };
            if sending.taken.elapsed() >= patience {
                tracing::warn!(?patience, "the reader of an answer took nothing of it for too long and is cut off");
                (sending.first, sending.rest) = (None, None);
                return;
            }
            sending.taken + patience
        };
        // Others may come to wait meanwhile.
        sleep_until(slow_at.min(Instant::now() + limits::ANSWER_SLOW_AFTER_SHORT)).await;
    }
}

/// The pieces of an answer.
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

/// The reader was too slow: the connection ends without the end of the answer.
#[derive(Debug, thiserror::Error)]
#[error("the reader took nothing of the answer for too long")]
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
