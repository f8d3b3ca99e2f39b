//! Sends the samples that a tenant's rules have recorded to its remote-write receivers, each metric's in the order of their times.
//!
//! It reads them back from the tenant's records, so a receiver that is down holds up no evaluation, and needs no memory. A new evaluator
//! starts at a checkpoint, and the receiver rejects or ignores what it has already.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use millpond_core::config::ReceiverSettings;
use millpond_core::limits;
use millpond_core::protocol::parse_labels;
use millpond_core::query::merge::{ResultData, ResultRecord};
use millpond_core::query::plan::{LogQuery, Query};
use millpond_core::rules::records::RecordedMetric;
use millpond_core::rules::remote_write::body;
use millpond_core::rules::rule::{Rule, RuleIdentity, Sample};
use millpond_core::rules::sample_cursor::{SampleCursor, Unsent};
use millpond_core::rules::stored::Checkpoint;
use millpond_core::time::nanos;
use tokio::time::sleep;

use super::gate::{ReceiverGate, SendError};
use super::metric_rules::progress;
use super::term::Term;
use super::{RetryPause, RuleFailure, SUPERVISOR};
use crate::query::{QueryRequest, QueryScope};
use crate::runtime::env::receivers::ReceiverRequest;
use crate::runtime::supervision::{AbortOnDrop, NoMessage, SelfRef, lock_unpoisoned};

const POLL: Duration = Duration::from_secs(1);

/// The rules that record a metric, and the ids of the deleted ones whose samples may be unsent.
#[derive(Default)]
struct Recorders {
    rules: Vec<Arc<Rule>>,
    deleted: Vec<String>,
}

/// What one receiver has of one tenant's metrics, each with the ids of the rules that show its errors.
#[derive(Default)]
struct Queue(Mutex<BTreeMap<RecordedMetric, (Vec<String>, SampleCursor)>>);

/// A queue, and the task that sends it.
type Sender = (Arc<Queue>, AbortOnDrop);

/// By tenant and receiver.
#[derive(Default)]
pub(super) struct SampleSenders(Mutex<BTreeMap<(String, String), Sender>>);

impl SampleSenders {
    /// Starts and stops senders, for these rules and the `deleted` recording rules that still have a state.
    pub(super) fn reconcile<'a>(
        &self,
        (term, myself): (&Arc<Term>, &SelfRef<NoMessage>),
        rules: impl Iterator<Item = &'a Arc<Rule>>,
        deleted: impl Iterator<Item = &'a RuleIdentity>,
    ) {
        let (config, mut wanted) = (term.alerts.context.config(), BTreeMap::<_, BTreeMap<_, Recorders>>::new());
        let rules = rules.filter(|rule| rule.spec.is_recording).map(|rule| (&rule.identity, Some(rule)));
        for (identity, rule) in rules.chain(deleted.map(|identity| (identity, None))) {
            for receiver in config.cluster.alerts.sample_receivers_of(&identity.tenant) {
                let metrics = wanted.entry((identity.tenant.clone(), receiver.name.to_string())).or_default();
                let recorders = metrics.entry(RecordedMetric::of(identity)).or_default();
                recorders.rules.extend(rule.cloned());
                recorders.deleted.extend(rule.is_none().then(|| identity.id.clone()));
            }
        }
        let mut senders = lock_unpoisoned(&self.0);
        for ((_, receiver), (queue, _)) in senders.extract_if(.., |key, _| !wanted.contains_key(key)) {
            lock_unpoisoned(&queue.0).values().for_each(|(ids, _)| set_error(term, ids, &receiver, None));
        }
        for (key, metrics) in wanted {
            let start = |key: &(String, String)| {
                let queue = Arc::default();
                (Arc::clone(&queue), myself.spawn_task(run(Arc::clone(term), key.clone(), queue)))
            };
            senders.entry(key).or_insert_with_key(start).0.set_metrics(term, metrics);
        }
    }

    /// Returns the time through which every receiver has the samples of a metric, or of all metrics.
    pub(super) fn sent_through(&self, metric: Option<&RecordedMetric>) -> Option<i64> {
        let of_queue = |(queue, _): &Sender| {
            let (cursors, settled) = (lock_unpoisoned(&queue.0), |(_, cursor): &(_, SampleCursor)| cursor.settled());
            metric.map_or_else(|| cursors.values().map(settled).min(), |metric| cursors.get(metric).map(settled))
        };
        lock_unpoisoned(&self.0).values().filter_map(of_queue).min()
    }

    /// Waits until the samples of a deleted rule are sent or dropped.
    pub(super) async fn drain(&self, term: &Term, rule: &RuleIdentity) {
        let (metric, deleted_at) = (RecordedMetric::of(rule), term.alerts.now());
        while self.sent_through(Some(&metric)).is_some_and(|sent| sent < deleted_at) {
            sleep(POLL).await;
        }
    }
}

