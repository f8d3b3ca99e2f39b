//! A simulated node. It runs the real supervision tree on a simulated disk, clock and network, restarts it after faults, and defines the
//! effect of each fault on the disk and the process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_actors::boot::node::NodeHandle;
use millpond_actors::boot::{BootError, BootHandles, DataDir, assemble};
use millpond_actors::context::NodeContext;
use millpond_actors::http::server::service::HttpService;
use millpond_actors::kafka::KafkaHandle;
use millpond_actors::maintenance::StorageHandle;
use millpond_actors::query::QueryAdmission;
use millpond_actors::runtime::clock::Clock;
use millpond_actors::runtime::env::knobs::TuningParameters;
use millpond_actors::runtime::env::{Env, ExitReason, RandomSource};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{BuildVersions, ClusterState, VersionRange};
use millpond_core::config::Config;
use millpond_core::id::{ClusterVersion, DataDirId, NodeId};
use millpond_core::shard::block_format;
use millpond_core::storage::disk::Disk as _;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::wal::WalOptions;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::environment::{BlockingWorkLatency, SimClock, SimProcessExit, SimRandom, SimThreads};
use crate::network::SimNetwork;
use crate::object_store::SimObjectStore;
use crate::observe::SimulationObserver;
use crate::receivers::SimReceivers;
use crate::segment_formats::newer_segment;

/// Default delay before a node restarts, and the delay once all faults are healed.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// How long a started node that is not ready counts as recovering, for the simulation's coverage counters.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a simulated node's process stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The process was killed, but the host kept running.
    Killed,
    /// The host lost power.
    PowerLost,
    /// The process exited on its own.
    Halted(ExitReason, String),
    /// The root supervisor stopped.
    RootEnded(String),
}

/// One run of a simulated node's process, from start to exit. Once it has ended, its remaining tasks can no longer affect the simulation.
#[derive(Debug)]
pub struct SimNodeProcess {
    pub node: NodeId,
    ending: Mutex<Option<StopReason>>,
    alive: AtomicBool,
    ended: Notify,
}

impl SimNodeProcess {
    fn new(node: NodeId) -> Self {
        Self { node, ending: Mutex::new(None), alive: AtomicBool::new(true), ended: Notify::new() }
    }

    pub fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    /// Stops this simulated process. If called more than once, only the first reason is kept.
    pub fn end(&self, ending: StopReason) {
        if self.alive.swap(false, Ordering::Relaxed) {
            *self.ending.lock().unwrap_or_else(PoisonError::into_inner) = Some(ending);
            self.ended.notify_waiters();
        }
    }

    /// Waits until this simulated process has stopped.
    pub async fn ended(&self) {
        let ended = self.ended.notified();
        if self.is_alive() {
            ended.await;
        }
    }

    pub(crate) fn ending(&self) -> StopReason {
        let ending = self.ending.lock().unwrap_or_else(PoisonError::into_inner);
        ending.clone().expect("an ended incarnation has a stop reason")
    }
}

/// Handles to a running node.
#[derive(Clone)]
pub struct RunningNode {
    pub incarnation: Arc<SimNodeProcess>,
    pub context: NodeContext,
    /// The HTTP routes.
    pub http: HttpService,
    pub kafka: KafkaHandle,
    pub queries: QueryAdmission,
    pub storage: StorageHandle,
}

/// Whether a simulated node is supposed to be running, according to the faults and operator actions so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DesiredNodeState {
    /// The node is running or will restart.
    Running,
    /// The node will never restart.
    Lost,
    /// The node has not been started yet.
    Off,
}

struct SimNodeState {
    disk: LossyDisk,
    up: Option<RunningNode>,
    desired_state: DesiredNodeState,
    /// The id of the data directory, once initialized.
    data_dir_id: Option<DataDirId>,
    /// The newest cluster state that the node applied before its last restart.
    latest_cluster: Arc<ClusterState>,
    /// The node is being removed from the cluster, so it may exit.
    removal_expected: bool,
    down: Duration,
    /// Number of disk operations after which the next recovery loses power.
    recovery_power: Option<u64>,
    /// A sync failure was injected, so the process is expected to exit.
    sync_fails: bool,
    /// Panics were injected into critical actors, so the process may exit.
    panics: bool,
    /// A bit on the disk was flipped, so the node's final data may be incomplete.
    damaged: bool,
    /// The node runs the older build.
    older: bool,
    /// The data directory is a stale copy or lacks its WAL, so the node must not keep running with it.
    has_lost_data: bool,
    /// The stale copy is of an earlier data directory of this node, so the cluster may have replaced it.
    is_superseded: bool,
    /// The node's next start finds no WAL.
    wal_lost: bool,
    /// The node's next start has a different shard count in its configuration.
    other_shards: bool,
    /// This is a duplicate process that runs on a copy of the node's data directory.
    is_duplicate: bool,
}

