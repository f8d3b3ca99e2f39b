//! The simulated network. It delays, drops, duplicates and reorders frames using its own random generator, and supports partitions. Frames
//! are opaque here; `block_corruption` corrupts their contents.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_actors::peers::links::PeerLinks;
use millpond_actors::runtime::env::{PeerFrame, PeerLink};
use millpond_core::cluster::DuplicateProcessDecision;
use millpond_core::id::NodeId;
use millpond_core::random::SeededRng;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::block_corruption;
use crate::node::{SimNodeProcess, StopReason};
use crate::observe::SimulationObserver;

/// Delay before reconnecting after a connection is dropped.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// Loss, duplication and latency on links that are not partitioned.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// Frames dropped, per thousand.
    pub drop: u64,
    /// Frames duplicated, per thousand.
    pub repeat: u64,
    /// Minimum and maximum delay, in microseconds.
    pub delay_us: (u64, u64),
    /// Whether frames can be reordered, which does not happen within one real connection.
    pub reorders: bool,
}

/// A node's process and the handle that receives its frames.
type NetworkEndpoint = (Arc<SimNodeProcess>, PeerLinks);

struct SimNetworkState {
    rng: SeededRng,
    conditions: NetworkConditions,
    endpoints: BTreeMap<NodeId, NetworkEndpoint>,
    /// Processes that were replaced by another process of the same node. They keep trying to connect.
    displaced: BTreeMap<NodeId, NetworkEndpoint>,
    /// The latest scheduled frame arrival per (sender, receiver), used to keep frames in order.
    last_arrival: BTreeMap<(NodeId, NodeId), Instant>,
    /// Number of active faults that block traffic, per (sender, receiver).
    cuts: BTreeMap<(NodeId, NodeId), u32>,
}

/// The simulated network. Clones share the same state.
#[derive(Clone)]
pub struct SimNetwork {
    state: Arc<Mutex<SimNetworkState>>,
    /// How many of every thousand segment blocks sent between nodes are corrupted in transit.
    corruption_per_mille: u64,
    observed: Arc<SimulationObserver>,
}

impl std::fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Network")
    }
}