impl Queue {
    fn set_metrics(&self, term: &Term, metrics: BTreeMap<RecordedMetric, Recorders>) {
        let checkpoint = Checkpoint::stored(&term.catalogue(), Checkpoint::OF_REMOTE_WRITE);
        let checkpoint = checkpoint.unwrap_or(Checkpoint { through: 0 });
        let (mut cursors, now) = (lock_unpoisoned(&self.0), term.alerts.now());
        let mut old = std::mem::take(&mut *cursors);
        for (metric, Recorders { rules, deleted }) in metrics {
            let new = || SampleCursor::new(rules.clone(), !deleted.is_empty(), checkpoint, now);
            let mut cursor = old.remove(&metric).map_or_else(new, |(_, cursor)| cursor);
            let ids = rules.iter().map(|rule| rule.identity.id.clone()).chain(deleted).collect();
            cursor.set_rules(rules, now);
            cursors.insert(metric, (ids, cursor));
        }
    }

    /// Returns the metrics that have something to send, with their cursors.
    fn due(&self, term: &Term, receiver: &str) -> Vec<Job> {
        let (mut cursors, now) = (lock_unpoisoned(&self.0), term.alerts.now());
        let jobs = cursors.iter_mut().filter_map(|(metric, (ids, cursor))| {
            if term.alerts.is_from_wrong_clock(cursor.latest_time()) {
                cursor.restart(now);
            }
            if let skipped @ 1.. = cursor.skip_old(now) {
                term.metrics().notified(receiver, "dropped", skipped);
            }
            let unsent = cursor.next(|rule| progress(term, rule).1, now)?;
            Some(Job { metric: metric.clone(), ids: ids.clone(), cursor: cursor.clone(), unsent })
        });
        jobs.collect()
    }
}

/// Sends one evaluation of each metric in turn.
async fn run(term: Arc<Term>, (tenant, name): (String, String), queue: Arc<Queue>) {
    let mut pause = RetryPause::default();
    loop {
        let config = term.alerts.context.config();
        let receiver = config.cluster.alerts.sample_receivers_of(&tenant).find(|it| it.name.as_str() == name);
        let mut jobs = queue.due(&term, &name);
        let Some(receiver) = receiver.filter(|_| !jobs.is_empty()) else {
            sleep(POLL).await;
            continue;
        };
        // A failure ends the round, so a metric that keeps failing must not always come before the same others.
        let first = term.alerts.context.env.random.next_u64() as usize % jobs.len();
        jobs.rotate_left(first);
        let [has_failed, has_advanced] = [false; 2].map(AtomicBool::new);
        let attempt = async |job: Job| {
            if !has_failed.load(Ordering::Relaxed) {
                let is_done = job.run(&term, receiver, &queue).await;
                (if is_done { &has_advanced } else { &has_failed }).store(true, Ordering::Relaxed);
            }
        };
        let attempts = Vec::from_iter(jobs.into_iter().map(&attempt));
        stream::iter(attempts).buffer_unordered(limits::RECEIVER_REQUESTS_MAX).collect::<()>().await;
        if has_advanced.into_inner() {
            pause.reset();
        } else {
            sleep(pause.next()).await;
        }
    }
}

fn set_error(term: &Term, ids: &[String], receiver: &str, failure: Option<&RuleFailure>) {
    for id in ids {
        term.alerts.statuses.with(id, |status| {
            status.receiver_errors.remove(receiver);
            status.receiver_errors.extend(failure.map(|failure| (receiver.to_owned(), failure.to_string())));
        });
    }
}

/// The next samples of one metric.
struct Job {
    metric: RecordedMetric,
    ids: Vec<String>,
    cursor: SampleCursor,
    unsent: Unsent,
}

