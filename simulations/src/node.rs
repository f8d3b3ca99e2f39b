//! A simulated node. It runs the real supervision tree on a simulated disk, clock and network, restarts it after faults, and defines the
//! effect of each fault on the disk and the process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond::class::Class;
use millpond::cluster::{Build, Cluster, Versions};
use millpond::config::Config;
use millpond::id::{Level, NodeId, StoreId};
use millpond::storage::disk::Disk as _;
use millpond::storage::lossy::LossyDisk;
use millpond::storage::wal::WalOptions;
use millpond_actors::boot::{BootError, Handles, Running, Store, start};
use millpond_actors::clock::Clock;
use millpond_actors::env::knobs::Knobs;
use millpond_actors::env::{End, Env, Random};
use millpond_actors::listeners::http::server::service::HttpService;
use millpond_actors::query::QueryGate;
use millpond_actors::site::Site;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::ground::{Pace, SimClock, SimHalt, SimRandom, SimThreads};
use crate::network::Network;
use crate::observe::Observed;

/// Restart delay after a failed start or a self-initiated exit.
const RESTART: Duration = Duration::from_millis(500);
/// A node that is not ready after this time no longer counts as recovering.
const RECOVERY: Duration = Duration::from_secs(20);

/// Why an incarnation stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The process was killed, but the host kept running.
    Killed,
    /// The host lost power.
    PowerLost,
    /// The process exited on its own.
    Halted(End, String),
    /// The root supervisor stopped.
    RootEnded(String),
}

/// One incarnation of a node. Once it has ended, its remaining tasks can no longer affect the simulation.
#[derive(Debug)]
pub struct Life {
    pub node: NodeId,
    ending: Mutex<Option<Ending>>,
    alive: AtomicBool,
    ended: Notify,
}

impl Life {
    fn new(node: NodeId) -> Self {
        Self { node, ending: Mutex::new(None), alive: AtomicBool::new(true), ended: Notify::new() }
    }

    pub fn is_alive(&self) -> bool {
        self.alive.load(Ordering::Relaxed)
    }

    /// Ends the incarnation. Only the first reason is kept.
    pub fn end(&self, ending: Ending) {
        if self.alive.swap(false, Ordering::Relaxed) {
            *self.ending.lock().unwrap_or_else(PoisonError::into_inner) = Some(ending);
            self.ended.notify_waiters();
        }
    }

    /// Waits until the incarnation has ended.
    pub async fn ended(&self) {
        let ended = self.ended.notified();
        if self.is_alive() {
            ended.await;
        }
    }

    pub(crate) fn ending(&self) -> Ending {
        let ending = self.ending.lock().unwrap_or_else(PoisonError::into_inner);
        ending.clone().expect("an ended incarnation has a stop reason")
    }
}

/// Handles to a running node.
#[derive(Clone)]
pub struct Up {
    pub life: Arc<Life>,
    pub site: Site,
    /// The HTTP routes.
    pub entrance: HttpService,
    pub queries: QueryGate,
}

/// The desired state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The node is running or will restart.
    Lives,
    /// The node will never restart.
    Lost,
    /// The node has not been started yet.
    Off,
}

struct State {
    disk: LossyDisk,
    up: Option<Up>,
    fate: Fate,
    /// The id of the data directory, once initialized.
    store: Option<StoreId>,
    /// The newest cluster state applied by earlier incarnations.
    known: Arc<Cluster>,
    /// The node is being removed from the cluster, so it may exit.
    leaves: bool,
    down: Duration,
    /// Number of disk operations after which the next recovery loses power.
    recovery_power: Option<u64>,
    /// A sync failure was injected, so the process is expected to exit.
    sync_fails: bool,
    /// Panics were injected into critical actors, so the process may exit.
    panics: bool,
    /// A bit on the disk was flipped, so the node's final data may be incomplete.
    damaged: bool,
    /// The node runs a build that only supports the previous cluster version.
    older: bool,
    /// The data directory has lost data, so the node must not keep running with it.
    lacking: bool,
    /// The next incarnation starts without a WAL.
    log_lost: bool,
    /// The next incarnation starts with a different shard count in its configuration.
    other_shards: bool,
    /// This is a duplicate process that runs on a copy of the node's data directory.
    twin: bool,
}

