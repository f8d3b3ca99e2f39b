//! Ends every open use of a token when the token is revoked, expires, or can no longer be checked.
//!
//! A request is authenticated once, at its start. [`Credentials`] repeats the check while a body arrives, a query runs, a response is sent
//! or a WebSocket is open.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use millpond_core::access::AccessError;
use millpond_core::limits;
use tokio::time::{Sleep, sleep};

use crate::http::common::body::drain;

type TokenCheck = dyn Fn() -> Result<(), AccessError> + Send + Sync;

/// The token that authenticated a request. Cheap to clone. The default is for a request without a token, and stays valid.
#[derive(Clone, Default)]
pub(crate) struct Credentials(Option<Arc<CredentialsState<TokenCheck>>>);

struct CredentialsState<C: ?Sized> {
    /// The first failed check of the token. It is permanent, even if the token becomes valid again.
    failure: OnceLock<AccessError>,
    check: C,
}

impl Credentials {
    /// Creates credentials that are valid while `check` succeeds.
    pub(crate) fn new(check: impl Fn() -> Result<(), AccessError> + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(CredentialsState { failure: OnceLock::new(), check })))
    }

    /// Returns the error if a check of the token has failed.
    pub(crate) fn failure(&self) -> Option<&AccessError> {
        self.0.as_ref()?.failure.get()
    }

    /// Checks the token now.
    pub(crate) fn check(&self) -> Result<(), AccessError> {
        if let Some(held) = &self.0
            && let Err(error) = (held.check)()
        {
            held.failure.get_or_init(|| error);
        }
        self.failure().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Waits until the token is no longer accepted.
    pub(crate) async fn wait_for_failure(&self) -> AccessError {
        if self.0.is_none() {
            return std::future::pending().await;
        }
        loop {
            sleep(limits::CREDENTIALS_CHECK_EVERY).await;
            if let Err(error) = self.check() {
                return error;
            }
        }
    }

    /// Wraps a request body so that it fails when the token is no longer valid.
    pub(crate) fn limit_request(&self, body: Body) -> Body {
        // The rest of the body is read and discarded, so that a client that is still sending can read the response.
        self.limit(body, drain)
    }

    /// Wraps a response body so that it fails when the token is no longer valid.
    pub(crate) fn limit_response(&self, body: Body) -> Body {
        self.limit(body, drop)
    }

    fn limit(&self, body: Body, discard: fn(Body)) -> Body {
        if self.0.is_none() || body.is_end_stream() {
            return body;
        }
        Body::new(TokenCheckedBody { body, credentials: self.clone(), next_check: None, discard })
    }
}

/// An HTTP body that rechecks the caller's token before each frame, and periodically while it is idle.
struct TokenCheckedBody {
    body: Body,
    credentials: Credentials,
    next_check: Option<Pin<Box<Sleep>>>,
    discard: fn(Body),
}

impl HttpBody for TokenCheckedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = self.get_mut();
        loop {
            if let Err(error) = this.credentials.check() {
                (this.discard)(std::mem::take(&mut this.body));
                return Poll::Ready(Some(Err(axum::Error::new(error))));
            }
            if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) {
                return Poll::Ready(frame);
            }
            ready!(
                this.next_check
                    .get_or_insert_with(|| Box::pin(sleep(limits::CREDENTIALS_CHECK_EVERY)))
                    .as_mut()
                    .poll(cx)
            );
            this.next_check = None;
        }
    }

    fn is_end_stream(&self) -> bool {
        self.credentials.failure().is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::{StreamExt as _, poll, stream};
    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns credentials, a flag that revokes them, and a body that stalls after `frames` frames.
    fn stalling(frames: usize) -> (Credentials, Arc<AtomicBool>, Body) {
        let revoked = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&revoked);
        let credentials =
            Credentials::new(
                move || if seen.load(Ordering::Relaxed) { Err(AccessError::UnknownToken) } else { Ok(()) },
            );
        let frames = stream::repeat(Ok::<_, Infallible>(Bytes::from_static(b"a"))).take(frames);
        let body = credentials.limit_response(Body::from_stream(frames.chain(stream::pending())));
        (credentials, revoked, body)
    }

    #[tokio::test(start_paused = true)]
    async fn no_frame_passes_after_a_revocation_even_if_the_token_is_accepted_again() {
        let (credentials, revoked, mut body) = stalling(3);
        assert!(body.frame().await.unwrap().is_ok() && credentials.failure().is_none());
        for is_revoked in [true, false] {
            revoked.store(is_revoked, Ordering::Relaxed);
            assert!(body.frame().await.unwrap().is_err() && !body.is_end_stream());
        }
        assert_eq!(credentials.failure(), Some(&AccessError::UnknownToken));
    }

    #[tokio::test(start_paused = true)]
    async fn a_revocation_ends_a_body_that_is_idle() {
        let (_, revoked, mut body) = stalling(0);
        let mut reading = tokio::spawn(async move { body.frame().await.unwrap().is_err() });
        sleep(3 * limits::CREDENTIALS_CHECK_EVERY).await;
        assert!(poll!(&mut reading).is_pending());
        revoked.store(true, Ordering::Relaxed);
        assert!(tokio::time::timeout(2 * limits::CREDENTIALS_CHECK_EVERY, reading).await.unwrap().unwrap());
    }
}