impl SimNodeState {
    fn new(disk: LossyDisk, desired_state: DesiredNodeState, older: bool) -> Self {
        Self {
            disk,
            up: None,
            desired_state,
            data_dir_id: None,
            latest_cluster: Arc::default(),
            removal_expected: false,
            down: RESTART_DELAY,
            recovery_power: None,
            sync_fails: false,
            panics: false,
            damaged: false,
            older,
            has_lost_data: false,
            is_superseded: false,
            wal_lost: false,
            other_shards: false,
            is_duplicate: false,
        }
    }

    fn open_data_dir(&mut self, id: DataDirId) {
        self.is_superseded |= self.has_lost_data && self.data_dir_id != Some(id);
        self.data_dir_id = Some(id);
    }
}

/// A simulated node, running or not.
pub struct SimNode {
    pub id: NodeId,
    pub clock: Arc<SimClock>,
    pub latency: Arc<BlockingWorkLatency>,
    pub config: Config,
    /// The newest cluster version that the older build supports.
    pub older_version: ClusterVersion,
    knobs: TuningParameters,
    wal: WalOptions,
    workers: usize,
    random: Arc<SimRandom>,
    network: SimNetwork,
    store: Arc<SimObjectStore>,
    receivers: Arc<SimReceivers>,
    observed: Arc<SimulationObserver>,
    state: Mutex<SimNodeState>,
    /// True once fault injection has ended.
    heal: watch::Sender<bool>,
}

/// The arguments of [`SimNode::new`].
pub struct SimNodeOptions {
    pub config: Config,
    pub knobs: TuningParameters,
    pub wal: WalOptions,
    /// Size of the thread pool.
    pub workers: usize,
    pub clock: Arc<SimClock>,
    pub latency: Arc<BlockingWorkLatency>,
    pub random: Arc<SimRandom>,
    pub disk: LossyDisk,
    /// Whether the node starts at the beginning of the run.
    pub starts: bool,
    /// Whether the node starts on the older build.
    pub older: bool,
    /// The newest cluster version that the older build supports.
    pub older_version: ClusterVersion,
}

impl SimNode {
    /// Creates a node without starting it.
    pub fn new(
        parts: SimNodeOptions,
        network: SimNetwork,
        store: Arc<SimObjectStore>,
        receivers: Arc<SimReceivers>,
        observed: Arc<SimulationObserver>,
    ) -> Self {
        let SimNodeOptions { config, knobs, wal, workers, clock, latency, random, disk, starts, older, older_version } =
            parts;
        let state =
            SimNodeState::new(disk, if starts { DesiredNodeState::Running } else { DesiredNodeState::Off }, older);
        Self {
            id: config.node.id,
            clock,
            latency,
            config,
            older_version,
            knobs,
            wal,
            workers,
            random,
            network,
            store,
            receivers,
            observed,
            state: Mutex::new(state),
            heal: watch::Sender::new(false),
        }
    }

    fn state(&self) -> MutexGuard<'_, SimNodeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node's handles if it is running.
    pub fn up(&self) -> Option<RunningNode> {
        self.state().up.clone().filter(|up| up.incarnation.is_alive())
    }

    pub fn desired_state(&self) -> DesiredNodeState {
        self.state().desired_state
    }

    /// Returns the id of the data directory, or `None` if it is uninitialized or has lost data.
    pub fn data_dir_id(&self) -> Option<DataDirId> {
        let state = self.state();
        state.data_dir_id.filter(|_| !state.has_lost_data)
    }

    /// Returns true if the data directory is a stale copy or lacks its WAL, so the node must not keep running with it.
    pub fn has_lost_data(&self) -> bool {
        self.state().has_lost_data
    }

