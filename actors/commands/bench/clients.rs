//! Many who ask beside many who send. Clients ask the questions of the query bench one after the other, each as soon as it has
//! its answer: first alone, then beside pushes, which also run alone. What is sent meanwhile is younger than what is asked
//! for, so that every answer is still held to what plain counting finds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use millpond_actors::testbed::local::LocalCluster;
use millpond_client::http::{Answer, Client, Pusher};
use millpond_client::input::Generator;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::clock::Clock;
use super::ingest::Push;
use super::questions::{Expected, check};
use super::rest::quiet;
use super::{Report, quantile};

/// Clients that ask at once.
const CLIENTS: u64 = 64;
/// Pushes at once.
const WRITERS: usize = 8;
/// How long each of the three runs takes.
const RUN: Duration = Duration::from_secs(15);
/// How long a push is tried.
const PATIENCE: Duration = Duration::from_secs(60);
/// What a node that is busy asks to wait where it does not say.
const WAIT: Duration = Duration::from_secs(1);
/// How many times slower queries may be beside pushes.
const SLOWER_AT_MOST: f64 = 5.0;
/// The part of the rate of pushes that must be left beside queries.
const RATE_AT_LEAST: f64 = 0.7;
/// Wrong answers that are shown; the others are counted.
const WRONG_SHOWN: usize = 5;

/// One of the requests that clients draw from.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) name: String,
    pub(super) url: String,
    pub(super) expected: Expected,
}

/// Who asks and who sends.
pub(super) struct Crowd<'a> {
    pub(super) client: &'a Client,
    pub(super) cluster: &'a LocalCluster,
    pub(super) requests: Arc<[Request]>,
    /// Sent again and again, each time as something new.
    pub(super) pushes: Arc<[Push]>,
}

/// What clients got.
#[derive(Debug, Default)]
struct Answers {
    /// Of right answers, waits before a busy node was asked again included.
    latencies: Vec<Duration>,
    /// Times that the node had no room for a query.
    busy: u64,
    wrong: Vec<String>,
}

impl Crowd<'_> {
    /// Runs all three.
    pub(super) async fn measure(&self, report: &mut Report, clock: Clock) -> Result<()> {
        clock.phase("asking each question once")?;
        for request in &*self.requests {
            let answer = ask(self.client, request, Instant::now() + PATIENCE, &mut 0).await;
            answer.with_context(|| request.name.clone())?;
        }
        clock.phase(&format!("{CLIENTS} clients, no pushes"))?;
        let alone = self.ask(1).await?;
        clock.phase("pushes, no clients")?;
        let sent_alone = self.send("alone").await?;
        quiet(self.cluster).await?;
        clock.phase(&format!("{CLIENTS} clients beside pushes"))?;
        let (beside, sent_beside) = tokio::try_join!(self.ask(2), self.send("beside"))?;

        let p99 = alone.report(report, "no pushes", None);
        beside.report(report, "beside pushes", Some(p99));
        let rate = |bytes: u64| bytes as f64 / 1e6 / RUN.as_secs_f64();
        report.figure("pushes, no clients", rate(sent_alone), "MB/s of raw lines");
        report
            .figure_over("pushes beside clients", rate(sent_beside), "MB/s of raw lines", rate(sent_alone))
            .at_least(RATE_AT_LEAST * rate(sent_alone));
        Ok(())
    }

    /// Lets all clients ask; the same seed draws the same questions.
    async fn ask(&self, seed: u64) -> Result<Answers> {
        let (until, mut tasks) = (Instant::now() + RUN, JoinSet::new());
        for at in 0..CLIENTS {
            let (client, requests) = (self.client.clone(), Arc::clone(&self.requests));
            let mut draws = Generator::new(seed * CLIENTS + at);
            tasks.spawn(async move {
                let mut answers = Answers::default();
                while Instant::now() < until {
                    let request = &requests[draws.draw() as usize % requests.len()];
                    match ask(&client, request, until, &mut answers.busy).await {
                        Ok(took) => answers.latencies.extend(took),
                        Err(error) => answers.wrong.push(format!("{}, of many: {error:#}", request.name)),
                    }
                }
                answers
            });
        }
        let mut all = Answers::default();
        while let Some(answers) = tasks.join_next().await {
            let Answers { latencies, busy, wrong } = answers.context("a client")?;
            all.latencies.extend(latencies);
            all.wrong.extend(wrong);
            all.busy += busy;
        }
        all.latencies.sort_unstable();
        Ok(all)
    }

    /// Sends as fast as the node takes it; how many bytes of lines it acknowledged in time.
    async fn send(&self, run: &'static str) -> Result<u64> {
        let (next, acknowledged) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicU64::new(0)));
        let (until, mut tasks) = (Instant::now() + RUN, JoinSet::<Result<()>>::new());
        for writer in 0..WRITERS {
            let mut pusher = Pusher::new(self.client.clone(), self.cluster.urls(), writer, PATIENCE);
            let (pushes, next, acknowledged) = (Arc::clone(&self.pushes), Arc::clone(&next), Arc::clone(&acknowledged));
            tasks.spawn(async move {
                while Instant::now() < until {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let push = &pushes[at % pushes.len()];
                    pusher.push_as(Some(&format!("{run}-{at}")), &push.body).await?;
                    if Instant::now() <= until {
                        acknowledged.fetch_add(push.line_bytes as u64, Ordering::Relaxed);
                    }
                }
                Ok(())
            });
        }
        while let Some(task) = tasks.join_next().await {
            task.context("a writer")??;
        }
        Ok(acknowledged.load(Ordering::Relaxed))
    }
}

