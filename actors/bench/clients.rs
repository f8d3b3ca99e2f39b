//! Measures concurrent queries and ingest in three runs: queries only, pushes only, and both together.
//!
//! Each client sends its next query as soon as it has a response. The pushed records are newer than the queried range, so every result can
//! still be checked against the reference count.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use millpond_agent::input::LineGenerator;
use millpond_client::http::{Client, HttpResponse, RetryingPushClient};
use millpond_testbed::local::LocalCluster;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::clock::BenchClock;
use super::ingest::EncodedPush;
use super::queries::{ExpectedResult, check};
use super::settle::wait_until_idle;
use super::{BenchReport, quantile};

/// Number of concurrent query clients.
const CLIENTS: u64 = 64;
/// Number of concurrent pushes.
const WRITERS: usize = 8;
/// The duration of each run: queries only, pushes only, and both together.
const RUN: Duration = Duration::from_secs(15);
/// How long a push is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry delay if a 429 response has no `Retry-After` header.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Target for the p99 query latency during ingest, as a multiple of that without ingest.
const SLOWDOWN_MAX: f64 = 5.0;
/// Target for the ingest rate during queries, as a fraction of that without queries.
const RATE_FRACTION_MIN: f64 = 0.7;
/// Number of wrong results to describe. The rest are only counted.
const WRONG_SHOWN: usize = 5;

/// A query that clients pick at random, with its expected result.
#[derive(Clone, Debug)]
pub(super) struct CheckedQuery {
    pub(super) name: String,
    pub(super) url: String,
    pub(super) expected: ExpectedResult,
}

/// The concurrent query and push load that the benchmark runs against a cluster.
pub(super) struct QueryAndPushLoad<'a> {
    pub(super) client: &'a Client,
    pub(super) cluster: &'a LocalCluster,
    pub(super) requests: Arc<[CheckedQuery]>,
    /// The push bodies that the writers send repeatedly, each time with a new idempotency key.
    pub(super) pushes: Arc<[EncodedPush]>,
}

/// The results of the query clients.
#[derive(Debug, Default)]
struct QueryClientResults {
    /// Latencies of correct responses, including retry delays.
    latencies: Vec<Duration>,
    /// Number of 429 responses.
    busy: u64,
    wrong: Vec<String>,
}

impl QueryAndPushLoad<'_> {
    /// Measures queries only, pushes only, and both together, and adds the results to the report.
    pub(super) async fn measure(&self, report: &mut BenchReport, clock: BenchClock) -> Result<()> {
        clock.phase("running each query once")?;
        for request in &*self.requests {
            let answer = query_with_retries(self.client, request, Instant::now() + RETRY_TIMEOUT, &mut 0).await;
            answer.with_context(|| request.name.clone())?;
        }
        clock.phase(&format!("{CLIENTS} clients, no pushes"))?;
        let alone = self.run_clients(1).await?;
        clock.phase("ingest throughput without queries")?;
        let sent_alone = self.send("alone").await?;
        wait_until_idle(self.cluster).await?;
        clock.phase(&format!("{CLIENTS} clients and pushes together"))?;
        let (beside, sent_beside) = tokio::try_join!(self.run_clients(2), self.send("beside"))?;

        let p99 = alone.report(report, "without ingest", None);
        beside.report(report, "during ingest", Some(p99));
        let rate = |bytes: u64| bytes as f64 / 1e6 / RUN.as_secs_f64();
        report.figure("ingest throughput without queries", rate(sent_alone), "MB/s uncompressed");
        report
            .figure_over(
                "ingest throughput during concurrent queries",
                rate(sent_beside),
                "MB/s uncompressed",
                rate(sent_alone),
            )
            .at_least(RATE_FRACTION_MIN * rate(sent_alone));
        Ok(())
    }

    /// Runs the concurrent query clients for one run. The same seed picks the same queries.
    async fn run_clients(&self, seed: u64) -> Result<QueryClientResults> {
        let (until, mut tasks) = (Instant::now() + RUN, JoinSet::new());
        for at in 0..CLIENTS {
            let (client, requests) = (self.client.clone(), Arc::clone(&self.requests));
            let mut random = LineGenerator::new(seed * CLIENTS + at);
            tasks.spawn(async move {
                let mut answers = QueryClientResults::default();
                while Instant::now() < until {
                    let request = &requests[random.next_u64() as usize % requests.len()];
                    match query_with_retries(&client, request, until, &mut answers.busy).await {
                        Ok(took) => answers.latencies.extend(took),
                        Err(error) => {
                            answers.wrong.push(format!("{}, with concurrent clients: {error:#}", request.name))
                        }
                    }
                }
                answers
            });
        }
        let mut all = QueryClientResults::default();
        while let Some(answers) = tasks.join_next().await {
            let QueryClientResults { latencies, busy, wrong } = answers.context("client task failed")?;
            all.latencies.extend(latencies);
            all.wrong.extend(wrong);
            all.busy += busy;
        }
        all.latencies.sort_unstable();
        Ok(all)
    }

    /// Pushes at full speed. Returns the bytes of lines acknowledged before the run ended.
    async fn send(&self, run: &'static str) -> Result<u64> {
        let (next, acknowledged) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicU64::new(0)));
        let (until, mut tasks) = (Instant::now() + RUN, JoinSet::<Result<()>>::new());
        for writer in 0..WRITERS {
            let mut pusher = RetryingPushClient::new(self.client.clone(), self.cluster.urls(), writer, RETRY_TIMEOUT);
            let (pushes, next, acknowledged) = (Arc::clone(&self.pushes), Arc::clone(&next), Arc::clone(&acknowledged));
            tasks.spawn(async move {
                while Instant::now() < until {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let push = &pushes[at % pushes.len()];
                    pusher.push_with_key(Some(&format!("{run}-{at}")), &push.body).await?;
                    if Instant::now() <= until {
                        acknowledged.fetch_add(push.line_bytes as u64, Ordering::Relaxed);
                    }
                }
                Ok(())
            });
        }
        while let Some(task) = tasks.join_next().await {
            task.context("writer task failed")??;
        }
        Ok(acknowledged.load(Ordering::Relaxed))
    }
}

