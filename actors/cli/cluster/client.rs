//! Sends a request to one node after another, as its [`Policy`] allows.
//!
//! Unlike `millpond-client`, which spreads its load, a command stays with one node until it fails, so that it sees one view of the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, anyhow, ensure};
use bytes::Bytes;
use hyper::Method;
use millpond_client::http::{Client, HttpResponse};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use super::failure::check_complete;
use super::query::{QUERY_TIMEOUT, RETRY_TIMEOUT};
use super::{Failure, Policy, Refusal, Request};
use crate::commands::REQUEST_TIMEOUT;

/// How long to retry until a node has responded: enough for one that was just started, while a wrong URL still fails soon.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node is asked whether it is alive while a request waits for it. Most end sooner.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

pub(crate) struct ClusterClient {
    http: Client,
    nodes: Vec<String>,
    /// The index of the node that is tried first.
    current: Arc<AtomicUsize>,
    /// Sent with every request.
    pub(crate) headers: Vec<(&'static str, String)>,
    /// How long a request is retried after every node has failed it.
    pub(crate) patience: Duration,
    /// Whether the URLs may be wrong, because nothing has responded yet.
    is_unproven: AtomicBool,
    is_outcome_unknown: AtomicBool,
}

impl ClusterClient {
    /// Returns a client that tries each node once.
    pub(crate) fn new(http: Client, nodes: Vec<String>, current: Arc<AtomicUsize>) -> Result<Self> {
        ensure!(!nodes.is_empty(), "no node URL was given");
        Ok(Self {
            http,
            nodes,
            current,
            headers: Vec::new(),
            patience: Duration::ZERO,
            is_unproven: false.into(),
            is_outcome_unknown: false.into(),
        })
    }

    pub(crate) fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    /// Retries for as long as an election or a restart takes, but only briefly until a node has responded.
    pub(crate) fn with_retries(self) -> Self {
        Self { patience: RETRY_TIMEOUT, is_unproven: true.into(), ..self }
    }

    /// Returns the node that responded last, which is also tried first.
    pub(crate) fn node(&self) -> &str {
        &self.nodes[self.current.load(Relaxed)]
    }

    pub(crate) fn next_node(&self) {
        self.current.store((self.current.load(Relaxed) + 1) % self.nodes.len(), Relaxed);
    }

    pub(super) fn has_several_nodes(&self) -> bool {
        self.nodes.len() > 1
    }

    /// Returns true if a failed attempt of the last request may have changed something.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.is_outcome_unknown.load(Relaxed)
    }

    /// Returns the first successful response. An error response that every node would send is a [`Refusal`].
    pub(crate) async fn send(&self, request: &Request<'_>) -> Result<HttpResponse> {
        let outcome = self.run(request.policy, self.patience, |node| self.send_to(node, request)).await;
        if self.is_outcome_unknown() && request.method == Method::DELETE && request.policy == Policy::Repeatable {
            eprintln!("a response was lost, so it is unknown whether there was anything to remove; check the name");
        }
        if self.is_outcome_unknown() && outcome.is_ok() {
            eprintln!("warning: a node that did not answer may apply this change again later, over newer ones");
        }
        outcome
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, request: &Request<'_>) -> Result<T> {
        let body = self.send(request).await?.body;
        serde_json::from_slice(&body).with_context(|| format!("{}: unexpected response", request.path))
    }

    /// Adds `advice` to the error of the last request, if that may have had its effect nevertheless.
    pub(crate) fn advise<T>(&self, outcome: Result<T>, advice: &str) -> Result<T> {
        outcome.map_err(|error| if self.is_outcome_unknown() { anyhow!("{error}; {advice}") } else { error })
    }

    /// Sends a repeatable request of a command that can be resumed. A final refusal is returned as `Ok`.
    pub(crate) async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse> {
        let request = Request { headers, ..Request::new(method, path, body) };
        let outcome = self.run(request.policy, self.patience, |node| self.exchange(node, &request)).await;
        outcome.map_err(|error| self.backoff().exhausted(&error.to_string()))
    }

    /// Like [`Self::request`], but sends once, for a caller that changes its request after a failure.
    pub(crate) async fn attempt(&self, request: &Request<'_>) -> Result<HttpResponse, Failure> {
        self.exchange(self.node(), request).await.inspect_err(|_| self.next_node())
    }

    pub(crate) const fn backoff(&self) -> Backoff {
        Backoff::new(self.patience)
    }

