//! Injects the faults of a case at their scheduled times, and reverts the temporary ones.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::storage::lossy::LossyDisk;
use tokio::time::{Instant, sleep, sleep_until};

use crate::case::{Fault, FileKind, SimulationCase};
use crate::disk_checks;
use crate::environment::HUNG;
use crate::membership;
use crate::network::{NetworkConditions, SimNetwork};
use crate::node::{DesiredNodeState, SimNode, StopReason};
use crate::object_store::{SimObjectStore, StoreFault};
use crate::observe::SimulationObserver;
use crate::picture::MarkKind;

/// Actors whose panics may stop the node: the WAL writer immediately, the others when their restart budget is exhausted.
const CRITICAL_ACTORS: [&str; 7] = ["log-writer", "node", "links", "shards", "metadata", "ingest", "query"];
/// Interval between repeated panics of one actor.
const PANIC_INTERVAL: Duration = Duration::from_secs(1);
/// How long a destructive fault waits until the cluster can tolerate it, and the polling interval.
const LOSS_TIMEOUT: Duration = Duration::from_secs(8);
const LOSS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The usage of a filling disk, between the watermarks for a warning and for refusing writes, and the interval at which it is restored.
const FILLING_PERCENT: u64 = 88;
const FILLING_INTERVAL: Duration = Duration::from_millis(50);

/// Injects faults into the nodes and the network.
pub struct FaultInjector {
    /// All nodes, starting with node 1.
    pub nodes: Vec<Arc<SimNode>>,
    pub network: SimNetwork,
    pub store: Arc<SimObjectStore>,
    /// Network conditions when no fault is active.
    pub baseline_conditions: NetworkConditions,
    pub observed: Arc<SimulationObserver>,
    /// Processes started by `Fault::Clone`, each on a stale copy of a running node's data directory.
    pub duplicates: Mutex<Vec<Arc<SimNode>>>,
}

fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Injects all faults of a case, each at its scheduled time.
pub async fn inject_all(injector: Arc<FaultInjector>, case: &SimulationCase) {
    let start = Instant::now();
    let end = start + millis(case.busy_ms);
    for timed in &case.faults {
        sleep_until(start + millis(timed.at_ms)).await;
        injector.observed.trace.line(format_args!("fault: {:?}", timed.fault));
        let lasts = millis(duration_ms(&timed.fault));
        injector.observed.fault(lasts);
        let nodes = targets(&timed.fault);
        // Most faults then do nothing.
        let is_down = matches!(nodes[..], [node] if injector.live_node(node.0).is_none());
        let remark = if is_down { ", while the node is down" } else { "" };
        injector.observed.mark(MarkKind::Fault, lasts, nodes, format_args!("{:?}{remark}", timed.fault));
        injector.inject(timed.fault.clone(), end);
    }
}

/// Returns the nodes that a fault names.
fn targets(fault: &Fault) -> Vec<NodeId> {
    match fault {
        Fault::Crash { node, .. }
        | Fault::Kill { node, .. }
        | Fault::PowerOffAfter { node, .. }
        | Fault::CrashInRecovery { node, .. }
        | Fault::SyncFails { node, .. }
        | Fault::Cut { from: node, .. }
        | Fault::FullDisk { node, .. }
        | Fault::FillingDisk { node, .. }
        | Fault::HungDisk { node, .. }
        | Fault::SlowDisk { node, .. }
        | Fault::Panic { node, .. }
        | Fault::Lose { node, .. }
        | Fault::Wipe { node }
        | Fault::PutBack { node, .. }
        | Fault::LoseLog { node }
        | Fault::OtherShards { node }
        | Fault::Clone { node }
        | Fault::FlipBit { node, .. }
        | Fault::ClockJump { node, .. } => vec![NodeId(*node)],
        Fault::Partition { side, .. } => side.iter().copied().map(NodeId).collect(),
        Fault::StoreOutage { node, .. } => Vec::from_iter(node.map(NodeId)),
        Fault::KillEvaluator { .. }
        | Fault::KillCoordinator { .. }
        | Fault::PanicEvaluator { .. }
        | Fault::PanicCoordinator
        | Fault::Bridge { .. }
        | Fault::Weather { .. }
        | Fault::StoreErrors { .. } => Vec::new(),
    }
}

