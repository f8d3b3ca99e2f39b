//! The clients that change a tenant's ingest pipeline and write through it, and the check of what is stored.
//!
//! A request may be stored part by part, over several attempts. Each record must therefore be as one of the versions that were in force
//! during those attempts leaves it. A version is in force on a node from when it is first sent, until a later one is
//! acknowledged that the node has confirmed or was down for.

mod check;
mod versions;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use millpond_api::pipelines::{PIPELINE_PATH, PipelineChange};
use millpond_core::id::{ClusterVersion, NodeId};
use millpond_core::protocol::LENIENT_HEADER;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::case::{PipelineKnobs, SimulationCase};
use crate::client::{REQUEST_TIMEOUT, call};
use crate::generator::SimRng;
use crate::membership;
use crate::node::SimNode;
use crate::observe::SimulationObserver;
use crate::workload::ClientWorkload;
pub(crate) use check::PipedRecord;
use check::SentRequest;
use versions::Version;

pub(crate) const TENANT: &str = "piped";
const TENANT_HEADER: (&str, &str) = ("x-scope-orgid", TENANT);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const STREAMS: u64 = 6;
const RECORDS_MAX: u64 = 12;
/// A request has the size of three parts, up to this many bytes.
const REQUEST_BYTES_MAX: usize = 6 << 10;
/// An impatient attempt is abandoned after at most this long, while its parts are still being stored.
const IMPATIENCE_MS: u64 = 40;
/// An acknowledged request is sent again after up to this many later ones.
const RESEND_DISTANCE_MAX: u64 = 4;

struct Progress {
    /// Every version that was sent, oldest first. The first is the absence of a pipeline.
    versions: Vec<Version>,
    /// The newest version that each node has confirmed, or was down for.
    confirmed: BTreeMap<NodeId, usize>,
    requests: Vec<SentRequest>,
}

/// A push request, reused unchanged for retries.
struct Push {
    key: String,
    is_lenient: bool,
    body: Bytes,
    /// The cluster version and the number of writable shards when it was first sent.
    cluster: (ClusterVersion, u32),
}

pub(crate) struct Pipelining {
    knobs: PipelineKnobs,
    request_bytes: usize,
    nodes: Vec<Arc<SimNode>>,
    workload: Arc<ClientWorkload>,
    observed: Arc<SimulationObserver>,
    progress: Mutex<Progress>,
}

