//! Carries out the balancer's decisions: sends a request to one node after another, and probes the nodes whose breakers are open.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::StatusCode;
use tokio::time::{Instant, sleep};

use crate::ErrorCode;
use crate::access::Access;
use crate::balancer::{Balancer, NodeHealth, NodeOutcome, RetryHint, TieBreak, retry_delay};
use crate::error::{Error, FailedAttempt, Rejection};
use crate::error_code::ErrorDetails;
use crate::http::{self, ClientError, HttpResponse};
use crate::limits::PROBE_TIMEOUT;
use crate::random;

type RetryObserver = Arc<dyn Fn(&FailedAttempt) + Send + Sync>;

/// Which failures are retried, for how long, and how the others are reported.
#[derive(Clone)]
pub(crate) struct RetryPolicy {
    pub(crate) duration: Duration,
    pub(crate) includes_unauthorized: bool,
    pub(crate) keeps_codes: bool,
    pub(crate) observer: Option<RetryObserver>,
}

impl RetryPolicy {
    pub(crate) fn new(duration: Duration) -> Self {
        Self { duration, includes_unauthorized: false, keeps_codes: false, observer: None }
    }

    pub(crate) fn refusal(&self, status: u16, code: ErrorCode, message: String) -> Error {
        if self.keeps_codes {
            Error::RefusedWithCode { status, code, message }
        } else {
            Error::Refused { status, message }
        }
    }

    pub(crate) fn observe(&self, failed: &FailedAttempt) {
        if let Some(observer) = &self.observer {
            observer(failed);
        }
    }
}

impl fmt::Debug for RetryPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RetryPolicy").field("duration", &self.duration).finish_non_exhaustive()
    }
}

/// Pushes and reads have separate limits, so a 429 for one says nothing about the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    Push,
    Read,
}

/// Why one attempt did not succeed.
pub(crate) enum AttemptError {
    Status(Box<HttpResponse>),
    NoResponse(String),
    TimedOut(Duration),
    /// Every attempt would end like this.
    Final(Error),
}

impl AttemptError {
    /// Passes on a successful response.
    pub(crate) fn check(answer: Result<HttpResponse, ClientError>) -> Result<HttpResponse, Self> {
        match answer {
            Ok(response) if response.status.is_success() => Ok(response),
            Ok(response) => Err(Self::Status(Box::new(response))),
            Err(error @ ClientError::Request { .. }) => Err(Self::Final(Error::Invalid(error.to_string()))),
            Err(ClientError::Timeout { after, .. }) => Err(Self::TimedOut(after)),
            Err(error @ (ClientError::Connection { .. } | ClientError::Body { .. })) => Err(Self::no_response(&error)),
        }
    }

    /// Keeps the innermost cause, because the outer ones only say that a connection failed.
    pub(crate) fn no_response(error: &(dyn std::error::Error + 'static)) -> Self {
        let cause = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
        Self::NoResponse(format!("no response: {cause}"))
    }

    fn outcome(&self) -> NodeOutcome {
        match self {
            Self::Status(response) if response.is_transient() && !is_throttled(response) => NodeOutcome::Failed,
            Self::Status(_) => NodeOutcome::Responded,
            Self::NoResponse(_) => NodeOutcome::Failed,
            Self::TimedOut(_) => NodeOutcome::TimedOut,
            Self::Final(_) => NodeOutcome::Cancelled,
        }
    }

    fn hint(&self) -> RetryHint {
        match self {
            Self::Status(response) if is_throttled(response) => {
                RetryHint::Throttled(response.retry_after().unwrap_or_default())
            }
            Self::Status(response) => response.retry_after().map_or(RetryHint::None, RetryHint::Node),
            Self::NoResponse(_) | Self::TimedOut(_) | Self::Final(_) => RetryHint::None,
        }
    }
}

fn is_throttled(response: &HttpResponse) -> bool {
    response.status == StatusCode::TOO_MANY_REQUESTS
}

/// The result of a request's successful attempt.
pub(crate) struct Served<T> {
    pub(crate) value: T,
    pub(crate) attempts: u32,
    pub(crate) attempt_began: Instant,
}

/// The nodes of a cluster, with their balancer. Clones share both.
#[derive(Clone, Debug)]
pub(crate) struct Dispatcher(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    urls: Vec<String>,
    access: Access,
    balancer: Mutex<Balancer>,
    /// The zero of the balancer's time.
    created: Instant,
}

impl Dispatcher {
    /// Panics if `urls` is empty.
    pub(crate) fn new(urls: Vec<String>, access: Access, first: usize, tie_break: TieBreak) -> Self {
        let balancer = Mutex::new(Balancer::new(urls.len(), first, tie_break));
        Self(Arc::new(Shared { urls, access, balancer, created: Instant::now() }))
    }

    /// Returns a dispatcher for the same nodes that shares nothing with this one, for use on another runtime.
    #[cfg(feature = "tracing")]
    pub(crate) fn detached(&self) -> Self {
        Self::new(self.0.urls.clone(), self.0.access.detached(), random::number() as usize, TieBreak::Rotate)
    }