impl State {
    fn new(disk: LossyDisk, fate: Fate, older: bool) -> Self {
        Self {
            disk,
            up: None,
            fate,
            store: None,
            known: Arc::default(),
            leaves: false,
            down: RESTART,
            recovery_power: None,
            sync_fails: false,
            panics: false,
            damaged: false,
            older,
            lacking: false,
            log_lost: false,
            other_shards: false,
            twin: false,
        }
    }
}

/// A simulated node, running or not.
pub struct Node {
    pub id: NodeId,
    pub clock: Arc<SimClock>,
    pub pace: Arc<Pace>,
    pub config: Config,
    knobs: Knobs,
    wal: WalOptions,
    workers: usize,
    random: Arc<SimRandom>,
    network: Network,
    observed: Arc<Observed>,
    state: Mutex<State>,
    /// True once fault injection has ended.
    calm: watch::Sender<bool>,
}

/// The arguments of [`Node::new`].
pub struct NodeParts {
    pub config: Config,
    pub knobs: Knobs,
    pub wal: WalOptions,
    /// Size of the thread pool.
    pub workers: usize,
    pub clock: Arc<SimClock>,
    pub pace: Arc<Pace>,
    pub random: Arc<SimRandom>,
    pub disk: LossyDisk,
    /// Whether the node starts at the beginning of the run.
    pub starts: bool,
    /// Whether the node starts on a build that only supports the previous cluster version.
    pub older: bool,
}