impl Pipelining {
    /// Starts the clients, which end with the other ones. Returns `None` if the case has no pipelines.
    pub(crate) fn start(
        case: &SimulationCase,
        nodes: &[Arc<SimNode>],
        workload: &Arc<ClientWorkload>,
        observed: &Arc<SimulationObserver>,
    ) -> Option<Arc<Self>> {
        let progress =
            Progress { versions: vec![Version::default()], confirmed: BTreeMap::new(), requests: Vec::new() };
        let this = Arc::new(Self {
            knobs: case.knobs.pipelines?,
            request_bytes: REQUEST_BYTES_MAX.min(3 * case.knobs.part_bytes),
            nodes: nodes.to_vec(),
            workload: Arc::clone(workload),
            observed: Arc::clone(observed),
            progress: Mutex::new(progress),
        });
        let (author, writer) = ("pipeline author", "pipeline writer");
        workload.client(author.to_owned(), Arc::clone(&this).run_author(SimRng::new(case.seed, author)));
        workload.client(writer.to_owned(), Arc::clone(&this).run_writer(SimRng::new(case.seed, writer)));
        Some(this)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cluster version and the number of writable shards.
    fn cluster(&self) -> (ClusterVersion, u32) {
        let cluster = membership::latest(&self.nodes);
        (cluster.version(), cluster.writable_shards())
    }

    fn is_upgraded(&self) -> bool {
        self.cluster().0 >= ClusterVersion::PIPELINES
    }

    async fn run_author(self: Arc<Self>, mut rng: SimRng) {
        while !self.workload.is_ending() {
            let (number, version) = {
                let versions = &mut self.progress().versions;
                let version = Version::generate(&mut rng, versions.len(), &versions[versions.len() - 1]);
                versions.push(version.clone());
                (versions.len() - 1, version)
            };
            self.observed.trace.line(format_args!("pipeline {number} is {:?}", version.source));
            while !self.workload.is_ending() && !self.change(&mut rng, number, &version).await {
                sleep(RETRY_DELAY).await;
            }
            sleep(Duration::from_millis(rng.between(1, 2 * self.knobs.change_pause_ms))).await;
        }
    }

    /// Makes one attempt to store a version. Returns true if it is stored.
    async fn change(&self, rng: &mut SimRng, number: usize, version: &Version) -> bool {
        let node: &Arc<SimNode> = rng.pick(&self.nodes);
        if node.up().is_none() {
            return false;
        }
        let (method, was_upgraded) =
            (if version.source.is_some() { Method::PUT } else { Method::DELETE }, self.is_upgraded());
        let body = version.source.clone().unwrap_or_default().into();
        let response = call(node, method, PIPELINE_PATH, &[TENANT_HEADER], body).await;
        let (status, body) = response.map(|response| (response.status, response.body)).unzip();
        let text = String::from_utf8_lossy(body.as_deref().unwrap_or_default());
        self.observed.trace.line(format_args!("pipeline {number} gets {status:?} from node {}: {text}", node.id));
        match status {
            Some(StatusCode::OK) => self.note_change(number, &text),
            Some(StatusCode::CONFLICT) if !was_upgraded => self.observed.saw("pipeline refused before the upgrade"),
            Some(status @ (StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::CONFLICT)) => {
                self.observed.violation(format_args!("refused: a valid pipeline was rejected with {status}: {text}"));
            }
            Some(_) | None => {
                // A command that creates the pipeline may be delayed until after the next deletion, and then succeeds.
                let versions = &mut self.progress().versions;
                versions[number].may_return |= versions[number - 1].source.is_none();
            }
        }
        status == Some(StatusCode::OK)
    }

    fn note_change(&self, number: usize, response: &str) {
        if !self.is_upgraded() {
            self.observed.violation("level: a pipeline was accepted before the upgrade was finished");
        }
        let Ok(change) = serde_json::from_str::<PipelineChange>(response) else {
            return self.observed.violation(format_args!("piped: {response:?} does not describe a change"));
        };
        if !change.unconfirmed_nodes.is_empty() {
            self.observed.saw("pipeline change unconfirmed");
        }
        // A node that is down must learn of the change before it accepts a write.
        let is_bound = |node: &&Arc<SimNode>| !change.unconfirmed_nodes.contains(&node.id.0) || node.up().is_none();
        self.progress().confirmed.extend(self.nodes.iter().filter(is_bound).map(|node| (node.id, number)));
    }

    async fn run_writer(self: Arc<Self>, mut rng: SimRng) {
        let mut acknowledged = VecDeque::new();
        for number in (0..).take_while(|_| !self.workload.is_ending()) {
            let push = self.generate_push(&mut rng, number);
            let first = self.progress().versions.len() - 1;
            let versions = self.store(&mut rng, &push).await;
            if *versions.end() > first && self.is_upgraded() {
                self.observed.saw("retry crossed a pipeline change");
            }
            self.progress().requests.push(SentRequest { body: push.body.clone(), versions });
            acknowledged.push_back(push);
            self.pause(&mut rng).await;
            while acknowledged.len() as u64 > rng.between(0, RESEND_DISTANCE_MAX) + 1
                && !self.workload.is_ending()
                && let Some(push) = acknowledged.pop_front()
            {
                self.resend(rng.pick::<Arc<SimNode>>(&self.nodes), &push).await;
            }
        }
    }

    async fn pause(&self, rng: &mut SimRng) {
        let pause = Duration::from_millis(rng.between(1, 2 * self.knobs.write_pause_ms));
        sleep(if self.workload.is_ending() { RETRY_DELAY } else { pause }).await;
    }

    /// Retries a request until it is acknowledged, and returns the versions that were in force during its attempts.
    async fn store(&self, rng: &mut SimRng, push: &Push) -> RangeInclusive<usize> {
        let mut oldest = usize::MAX;
        loop {
            let node: &Arc<SimNode> = rng.pick(&self.nodes);
            if node.up().is_none() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            oldest = oldest.min(self.progress().confirmed.get(&node.id).copied().unwrap_or(0));
            let is_impatient = rng.one_in(3) && !self.workload.is_ending();
            let patience = is_impatient.then(|| Duration::from_millis(rng.log_uniform(1, IMPATIENCE_MS)));
            if self.attempt(node, push, patience).await {
                return oldest..=self.progress().versions.len() - 1;
            }
            self.pause(rng).await;
        }
    }

    /// Sends an acknowledged request again, as if its response was lost. That must store nothing, whatever the pipeline is now.
    async fn resend(&self, node: &SimNode, push: &Push) {
        let (version, shards) = self.cluster();
        if !self.attempt(node, push, None).await || version < ClusterVersion::PIPELINES {
            return;
        }
        if push.cluster.0 < version && push.cluster.1 > 0 {
            self.observed.saw("piped request crossed the upgrade");
        }
        if (1..shards).contains(&push.cluster.1) {
            self.observed.saw("piped request crossed added shards");
        }
    }

    /// Returns true if the request is acknowledged.
    async fn attempt(&self, node: &SimNode, push: &Push, patience: Option<Duration>) -> bool {
        let mut headers = vec![TENANT_HEADER, ("content-type", "application/json"), ("idempotency-key", &push.key)];
        // Each stream of a lenient request has its own key and parts.
        headers.extend(push.is_lenient.then_some((LENIENT_HEADER, "true")));
        let pushing = call(node, Method::POST, "/loki/api/v1/push", &headers, push.body.clone());
        let response = timeout(patience.unwrap_or(REQUEST_TIMEOUT), pushing).await.ok().flatten();
        let status = response.as_ref().map(|response| response.status);
        self.observed.trace.line(format_args!("{} gets {status:?} from node {}", push.key, node.id));
        let is_final = |status| [StatusCode::BAD_REQUEST, StatusCode::UNPROCESSABLE_ENTITY].contains(&status);
        if let Some(response) = response.filter(|response| is_final(response.status)) {
            let why = String::from_utf8_lossy(&response.body);
            self.observed.violation(format_args!("refused: {} was rejected: {why}", push.key));
        }
        status.is_some_and(|status| status.is_success() || is_final(status))
    }

    fn generate_push(&self, rng: &mut SimRng, number: u64) -> Push {
        let (count, now) = (rng.between(2, RECORDS_MAX), self.workload.now());
        let filler = "x".repeat(self.request_bytes / usize::try_from(count).expect("few records"));
        let (first_stream, streams) = (rng.below(STREAMS), rng.between(1, 3));
        let mut values: BTreeMap<u64, Vec<Value>> = BTreeMap::new();
        for id in (number * RECORDS_MAX..).take(usize::try_from(count).expect("few records")) {
            let line = format!("id={id} class={} pw=secret{id} filler={filler}", rng.pick(&versions::CLASSES));
            let stream = (first_stream + rng.below(streams)) % STREAMS;
            values.entry(stream).or_default().push(json!([now.to_string(), line]));
        }
        let stream = |(stream, values): (u64, Vec<Value>)| json!({"stream": {"app": TENANT, "stream": stream.to_string()}, "values": values});
        let body = json!({"streams": values.into_iter().map(stream).collect::<Vec<_>>()}).to_string().into();
        Push { key: format!("piped request {number}"), is_lenient: rng.one_in(4), body, cluster: self.cluster() }
    }

    /// Compares all stored records of the tenant with the acknowledged requests.
    pub(crate) fn check(&self, stored: Vec<PipedRecord>) {
        let progress = self.progress();
        match check::compare(&progress.versions, &progress.requests, stored) {
            Ok(covered) => covered.into_iter().for_each(|counter| self.observed.saw(counter)),
            Err(violation) => self.observed.violation(format_args!("piped: {violation}")),
        }
    }
}
