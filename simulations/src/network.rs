//! The simulated network. It delays, drops, duplicates and reorders frames using its own random stream, and supports partitions. Frames are
//! opaque here; `lies` corrupts their contents.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond::cluster::Arrival;
use millpond::id::NodeId;
use millpond::storage::lossy::Draws;
use millpond_actors::env::{Frame, PeerLink};
use millpond_actors::links::Links;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::lies;
use crate::node::{Ending, Life};
use crate::observe::Observed;

/// Delay before reconnecting after a connection is dropped.
const REDIAL: Duration = Duration::from_millis(50);

/// Loss, duplication and latency on links that are not partitioned.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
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
type End = (Arc<Life>, Links);

struct State {
    draws: Draws,
    weather: Weather,
    ends: BTreeMap<NodeId, End>,
    /// Processes that were replaced by another process of the same node. They keep trying to connect.
    displaced: BTreeMap<NodeId, End>,
    /// The latest arrival time in each direction.
    last: BTreeMap<(NodeId, NodeId), Instant>,
    /// Number of active faults that block each direction.
    cuts: BTreeMap<(NodeId, NodeId), u32>,
}

/// The simulated network. Clones share the same state.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
    /// Sealed blocks corrupted in transit, per thousand.
    spoiled: u64,
    observed: Arc<Observed>,
}

impl std::fmt::Debug for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Network")
    }
}

