//! The harness of the black-box tests: clusters of the real binary, producers that track acknowledgements, and a check that every
//! acknowledged record is on every replica exactly once and in order.
//!
//! It uses only the interfaces that users have: HTTP, signals and the command line.

#![allow(dead_code, reason = "each test binary uses only part of the harness")]

pub mod alerts;
pub mod bridge;
mod clock;
pub mod kafka;
pub mod outage;
pub mod remains;
pub mod s3;
mod slots;
pub mod small_disk;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hyper::Method;
use millpond_agent::input::LineGenerator;
use millpond_api::nodes::{ClusterReport, MemberReport, NodeReport};
use millpond_api::restore::RESTORE_PROGRESS_PATH;
use millpond_api::tree::{ActorReport, ActorTreeReport};
use millpond_client::http::{Client, HttpResponse, PushStreamEncoder, RetryingPushClient, encode};
use millpond_testbed::local::{LocalCluster, LocalClusterSpec, LocalNode, wait_ready};
use millpond_testbed::observe::{self, ClusterReadError, Metrics, ReadSource, ShardView};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The binary under test.
pub const MILLPOND: &str = env!("CARGO_BIN_EXE_millpond");
/// A generous timeout for steps that should take a second or two, because the host may be busy.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one producer attempt. It is shorter than the time for which tests freeze a node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for moving all replicas off a lost node on a busy host, including the grace period before the moves start.
pub const REHOME_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a producer retries one request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster of real processes in a temporary directory.
pub struct TestCluster {
    pub cluster: LocalCluster,
    /// The client for the test's own requests.
    pub client: Client,
    /// Holds all files of the cluster, and is deleted on drop.
    pub dir: TempDir,
}

/// Returns the root directory of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the package is in actors/cli")
}

/// Returns the current time in nanoseconds since the Unix epoch.
pub fn now() -> i64 {
    i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap()
}