    /// Returns the newest cluster state that this node has applied, including before restarts.
    pub fn latest_cluster(&self) -> Arc<ClusterState> {
        let state = self.state();
        let now = state.up.as_ref().map(|up| up.context.state.cluster().current());
        now.into_iter()
            .chain([Arc::clone(&state.latest_cluster)])
            .max_by_key(|known| known.applied())
            .expect("the iterator is not empty")
    }

    /// Starts a spare node. Returns false if it was already started.
    pub fn switch_on(self: &Arc<Self>) -> bool {
        let off = self.desired_state() == DesiredNodeState::Off;
        if off {
            self.state().desired_state = DesiredNodeState::Running;
            tokio::spawn(Arc::clone(self).run());
        }
        off
    }

    /// Allows the node to exit, because an operator is removing it from the cluster.
    pub fn expect_removal(&self) {
        self.state().removal_expected = true;
    }

    pub fn disk(&self) -> LossyDisk {
        self.state().disk.clone()
    }

    /// Stops the node's process. The node restarts after `down`.
    pub fn end(&self, ending: StopReason, down: Duration) {
        let up = {
            let mut state = self.state();
            state.down = down;
            state.up.clone()
        };
        if let Some(up) = up {
            up.incarnation.end(ending);
        }
    }

    /// Restarts the node with the current build (`newer`) or the previous one.
    pub fn switch_build(&self, newer: bool) {
        self.check_cluster_version(&self.latest_cluster());
        if self.is_older() || !newer {
            self.check_block_formats();
        }
        self.end(StopReason::Killed, RESTART_DELAY);
        self.state().older = !newer;
    }

    /// Schedules a power loss after the given number of disk operations.
    pub fn power_off_after(&self, operations: u64, down: Duration) {
        let mut state = self.state();
        state.down = down;
        state.disk.power_off_after(operations);
    }

    /// Crashes the node now, and again after the given number of disk operations during recovery.
    pub fn crash_in_recovery(&self, operations: u64, down: Duration) {
        self.state().recovery_power = Some(operations);
        self.end(StopReason::PowerLost, down);
    }

    /// Makes the first sync after the given number of disk operations fail.
    pub fn fail_sync_after(&self, operations: u64, down: Duration) {
        let mut state = self.state();
        (state.down, state.sync_fails) = (down, true);
        state.disk.fail_sync_after(operations);
    }

    /// Allows the node to exit without that being a violation, because a panic is being injected into an actor that it cannot run without.
    pub fn expect_exit(&self) {
        self.state().panics = true;
    }

    /// Records that a bit on the disk is being flipped.
    pub fn expect_damage(&self) {
        self.state().damaged = true;
        self.observed.node_corrupted(self.id);
    }

    /// Returns true if a bit on the disk was flipped.
    pub fn is_damaged(&self) -> bool {
        self.state().damaged
    }

    /// Stops the node at the end of the run.
    pub fn shut_down(&self) {
        self.state().desired_state = DesiredNodeState::Lost;
        self.end(StopReason::Killed, RESTART_DELAY);
    }

    /// Stops the node permanently, as a fault.
    pub fn lose(&self) {
        self.state().desired_state = DesiredNodeState::Lost;
        self.observed.saw("node lost for good");
        self.end(StopReason::PowerLost, RESTART_DELAY);
    }

    /// Restarts the node with an empty disk.
    pub fn wipe(&self) {
        self.reset_data(Some(LossyDisk::new(self.random.next_u64())), "node wiped");
        self.end(StopReason::PowerLost, RESTART_DELAY);
    }

    /// Returns a copy of the disk as a crash would leave it now.
    pub fn image(&self) -> LossyDisk {
        self.disk().crash_image(self.random.next_u64(), "")
    }

    /// Restarts the node from a stale copy of its disk, which it must quarantine.
    pub fn restore_stale_copy(&self, copy: LossyDisk) {
        {
            let mut state = self.state();
            (state.disk, state.has_lost_data, state.damaged) = (copy, true, false);
        }
        self.end(StopReason::PowerLost, RESTART_DELAY);
    }

