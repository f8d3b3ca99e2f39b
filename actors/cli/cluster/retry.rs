//! Retries of requests that are safe to repeat, for commands that run for a long time.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_client::http::{Client, ClientError, HttpResponse, PushOutcome};

/// Initial and maximum retry delay.
const DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// The delays between the attempts of one operation.
pub(crate) struct Backoff {
    patience: Duration,
    first_failure: Option<Instant>,
    delay: Duration,
    failures: usize,
}

impl Backoff {
    pub(crate) const fn new(patience: Duration) -> Self {
        Self { patience, first_failure: None, delay: DELAY.0, failures: 0 }
    }

    /// Waits before the next attempt, or fails with `reason` if attempts have been failing for too long.
    pub(crate) async fn wait(&mut self, reason: &str) -> Result<()> {
        let (failing, patience) = (self.first_failure.get_or_insert_with(Instant::now).elapsed(), self.patience);
        ensure!(
            failing < patience,
            "a request did not succeed within {patience:?}; run the same command again to resume. Last error: {reason}"
        );
        tokio::time::sleep(self.delay).await;
        (self.delay, self.failures) = ((self.delay * 2).min(DELAY.1), self.failures + 1);
        Ok(())
    }
}

/// A failed attempt that may succeed if it is repeated.
pub(crate) struct TransientFailure {
    pub(crate) reason: String,
    pub(crate) is_timeout: bool,
}

/// A client for one service, which fails over between its URLs.
#[derive(Clone)]
pub(crate) struct RetryingClient {
    pub(crate) client: Client,
    pub(crate) urls: Vec<String>,
    /// Headers to send with every request.
    pub(crate) headers: Vec<(&'static str, String)>,
    /// How long to retry a request.
    pub(crate) patience: Duration,
}

impl RetryingClient {
    pub(crate) const fn backoff(&self) -> Backoff {
        Backoff::new(self.patience)
    }

    /// Sends a request to each URL in rotation until it succeeds or is rejected. A rejection is returned as `Ok`.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse> {
        let mut backoff = self.backoff();
        loop {
            match self.attempt(&backoff, method.clone(), path, headers, body.clone()).await? {
                Ok(response) => return Ok(response),
                Err(failure) => backoff.wait(&failure.reason).await?,
            }
        }
    }

    /// Sends a request once, to the URL whose turn it is after the failures that `backoff` has seen.
    pub(crate) async fn attempt(
        &self,
        backoff: &Backoff,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Result<HttpResponse, TransientFailure>> {
        let url = self.urls.iter().cycle().nth(backoff.failures).context("no URL was given")?;
        let own = self.headers.iter().map(|(name, value)| (*name, value.as_str()));
        let headers: Vec<(&str, &str)> = own.chain(headers.iter().copied()).collect();
        let answer = self.client.request(method, &format!("{url}{path}"), &headers, body).await;
        let is_timeout = match &answer {
            Ok(response) => response.status == StatusCode::GATEWAY_TIMEOUT,
            Err(error) => matches!(error, ClientError::Timeout { .. }),
        };
        let (received, unanswered) = match &answer {
            Ok(response) => (Some(response.clone()), None),
            Err(error) => (None, Some(crate::commands::describe_no_response(url, error))),
        };
        match PushOutcome::classify(answer) {
            PushOutcome::Stored { .. } => received.map(Ok).context("no response"),
            PushOutcome::Refused { text, .. } => received.map(Ok).context(text),
            PushOutcome::Retry { reason, .. } => {
                let reason = unanswered.unwrap_or_else(|| format!("{url}: {reason}"));
                Ok(Err(TransientFailure { reason, is_timeout }))
            }
        }
    }
}