impl SimNetwork {
    pub fn new(
        seed: u64,
        conditions: NetworkConditions,
        corruption_per_mille: u64,
        observed: Arc<SimulationObserver>,
    ) -> Self {
        let state = SimNetworkState {
            rng: SeededRng::new(seed),
            conditions,
            endpoints: BTreeMap::new(),
            displaced: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            cuts: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), corruption_per_mille, observed }
    }

    /// Connects a process to the network. If its node already has a connected process, the peers decide which one to keep.
    pub fn attach(&self, incarnation: &Arc<SimNodeProcess>, links: &PeerLinks) {
        if self.state().endpoints.contains_key(&incarnation.node) {
            tokio::spawn(self.clone().attach_duplicate(Arc::clone(incarnation), links.clone(), false));
        } else {
            self.register(incarnation, links);
        }
    }

    /// Connects a second process with the same node id. As in the real transport, each peer probes the process that it is already connected
    /// to, and rejects the new one if that responds. A displaced process keeps dialling, and so is rejected in the same way.
    async fn attach_duplicate(self, incarnation: Arc<SimNodeProcess>, links: PeerLinks, is_displaced: bool) {
        let is_attached =
            || self.state().endpoints.get(&incarnation.node).is_some_and(|(other, _)| Arc::ptr_eq(other, &incarnation));
        while incarnation.is_alive() && !is_attached() {
            let ends = self.state().endpoints.clone();
            let reaches = |peer: &NodeId| {
                self.is_reachable(incarnation.node, *peer) && self.is_reachable(*peer, incarnation.node)
            };
            let mut waits = false;
            for (peer, (_, others)) in ends.iter().filter(|(peer, _)| **peer != incarnation.node && reaches(peer)) {
                let answered = matches!(timeout(RECONNECT_DELAY * 20, others.probe(incarnation.node)).await, Ok(Ok(_)));
                let connected =
                    self.state().endpoints.contains_key(&incarnation.node) && others.is_connected(incarnation.node);
                match DuplicateProcessDecision::of(connected && !is_attached(), answered) {
                    DuplicateProcessDecision::Accept => {}
                    DuplicateProcessDecision::Duplicate => {
                        links.report_duplicate_process(
                            format!("a host connected to node {peer}"),
                            others.data_dir_of(incarnation.node),
                        );
                        waits = true;
                        break;
                    }
                    DuplicateProcessDecision::Wait => waits = true,
                }
            }
            if !waits && !is_displaced {
                return self.register(&incarnation, &links);
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Registers a process and connects it to every other node.
    fn register(&self, incarnation: &Arc<SimNodeProcess>, links: &PeerLinks) {
        let others: Vec<NodeId> = self.state().endpoints.keys().copied().collect();
        let before = self.state().endpoints.insert(incarnation.node, (Arc::clone(incarnation), links.clone()));
        if let Some(before) = before.filter(|(before, _)| before.is_alive()) {
            tokio::spawn(self.clone().attach_duplicate(Arc::clone(&before.0), before.1.clone(), true));
            self.state().displaced.insert(incarnation.node, before);
        }
        for other in others {
            self.dial(incarnation.node, other);
        }
    }

    /// Disconnects a process that has stopped.
    pub fn detach(&self, incarnation: &Arc<SimNodeProcess>) {
        let displaced = {
            let mut state = self.state();
            if !state.endpoints.get(&incarnation.node).is_some_and(|(attached, _)| Arc::ptr_eq(attached, incarnation)) {
                return;
            }
            state.endpoints.remove(&incarnation.node);
            state.displaced.remove(&incarnation.node)
        };
        if let Some((incarnation, links)) = displaced.filter(|(incarnation, _)| incarnation.is_alive()) {
            self.register(&incarnation, &links);
        } else if !matches!(incarnation.ending(), StopReason::PowerLost) {
            tokio::spawn(self.clone().refuse(incarnation.node));
        }
    }

    /// Simulates "connection refused" when peers reconnect to a host whose process has exited.
    async fn refuse(self, node: NodeId) {
        sleep(RECONNECT_DELAY).await;
        let ends = self.state().endpoints.clone();
        for (peer, (_, links)) in &ends {
            if !ends.contains_key(&node) && self.is_reachable(*peer, node) && self.is_reachable(node, *peer) {
                links.connection_refused(node);
            }
        }
    }

    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.state().conditions = conditions;
    }

    /// Blocks traffic for these (sender, receiver) pairs until [`SimNetwork::heal`] has been called once for each `cut`.
    pub fn cut(&self, directions: &[(NodeId, NodeId)]) {
        let mut state = self.state();
        for direction in directions {
            *state.cuts.entry(*direction).or_default() += 1;
        }
    }

    /// Unblocks traffic for these (sender, receiver) pairs, reverting one [`SimNetwork::cut`].
    pub fn heal(&self, directions: &[(NodeId, NodeId)]) {
        let mut state = self.state();
        for direction in directions {
            if let Some(cuts) = state.cuts.get_mut(direction) {
                *cuts = cuts.saturating_sub(1);
            }
        }
    }

    /// Removes all partitions.
    pub fn heal_all(&self) {
        self.state().cuts.clear();
    }

    /// Returns the link through which a node's process sends frames.
    pub fn port(&self, incarnation: &Arc<SimNodeProcess>) -> Arc<dyn PeerLink> {
        Arc::new(SimPeerLink { incarnation: Arc::clone(incarnation), network: self.clone() })
    }

    fn state(&self) -> MutexGuard<'_, SimNetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if another process of the same node has replaced this one.
    fn is_displaced(&self, incarnation: &Arc<SimNodeProcess>) -> bool {
        self.state().endpoints.get(&incarnation.node).is_some_and(|(attached, _)| !Arc::ptr_eq(attached, incarnation))
    }

    fn is_reachable(&self, from: NodeId, to: NodeId) -> bool {
        self.state().cuts.get(&(from, to)).is_none_or(|cuts| *cuts == 0)
    }

    fn dial(&self, from: NodeId, to: NodeId) {
        let network = self.clone();
        tokio::spawn(async move {
            sleep(RECONNECT_DELAY).await;
            if !(network.is_reachable(from, to) && network.is_reachable(to, from)) {
                return;
            }
            let ends: Vec<(PeerLinks, NodeId)> = {
                let state = network.state();
                let (Some(one), Some(other)) = (state.endpoints.get(&from), state.endpoints.get(&to)) else { return };
                vec![(one.1.clone(), to), (other.1.clone(), from)]
            };
            for (links, peer) in ends {
                links.connection_opened(peer);
            }
        });
    }

    /// Returns the arrival times of a frame: none if it is dropped, two if it is duplicated.
    fn arrival_times(&self, from: NodeId, to: NodeId) -> Vec<Instant> {
        let mut state = self.state();
        let NetworkConditions { drop, repeat, delay_us: (least, most), reorders } = state.conditions;
        if state.rng.below(1_000) < drop {
            return Vec::new();
        }
        let copies = 1 + usize::from(state.rng.below(1_000) < repeat);
        let arrival = |_| {
            let delay = least + state.rng.below(most.saturating_sub(least) + 1);
            let generated = Instant::now() + Duration::from_micros(delay);
            let last = state.last_arrival.entry((from, to)).or_insert(generated);
            *last = generated.max(*last);
            if reorders { generated } else { *last }
        };
        (0..copies).map(arrival).collect()
    }

    fn deliver(&self, from: NodeId, to: NodeId, frame: PeerFrame) {
        let end = self.state().endpoints.get(&to).cloned();
        if let Some((incarnation, links)) = end.filter(|_| self.is_reachable(from, to))
            && incarnation.is_alive()
        {
            links.receive_frame(frame);
        }
    }
}

#[derive(Debug)]
struct SimPeerLink {
    incarnation: Arc<SimNodeProcess>,
    network: SimNetwork,
}

impl PeerLink for SimPeerLink {
    fn send(&self, to: NodeId, frame: PeerFrame) {
        let from = self.incarnation.node;
        if !self.incarnation.is_alive() || self.network.is_displaced(&self.incarnation) {
            return;
        }
        let frame =
            block_corruption::maybe_corrupt(&frame, self.network.corruption_per_mille, &mut self.network.state().rng)
                .unwrap_or(frame);
        let fate = self.network.arrival_times(from, to);
        self.network.observed.frame(from, to, &frame, fate.len());
        if !self.network.is_reachable(from, to) {
            return;
        }
        for arrival in fate {
            let (network, frame) = (self.network.clone(), frame.clone());
            tokio::spawn(async move {
                sleep_until(arrival).await;
                network.deliver(from, to, frame);
            });
        }
    }

    fn reconnect(&self, peer: NodeId) {
        if self.incarnation.is_alive() {
            self.network.dial(self.incarnation.node, peer);
        }
    }
}