impl Network {
    pub fn new(seed: u64, weather: Weather, spoiled: u64, observed: Arc<Observed>) -> Self {
        let state = State {
            draws: Draws::new(seed),
            weather,
            ends: BTreeMap::new(),
            displaced: BTreeMap::new(),
            last: BTreeMap::new(),
            cuts: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), spoiled, observed }
    }

    /// Connects a process to the network. If its node already has a connected process, the peers decide which one to keep.
    pub fn attach(&self, life: &Arc<Life>, links: &Links) {
        if self.state().ends.contains_key(&life.node) {
            tokio::spawn(self.clone().arrive(Arc::clone(life), links.clone()));
        } else {
            self.enter(life, links);
        }
    }

    /// Handles a duplicate process of a node. As in the real transport, each peer probes the process that it is already connected to.
    async fn arrive(self, life: Arc<Life>, links: Links) {
        while life.is_alive() {
            let ends = self.state().ends.clone();
            let reaches = |peer: &NodeId| self.passes(life.node, *peer) && self.passes(*peer, life.node);
            let mut waits = false;
            for (peer, (_, others)) in ends.iter().filter(|(peer, _)| **peer != life.node && reaches(peer)) {
                let answered = matches!(timeout(REDIAL * 20, others.probe(life.node)).await, Ok(Ok(_)));
                let connected = self.state().ends.contains_key(&life.node) && others.accepts(life.node);
                match Arrival::of(connected, answered) {
                    Arrival::Welcome => {}
                    Arrival::Twin => return links.has_twin(format!("a host connected to node {peer}")),
                    Arrival::Waits => waits = true,
                }
            }
            if !waits {
                return self.enter(&life, &links);
            }
            sleep(REDIAL).await;
        }
    }

    /// Registers a process and connects it to every other node.
    fn enter(&self, life: &Arc<Life>, links: &Links) {
        let others: Vec<NodeId> = self.state().ends.keys().copied().collect();
        let before = self.state().ends.insert(life.node, (Arc::clone(life), links.clone()));
        if let Some(before) = before.filter(|(before, _)| before.is_alive()) {
            self.state().displaced.insert(life.node, before);
        }
        for other in others {
            self.dial(life.node, other);
        }
    }

    /// Disconnects a process that has stopped.
    pub fn detach(&self, life: &Arc<Life>) {
        let displaced = {
            let mut state = self.state();
            if !state.ends.get(&life.node).is_some_and(|(attached, _)| Arc::ptr_eq(attached, life)) {
                return;
            }
            state.ends.remove(&life.node);
            state.displaced.remove(&life.node)
        };
        if let Some((life, links)) = displaced.filter(|(life, _)| life.is_alive()) {
            self.enter(&life, &links);
        } else if !matches!(life.ending(), Ending::PowerLost) {
            tokio::spawn(self.clone().refuse(life.node));
        }
    }

    /// Simulates "connection refused" when peers reconnect to a host whose process has exited.
    async fn refuse(self, node: NodeId) {
        sleep(REDIAL).await;
        let ends = self.state().ends.clone();
        for (peer, (_, links)) in &ends {
            if !ends.contains_key(&node) && self.passes(*peer, node) && self.passes(node, *peer) {
                links.gone(node);
            }
        }
    }

    pub fn set_weather(&self, weather: Weather) {
        self.state().weather = weather;
    }

    /// Blocks these directions until [`Network::heal`] has been called once for each `cut`.
    pub fn cut(&self, directions: &[(NodeId, NodeId)]) {
        let mut state = self.state();
        for direction in directions {
            *state.cuts.entry(*direction).or_default() += 1;
        }
    }

    /// Reverts one [`Network::cut`].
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

    /// Returns the link through which an incarnation sends frames.
    pub fn port(&self, life: &Arc<Life>) -> Arc<dyn PeerLink> {
        Arc::new(Port { life: Arc::clone(life), network: self.clone() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if another process of the same node has replaced this one.
    fn is_taken(&self, life: &Arc<Life>) -> bool {
        self.state().ends.get(&life.node).is_some_and(|(attached, _)| !Arc::ptr_eq(attached, life))
    }

    fn passes(&self, from: NodeId, to: NodeId) -> bool {
        self.state().cuts.get(&(from, to)).is_none_or(|cuts| *cuts == 0)
    }

    fn dial(&self, from: NodeId, to: NodeId) {
        let network = self.clone();
        tokio::spawn(async move {
            sleep(REDIAL).await;
            if !(network.passes(from, to) && network.passes(to, from)) {
                return;
            }
            let ends: Vec<(Links, NodeId)> = {
                let state = network.state();
                let (Some(one), Some(other)) = (state.ends.get(&from), state.ends.get(&to)) else { return };
                vec![(one.1.clone(), to), (other.1.clone(), from)]
            };
            for (links, peer) in ends {
                links.opened(peer);
            }
        });
    }

    /// Returns the arrival times of a frame: none if it is dropped, two if it is duplicated.
    fn fate(&self, from: NodeId, to: NodeId) -> Vec<Instant> {
        let mut state = self.state();
        let Weather { drop, repeat, delay_us: (least, most), reorders } = state.weather;
        if state.draws.below(1_000) < drop {
            return Vec::new();
        }
        let copies = 1 + usize::from(state.draws.below(1_000) < repeat);
        let arrival = |_| {
            let delay = least + state.draws.below(most.saturating_sub(least) + 1);
            let drawn = Instant::now() + Duration::from_micros(delay);
            let last = state.last.entry((from, to)).or_insert(drawn);
            *last = drawn.max(*last);
            if reorders { drawn } else { *last }
        };
        (0..copies).map(arrival).collect()
    }

    fn deliver(&self, from: NodeId, to: NodeId, frame: Frame) {
        let end = self.state().ends.get(&to).cloned();
        if let Some((life, links)) = end.filter(|_| self.passes(from, to))
            && life.is_alive()
        {
            links.frame(frame);
        }
    }
}

#[derive(Debug)]
struct Port {
    life: Arc<Life>,
    network: Network,
}

impl PeerLink for Port {
    fn send(&self, to: NodeId, frame: Frame) {
        let from = self.life.node;
        if !self.life.is_alive() || self.network.is_taken(&self.life) {
            return;
        }
        let frame = lies::spoiled(&frame, self.network.spoiled, &mut self.network.state().draws).unwrap_or(frame);
        let fate = self.network.fate(from, to);
        self.network.observed.frame(from, to, &frame, fate.len());
        if !self.network.passes(from, to) {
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
        if self.life.is_alive() {
            self.network.dial(self.life.node, peer);
        }
    }
}