    /// Calls `attempt` with each node in turn, and starts over until `patience` is used up.
    pub(crate) async fn run<'c, T, F: Future<Output = Result<T, Failure>>>(
        &'c self,
        policy: Policy,
        patience: Duration,
        attempt: impl Fn(&'c str) -> F,
    ) -> Result<T> {
        let began = Instant::now();
        let mut backoff = Backoff::new(patience);
        self.is_outcome_unknown.store(false, Relaxed);
        loop {
            let mut failures = Vec::new();
            let first = self.current.load(Relaxed);
            for (index, node) in self.nodes.iter().enumerate().cycle().skip(first).take(self.nodes.len()) {
                let is_last = failures.len() + 1 == self.nodes.len();
                let outcome = self.guard(policy, (node, is_last), attempt(node)).await;
                if matches!(outcome, Ok(_) | Err(Failure::Refused(_))) {
                    self.is_unproven.store(false, Relaxed);
                }
                let failure = match outcome {
                    Ok(value) => return Ok(value),
                    Err(Failure::Refused(refusal)) if !refusal.is_transient => return Err(refusal.into()),
                    Err(failure) => failure,
                };
                self.current.store((index + 1) % self.nodes.len(), Relaxed);
                if policy != Policy::Read && failure.may_have_had_effect() {
                    self.is_outcome_unknown.store(true, Relaxed);
                    ensure!(policy == Policy::Repeatable, "{}", failure.reason());
                }
                failures.push(failure);
            }
            if self.is_unproven.load(Relaxed) && began.elapsed() >= FIRST_RESPONSE_TIMEOUT || !backoff.pause().await {
                return Err(summarize(&failures));
            }
        }
    }

    /// Runs an attempt. Unless the node is the last one, another can stand in for it.
    async fn guard<T>(
        &self,
        policy: Policy,
        (node, is_last): (&str, bool),
        attempt: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let livez = Request::get("/livez");
        let probe = || timeout(REQUEST_TIMEOUT, self.exchange(node, &livez));
        // A proxy keeps a change for a frozen node, which would later apply it over newer ones. The last node only has to answer.
        let failure = match (policy == Policy::Read, is_last) {
            (true, _) => None,
            (false, true) => self.exchange(node, &livez).await.err().filter(Failure::is_timeout),
            (false, false) => probe().await.unwrap_or_else(|_| Err(Failure::abandoned(node, REQUEST_TIMEOUT))).err(),
        };
        if let Some(failure) = failure {
            return Err(Failure::Unsent(format!("{} (at /livez, so the change was not sent)", failure.reason())));
        }
        // A query may take minutes, so only a second request tells a slow one from a frozen node.
        let silence = async {
            let began = Instant::now();
            sleep(if is_last { QUERY_TIMEOUT } else { PROBE_INTERVAL }).await;
            // A node that stops refuses new connections while it finishes its requests.
            while probe().await.is_ok_and(|answer| answer.is_ok() || began.elapsed() < QUERY_TIMEOUT) {
                sleep(PROBE_INTERVAL).await;
            }
            if is_last {
                Failure::TimedOut(format!("{node}: no response, not even to /livez"))
            } else {
                Failure::abandoned(node, REQUEST_TIMEOUT)
            }
        };
        tokio::select! {
            biased;
            outcome = attempt => outcome,
            failure = silence, if policy == Policy::Read || policy == Policy::Repeatable && !is_last => Err(failure),
        }
    }

    pub(super) async fn send_to(&self, node: &str, request: &Request<'_>) -> Result<HttpResponse, Failure> {
        let mut headers = request.headers.to_vec();
        headers.extend(self.headers.iter().map(|(name, value)| (*name, value.as_str())));
        let url = format!("{node}{}", request.path);
        match self.http.request(request.method.clone(), &url, &headers, request.body.clone()).await {
            Ok(response) if response.status.is_success() => check_complete(node, &response).map(|()| response),
            Ok(response) => Err(Failure::Refused(Refusal::new(node, request, response))),
            Err(error) => Err(Failure::unanswered(node, &error)),
        }
    }

    /// Like [`Self::send_to`], but only a transient failure is an error.
    async fn exchange(&self, node: &str, request: &Request<'_>) -> Result<HttpResponse, Failure> {
        match self.send_to(node, request).await {
            Err(Failure::Refused(refusal)) if !refusal.is_transient => Ok(*refusal.response),
            outcome => outcome,
        }
    }
}

/// Names each node's failure, because a proxy's empty 502 must not hide another node's explanation.
fn summarize(failures: &[Failure]) -> Error {
    let mut reasons: Vec<&str> = failures.iter().map(Failure::reason).collect();
    reasons.dedup();
    let error = reasons.join("; ");
    if failures.iter().any(|failure| matches!(failure, Failure::Refused(_))) {
        return Error::msg(error);
    }
    anyhow!("no node responded (set the node URLs with --node or MILLPOND_URL): {error}")
}

/// The delays between the attempts of one operation.
pub(crate) struct Backoff {
    patience: Duration,
    first_failure: Option<Instant>,
    delay: Duration,
}

impl Backoff {
    pub(crate) const fn new(patience: Duration) -> Self {
        Self { patience, first_failure: None, delay: RETRY_DELAY_MIN }
    }

    /// Waits before the next attempt, or returns false if attempts have been failing for too long.
    async fn pause(&mut self) -> bool {
        if self.first_failure.get_or_insert_with(Instant::now).elapsed() >= self.patience {
            return false;
        }
        sleep(self.delay).await;
        self.delay = RETRY_DELAY_MAX.min(2 * self.delay);
        true
    }

    /// Like [`Self::pause`], but fails with `reason`, for a command that can be resumed.
    pub(crate) async fn wait(&mut self, reason: &str) -> Result<()> {
        self.pause().await.then_some(()).ok_or_else(|| self.exhausted(reason))
    }

    fn exhausted(&self, reason: &str) -> Error {
        let patience = self.patience;
        anyhow!(
            "a request did not succeed within {patience:?}; run the same command again to resume. Last error: {reason}"
        )
    }
}