impl QueryClientResults {
    /// Reports the query latencies and returns the p99. `alone` is the p99 without ingest, which sets the target.
    fn report(&self, report: &mut BenchReport, run: &str, alone: Option<Duration>) -> Duration {
        let (p50, p99) = (quantile(&self.latencies, 0.5), quantile(&self.latencies, 0.99));
        report.figure(&format!("{CLIENTS} query clients {run}: correct responses"), self.latencies.len() as f64, "");
        report.milliseconds(&format!("{CLIENTS} query clients {run}: p50 latency"), p50);
        let figure = report.milliseconds(&format!("{CLIENTS} query clients {run}: p99 latency"), p99);
        if let Some(alone) = alone.map(|alone| alone.as_secs_f64() * 1e3) {
            figure.relative_to(alone).at_most(SLOWDOWN_MAX * alone);
        }
        report.figure(
            &format!("{CLIENTS} query clients {run}: queries rejected by backpressure"),
            self.busy as f64,
            "",
        );
        self.wrong.iter().take(WRONG_SHOWN).for_each(|wrong| report.wrong(wrong.clone()));
        if self.wrong.len() > WRONG_SHOWN {
            report.wrong(format!(
                "and {} more wrong results with {CLIENTS} query clients {run}",
                self.wrong.len() - WRONG_SHOWN
            ));
        }
        p99
    }
}

/// Returns the latency of a correct response, or `None` if the node was still busy when the run ended. Counts 429 responses in `busy`.
async fn query_with_retries(
    client: &Client,
    request: &CheckedQuery,
    until: Instant,
    busy: &mut u64,
) -> Result<Option<Duration>> {
    let began = Instant::now();
    loop {
        let answer = client.get(&request.url).await?;
        let Some(wait) = retry_delay(&answer) else {
            let took = began.elapsed();
            ensure!(answer.status.is_success(), "{}: {}", answer.status, answer.text());
            check(&request.expected, &serde_json::from_slice(&answer.body)?)?;
            return Ok(Some(took));
        };
        *busy += 1;
        if Instant::now() + wait >= until {
            return Ok(None);
        }
        sleep(wait).await;
    }
}

/// Returns the retry delay if the response is a 429.
fn retry_delay(answer: &HttpResponse) -> Option<Duration> {
    let seconds = || answer.headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok();
    (answer.status == StatusCode::TOO_MANY_REQUESTS).then(|| seconds().map_or(DEFAULT_RETRY_DELAY, Duration::from_secs))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::HeaderMap;

    use super::*;

    #[test]
    fn a_busy_node_is_retried_after_the_delay_that_it_requests() {
        let answer = |status, after: Option<&str>| {
            let headers: HeaderMap = after.map(|after| (RETRY_AFTER, after.parse().unwrap())).into_iter().collect();
            retry_delay(&HttpResponse { status, headers, body: Bytes::new() })
        };
        assert_eq!(answer(StatusCode::TOO_MANY_REQUESTS, Some("3")), Some(Duration::from_secs(3)));
        assert_eq!(answer(StatusCode::TOO_MANY_REQUESTS, None), Some(DEFAULT_RETRY_DELAY));
        assert_eq!(answer(StatusCode::OK, None), None);
        assert_eq!(answer(StatusCode::SERVICE_UNAVAILABLE, Some("3")), None, "a 503 is an error, not backpressure");
    }

    #[test]
    fn query_latency_during_ingest_is_checked_against_the_idle_latency() {
        let answers = |milliseconds, wrong| QueryClientResults {
            latencies: vec![Duration::from_millis(milliseconds); 3],
            busy: 2,
            wrong: vec!["not this".to_owned(); wrong],
        };
        let mut report = BenchReport::new("query", "nothing");
        let alone = answers(10, 0).report(&mut report, "without ingest", None);
        answers(49, 0).report(&mut report, "during ingest", Some(alone));
        assert!(report.misses() == 0 && report.is_correct());
        answers(51, 7).report(&mut report, "during ingest", Some(alone));
        assert!(report.misses() == 1 && report.text().contains("and 2 more wrong results with 64 query clients"));
    }
}