impl Answers {
    /// Says how long they took, and gives the 99th of a hundred; judged where that of another run is known.
    fn report(&self, report: &mut Report, run: &str, alone: Option<Duration>) -> Duration {
        let (p50, p99) = (quantile(&self.latencies, 0.5), quantile(&self.latencies, 0.99));
        report.figure(&format!("{CLIENTS} clients, {run}: right answers"), self.latencies.len() as f64, "");
        report.milliseconds(&format!("{CLIENTS} clients, {run}: p50"), p50);
        let figure = report.milliseconds(&format!("{CLIENTS} clients, {run}: p99"), p99);
        if let Some(alone) = alone.map(|alone| alone.as_secs_f64() * 1e3) {
            figure.over(alone).at_most(SLOWER_AT_MOST * alone);
        }
        report.figure(&format!("{CLIENTS} clients, {run}: refused for want of room"), self.busy as f64, "times");
        self.wrong.iter().take(WRONG_SHOWN).for_each(|wrong| report.wrong(wrong.clone()));
        if self.wrong.len() > WRONG_SHOWN {
            report.wrong(format!("and {} more of {CLIENTS} clients, {run}", self.wrong.len() - WRONG_SHOWN));
        }
        p99
    }
}

/// How long a right answer took; `None` where the node had no room until the run was over. Counts how often it had none.
async fn ask(client: &Client, request: &Request, until: Instant, busy: &mut u64) -> Result<Option<Duration>> {
    let began = Instant::now();
    loop {
        let answer = client.get(&request.url).await?;
        let Some(wait) = room_after(&answer) else {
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

/// When a node on which too many queries wait asks to be asked again.
fn room_after(answer: &Answer) -> Option<Duration> {
    let seconds = || answer.headers.get(RETRY_AFTER)?.to_str().ok()?.parse().ok();
    (answer.status == StatusCode::TOO_MANY_REQUESTS).then(|| seconds().map_or(WAIT, Duration::from_secs))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hyper::HeaderMap;

    use super::*;

    #[test]
    fn a_busy_node_is_asked_again_when_it_says() {
        let answer = |status, after: Option<&str>| {
            let headers: HeaderMap = after.map(|after| (RETRY_AFTER, after.parse().unwrap())).into_iter().collect();
            room_after(&Answer { status, headers, body: Bytes::new() })
        };
        assert_eq!(answer(StatusCode::TOO_MANY_REQUESTS, Some("3")), Some(Duration::from_secs(3)));
        assert_eq!(answer(StatusCode::TOO_MANY_REQUESTS, None), Some(WAIT));
        assert_eq!(answer(StatusCode::OK, None), None);
        assert_eq!(
            answer(StatusCode::SERVICE_UNAVAILABLE, Some("3")),
            None,
            "a shard that nobody reads is no want of room"
        );
    }

    #[test]
    fn queries_beside_pushes_are_judged_by_those_without() {
        let answers = |milliseconds, wrong| Answers {
            latencies: vec![Duration::from_millis(milliseconds); 3],
            busy: 2,
            wrong: vec!["not this".to_owned(); wrong],
        };
        let mut report = Report::new("query", "nothing");
        let alone = answers(10, 0).report(&mut report, "no pushes", None);
        answers(49, 0).report(&mut report, "beside pushes", Some(alone));
        assert!(report.misses() == 0 && report.is_right());
        answers(51, 7).report(&mut report, "beside pushes", Some(alone));
        assert!(report.misses() == 1 && report.text().contains("and 2 more of 64 clients"));
    }
}