    /// Restarts the node without its WAL. It must refuse to start.
    pub fn lose_wal(&self) {
        {
            let mut state = self.state();
            (state.wal_lost, state.has_lost_data) = (true, true);
        }
        self.end(StopReason::Killed, RESTART_DELAY);
    }

    /// Restarts the node with a different shard count. It must refuse to start.
    pub fn start_with_other_shards(&self) {
        self.state().other_shards = true;
        self.end(StopReason::Killed, RESTART_DELAY);
    }

    /// Creates a second process with this node's id, on a copy of its disk. The cluster must make that process exit.
    pub fn duplicate(&self, copy: LossyDisk) -> Arc<Self> {
        self.observed.count_duplicate(self.id, 1);
        let state = SimNodeState {
            is_duplicate: true,
            has_lost_data: true,
            ..SimNodeState::new(copy, DesiredNodeState::Running, self.is_older())
        };
        self.with(state, self.config.clone(), self.network.clone())
    }

    /// Creates this node of a copy of the whole cluster, which has its own network.
    pub fn in_copy(&self, copy: LossyDisk, config: Config, network: SimNetwork) -> Arc<Self> {
        self.with(SimNodeState::new(copy, DesiredNodeState::Running, self.is_older()), config, network)
    }

    fn with(&self, state: SimNodeState, config: Config, network: SimNetwork) -> Arc<Self> {
        Arc::new(Self {
            id: self.id,
            clock: Arc::clone(&self.clock),
            latency: Arc::clone(&self.latency),
            config,
            older_version: self.older_version,
            knobs: self.knobs,
            wal: self.wal,
            workers: self.workers,
            random: Arc::clone(&self.random),
            network,
            store: Arc::clone(&self.store),
            receivers: Arc::clone(&self.receivers),
            observed: Arc::clone(&self.observed),
            state: Mutex::new(state),
            heal: watch::Sender::new(true),
        })
    }

    /// Records that the node has lost all its data and starts again as a non-member.
    fn reset_data(&self, disk: Option<LossyDisk>, saw: &'static str) {
        {
            let mut state = self.state();
            (state.data_dir_id, state.has_lost_data, state.damaged) = (None, false, false);
            state.is_superseded = false;
            state.disk = disk.unwrap_or_else(|| state.disk.clone());
        }
        self.observed.saw(saw);
        self.observed.mark_non_member(self.id);
    }

    /// Ends fault injection: heals the disk and cuts any downtime short.
    pub fn heal(&self) {
        self.heal.send_replace(true);
        let mut state = self.state();
        state.recovery_power = None;
        state.disk.heal();
    }

    /// Runs and restarts the node until it is stopped permanently.
    pub async fn run(self: Arc<Self>) {
        loop {
            if self.desired_state() == DesiredNodeState::Lost {
                return;
            }
            match self.start().await {
                Ok((up, mut running)) => {
                    self.observed.trace.line(format_args!("n{} is up", self.id));
                    self.network.attach(&up.incarnation, &up.context.links);
                    self.state().up = Some(up.clone());
                    tokio::select! {
                        biased;
                        () = up.incarnation.ended() => {}
                        outcome = running.outcome() => up.incarnation.end(StopReason::RootEnded(format!("{outcome:?}"))),
                    }
                    running.kill();
                    self.network.detach(&up.incarnation);
                    self.handle_stop(&up.incarnation.ending());
                }
                Err(why) => self.handle_start_failure(why),
            }
            let down = self.state().down;
            let mut healed = self.heal.subscribe();
            let healed = async { healed.wait_for(|healed| *healed).await.is_ok() };
            tokio::select! {
                biased;
                _ = healed => sleep(RESTART_DELAY).await,
                () = sleep(down) => {}
            }
        }
    }