/// Returns a fault's approximate duration, or zero if it is instantaneous or permanent.
fn duration_ms(fault: &Fault) -> u64 {
    match fault {
        Fault::Crash { down_ms, .. }
        | Fault::Kill { down_ms, .. }
        | Fault::KillEvaluator { down_ms }
        | Fault::KillCoordinator { down_ms }
        | Fault::PowerOffAfter { down_ms, .. }
        | Fault::CrashInRecovery { down_ms, .. }
        | Fault::SyncFails { down_ms, .. } => *down_ms,
        Fault::Cut { for_ms, .. }
        | Fault::Partition { for_ms, .. }
        | Fault::Bridge { for_ms, .. }
        | Fault::Weather { for_ms, .. }
        | Fault::FullDisk { for_ms, .. }
        | Fault::FillingDisk { for_ms, .. }
        | Fault::StoreOutage { for_ms, .. }
        | Fault::StoreErrors { for_ms, .. }
        | Fault::HungDisk { for_ms, .. }
        | Fault::SlowDisk { for_ms, .. } => *for_ms,
        Fault::Panic { times, .. } | Fault::PanicEvaluator { times } => 1_000 * u64::from(times.saturating_sub(1)),
        Fault::Lose { .. }
        | Fault::Wipe { .. }
        | Fault::PutBack { .. }
        | Fault::LoseLog { .. }
        | Fault::OtherShards { .. }
        | Fault::Clone { .. }
        | Fault::FlipBit { .. }
        | Fault::PanicCoordinator
        | Fault::ClockJump { .. } => 0,
    }
}

impl FaultInjector {
    fn node(&self, id: u64) -> Option<&Arc<SimNode>> {
        self.nodes.iter().find(|node| node.id == NodeId(id))
    }