impl Job {
    /// Returns false if it must be repeated.
    async fn run(self, term: &Term, receiver: &ReceiverSettings, queue: &Queue) -> bool {
        let (time, found) = match self.unsent.clone() {
            Unsent::At(time) => (time, Ok(false)),
            Unsent::Within(times) => {
                let (end, query) = (*times.end(), LogQuery { limit: 1, ..self.metric.query(times) });
                let first = term.read_samples(&self.metric, query, |records| Some(records.first()?.timestamp)).await;
                (first.clone().ok().flatten().unwrap_or(end), first.map(|first| first.is_some()))
            }
        };
        let has_samples = found.as_ref().is_ok_and(|found| *found);
        let outcome = async { self.send(term, receiver, time, found?).await }.await;
        let is_retried = outcome.as_ref().is_err_and(RuleFailure::is_transient);
        let failed = if is_retried { "failed" } else { "dropped" };
        if let Some(counted) = outcome.as_ref().map_or(Some(failed), |counted| *counted) {
            term.metrics().notified(receiver.name.as_str(), counted, 1);
            set_error(term, &self.ids, receiver.name.as_str(), outcome.as_ref().err());
        }
        if let Some((_, cursor)) = lock_unpoisoned(&queue.0).get_mut(&self.metric).filter(|_| !is_retried) {
            cursor.advance(&self.cursor, time, has_samples);
        }
        !is_retried
    }

    /// Sends the samples of `time`, and ends the series that their group had before. Returns the outcome to count, if it said
    /// anything.
    async fn send(
        &self,
        term: &Term,
        receiver: &ReceiverSettings,
        time: i64,
        is_found: bool,
    ) -> Result<Option<&'static str>, RuleFailure> {
        let previous = self.cursor.previous(time, is_found);
        if !is_found && previous.is_none() {
            return Ok(None);
        }
        if !self.cursor.has_rules() && time < term.alerts.now() - nanos(limits::RULE_CATCH_UP_MAX) {
            return Err(RuleFailure::Permanent("the samples are too old".to_owned()));
        }
        let (gate, tenant) = (ReceiverGate::of(term, receiver), &self.metric.tenant);
        let _turn = gate.turn(term, tenant).await?;
        let samples = self.samples(term, time).await?;
        let previous = match previous {
            Some(time) => self.samples(term, time).await?,
            None => Vec::new(),
        };
        let (metric, external) = (self.metric.clone(), term.alerts.external());
        let body = term.alerts.compute(tenant, move || body(&metric, &external, time, &samples, &previous)).await?;
        let Some(body) = body else { return Ok(None) };
        match gate.send(term, ReceiverRequest::post(receiver, None, body)).await {
            Ok(()) => Ok(Some("sent")),
            Err(SendError::Rejected(_)) if self.cursor.may_repeat(time) => Ok(Some("repeated")),
            Err(error) => {
                self.ids.iter().take(1).for_each(|id| error.log(term, id, receiver.name.as_str()));
                let failure =
                    if let SendError::Rejected(_) = error { RuleFailure::Permanent } else { RuleFailure::Transient };
                Err(failure(error.to_string()))
            }
        }
    }

    /// Returns the samples of one evaluation, each series once.
    async fn samples(&self, term: &Term, time: i64) -> Result<Vec<Sample>, RuleFailure> {
        let name = self.metric.name.clone();
        let samples = move |records: Vec<ResultRecord>| {
            let series = BTreeMap::from_iter(records.iter().filter_map(|record| {
                let (labels, value) = record.line.strip_prefix(name.as_str())?.rsplit_once(' ')?;
                let labels = parse_labels(labels).ok()?.into_iter();
                Some((labels.map(|(name, value)| (name.to_owned(), value.into_owned())).collect(), value.parse().ok()?))
            }));
            series.into_iter().map(|(labels, value)| Sample { labels, value }).collect()
        };
        term.read_samples(&self.metric, self.metric.query(time..=time), samples).await
    }
}

impl Term {
    pub(super) async fn read_samples<T: Send + 'static>(
        &self,
        metric: &RecordedMetric,
        query: LogQuery,
        read: impl FnOnce(Vec<ResultRecord>) -> T + Send + 'static,
    ) -> Result<T, RuleFailure> {
        let _slot = self.metric_slots.acquire(&metric.tenant).await;
        let tenant = Some(metric.tenant.as_str().into());
        let scope = QueryScope { principal: SUPERVISOR.into(), tenant, restrictions: Vec::new(), tenant_label: false };
        let read = |result| read(if let ResultData::Records(records) = result { records } else { Vec::new() });
        Ok(self.alerts.queries.evaluate(QueryRequest::complete(Query::Logs(query), scope), read).await?)
    }
}