    /// Applies the effect of a stop to the disk, and reports a violation if the stop was unexpected.
    fn handle_stop(&self, ending: &StopReason) {
        self.observed.trace.line(format_args!("n{} is down: {ending:?}", self.id));
        self.observed.node_stopped(self.id);
        let known = self.latest_cluster();
        self.check_cluster_version(&known);
        let mut state = self.state();
        state.latest_cluster = known;
        state.up = None;
        let sync_failed = std::mem::take(&mut state.sync_fails);
        match ending {
            StopReason::Killed => state.disk.kill(),
            StopReason::PowerLost => {
                if state.disk.is_powered_off() {
                    self.observed.saw("crash while writing");
                }
                state.disk.crash();
            }
            StopReason::Halted(end, why) => {
                state.disk.kill();
                let expected = match end {
                    ExitReason::Wal => sync_failed || state.panics,
                    ExitReason::Supervision => state.panics,
                    ExitReason::BadDataDir => state.removal_expected || state.is_duplicate,
                    ExitReason::StaleDataDir => state.has_lost_data,
                };
                if *end == ExitReason::Wal && expected && !state.panics {
                    self.observed.saw("sync failed");
                }
                if state.is_duplicate && expected {
                    state.desired_state = DesiredNodeState::Lost;
                    self.observed.count_duplicate(self.id, -1);
                    self.observed.saw("clone turned away");
                } else if *end == ExitReason::BadDataDir && expected {
                    state.desired_state = DesiredNodeState::Lost;
                    self.observed.saw("removed node ended itself");
                } else if *end == ExitReason::StaleDataDir && expected {
                    drop(state);
                    self.reset_data(None, "older folder set aside");
                } else if *end == ExitReason::BadDataDir && state.is_superseded {
                    drop(state);
                    self.reset_data(Some(LossyDisk::new(self.random.next_u64())), "node wiped");
                } else if !expected {
                    drop(state);
                    self.observed.violation(format_args!("node {} halted unexpectedly, {end:?}: {why}", self.id));
                }
            }
            StopReason::RootEnded(why) => {
                state.disk.kill();
                // A failed disk sync is a valid reason for the supervision tree to stop: it can crash actors that write to disk until their
                // supervisors give up.
                if !state.panics && !sync_failed {
                    drop(state);
                    self.observed.violation(format_args!(
                        "the supervision tree of node {} stopped unexpectedly: {why}",
                        self.id
                    ));
                }
            }
        }
    }

    /// Checks that a node never applies a cluster version that its build does not support.
    fn check_cluster_version(&self, known: &ClusterState) {
        if self.is_older() && known.version() > self.older_version {
            let (id, cluster_version) = (self.id, known.version());
            self.observed.violation(format_args!(
                "level: node {id} runs an older build but applied cluster version {cluster_version}"
            ));
        }
    }

    /// Checks that the older build can read every segment on the node's disk.
    fn check_block_formats(&self) {
        let disk = self.disk();
        let damaged = self.state().damaged;
        if !damaged && let Some(path) = newer_segment(&disk, block_format(self.older_version)) {
            self.observed.violation(format_args!("level: the older build of node {} cannot read {path}", self.id));
        }
    }

    /// Returns true if the node's build supports no cluster version above `older_version`.
    pub fn is_older(&self) -> bool {
        self.state().older
    }

    /// Returns the build information that the node advertises.
    fn build(&self) -> BuildVersions {
        let known = |cluster_version: ClusterVersion| VersionRange {
            oldest: ClusterVersion::FIRST.0,
            newest: cluster_version.0,
        };
        let protocol = known(if self.is_older() { self.older_version } else { ClusterVersion::NEWEST });
        BuildVersions { protocol, ..BuildVersions::default() }
    }

    fn handle_start_failure(&self, why: BootError) {
        self.observed.trace.line(format_args!("n{} failed to start: {why}", self.id));
        let disk = self.disk();
        if disk.is_powered_off() {
            self.observed.saw("crash in recovery");
            disk.crash();
        } else if matches!(why, BootError::WalMissing { .. }) && self.has_lost_data() {
            self.reset_data(Some(LossyDisk::new(self.random.next_u64())), "lost log refused");
        } else if matches!(why, BootError::ShardCount { .. }) && std::mem::take(&mut self.state().other_shards) {
            disk.kill();
            self.observed.saw("other shards refused");
        } else {
            disk.kill();
            if why.class() != ErrorClass::Retry && !std::mem::take(&mut self.state().sync_fails) {
                self.observed.violation(format_args!("node {} failed to start: {why}", self.id));
            }
        }
    }