/// Polls `condition` until it returns `Ok`. Panics with the last error after `within`.
pub async fn wait_until<F: Future<Output = Result<T, String>>, T>(
    what: &str,
    within: Duration,
    mut condition: impl FnMut() -> F,
) -> T {
    let deadline = Instant::now() + within;
    loop {
        match condition().await {
            Ok(value) => return value,
            Err(seen) => {
                assert!(Instant::now() < deadline, "timed out after {within:?} waiting until {what}; last seen: {seen}")
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
}

impl TestCluster {
    /// Writes the configuration of a cluster without starting it.
    pub fn prepare(nodes: u64, settings: &str) -> Self {
        Self::prepare_with(nodes, settings, "")
    }

    /// Like [`Self::prepare`], but with extra lines for the cluster file.
    pub fn prepare_with(nodes: u64, settings: &str, cluster_settings: &str) -> Self {
        Self::prepare_shards(nodes, 16, settings, cluster_settings)
    }

    /// Like [`Self::prepare_with`], but with a given number of shards.
    pub fn prepare_shards(nodes: u64, shards: u32, settings: &str, cluster_settings: &str) -> Self {
        let (settings, cluster_settings) = (settings.to_owned(), cluster_settings.to_owned());
        let plan = LocalClusterSpec {
            nodes,
            shards,
            settings,
            cluster_settings,
            ..LocalClusterSpec::three(MILLPOND.into(), "".into())
        };
        Self::from_spec(plan)
    }

    /// Prepares a cluster that requires TLS and authentication, without starting it. The test's client is an admin.
    pub fn prepare_secure(nodes: u64) -> Self {
        Self::from_spec(LocalClusterSpec { nodes, secure: true, ..LocalClusterSpec::three(MILLPOND.into(), "".into()) })
    }

    pub fn from_spec(plan: LocalClusterSpec) -> Self {
        slots::acquire(plan.nodes);
        let dir = tempfile::tempdir().unwrap();
        let cluster = LocalCluster::prepare(&LocalClusterSpec { dir: dir.path().to_owned(), ..plan }).unwrap();
        let client = Client::with_credentials(Duration::from_secs(15), cluster.credentials().unwrap());
        Self { cluster, client, dir }
    }

    /// Writes the configuration of an extra node that lists all the others, and returns its ID. The node is neither started nor added to
    /// the cluster.
    pub fn prepare_extra_node(&mut self) -> u64 {
        self.cluster.add_node().unwrap()
    }

    /// Prepares a single node without starting it.
    pub fn prepare_single(shards: u32) -> Self {
        Self::prepare_shards(1, shards, "", "")
    }

    /// Starts a cluster, and waits until it is ready.
    pub async fn start(nodes: u64, settings: &str) -> Self {
        let mut world = Self::prepare(nodes, settings);
        world.start_all().await;
        world
    }

    /// Starts the nodes that are not running, and waits until all are ready.
    pub async fn start_all(&mut self) {
        self.cluster.start_all(&self.client, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Starts one node, and waits until it is ready.
    pub async fn start_node(&mut self, id: u64) {
        let node = self.cluster.node(id);
        node.start().unwrap();
        wait_ready(node, &self.client, WAIT_TIMEOUT).await.unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits for a node that runs inside the test's process.
    pub async fn wait_until_ready(&self, id: u64) {
        wait_until("the node is ready", WAIT_TIMEOUT, || async {
            if observe::is_ready(&self.client, &self.url(id)).await { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
    }

    /// Readmits a wiped node through `via`, retrying while it starts or the metadata group elects a leader.
    pub async fn readmit(&self, wiped: u64, via: u64) {
        wait_until("the wiped node is readmitted", WAIT_TIMEOUT, async || {
            let output = self.command(&["node", "replace", &self.url(wiped), "--node", &self.url(via)]).await;
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }

    /// Stops a node gracefully, and checks that it exits with success.
    pub async fn stop_node(&mut self, id: u64) {
        let node = self.cluster.node(id);
        let status = node.terminate(WAIT_TIMEOUT).await.unwrap();
        assert!(status.success(), "{status}: {}", node.log_tail());
    }

    pub fn kill_nodes(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.cluster.node(id).kill().unwrap());
    }

    pub fn kill_all(&mut self) {
        self.cluster.nodes.iter_mut().for_each(|node| node.kill().unwrap());
    }

    pub fn url(&self, id: u64) -> String {
        self.cluster.nodes.iter().find(|node| node.id == id).expect("a node of this cluster").url.clone()
    }

    pub fn path_of(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Returns the URLs of the running nodes.
    pub fn running_urls(&self) -> Vec<String> {
        self.cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.url.clone()).collect()
    }

    pub async fn get(&self, id: u64, path: &str) -> HttpResponse {
        self.client.get(&format!("{}{path}", self.url(id))).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub async fn get_decoded<T: serde::de::DeserializeOwned>(&self, id: u64, path: &str) -> T {
        self.get_json(id, path).await.unwrap_or_else(|error| panic!("{error}"))
    }

    pub async fn post(&self, id: u64, path: &str, content_type: &str, body: impl Into<Bytes>) -> HttpResponse {
        self.post_with(id, path, &[("content-type", content_type)], body).await
    }

    pub async fn post_with(
        &self,
        id: u64,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> HttpResponse {
        let url = format!("{}{path}", self.url(id));
        self.client.request(Method::POST, &url, headers, body.into()).await.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs the binary until it exits.
    pub async fn command(&self, arguments: &[&str]) -> Output {
        tokio::process::Command::new(MILLPOND).args(arguments).output().await.unwrap()
    }

    /// Puts a node's retention settings in force at once. That is refused until the other nodes have announced the same.
    pub async fn end_waits(&self, node: u64) {
        wait_until("the waits end", WAIT_TIMEOUT, async || {
            let output = self.command(&["store", "expire", "-y", "--node", &self.url(node)]).await;
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub async fn run(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).await;
        let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "millpond {}: {}: {stdout}{stderr}", arguments.join(" "), output.status);
        stdout.into_owned()
    }

    /// Runs a command that must exit with code 1, and returns its stderr.
    pub async fn run_failing(&self, arguments: &[&str]) -> String {
        let output = self.command(arguments).await;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "millpond {}: {stderr}", arguments.join(" "));
        stderr
    }

    pub async fn metrics(&self, id: u64) -> Metrics {
        Metrics(self.get(id, "/metrics").await.text())
    }

    /// Returns a node's report about itself.
    pub async fn node_report(&self, id: u64) -> Result<NodeReport, String> {
        self.get_json(id, "/api/v1/node").await
    }

    /// Returns a node's view of the cluster.
    pub async fn members(&self, id: u64) -> Result<ClusterReport, String> {
        self.get_json(id, "/api/v1/nodes").await
    }

    /// Returns node `id` as seen by node `via`.
    pub async fn member(&self, via: u64, id: u64) -> Result<MemberReport, String> {
        let cluster = self.members(via).await?;
        let found = cluster.nodes.into_iter().find(|member| member.node.0 == id);
        found.ok_or_else(|| format!("node {via} does not list node {id}"))
    }

    async fn get_json<T: serde::de::DeserializeOwned>(&self, id: u64, path: &str) -> Result<T, String> {
        let url = format!("{}{path}", self.url(id));
        let answer = self.client.get(&url).await.map_err(|error| error.to_string())?;
        serde_json::from_slice(&answer.body).map_err(|error| format!("{url}: {error}: {}", answer.text()))
    }

    /// Waits until every shard has `replication_factor` replicas, all on the nodes in `on`, and no move is in progress.
    pub async fn wait_for_placement(&self, via: u64, replication_factor: usize, on: &BTreeSet<u64>) {
        wait_until("every shard has its replicas on the expected nodes", REHOME_TIMEOUT, || async {
            let shards = observe::shards(&self.client, &self.url(via)).await.map_err(|error| error.to_string())?;
            let replica_nodes = |view: &ShardView| view.replicas.iter().map(|replica| replica.node).collect();
            let wrong: Vec<(u32, BTreeSet<u64>)> = shards
                .iter()
                .map(|view| (view.shard, replica_nodes(view)))
                .filter(|(_, replica_nodes): &(u32, BTreeSet<u64>)| {
                    replica_nodes.len() != replication_factor || !replica_nodes.is_subset(on)
                })
                .collect();
            let members = self.members(via).await?;
            // The replicas of a wiped node are listed there until their moves begin.
            let (has_lost, moves) = (members.nodes.iter().any(|node| node.lost > 0), members.moves);
            let done = !shards.is_empty() && wrong.is_empty() && !has_lost && moves.is_empty();
            if done { Ok(()) } else { Err(format!("shards {wrong:?}; any lost: {has_lost}; moves {moves:?}")) }
        })
        .await;
    }

    /// Waits until every shard has a running leader, and returns the shards as a running node sees them.
    pub async fn wait_for_leaders(&self) -> Vec<ShardView> {
        let url = self.running_urls().remove(0);
        let running: BTreeSet<u64> = self.cluster.nodes.iter().filter(|n| n.is_running()).map(|n| n.id).collect();
        wait_until("every shard has a leader", WAIT_TIMEOUT, || async {
            let shards = observe::shards(&self.client, &url).await.map_err(|error| error.to_string())?;
            let led = |shard: &ShardView| shard.leader.is_some_and(|leader| running.contains(&leader));
            let without: Vec<u32> = shards.iter().filter(|shard| !led(shard)).map(|shard| shard.shard).collect();
            if shards.is_empty() || !without.is_empty() { Err(format!("no leader: {without:?}")) } else { Ok(shards) }
        })
        .await
    }

    /// Returns a node's supervision tree as a flat list.
    pub async fn actors(&self, id: u64) -> Vec<ActorReport> {
        let tree: ActorTreeReport = self.get_decoded(id, "/api/v1/tree").await;
        let mut flat = Vec::new();
        let mut waiting = tree.actors;
        while let Some(mut actor) = waiting.pop() {
            waiting.append(&mut actor.children);
            flat.push(actor);
        }
        flat
    }

    /// Returns the lines of a shard, read through node `id`.
    pub async fn shard_lines(&self, id: u64, shard: u32, source: ReadSource) -> Result<Vec<String>, ClusterReadError> {
        let mut lines = Vec::new();
        observe::read_shard(&self.client, &self.url(id), shard, 0, source, |record| {
            lines.push(record.line.into_owned());
        })
        .await?;
        Ok(lines)
    }

    /// Waits until a node's own replica has the leader's lines, and returns them.
    pub async fn replicated(&self, id: u64, shard: u32) -> Vec<String> {
        wait_until("the replica has caught up", WAIT_TIMEOUT, async || {
            let own = self.shard_lines(id, shard, ReadSource::Local).await.map_err(|error| error.to_string())?;
            if own == self.leader_lines(id, shard).await { Ok(own) } else { Err(format!("{} lines", own.len())) }
        })
        .await
    }

    /// Returns the lines that a shard's leader has. Retries, because an election may be in progress.
    pub async fn leader_lines(&self, id: u64, shard: u32) -> Vec<String> {
        let read =
            || async { self.shard_lines(id, shard, ReadSource::Leader).await.map_err(|error| error.to_string()) };
        wait_until("the leader responds", WAIT_TIMEOUT, read).await
    }
}

/// Returns random text with six bits of entropy per character. It has no digits, so no word looks like an ID: debug builds would otherwise
/// spend most of their time on the ID filters.
fn noise(rng: &mut LineGenerator, bytes: usize) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz.,:;-_+/()[]";
    (0..bytes.div_ceil(8))
        .flat_map(|_| rng.next_u64().to_le_bytes())
        .map(|byte| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]))
        .collect()
}

fn line_of(producer: usize, number: u64, padding: &str) -> String {
    format!("producer={producer} seq={number} {padding}")
}

fn parse_line(line: &str) -> Option<(usize, u64)> {
    let mut words = line.split(' ');
    let producer = words.next()?.strip_prefix("producer=")?.parse().ok()?;
    Some((producer, words.next()?.strip_prefix("seq=")?.parse().ok()?))
}

/// The workload that producers generate.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of producers. Each writes its own stream.
    pub producers: usize,
    /// Records per request.
    pub records: u64,
    /// The approximate length of a line.
    pub line_bytes: usize,
    /// The pause between a response and the next request.
    pub pause: Duration,
    /// The interval between the starts of a producer's requests, which makes the load independent of the host's speed. Missed ticks are
    /// caught up. If zero, `pause` is used instead.
    pub interval: Duration,
    /// Whether lines are random, so that they do not compress well.
    pub random_lines: bool,
}

impl Load {
    /// Enough load to keep every shard busy, but little enough to read back often.
    pub fn light() -> Self {
        Self {
            producers: 16,
            records: 10,
            line_bytes: 120,
            pause: Duration::from_millis(40),
            interval: Duration::ZERO,
            random_lines: false,
        }
    }

    /// A fixed rate of a few requests per producer and second. A busy host can sustain it during transfers, and it is quick to read back.
    pub fn fixed_rate() -> Self {
        let interval = Duration::from_millis(250);
        Self { producers: 16, records: 8, line_bytes: 400, pause: Duration::ZERO, interval, random_lines: true }
    }

    /// A heavy load of large lines that do not compress well.
    pub fn bulk() -> Self {
        Self { producers: 16, records: 64, line_bytes: 4_000, random_lines: true, ..Self::fixed_rate() }
    }

    /// A fixed rate of about 4 MB/s.
    pub fn steady() -> Self {
        let interval = Duration::from_millis(500);
        Self { producers: 16, records: 128, line_bytes: 1_000, pause: Duration::ZERO, interval, random_lines: false }
    }
}

/// Repeatedly runs CLI commands, and collects their output about replica moves.
pub struct MoveWatcher {
    stop: Arc<AtomicBool>,
    task: JoinHandle<BTreeSet<String>>,
}

impl MoveWatcher {
    pub fn start(nodes: Vec<String>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        // Only one node has the active placer, and its moves could pass while the others are asked.
        let watches = futures_util::future::join_all(nodes.into_iter().map(|node| watch(node, Arc::clone(&stop))));
        let task = tokio::spawn(async { watches.await.into_iter().flatten().collect() });
        Self { stop, task }
    }

    /// Stops watching. Returns every line about a move or a transfer, prefixed with the command that printed it.
    pub async fn stop(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::SeqCst);
        self.task.await.unwrap()
    }
}

async fn watch(node: String, stop: Arc<AtomicBool>) -> BTreeSet<String> {
    let mut shown = BTreeSet::new();
    while !stop.load(Ordering::SeqCst) {
        sleep(Duration::from_millis(100)).await;
        for command in ["tree --full", "node list", "status"] {
            let words = command.split(' ').chain(["--node", node.as_str()]);
            let output = tokio::process::Command::new(MILLPOND).args(words).output().await.unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            let about = |line: &&str| ["moves=", "copy=", "move "].iter().any(|word| line.contains(word));
            shown.extend(text.lines().filter(about).map(|line| format!("{command}: {line}")));
        }
    }
    shown
}

#[derive(Debug, Default)]
struct ProducerProgress {
    acknowledged: AtomicU64,
    sent: AtomicU64,
    /// The most attempts that a request needed since the last call of [`Producers::take_worst`].
    attempts: AtomicU64,
    /// The highest latency in the same period, in milliseconds from first attempt to acknowledgement.
    slowest: AtomicU64,
}

/// The worst attempt count and latency among the requests of a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorstRequest {
    pub attempts: u64,
    /// The time from first attempt to acknowledgement.
    pub took: Duration,
}

impl ProducerTotals {
    /// Returns the totals to verify a restored backup against. The backup must contain the `acknowledged` records, counted when it started,
    /// and may contain any others that were sent.
    pub fn with_acknowledged(&self, acknowledged: Vec<u64>) -> Self {
        Self { acknowledged, sent: self.sent.clone() }
    }
}

/// Running producers. Each sends one request at a time, and retries it until it is acknowledged.
pub struct Producers {
    progress: Vec<Arc<ProducerProgress>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Result<(), String>>>,
}

/// The numbers of acknowledged and sent records, per producer.
pub struct ProducerTotals {
    acknowledged: Vec<u64>,
    sent: Vec<u64>,
}

impl Producers {
    /// Starts producers that write to all nodes of a cluster.
    pub fn start(cluster: &LocalCluster, load: Load) -> Self {
        Self::with_timeout(cluster, load, ATTEMPT_TIMEOUT)
    }

    /// For tests that count attempts: with a long `timeout`, only a failure causes a retry, and a slow host does not.
    pub fn with_timeout(cluster: &LocalCluster, load: Load, timeout: Duration) -> Self {
        let nothing = ProducerTotals { acknowledged: vec![0; load.producers], sent: vec![0; load.producers] };
        Self::resume(cluster, load, Client::with_credentials(timeout, cluster.credentials().unwrap()), &nothing)
    }

    /// Starts producers that use `client` and continue after the records acknowledged in `before`.
    pub fn resume(cluster: &LocalCluster, load: Load, client: Client, before: &ProducerTotals) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let from = |count: &u64| ProducerProgress {
            acknowledged: (*count).into(),
            sent: (*count).into(),
            ..ProducerProgress::default()
        };
        let progress: Vec<Arc<ProducerProgress>> = before.acknowledged.iter().map(from).map(Arc::new).collect();
        let spawn = |(at, progress): (usize, &Arc<ProducerProgress>)| {
            let pusher = RetryingPushClient::new(client.clone(), cluster.urls(), at, RETRY_TIMEOUT);
            tokio::spawn(produce(at, pusher, load, Arc::clone(progress), Arc::clone(&stop)))
        };
        let tasks = progress.iter().enumerate().map(spawn).collect();
        Self { progress, stop, tasks }
    }

    /// Returns the number of acknowledged records per producer.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.progress.iter().map(|progress| progress.acknowledged.load(Ordering::SeqCst)).collect()
    }

    /// Returns the worst of the requests acknowledged since the previous call.
    pub fn take_worst(&self) -> WorstRequest {
        let most = |of: fn(&ProducerProgress) -> &AtomicU64| {
            self.progress.iter().map(|progress| of(progress).swap(0, Ordering::SeqCst)).max().unwrap_or(0)
        };
        let took = Duration::from_millis(most(|progress| &progress.slowest));
        WorstRequest { attempts: most(|progress| &progress.attempts), took }
    }

    /// Waits until every producer gets an acknowledgement for a request that it started after this call.
    pub async fn wait_for_progress(&self, within: Duration) {
        // Wait for two acknowledgements, because the request in flight may have been stored before this call.
        for _ in 0..2 {
            let before = self.acknowledged();
            wait_until("every producer gets an acknowledgement", within, || async {
                if let Some(ended) = self.tasks.iter().position(JoinHandle::is_finished) {
                    return Err(format!("producer {ended} has stopped"));
                }
                let now = self.acknowledged();
                let behind: Vec<usize> = (0..now.len()).filter(|at| now[*at] <= before[*at]).collect();
                if behind.is_empty() { Ok(()) } else { Err(format!("no acknowledgement for producers {behind:?}")) }
            })
            .await;
        }
    }

    /// Stops the producers after their current requests.
    pub async fn stop(self) -> ProducerTotals {
        self.stop.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.unwrap().unwrap_or_else(|error| panic!("{error}"));
        }
        let read = |of: fn(&ProducerProgress) -> &AtomicU64| -> Vec<u64> {
            self.progress.iter().map(|progress| of(progress).load(Ordering::SeqCst)).collect()
        };
        ProducerTotals { acknowledged: read(|progress| &progress.acknowledged), sent: read(|progress| &progress.sent) }
    }
}

async fn produce(
    at: usize,
    mut pusher: RetryingPushClient,
    load: Load,
    progress: Arc<ProducerProgress>,
    stop: Arc<AtomicBool>,
) -> Result<(), String> {
    let mut padding = "x".repeat(load.line_bytes);
    let mut rng = LineGenerator::new(at as u64);
    let mut next = progress.acknowledged.load(Ordering::SeqCst);
    let mut ticks = tokio::time::interval(load.interval.max(Duration::from_millis(1)));
    while !stop.load(Ordering::SeqCst) {
        let mut stream = PushStreamEncoder::new(format!(r#"{{service_name="producer",producer="{at}"}}"#));
        for number in next..next + load.records {
            if load.random_lines {
                padding = noise(&mut rng, load.line_bytes);
            }
            stream.push(now(), &line_of(at, number, &padding), []);
        }
        next += load.records;
        progress.sent.store(next, Ordering::SeqCst);
        let began = Instant::now();
        let stored = pusher.push(&encode([&stream])).await.map_err(|error| format!("producer {at}: {error}"))?;
        progress.acknowledged.store(next, Ordering::SeqCst);
        progress.attempts.fetch_max(u64::from(stored.attempts), Ordering::SeqCst);
        progress.slowest.fetch_max(began.elapsed().as_millis() as u64, Ordering::SeqCst);
        if load.interval.is_zero() {
            sleep(load.pause).await;
        } else {
            ticks.tick().await;
        }
    }
    Ok(())
}

/// A summary of one replica's records, read in offset order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReplicaContents {
    next: u64,
    digest: u64,
    numbers: BTreeMap<usize, Vec<u64>>,
}

impl ReplicaContents {
    async fn read_more(
        &mut self,
        client: &Client,
        url: &str,
        shard: u32,
        source: ReadSource,
    ) -> Result<(), ClusterReadError> {
        let from = self.next;
        observe::read_shard(client, url, shard, from, source, |record| {
            assert_eq!(record.offset, self.next, "shard {shard} at {url}: offsets must be contiguous");
            self.next += 1;
            let mut hasher = DefaultHasher::new();
            (self.digest, record.timestamp, &record.line, &record.labels, &record.metadata).hash(&mut hasher);
            self.digest = hasher.finish();
            if let Some((producer, number)) = parse_line(&record.line) {
                self.numbers.entry(producer).or_default().push(number);
            }
        })
        .await?;
        Ok(())
    }
}

impl TestCluster {
    /// Checks that every acknowledged record is stored exactly once and in its producer's order, and that all replicas are equal.
    pub async fn verify(&self, produced: &ProducerTotals) {
        self.wait_for_placement_agreement().await;
        let mut numbers: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        for ShardView { shard, replicas, .. } in self.wait_for_leaders().await {
            let replica_nodes: BTreeSet<u64> = replicas.iter().map(|replica| replica.node).collect();
            let mut leader = ReplicaContents::default();
            let url = self.running_urls().remove(0);
            leader.read_more(&self.client, &url, shard, ReadSource::Leader).await.unwrap();
            for node in self.cluster.nodes.iter().filter(|node| node.is_running() && replica_nodes.contains(&node.id)) {
                let copy = self.read_when_caught_up(node, shard, leader.next).await;
                assert!(copy == leader, "shard {shard} on node {} differs from the leader", node.id);
            }
            for (producer, mut of_shard) in leader.numbers {
                numbers.entry(producer).or_default().append(&mut of_shard);
            }
        }
        for (producer, (acknowledged, sent)) in produced.acknowledged.iter().zip(&produced.sent).enumerate() {
            let found = numbers.remove(&producer).unwrap_or_default();
            let out_of_place = (0..).zip(&found).find(|(at, number)| at != *number);
            assert_eq!(out_of_place, None, "producer {producer}: a record is duplicated, lost or out of order");
            let found = found.len() as u64;
            assert!(
                (*acknowledged..=*sent).contains(&found),
                "producer {producer}: {found} found, {acknowledged} acknowledged, {sent} sent"
            );
        }
        assert!(
            produced.acknowledged.iter().all(|count| *count > 0),
            "every producer must have an acknowledged record"
        );
    }

    /// Waits until all running nodes agree on the replica placement. A node that was stopped learns it late.
    async fn wait_for_placement_agreement(&self) {
        wait_until("all nodes agree on the replica placement", WAIT_TIMEOUT, || async {
            let mut seen: BTreeSet<Vec<(u32, BTreeSet<u64>)>> = BTreeSet::new();
            for url in self.running_urls() {
                let shards = observe::shards(&self.client, &url).await.map_err(|error| error.to_string())?;
                let replica_nodes = |view: &ShardView| view.replicas.iter().map(|replica| replica.node).collect();
                seen.insert(shards.iter().map(|view| (view.shard, replica_nodes(view))).collect());
            }
            if seen.len() == 1 { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    }

    /// Reads a node's local replica until it reaches the leader's offset `next`.
    async fn read_when_caught_up(&self, node: &LocalNode, shard: u32, next: u64) -> ReplicaContents {
        let mut copy = ReplicaContents::default();
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while copy.next < next {
            let read = copy.read_more(&self.client, &node.url, shard, ReadSource::Local).await;
            let seen = copy.next;
            assert!(
                Instant::now() < deadline,
                "node {} has shard {shard} only up to offset {seen} of {next}: {read:?}",
                node.id
            );
            sleep(Duration::from_millis(20)).await;
        }
        copy
    }

    /// Pushes lines to one stream through a node, and retries until they are stored. Returns the shards that stored them.
    pub async fn store(&self, id: u64, labels: &str, lines: &[String]) -> Vec<u32> {
        let mut stream = PushStreamEncoder::new(labels);
        lines.iter().for_each(|line| stream.push(now(), line, []));
        let mut pusher = RetryingPushClient::new(self.client.clone(), vec![self.url(id)], 0, WAIT_TIMEOUT);
        pusher.push(&encode([&stream])).await.unwrap_or_else(|error| panic!("{error}")).shards
    }

    /// Resets the progress of the only restore, as if that had been killed just before it saved any.
    pub async fn forget_restore_progress(&self) {
        let history: serde_json::Value = self.get_decoded(1, RESTORE_PROGRESS_PATH).await;
        let mut progress = history["restores"][0].clone();
        (progress["done"], progress["finished"]) = (serde_json::json!({}), false.into());
        assert_eq!(self.post(1, RESTORE_PROGRESS_PATH, "application/json", progress.to_string()).await.status, 200);
    }

    /// Returns the lines that a LogQL query finds in the last hour, oldest first.
    pub async fn query(&self, id: u64, query: &str) -> Vec<String> {
        let output = self
            .command(&["query", query, "--node", &self.url(id), "--raw", "--direction", "forward", "--limit", "5000"])
            .await;
        assert!(output.status.success(), "{query}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
    }
}

/// Returns the sorted paths of all files under a directory that end with `end`.
pub fn files(dir: &Path, end: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.to_string_lossy().ends_with(end) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns the sorted paths of the objects under a store's directory. One that is still being written has `#` in its name, and is lost if its
/// node stops.
pub fn stored_objects(dir: &Path) -> Vec<PathBuf> {
    files(dir, "").into_iter().filter(|path| !path.to_string_lossy().contains('#')).collect()
}

/// Returns the value of a node's counter, or 0 if the node does not export it yet.
pub async fn metric(world: &TestCluster, node: u64, name: &str) -> u64 {
    world.metrics(node).await.value::<u64>(name).ok().flatten().unwrap_or(0)
}
