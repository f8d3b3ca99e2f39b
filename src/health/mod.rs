//! Partial failures: decides whether this node is sick, and what follows from the health of each node.
//!
//! A node judges only itself, by comparing its disk and its links with what its peers announce. Nothing here needs a disk or a majority.
//! Health affects leadership, replication lag and the routing of reads. It never decides what is committed, so a wrong or stale result
//! costs time and no data.
//!
//! Leadership moves only to a node with a strictly better [`Fitness`], so a fault that all nodes share moves nothing.

mod latency;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::latency::{DiskLatency, SyncSource};
use crate::id::NodeId;
use crate::shard::lifecycle::{DiskRoom, FullDisks};
use crate::{limits, mutant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskCondition {
    #[default]
    Healthy,
    Slow,
    Stalled,
}

/// What a node announces about its health. It is sent with the names of its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHealth {
    /// The latency of its disk. `None` for a build that announces no health.
    pub latency: Option<Duration>,
    pub disk: DiskCondition,
    pub is_full: bool,
    /// The free bytes of its disk while that is full.
    pub free_bytes: u64,
    pub is_stopping: bool,
    /// Whether its disk or a link had a fault too recently to be trusted.
    pub is_recovering: bool,
    /// The peers whose messages arrive.
    pub hears: BTreeSet<NodeId>,
    /// Those of them that also hear this node.
    pub reaches: BTreeSet<NodeId>,
    /// The peers that others reach, and this node does not.
    pub cut_from: BTreeSet<NodeId>,
}

/// How well a node would serve as a leader, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    Healthy,
    Recovering,
    Slow,
    /// This many live nodes could not use it.
    Cut(usize),
    Full,
    Stalled,
    Stopping,
}

impl NodeHealth {
    /// Returns the health of a node whose build only says whether it accepts leadership.
    pub fn of_older_build(may_lead: bool) -> Self {
        Self { is_full: !may_lead, ..Self::default() }
    }

    pub fn fitness(&self) -> Fitness {
        match self.disk {
            _ if self.is_stopping => Fitness::Stopping,
            DiskCondition::Stalled => Fitness::Stalled,
            _ if self.is_full => Fitness::Full,
            _ if !self.cut_from.is_empty() => Fitness::Cut(self.cut_from.len()),
            DiskCondition::Slow => Fitness::Slow,
            DiskCondition::Healthy if self.is_recovering => Fitness::Recovering,
            DiskCondition::Healthy => Fitness::Healthy,
        }
    }

    /// Returns true if its disk lets its replicas keep up with their leaders.
    pub fn keeps_up(&self) -> bool {
        self.disk == DiskCondition::Healthy && !self.is_full
    }
}

/// The entries with records that a follower takes. It stops before the first other one, and lags until that changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordIntake {
    All,
    /// The leader has stopped taking records, and those that it has must commit before anything can free space.
    Uncommitted,
    None,
}

/// The health of this node and of the peers that it hears. Times are measured from one fixed instant.
#[derive(Clone, Debug)]
pub struct ClusterHealth {
    node: NodeId,
    own: NodeHealth,
    peers: BTreeMap<NodeId, NodeHealth>,
    slow_since: Option<Duration>,
    missed_since: BTreeMap<NodeId, Duration>,
    recovered_at: Duration,
}

impl ClusterHealth {
    pub fn new(node: NodeId) -> Self {
        let own = NodeHealth { latency: Some(Duration::ZERO), ..NodeHealth::default() };
        Self {
            node,
            own,
            peers: BTreeMap::new(),
            slow_since: None,
            missed_since: BTreeMap::new(),
            recovered_at: Duration::ZERO,
        }
    }

    pub fn own(&self) -> &NodeHealth {
        &self.own
    }

    /// Returns the health of this node or of a peer that it hears.
    pub fn of(&self, node: NodeId) -> Option<&NodeHealth> {
        if node == self.node { Some(&self.own) } else { self.peers.get(&node) }
    }

    /// Records what a peer has announced, or with `None` that it is no longer heard.
    pub fn set_peer(&mut self, peer: NodeId, health: Option<NodeHealth>) {
        match health {
            Some(health) => self.peers.insert(peer, health),
            None => self.peers.remove(&peer),
        };
    }

    pub fn begin_shutdown(&mut self) {
        self.own.is_stopping = true;
    }

    /// Judges this node. Returns true if its peers should hear the result at once. `full` has the free bytes of a full disk.
    pub fn assess(&mut self, now: Duration, latency: Duration, full: Option<u64>) -> bool {
        self.own.latency = Some(latency);
        let before = self.own.clone();
        (self.own.is_full, self.own.free_bytes) = (full.is_some(), full.unwrap_or(0));
        self.assess_disk(now, latency);
        self.assess_links(now);
        self.own.is_recovering = now < self.recovered_at;
        self.own != before || latency >= limits::DISK_SLOW_LATENCY
    }

    fn assess_disk(&mut self, now: Duration, latency: Duration) {
        let mut others: Vec<Duration> = self.peers.values().filter_map(|peer| peer.latency).collect();
        others.sort_unstable();
        let median = others.get(others.len().saturating_sub(1) / 2);
        let is_slow = median.is_some_and(|median| is_much_slower(latency, *median));
        self.slow_since = is_slow.then(|| self.slow_since.unwrap_or(now));
        self.own.disk = match self.slow_since {
            _ if mutant!(SickDiskLeads) => DiskCondition::Healthy,
            _ if latency >= limits::DISK_DEAD_LATENCY => DiskCondition::Stalled,
            Some(_) if latency >= limits::DISK_STALL_LATENCY => DiskCondition::Stalled,
            Some(since) if now >= since + limits::DISK_SLOW_FOR => DiskCondition::Slow,
            Some(_) | None => DiskCondition::Healthy,
        };
        if self.own.disk != DiskCondition::Healthy {
            self.recovered_at = now + limits::DISK_RECOVERY;
        }
    }