    /// The decision to quarantine may reach the disk although the process dies or its sync fails, so only the next start shows it.
    fn open_data_dir(&self, opened: DataDirId) {
        let earlier = self.state().data_dir_id.filter(|id| *id != opened);
        let is_aside = |id| self.disk().list(&format!("aside-{id}")).is_ok_and(|names| !names.is_empty());
        if self.has_lost_data() && !self.state().is_duplicate && earlier.is_some_and(is_aside) {
            self.reset_data(None, "older folder set aside");
        }
        self.state().open_data_dir(opened);
    }

    async fn start(&self) -> Result<(RunningNode, NodeHandle), BootError> {
        let disk = self.disk();
        if let Some(operations) = self.state().recovery_power.take() {
            disk.power_off_after(operations);
        }
        let rng = [self.random.next_u64(), self.random.next_u64(), self.random.next_u64()];
        let (shared, now) = (Arc::new(disk.clone()), self.clock.now());
        let wal_lost = std::mem::take(&mut self.state().wal_lost);
        if wal_lost {
            disk.lose("wal/");
        }
        let is_full = disk.free_bytes().is_ok_and(|free| free < self.wal.reserve_bytes);
        let data_dir = DataDir::open(&(shared.clone() as _), self.id, self.wal, now, rng)?;
        if is_full {
            self.observed.saw("start on a full disk");
        }
        if wal_lost && data_dir.identity.identity.belongs.is_none() {
            // The node had not joined a cluster yet, so losing its WAL lost no data.
            self.state().has_lost_data = false;
        }
        let mut config = self.config.clone();
        // Only misconfigure the shard count once the data directory has stored one. Before that, the node would learn the count from its
        // peers.
        if self.state().other_shards && data_dir.shards.is_some() {
            config.cluster.shards += 1;
        }
        data_dir.check_shards(config.cluster.shards)?;
        self.open_data_dir(data_dir.identity.identity.store);
        if !self.state().is_duplicate {
            self.observed.node_started(self.id, data_dir.identity.identity.store, disk.clone());
        }
        if let Some((file, offset)) = &data_dir.report.torn_tail {
            self.observed.saw("torn tail cut");
            self.observed.trace.line(format_args!("n{} truncated WAL file {file} at {offset}", self.id));
        }
        let boot = data_dir.identity.boot;
        let incarnation = Arc::new(SimNodeProcess::new(self.id));
        let handles = BootHandles {
            build: self.build(),
            ..BootHandles::new(&config, boot, Arc::clone(&self.clock) as Arc<dyn Clock>)
        };
        let halt = Arc::new(SimProcessExit {
            incarnation: incarnation.clone(),
            disk: disk.clone(),
            observed: Arc::clone(&self.observed),
        });
        let env = Env {
            stores: self.store.port(&incarnation),
            receivers: self.receivers.port(&incarnation),
            node: self.id,
            boot,
            clock: Arc::clone(&self.clock) as Arc<dyn Clock>,
            random: Arc::clone(&self.random) as Arc<dyn RandomSource>,
            disk: shared,
            peers: self.network.port(&incarnation),
            blocking: Arc::new(SimThreads {
                incarnation: Arc::clone(&incarnation),
                latency: Arc::clone(&self.latency),
                disk,
                workers: self.workers,
                halt: Arc::clone(&halt),
            }),
            halt,
            knobs: self.knobs,
        };
        let running = assemble(config, env, handles, data_dir, None, None).start().await;
        let running = running.map_err(|error| BootError::Actors(error.to_string()))?;
        let up = RunningNode {
            incarnation,
            context: running.context().clone(),
            http: running.http().clone(),
            kafka: running.kafka().clone(),
            queries: running.queries().clone(),
            storage: running.storage().clone(),
        };
        self.watch_recovery(up.clone());
        Ok((up, running))
    }

    /// Tells the simulation's observer that this node is recovering, until the node is ready, stops or times out.
    fn watch_recovery(&self, up: RunningNode) {
        let observed = Arc::clone(&self.observed);
        observed.recovering(true);
        tokio::spawn(async move {
            // Stop waiting after a timeout, because a node that is not a cluster member never becomes ready.
            let outside = Instant::now() + RECOVERY_TIMEOUT;
            while up.incarnation.is_alive() && up.context.state.ready().is_err() && Instant::now() < outside {
                sleep(RESTART_DELAY / 10).await;
            }
            observed.recovering(false);
        });
    }
}
