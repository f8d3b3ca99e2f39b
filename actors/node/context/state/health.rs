//! Shares the [`ClusterHealth`] among a node's actors, and describes it for operators.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_api::health::{NodeProblem, ProblemCause};
use millpond_core::health::{ClusterHealth, DiskCondition, DiskLatency, Fitness, NodeHealth, SyncSource};
use millpond_core::id::NodeId;
use tokio::time::Instant;

#[derive(Debug)]
pub struct HealthTable {
    started: Instant,
    health: Mutex<ClusterHealth>,
    latency: Mutex<DiskLatency>,
}

impl HealthTable {
    pub(super) fn new(node: NodeId) -> Self {
        Self { started: Instant::now(), health: Mutex::new(ClusterHealth::new(node)), latency: Mutex::default() }
    }

    /// Calls `decide` with the current health. It runs under a lock, and must not use the node's state.
    pub fn with<T>(&self, decide: impl FnOnce(&ClusterHealth) -> T) -> T {
        decide(&self.lock())
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ClusterHealth> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latency(&self) -> MutexGuard<'_, DiskLatency> {
        self.latency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this node's fitness.
    pub fn fitness(&self) -> Fitness {
        self.lock().own().fitness()
    }

    /// See [`ClusterHealth::is_healthy`].
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.lock().is_healthy(node)
    }

    /// Returns false if a node is known to have a disk that makes its replicas lag.
    pub fn keeps_up(&self, node: NodeId) -> bool {
        self.lock().of(node).is_none_or(NodeHealth::keeps_up)
    }

    pub fn set_peer(&self, peer: NodeId, health: Option<NodeHealth>) {
        self.lock().set_peer(peer, health);
    }

    pub fn begin_sync(&self, source: SyncSource, allowance: Duration) {
        self.latency().begin(source, self.started.elapsed(), allowance);
    }

    /// Call this on the thread that synced, so that a busy runtime does not look like a slow disk.
    pub fn end_sync(&self, source: SyncSource) {
        self.latency().end(source, self.started.elapsed());
    }

    /// Runs a blocking file operation. If it hangs, the disk counts as stalled.
    pub fn time_operation<T>(&self, operation: impl FnOnce() -> T) -> T {
        let ticket = self.latency().begin_operation(self.started.elapsed());
        let outcome = operation();
        self.latency().end_operation(ticket);
        outcome
    }

    pub fn note_bad_read(&self) {
        self.latency().note_bad_read(self.started.elapsed());
    }

    pub fn disk_latency(&self) -> Duration {
        self.latency().current(self.started.elapsed())
    }

    pub(super) fn assess(&self, full: Option<u64>) -> bool {
        let latency = self.disk_latency();
        self.lock().assess(self.started.elapsed(), latency, full)
    }

    /// Returns what is known to be wrong with a node.
    pub fn problems(&self, node: NodeId) -> Vec<NodeProblem> {
        let health = self.lock();
        let found = match health.of(node) {
            Some(known) => describe(known),
            None if health.is_live(node) => Vec::new(),
            None => vec![(ProblemCause::Unreachable, "it is down or unreachable".to_owned())],
        };
        found.into_iter().map(|(cause, detail)| NodeProblem { node, cause, detail }).collect()
    }
}

fn describe(health: &NodeHealth) -> Vec<(ProblemCause, String)> {
    let Some(latency) = health.latency else { return Vec::new() };
    let mut found = match health.disk {
        DiskCondition::Healthy => Vec::new(),
        DiskCondition::Slow => {
            vec![(
                ProblemCause::DiskSlow,
                format!("its disk is slow or failing: an operation takes {} ms", latency.as_millis()),
            )]
        }
        DiskCondition::Stalled => vec![(
            ProblemCause::DiskStalled,
            format!("its disk is stalled: an operation takes {:.1} s", latency.as_secs_f64()),
        )],
    };
    if health.is_full {
        found.push((ProblemCause::DiskFull, "its disk is full, so it stores no new records".to_owned()));
    }
    if !health.cut_from.is_empty() {
        let peers: Vec<String> = health.cut_from.iter().map(|peer| format!("node {peer}")).collect();
        found.push((
            ProblemCause::LinkBroken,
            format!("it cannot reach {}, which other nodes reach", peers.join(" and ")),
        ));
    }
    if health.fitness() == Fitness::Recovering {
        found.push((
            ProblemCause::Recovering,
            "its disk or a link had a fault, and it does not lead again yet".to_owned(),
        ));
    }
    found
}