impl Node {
    /// Creates a node without starting it.
    pub fn new(parts: NodeParts, network: Network, observed: Arc<Observed>) -> Self {
        let NodeParts { config, knobs, wal, workers, clock, pace, random, disk, starts, older } = parts;
        let state = State::new(disk, if starts { Fate::Lives } else { Fate::Off }, older);
        Self {
            id: config.node.id,
            clock,
            pace,
            config,
            knobs,
            wal,
            workers,
            random,
            network,
            observed,
            state: Mutex::new(state),
            calm: watch::Sender::new(false),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node's handles if it is running.
    pub fn up(&self) -> Option<Up> {
        self.state().up.clone().filter(|up| up.life.is_alive())
    }

    pub fn fate(&self) -> Fate {
        self.state().fate
    }

    /// Returns the id of the data directory, or `None` if it is uninitialized or has lost data.
    pub fn store(&self) -> Option<StoreId> {
        let state = self.state();
        state.store.filter(|_| !state.lacking)
    }

    /// Returns true if the data directory has lost data, so the node must not keep running with it.
    pub fn is_lacking(&self) -> bool {
        self.state().lacking
    }

    /// Returns the newest cluster state that any incarnation has applied.
    pub fn known(&self) -> Arc<Cluster> {
        let state = self.state();
        let now = state.up.as_ref().map(|up| Arc::clone(&up.site.board.cluster().borrow()));
        now.into_iter()
            .chain([Arc::clone(&state.known)])
            .max_by_key(|known| known.applied())
            .expect("the iterator is not empty")
    }

    /// Starts a spare node. Returns false if it was already started.
    pub fn switch_on(self: &Arc<Self>) -> bool {
        let off = self.fate() == Fate::Off;
        if off {
            self.state().fate = Fate::Lives;
            tokio::spawn(Arc::clone(self).run());
        }
        off
    }

    /// Allows the node to exit, because an operator is removing it from the cluster.
    pub fn expect_removal(&self) {
        self.state().leaves = true;
    }

    pub fn disk(&self) -> LossyDisk {
        self.state().disk.clone()
    }

    /// Stops the current incarnation. The node restarts after `down`.
    pub fn end(&self, ending: Ending, down: Duration) {
        let up = {
            let mut state = self.state();
            state.down = down;
            state.up.clone()
        };
        if let Some(up) = up {
            up.life.end(ending);
        }
    }

    /// Restarts the node with the current build (`newer`) or the previous one.
    pub fn exchange(&self, newer: bool) {
        self.check_level(&self.known());
        self.end(Ending::Killed, RESTART);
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
        self.end(Ending::PowerLost, down);
    }

    /// Makes the first sync after the given number of disk operations fail.
    pub fn fail_sync_after(&self, operations: u64, down: Duration) {
        let mut state = self.state();
        (state.down, state.sync_fails) = (down, true);
        state.disk.fail_sync_after(operations);
    }

    /// Allows the node to exit, because a panic is being injected into a critical actor.
    pub fn expect_end(&self) {
        self.state().panics = true;
    }

    /// Records that a bit on the disk is being flipped.
    pub fn expect_damage(&self) {
        self.state().damaged = true;
        self.observed.damaged(self.id);
    }

    /// Returns true if a bit on the disk was flipped.
    pub fn is_damaged(&self) -> bool {
        self.state().damaged
    }

    /// Stops the node at the end of the run.
    pub fn leave(&self) {
        self.state().fate = Fate::Lost;
        self.end(Ending::Killed, RESTART);
    }

    /// Stops the node permanently, as a fault.
    pub fn lose(&self) {
        self.state().fate = Fate::Lost;
        self.observed.saw("node lost for good");
        self.end(Ending::PowerLost, RESTART);
    }

    /// Restarts the node with an empty disk.
    pub fn wipe(&self) {
        self.emptied(Some(LossyDisk::new(self.random.draw())), "node wiped");
        self.end(Ending::PowerLost, RESTART);
    }

    /// Returns a copy of the disk as a crash would leave it now.
    pub fn image(&self) -> LossyDisk {
        self.disk().image(self.random.draw(), "")
    }

    /// Restarts the node from a stale copy of its disk, which it must quarantine.
    pub fn put_back(&self, copy: LossyDisk) {
        {
            let mut state = self.state();
            (state.disk, state.lacking, state.damaged) = (copy, true, false);
        }
        self.end(Ending::PowerLost, RESTART);
    }

    /// Restarts the node without its WAL. It must refuse to start.
    pub fn lose_log(&self) {
        {
            let mut state = self.state();
            (state.log_lost, state.lacking) = (true, true);
        }
        self.end(Ending::Killed, RESTART);
    }

    /// Restarts the node with a different shard count. It must refuse to start.
    pub fn start_with_other_shards(&self) {
        self.state().other_shards = true;
        self.end(Ending::Killed, RESTART);
    }

    /// Creates a duplicate process on a copy of the disk. The duplicate must exit.
    pub fn twin(&self, copy: LossyDisk) -> Arc<Self> {
        let state = State { twin: true, lacking: true, ..State::new(copy, Fate::Lives, self.is_older()) };
        Arc::new(Self {
            id: self.id,
            clock: Arc::clone(&self.clock),
            pace: Arc::clone(&self.pace),
            config: self.config.clone(),
            knobs: self.knobs,
            wal: self.wal,
            workers: self.workers,
            random: Arc::clone(&self.random),
            network: self.network.clone(),
            observed: Arc::clone(&self.observed),
            state: Mutex::new(state),
            calm: watch::Sender::new(true),
        })
    }

    /// Records that the node has lost all its data and starts again as a non-member.
    fn emptied(&self, disk: Option<LossyDisk>, saw: &'static str) {
        {
            let mut state = self.state();
            (state.store, state.lacking, state.damaged) = (None, false, false);
            state.disk = disk.unwrap_or_else(|| state.disk.clone());
        }
        self.observed.saw(saw);
        self.observed.outside(self.id);
    }

    /// Ends fault injection: heals the disk and cuts any downtime short.
    pub fn calm(&self) {
        self.calm.send_replace(true);
        let mut state = self.state();
        state.recovery_power = None;
        state.disk.heal();
    }

    /// Runs and restarts the node until it is stopped permanently.
    pub async fn run(self: Arc<Self>) {
        loop {
            if self.fate() == Fate::Lost {
                return;
            }
            match self.start().await {
                Ok((up, mut running)) => {
                    self.observed.trace.line(format_args!("n{} is up", self.id));
                    self.network.attach(&up.life, &up.site.links);
                    self.state().up = Some(up.clone());
                    tokio::select! {
                        biased;
                        () = up.life.ended() => {}
                        outcome = running.outcome() => up.life.end(Ending::RootEnded(format!("{outcome:?}"))),
                    }
                    running.kill();
                    self.network.detach(&up.life);
                    self.ended(&up.life.ending());
                }
                Err(why) => self.not_started(why),
            }
            let down = self.state().down;
            let mut calm = self.calm.subscribe();
            let calm = async { calm.wait_for(|calm| *calm).await.is_ok() };
            tokio::select! {
                biased;
                _ = calm => sleep(RESTART).await,
                () = sleep(down) => {}
            }
        }
    }

    /// Applies the effect of a stop to the disk, and reports a violation if the stop was unexpected.
    fn ended(&self, ending: &Ending) {
        self.observed.trace.line(format_args!("n{} is down: {ending:?}", self.id));
        self.observed.ended(self.id);
        let known = self.known();
        self.check_level(&known);
        let mut state = self.state();
        state.known = known;
        state.up = None;
        let sync_failed = std::mem::take(&mut state.sync_fails);
        match ending {
            Ending::Killed => state.disk.kill(),
            Ending::PowerLost => {
                if state.disk.is_powered_off() {
                    self.observed.saw("crash while writing");
                }
                state.disk.crash();
            }
            Ending::Halted(end, why) => {
                state.disk.kill();
                let expected = match end {
                    End::Log => sync_failed || state.panics,
                    End::Supervision => state.panics,
                    End::Store => state.leaves || state.twin,
                    End::Aside => state.lacking,
                };
                if *end == End::Log && expected && !state.panics {
                    self.observed.saw("sync failed");
                }
                if state.twin && expected {
                    state.fate = Fate::Lost;
                    self.observed.saw("clone turned away");
                } else if *end == End::Store && expected {
                    state.fate = Fate::Lost;
                    self.observed.saw("removed node ended itself");
                } else if *end == End::Aside && expected {
                    drop(state);
                    self.emptied(None, "older folder set aside");
                } else if !expected {
                    drop(state);
                    self.observed.violation(format_args!("node {} halted unexpectedly, {end:?}: {why}", self.id));
                }
            }
            Ending::RootEnded(why) => {
                state.disk.kill();
                // Actors write the registry, so their supervisors give up after a disk failure.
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
    fn check_level(&self, known: &Cluster) {
        if self.is_older() && known.level() > Level::FIRST {
            let (id, level) = (self.id, known.level());
            self.observed
                .violation(format_args!("level: node {id} runs an older build but applied cluster version {level}"));
        }
    }

    /// Returns true if the node's build only supports the previous cluster version.
    pub fn is_older(&self) -> bool {
        self.state().older
    }

    /// Returns the build information that the node advertises.
    fn build(&self) -> Build {
        let known = |level: Level| Versions { oldest: Level::FIRST.0, newest: level.0 };
        let protocol = known(if self.is_older() { Level::FIRST } else { Level::NEWEST });
        Build { protocol, ..Build::default() }
    }

    fn not_started(&self, why: BootError) {
        self.observed.trace.line(format_args!("n{} failed to start: {why}", self.id));
        let disk = self.disk();
        if disk.is_powered_off() {
            self.observed.saw("crash in recovery");
            disk.crash();
        } else if matches!(why, BootError::LogGone { .. }) && self.is_lacking() {
            self.emptied(Some(LossyDisk::new(self.random.draw())), "lost log refused");
        } else if matches!(why, BootError::Shards { .. }) && std::mem::take(&mut self.state().other_shards) {
            disk.kill();
            self.observed.saw("other shards refused");
        } else {
            disk.kill();
            if why.class() != Class::Retry && !std::mem::take(&mut self.state().sync_fails) {
                self.observed.violation(format_args!("node {} failed to start: {why}", self.id));
            }
        }
    }

    async fn start(&self) -> Result<(Up, Running), BootError> {
        let disk = self.disk();
        if let Some(operations) = self.state().recovery_power.take() {
            disk.power_off_after(operations);
        }
        let draws = [self.random.draw(), self.random.draw(), self.random.draw()];
        let (shared, now) = (Arc::new(disk.clone()), self.clock.now());
        let log_lost = std::mem::take(&mut self.state().log_lost);
        if log_lost {
            disk.lose("wal/");
        }
        let is_full = disk.free_bytes().is_ok_and(|free| free < self.wal.reserve_bytes);
        let store = Store::open(&(shared.clone() as _), self.id, self.wal, now, draws)?;
        if is_full {
            self.observed.saw("start on a full disk");
        }
        if log_lost && store.identity.identity.belongs.is_none() {
            // The node had not joined a cluster yet, so it has lost nothing.
            self.state().lacking = false;
        }
        let mut config = self.config.clone();
        // A node that has not stored the shard count yet learns it from its peers.
        if self.state().other_shards && store.shards.is_some() {
            config.cluster.shards += 1;
        }
        store.check_shards(config.cluster.shards)?;
        self.state().store = Some(store.identity.identity.store);
        if !self.state().twin {
            self.observed.starts(self.id, store.identity.identity.store, disk.clone());
        }
        if let Some((file, offset)) = &store.report.cut {
            self.observed.saw("torn tail cut");
            self.observed.trace.line(format_args!("n{} truncated WAL file {file} at {offset}", self.id));
        }
        let boot = store.identity.boot;
        let life = Arc::new(Life::new(self.id));
        let handles =
            Handles { build: self.build(), ..Handles::new(&config, boot, Arc::clone(&self.clock) as Arc<dyn Clock>) };
        let halt = Arc::new(SimHalt { life: life.clone(), disk: disk.clone(), observed: Arc::clone(&self.observed) });
        let env = Env {
            node: self.id,
            boot,
            clock: Arc::clone(&self.clock) as Arc<dyn Clock>,
            random: Arc::clone(&self.random) as Arc<dyn Random>,
            disk: shared,
            peers: self.network.port(&life),
            blocking: Arc::new(SimThreads {
                life: Arc::clone(&life),
                pace: Arc::clone(&self.pace),
                disk,
                workers: self.workers,
                halt: Arc::clone(&halt),
            }),
            halt,
            knobs: self.knobs,
        };
        let running = start(config, env, handles, store, None, None).await;
        let running = running.map_err(|error| BootError::Actors(error.to_string()))?;
        let up = Up {
            life,
            site: running.site().clone(),
            entrance: running.http().clone(),
            queries: running.queries().clone(),
        };
        self.watch_recovery(up.clone());
        Ok((up, running))
    }

    /// Counts the node as recovering until it is ready.
    fn watch_recovery(&self, up: Up) {
        let observed = Arc::clone(&self.observed);
        observed.recovering(true);
        tokio::spawn(async move {
            // A non-member never becomes ready.
            let outside = Instant::now() + RECOVERY;
            while up.life.is_alive() && up.site.board.ready().is_err() && Instant::now() < outside {
                sleep(RESTART / 10).await;
            }
            observed.recovering(false);
        });
    }
}