    fn assess_links(&mut self, now: Duration) {
        let reached = self.peers.iter().filter(|(_, peer)| peer.latency.is_none() || peer.hears.contains(&self.node));
        self.own.hears = self.peers.keys().copied().collect();
        self.own.reaches = reached.clone().map(|(node, _)| *node).collect();
        let live = reached.flat_map(|(_, peer)| peer.reaches.iter().copied());
        let missed =
            live.filter(|node| *node != self.node && !self.own.reaches.contains(node) && !mutant!(BrokenLinkLeads));
        self.missed_since = missed.map(|node| (node, self.missed_since.get(&node).copied().unwrap_or(now))).collect();
        let broken = self.missed_since.iter().filter(|(_, since)| now >= **since + limits::LINK_BROKEN_FOR);
        self.own.cut_from = broken.map(|(node, _)| *node).collect();
        if !self.own.cut_from.is_empty() {
            self.recovered_at = self.recovered_at.max(now + limits::LINK_RECOVERY);
        }
    }

    /// Returns true if a peer is about to judge its disk against this node's, whose latency must therefore be current.
    pub fn is_compared(&self) -> bool {
        let undecided = self.peers.values().filter(|peer| peer.disk == DiskCondition::Healthy);
        undecided
            .filter_map(|peer| peer.latency)
            .any(|theirs| is_much_slower(theirs, self.own.latency.unwrap_or_default()))
    }

    /// Returns true if this node or any peer that it hears is in contact with `node`.
    pub fn is_live(&self, node: NodeId) -> bool {
        self.of(node).is_some() || self.peers.values().any(|peer| peer.reaches.contains(&node))
    }

    /// Returns true if a node is heard, and nothing speaks against giving it leadership or reads.
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.of(node).is_some_and(|health| health.fitness() == Fitness::Healthy)
    }

    pub fn is_full(&self, node: NodeId) -> bool {
        self.of(node).is_some_and(|health| health.is_full)
    }

    pub fn is_any_full(&self) -> bool {
        self.own.is_full || self.peers.values().any(|peer| peer.is_full)
    }

    pub fn is_stalled(&self, node: NodeId) -> bool {
        self.of(node).is_some_and(|health| health.disk == DiskCondition::Stalled)
    }

    /// Returns true if a majority of `voters` is heard and passes `test`.
    pub fn has_majority(&self, voters: &[NodeId], test: impl Fn(&NodeHealth) -> bool) -> bool {
        2 * voters.iter().filter(|node| self.of(**node).is_some_and(&test)).count() > voters.len()
    }

    /// Returns false if full disks keep a group from storing records on a majority.
    pub fn has_room(&self, voters: &[NodeId]) -> bool {
        !voters.iter().any(|node| self.is_full(*node)) || self.has_majority(voters, |health| !health.is_full)
    }

    /// Returns true if full disks would keep a group from storing records even once its absent voters have returned.
    pub fn is_blocked_by_full_disks(&self, voters: &[NodeId]) -> bool {
        !voters.is_empty() && 2 * voters.iter().filter(|node| self.is_full(**node)).count() >= voters.len()
    }

    pub fn disk_room(&self, voters: &[NodeId]) -> DiskRoom {
        if self.is_blocked_by_full_disks(voters) {
            let full =
                voters.iter().filter_map(|node| Some((*node, self.of(*node).filter(|it| it.is_full)?.free_bytes)));
            let free_bytes: BTreeMap<_, _> = full.collect();
            DiskRoom::Lacking(FullDisks { needed: free_bytes.len() - (voters.len() - 1) / 2, free_bytes })
        } else if self.has_majority(voters, |health| !health.is_full) {
            DiskRoom::Enough
        } else {
            DiskRoom::Unknown
        }
    }

    /// Returns which records this node takes as a follower. `is_short_of_memory` says that its unsealed records exceed their limit.
    pub fn intake(&self, voters: &[NodeId], is_short_of_memory: bool) -> RecordIntake {
        let works = |node: &NodeId| self.of(*node).is_some() && !self.is_stalled(*node);
        if self.own.keeps_up() || !self.own.is_full && !is_short_of_memory {
            RecordIntake::All
        } else if self.has_majority(voters, NodeHealth::keeps_up) {
            RecordIntake::None
        } else if self.own.is_full && voters.iter().all(works) {
            RecordIntake::Uncommitted
        } else {
            // The group may have no majority without this replica, even for reads.
            RecordIntake::All
        }
    }

    /// Returns by what factor to lengthen an election timeout, so that it outlasts the syncs of this node's vote and of a majority's.
    pub fn election_slowdown(&self, voters: &[NodeId]) -> u64 {
        let mut latencies: Vec<_> = voters.iter().filter_map(|node| Some(self.of(*node)?.latency)).collect();
        latencies.sort_unstable();
        let majority = latencies.get(voters.len() / 2).copied().flatten();
        let latency = majority.max(self.own.latency).unwrap_or_default().min(limits::DISK_DEAD_LATENCY);
        // Each of the two votes may first wait for a sync that is in progress.
        1 + (4 * latency.as_millis() / limits::LINK_CAMPAIGN_AFTER.as_millis()) as u64
    }
}

fn is_much_slower(latency: Duration, than: Duration) -> bool {
    latency >= limits::DISK_SLOW_LATENCY && latency / limits::DISK_SLOW_FACTOR > than
}