    /// Returns the duplicate processes started by `Fault::Clone`.
    pub fn duplicates(&self) -> Vec<Arc<SimNode>> {
        self.duplicates.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Injects a fault. A fault that must wait until the cluster can tolerate it is skipped if that does not happen by `end`.
    fn inject(self: &Arc<Self>, fault: Fault, end: Instant) {
        match fault {
            Fault::Crash { node, down_ms } => {
                self.with_live_node(node, |node| node.end(StopReason::PowerLost, millis(down_ms)))
            }
            Fault::Kill { node, down_ms } => {
                self.with_live_node(node, |node| node.end(StopReason::Killed, millis(down_ms)))
            }
            Fault::PowerOffAfter { node, operations, down_ms } => {
                self.with_live_node(node, |node| node.power_off_after(operations, millis(down_ms)));
            }
            Fault::CrashInRecovery { node, down_ms, operations } => {
                self.with_live_node(node, |node| node.crash_in_recovery(operations, millis(down_ms)));
            }
            Fault::Lose { node, heedless: true } => self.with_live_node(node, |node| node.lose()),
            Fault::Lose { node, heedless: false } => self.inject_when_tolerable(node, end, |node| node.lose()),
            Fault::Wipe { node } => self.inject_when_tolerable(node, end, |node| node.wipe()),
            Fault::PutBack { node, after_ms } => {
                self.with_copy(node, end, after_ms, |_, node, copy| node.restore_stale_copy(copy))
            }
            Fault::LoseLog { node } => self.inject_when_tolerable(node, end, |node| node.lose_wal()),
            Fault::OtherShards { node } => self.with_live_node(node, |node| node.start_with_other_shards()),
            Fault::Clone { node } => self.with_copy(node, end, 0, FaultInjector::start_duplicate),
            Fault::Panic { node, actor, times } => self.panic(node, actor, times),
            Fault::KillEvaluator { down_ms } => {
                self.inject_into_metadata_leader("evaluator killed", end, |node| Fault::Kill { node, down_ms });
            }
            Fault::PanicEvaluator { times } => self.panic_leader("evaluator panicked", "alerts/evaluator", times, end),
            Fault::KillCoordinator { down_ms } => {
                self.inject_into_metadata_leader("coordinator killed", end, |node| Fault::Kill { node, down_ms });
            }
            Fault::PanicCoordinator => self.panic_leader("coordinator panicked", "kafka/coordinator", 1, end),
            Fault::Cut { from, to, for_ms } => self.cut(vec![(NodeId(from), NodeId(to))], for_ms),
            Fault::Partition { side, for_ms } => self.cut(self.links_across(|node| side.contains(&node)), for_ms),
            Fault::Bridge { node, for_ms } => self.bridge(node, for_ms),
            Fault::Weather { drop, repeat, delay_ms, for_ms } => {
                let delay_us =
                    (self.baseline_conditions.delay_us.0, self.baseline_conditions.delay_us.1.max(delay_ms * 1_000));
                let (drop, repeat) = (u64::from(drop), u64::from(repeat));
                self.network.set_conditions(NetworkConditions { drop, repeat, delay_us, reorders: true });
                let injector = Arc::clone(self);
                run_after(for_ms, move || injector.network.set_conditions(injector.baseline_conditions));
            }
            Fault::SyncFails { node, operations, down_ms } => {
                self.with_live_node(node, |node| node.fail_sync_after(operations, millis(down_ms)));
            }
            Fault::FullDisk { node, for_ms } => {
                self.with_live_node(node, |node| {
                    let disk = node.disk();
                    disk.set_capacity(disk.used_bytes());
                    run_after(for_ms, move || disk.set_capacity(u64::MAX));
                });
            }
            Fault::FillingDisk { node, for_ms } => {
                self.with_live_node(node, |node| drop(tokio::spawn(keep_filling(node.disk(), millis(for_ms)))));
            }
            Fault::StoreOutage { node, hangs, for_ms } => {
                self.store.inject(StoreFault::outage(node.map(NodeId), hangs), millis(for_ms));
            }
            Fault::StoreErrors { fail, hang, unanswered, for_ms } => {
                self.store.inject(StoreFault { node: None, fail, hang, unanswered }, millis(for_ms));
            }
            Fault::SlowDisk { node, factor, for_ms } => {
                self.with_live_node(node, |node| slow_down(node, factor, for_ms))
            }
            Fault::HungDisk { node, for_ms } => self.with_live_node(node, |node| hang(node, for_ms)),
            Fault::FlipBit { node, file, place: position } => self.flip(node, file, position),
            Fault::ClockJump { node, by_ms } => {
                self.with_live_node(node, |node| node.clock.jump(by_ms.saturating_mul(1_000_000)))
            }
        }
    }

    /// Injects a fault into a node that leads the metadata group, if there is one.
    fn inject_into_metadata_leader(
        self: &Arc<Self>,
        counter: &'static str,
        end: Instant,
        fault: impl FnOnce(u64) -> Fault,
    ) {
        let leads = |node: &&Arc<SimNode>| {
            let status = node.up().and_then(|up| up.context.state.shards().status(ShardId::METADATA));
            status.is_some_and(|status| status.role == RaftRole::Leader)
        };
        if let Some(node) = self.nodes.iter().find(leads) {
            self.observed.saw(counter);
            self.inject(fault(node.id.0), end);
        }
    }

    /// Makes an actor panic on a node that leads the metadata group.
    fn panic_leader(self: &Arc<Self>, counter: &'static str, actor: &str, times: u32, end: Instant) {
        self.inject_into_metadata_leader(counter, end, |node| Fault::Panic { node, actor: actor.to_owned(), times });
    }

    fn with_live_node(&self, node: u64, inject: impl FnOnce(&Arc<SimNode>)) {
        if let Some(node) = self.live_node(node) {
            inject(node);
        }
    }

    fn live_node(&self, node: u64) -> Option<&Arc<SimNode>> {
        self.node(node).filter(|node| node.desired_state() == DesiredNodeState::Running)
    }

    /// Injects a fault that destroys a node's data, once every Raft group can tolerate the loss.
    fn inject_when_tolerable(self: &Arc<Self>, node: u64, end: Instant, inject: impl Fn(&SimNode) + Send + 'static) {
        let Some(node) = self.node(node).map(Arc::clone) else { return };
        self.inject_when(node, end, |_| true, move |_, node| inject(node));
    }

    /// Copies a node's data directory and restarts the node. Calls `inject` with the copy once every peer would recognize it as stale and
    /// every Raft group can tolerate losing the node's data.
    fn with_copy(
        self: &Arc<Self>,
        node: u64,
        end: Instant,
        after_ms: u64,
        inject: impl Fn(&Arc<Self>, &Arc<SimNode>, LossyDisk) + Send + 'static,
    ) {
        let Some(node) = self.node(node).map(Arc::clone) else { return };
        let cluster = membership::latest(&self.nodes);
        if membership::state(&cluster, &node).is_none() || node.up().is_none() {
            return;
        }
        let copy = node.image();
        node.end(StopReason::Killed, millis(100));
        let injector = Arc::clone(self);
        run_after(after_ms, move || {
            let (others, old) = (injector.nodes.clone(), copy.clone());
            let is_old = move |node: &Arc<SimNode>| disk_checks::is_outdated(&old, node, &others);
            injector.inject_when(node, end, is_old, move |injector, node| inject(injector, node, copy.clone()));
        });
    }

    /// Starts a duplicate process of a node on the given disk.
    fn start_duplicate(self: &Arc<Self>, node: &Arc<SimNode>, copy: LossyDisk) {
        let twin = node.duplicate(copy);
        self.duplicates.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&twin));
        tokio::spawn(twin.run());
    }

    /// Calls `inject` once every Raft group can tolerate losing the node and `is_due` returns true. Skips the fault if that takes too long.
    fn inject_when(
        self: &Arc<Self>,
        node: Arc<SimNode>,
        end: Instant,
        is_due: impl Fn(&Arc<SimNode>) -> bool + Send + 'static,
        inject: impl Fn(&Arc<Self>, &Arc<SimNode>) + Send + 'static,
    ) {
        let (injector, deadline) = (Arc::clone(self), end.min(Instant::now() + LOSS_TIMEOUT));
        tokio::spawn(async move {
            let mut waited = false;
            while Instant::now() < deadline {
                if membership::can_tolerate_loss(&injector.nodes, &node) && is_due(&node) {
                    inject(&injector, &node);
                    return;
                }
                if !std::mem::replace(&mut waited, true) {
                    injector.observed.saw("loss put off");
                }
                sleep(LOSS_POLL_INTERVAL).await;
            }
            injector.observed.trace.line(format_args!("skipped destroying n{}: it could cause data loss", node.id));
            injector.observed.saw("loss skipped");
            injector.observed.mark(MarkKind::Fault, Duration::ZERO, vec![node.id], "Skipped (it could lose data)");
        });
    }

    fn panic(&self, node: u64, actor: String, times: u32) {
        self.with_live_node(node, |node| {
            if CRITICAL_ACTORS.contains(&actor.as_str()) {
                node.expect_exit();
            }
            let (node, observed) = (Arc::clone(node), Arc::clone(&self.observed));
            tokio::spawn(async move {
                for _ in 0..times {
                    if let Some(up) = node.up() {
                        let crashed = up.context.tree.crash(&actor);
                        observed.trace.line(format_args!(
                            "n{} injected a panic into {actor}: {}",
                            node.id,
                            crashed.is_ok()
                        ));
                    }
                    sleep(PANIC_INTERVAL).await;
                }
            });
        });
    }

    pub(crate) fn links_across(&self, inside: impl Fn(u64) -> bool) -> Vec<(NodeId, NodeId)> {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let pairs = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
        pairs.filter(|(from, to)| inside(from.0) != inside(to.0)).collect()
    }

    fn bridge(self: &Arc<Self>, node: u64, for_ms: u64) {
        let others: Vec<u64> = self.nodes.iter().map(|node| node.id.0).filter(|id| *id != node).collect();
        let half = &others[..others.len() / 2];
        let across = self.links_across(|id| half.contains(&id));
        self.cut(across.into_iter().filter(|(from, to)| from.0 != node && to.0 != node).collect(), for_ms);
    }

    fn cut(self: &Arc<Self>, directions: Vec<(NodeId, NodeId)>, for_ms: u64) {
        self.network.cut(&directions);
        let network = self.network.clone();
        run_after(for_ms, move || network.heal(&directions));
    }

    fn flip(&self, node: u64, file: FileKind, position: u32) {
        self.with_live_node(node, |node| {
            if !node.is_damaged() && !membership::can_tolerate_loss(&self.nodes, node) {
                self.observed.trace.line("skipped a bit flip: it could cause data loss");
                self.observed.saw("damage skipped");
                return;
            }
            let disk = node.disk();
            let paths = match file {
                FileKind::Segment => [disk.paths(".blocks"), disk.paths(".bundle")].concat(),
                FileKind::Snapshot => disk.paths("snapshot-"),
            };
            let Some(path) = paths.get(position as usize % paths.len().max(1)) else {
                self.observed.trace.line("skipped a bit flip: no matching file");
                return;
            };
            let length = disk.file_bytes(path).unwrap_or(0);
            let offset = length * u64::from(position % 1_000) / 1_000;
            self.observed.allow_damage();
            node.expect_damage();
            let flipped = disk.flip_bit(path, offset, (position % 8) as u8);
            self.observed.trace.line(format_args!("n{} flipped a bit of byte {offset} in {path}: {flipped}", node.id));
        });
    }
}

fn slow_down(node: &SimNode, factor: u32, for_ms: u64) {
    let latency = Arc::clone(&node.latency);
    latency.set_slowdown(u64::from(factor));
    run_after(for_ms, move || latency.set_slowdown(1));
}

fn hang(node: &SimNode, for_ms: u64) {
    let latency = Arc::clone(&node.latency);
    latency.set_disk_delay(HUNG);
    run_after(for_ms, move || latency.set_disk_delay(Duration::ZERO));
}

pub(crate) async fn keep_filling(disk: LossyDisk, lasts: Duration) {
    let until = Instant::now() + lasts;
    while Instant::now() < until {
        disk.set_capacity(disk.used_bytes() * 100 / FILLING_PERCENT);
        sleep_until(until.min(Instant::now() + FILLING_INTERVAL)).await;
    }
    disk.set_capacity(u64::MAX);
}

fn run_after(ms: u64, what: impl FnOnce() + Send + 'static) {
    tokio::spawn(async move {
        sleep(millis(ms)).await;
        what();
    });
}