    pub(crate) fn urls(&self) -> &[String] {
        &self.0.urls
    }

    pub(crate) fn health(&self) -> Vec<NodeHealth> {
        self.balancer().nodes().to_vec()
    }

    /// Calls `attempt` with an HTTP client and a node's URL until it succeeds, fails for good, or `policy` gives up.
    pub(crate) async fn run<T, F: Future<Output = Result<T, AttemptError>>>(
        &self,
        traffic: Traffic,
        policy: &RetryPolicy,
        attempt: impl Fn(http::Client, String) -> F,
    ) -> Result<Served<T>, Error> {
        let began = Instant::now();
        let (mut attempts, mut previous, mut delay) = (0_u32, None, Duration::ZERO);
        loop {
            if traffic == Traffic::Push {
                delay = delay.max(self.balancer().throttled_for(self.now()));
            }
            delay = delay.min(policy.duration.saturating_sub(began.elapsed()));
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let transport = self.0.access.transport();
            self.start_probes(&transport);
            let mut in_flight = InFlight::start(self, previous);
            let (url, attempt_began) = (&self.0.urls[in_flight.node], Instant::now());
            (attempts, previous) = (attempts.saturating_add(1), Some(in_flight.node));
            let result = attempt(transport.clone(), url.clone()).await;
            in_flight.outcome = result.as_ref().map_or_else(AttemptError::outcome, |_| NodeOutcome::Responded);
            drop(in_flight);
            let error = match result {
                Ok(value) => return Ok(Served { value, attempts, attempt_began }),
                Err(error) => error,
            };
            let hint = error.hint();
            delay = retry_delay(attempts, began.elapsed(), hint, random::number());
            if traffic == Traffic::Push && matches!(hint, RetryHint::Throttled(_)) {
                self.balancer().throttle(self.now(), delay);
            }
            let last = self.retryable(error, traffic, url, policy, &transport)?;
            if began.elapsed() >= policy.duration {
                return Err(Error::Unavailable { after: began.elapsed(), last });
            }
            policy.observe(&last);
        }
    }

    /// Describes an attempt that is worth repeating, or returns the request's error.
    fn retryable(
        &self,
        error: AttemptError,
        traffic: Traffic,
        url: &str,
        policy: &RetryPolicy,
        used: &http::Client,
    ) -> Result<FailedAttempt, Error> {
        let (status, reason) = match error {
            AttemptError::Status(response) => {
                let (status, message) = (response.status, response.text());
                if traffic == Traffic::Push && status == StatusCode::BAD_REQUEST {
                    return Err(Error::Rejected(Rejection::new(ErrorDetails::read(&response), message)));
                }
                let may_get_access = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
                    && (self.0.access.has_new_token(used) || policy.includes_unauthorized);
                if !response.is_transient() && !may_get_access {
                    return Err(policy.refusal(status.as_u16(), ErrorDetails::read(&response).code, message));
                }
                (Some(status.as_u16()), format!("{status}: {message}"))
            }
            AttemptError::NoResponse(reason) => (None, reason),
            AttemptError::TimedOut(after) => (None, format!("no response within {after:?}")),
            AttemptError::Final(error) => return Err(error),
        };
        Ok(FailedAttempt { node: url.to_owned(), status, reason })
    }

    /// Probes in the background, so that no request waits for a frozen node.
    fn start_probes(&self, transport: &http::Client) {
        let due: Vec<usize> = std::iter::from_fn(|| self.balancer().start_probe(self.now())).collect();
        for node in due {
            let probe = Probe { dispatcher: self.clone(), node, is_ready: false };
            tokio::spawn(probe.run(transport.clone().with_deadline(PROBE_TIMEOUT)));
        }
    }

    fn now(&self) -> Duration {
        self.0.created.elapsed()
    }

    fn balancer(&self) -> MutexGuard<'_, Balancer> {
        self.0.balancer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An attempt in progress. It reports on drop, so that a cancelled request does not count against its node forever.
struct InFlight<'a> {
    dispatcher: &'a Dispatcher,
    node: usize,
    outcome: NodeOutcome,
}

impl<'a> InFlight<'a> {
    fn start(dispatcher: &'a Dispatcher, previous: Option<usize>) -> Self {
        Self { dispatcher, node: dispatcher.balancer().start(previous), outcome: NodeOutcome::Cancelled }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.dispatcher.balancer().finish(self.node, self.outcome, self.dispatcher.now(), random::number());
    }
}

/// A request for `/ready`. It reports on drop, in case its runtime ends first.
struct Probe {
    dispatcher: Dispatcher,
    node: usize,
    is_ready: bool,
}

impl Probe {
    async fn run(mut self, transport: http::Client) {
        let answer = transport.get(&format!("{}/ready", self.dispatcher.urls()[self.node])).await;
        // A proxy that does not pass on this route must not keep the breaker open.
        self.is_ready = answer.is_ok_and(|response| !response.is_transient());
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.dispatcher.balancer().finish_probe(self.node, self.is_ready, self.dispatcher.now(), random::number());
    }
}
