//! Keeps a query registered while its response is streamed, and ends the body with an error if an operator cancels it.
//!
//! The status has been sent by then. The error aborts the connection, so the response never looks complete.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::Frame;
use millpond_api::queries::QueryState;

use crate::query::running::{CancelledByOperator, QueryOutcome, QueryRegistration};
use crate::runtime::supervision::{AbortOnDrop, lock_unpoisoned, spawn_for_request};

pub(super) fn body(body: Body, registration: QueryRegistration) -> Body {
    let progress = registration.progress().clone();
    let sending = Arc::new(Mutex::new(Sending { unsent: Some((body, registration)), waker: None }));
    // The reference is weak, so that dropping the body frees its memory at once, before the aborted task is dropped.
    let shared = Arc::downgrade(&sending);
    // A body is not polled while its client does not read, so a task of its own must free it.
    let watch = spawn_for_request(async move {
        progress.cancelled().await;
        let Some(shared) = shared.upgrade() else { return };
        let Sending { unsent, waker } = std::mem::take(&mut *lock_unpoisoned(&shared));
        drop(unsent);
        if let Some(waker) = waker {
            waker.wake();
        }
    });
    Body::new(CancellableBody { sending, _watch: AbortOnDrop(watch) })
}

#[derive(Default)]
struct Sending {
    /// `None` once the query is cancelled.
    unsent: Option<(Body, QueryRegistration)>,
    waker: Option<Waker>,
}

struct CancellableBody {
    sending: Arc<Mutex<Sending>>,
    _watch: AbortOnDrop,
}

impl HttpBody for CancellableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let cancelled = || Poll::Ready(Some(Err(axum::Error::new(CancelledByOperator))));
        let mut sending = lock_unpoisoned(&self.sending);
        sending.waker = Some(cx.waker().clone());
        let Some((body, registration)) = &mut sending.unsent else { return cancelled() };
        let (frame, progress) = (ready!(Pin::new(body).poll_frame(cx)), registration.progress());
        let outcome = match &frame {
            Some(Ok(_)) => {
                progress.set_state(QueryState::Sending);
                return Poll::Ready(frame);
            }
            Some(Err(_)) => QueryOutcome::Failed,
            None => QueryOutcome::Succeeded,
        };
        if progress.end(outcome) == QueryOutcome::Cancelled { cancelled() } else { Poll::Ready(frame) }
    }
}
