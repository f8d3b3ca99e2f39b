//! The move planner: compares the observed state with the desired state and proposes moves. It is deterministic, so a new metadata leader
//! continues where the previous one stopped.
//!
//! Each round handles one problem per shard, the first that applies:
//!
//! 1. A replica is dead: its data directory is lost, its node was removed or has been unreachable for the grace period, or it has exhausted
//!    its restart budget.
//! 2. A replica is on a draining node.
//! 3. The shard has too few or too many replicas.
//! 4. So many of its replicas are on full disks that it takes no writes.
//! 5. The nodes are unbalanced. This applies only if no shard has any of the problems above (see `rebalance`).
//!
//! The planner skips a shard that has no live majority, because no membership change could commit, and a shard that already has a move. If
//! no node can take a replacement, a dead replica stays in place. A shard never drops below its replication factor just to remove a dead
//! replica, because that replica may recover.
//!
//! This module does not collect observations or execute moves.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use millpond_base::id::{NodeId, ReplicaId, ShardId};
use millpond_base::limits;

use super::{MemberState, MoveReason, ProposedMove, ReplicaLocation, ReplicaMove, ShardMap, ShardPlacement};

/// A node as seen by the planner of replica moves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePlacementState {
    pub state: MemberState,
    /// How long the node has been unreachable, in milliseconds, or `None` if it is alive.
    pub unreachable_ms: Option<u64>,
    /// The node's failure domain. Nodes without a zone share the empty zone.
    pub zone: String,
    /// Whether the disk has enough free space for more data, if the node has reported that.
    pub has_disk_space: Option<bool>,
    /// The bytes stored on the node.
    pub bytes: u64,
}

/// A Raft group as seen by the planner of replica moves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardView {
    pub leader: Option<NodeId>,
    /// The size of one replica.
    pub bytes: u64,
    /// The replicas that are responsive.
    pub live: BTreeSet<ReplicaId>,
    /// The lost replicas that are no voters. One that was lost before its promotion is still in the placement.
    pub lost_non_voters: BTreeSet<ReplicaId>,
    /// The followers that are not caught up.
    pub lagging: BTreeSet<ReplicaId>,
    /// The replicas that have crashed too often and are no longer restarted.
    pub given_up: BTreeSet<ReplicaId>,
}

/// The observed state of the cluster.
#[derive(Clone, Debug)]
pub struct ObservedClusterState<'a> {
    /// The state of each node. A node that holds replicas but is missing here counts as removed.
    pub nodes: BTreeMap<NodeId, NodePlacementState>,
    pub map: &'a ShardMap,
    /// The placement of the metadata group's voters.
    pub metadata: &'a ShardPlacement,
    /// The replicas whose data directory is lost.
    pub lost: &'a BTreeSet<ReplicaId>,
    /// The replica moves in progress.
    pub moves: &'a BTreeMap<ShardId, ReplicaMove>,
    /// The state of each Raft group. A group that is missing here counts as having no live majority.
    pub shards: BTreeMap<ShardId, ShardView>,
}

/// The goals and thresholds for planning replica moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementGoals {
    pub replication_factor: usize,
    /// How long a node may be unreachable before its replicas count as dead, in milliseconds.
    pub grace_ms: u64,
    /// Whether to rebalance replicas across nodes and zones.
    pub rebalance: bool,
    /// The difference in replica count between two nodes that triggers a move. At least 2, or the replica would move back.
    pub replica_imbalance_min: usize,
    /// The minimum by which a rebalancing move must reduce the difference in stored bytes between two nodes.
    pub byte_gain_min: u64,
}

impl PlacementGoals {
    /// Creates the desired state with the default rebalancing thresholds.
    pub fn new(replication_factor: usize, grace_ms: u64, rebalance: bool) -> Self {
        Self {
            replication_factor,
            grace_ms,
            rebalance,
            replica_imbalance_min: limits::REBALANCE_REPLICAS_APART,
            byte_gain_min: limits::REBALANCE_BYTES_APART,
        }
    }
}

/// Returns the moves that should start now, at most one per shard. Together with the running moves, they stay within `MOVES_MAX` in total
/// and `MOVES_PER_NODE_MAX` per target node. The result is empty if nothing can be improved.
pub fn plan_moves(observed: &ObservedClusterState<'_>, desired: &PlacementGoals) -> Vec<ProposedMove> {
    let mut plan = MovePlanBuilder::new(observed, desired);
    let mut needs: Vec<(PlacementProblem, &ShardPlacement)> = Vec::new();
    for placement in observed.placements().filter(|placement| !observed.moves.contains_key(&placement.shard)) {
        needs.extend(plan.problems(placement).into_iter().map(|need| (need, placement)));
    }
    // Among equally urgent problems, handle the group closest to losing its majority first. On a tie, the metadata group comes first,
    // because it commits the moves.
    needs.sort_by_key(|(need, placement)| {
        (need.priority(), plan.spare_voters(placement), placement.shard != ShardId::METADATA, placement.shard)
    });
    for (need, placement) in &needs {
        if let Some(proposed) = plan.move_for(*need, placement) {
            plan.push(proposed);
        }
    }
    let repairs = observed.moves.values().any(|active_move| active_move.why.is_repair());
    if desired.rebalance && needs.is_empty() && !repairs {
        plan.rebalance();
    }
    plan.proposed_moves
}

impl MoveReason {
    /// Returns whether the move fixes a problem, as opposed to optimizing a healthy shard.
    fn is_repair(self) -> bool {
        match self {
            Self::Rehome | Self::Drain | Self::Replication | Self::GivenUp => true,
            Self::Rebalance | Self::Requested => false,
        }
    }
}

impl<'a> ObservedClusterState<'a> {
    /// Returns all placements, with the metadata group last.
    pub(super) fn placements(&self) -> impl Iterator<Item = &'a ShardPlacement> + use<'a> {
        self.map.shards.iter().chain([self.metadata])
    }
}

/// A problem with a shard's placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlacementProblem {
    Dead { node: NodeId, why: MoveReason },
    Draining { node: NodeId },
    TooFew,
    TooMany,
    Full { node: NodeId },
}

impl PlacementProblem {
    /// Returns how urgent this problem is. Lower values are handled first.
    fn priority(self) -> u8 {
        match self {
            Self::Dead { .. } => 1,
            Self::Draining { .. } => 2,
            Self::TooFew | Self::TooMany => 3,
            Self::Full { .. } => 4,
        }
    }
}

/// The load of a node once all running and proposed moves have finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeLoad {
    /// The number of shard replicas. The metadata replica is small and is not counted.
    pub(super) replicas: usize,
    pub(super) bytes: u64,
    /// The number of replicas moving to the node.
    pub(super) joining: usize,
}

/// Collects proposed replica moves and tracks their effect on each node's load.
pub(super) struct MovePlanBuilder<'a> {
    pub(super) observed: &'a ObservedClusterState<'a>,
    pub(super) desired: &'a PlacementGoals,
    pub(super) load: BTreeMap<NodeId, NodeLoad>,
    pub(super) proposed_moves: Vec<ProposedMove>,
}

impl<'a> MovePlanBuilder<'a> {
    fn new(observed: &'a ObservedClusterState<'a>, desired: &'a PlacementGoals) -> Self {
        let node = |(node, view): (&NodeId, &NodePlacementState)| {
            (*node, NodeLoad { bytes: view.bytes, ..NodeLoad::default() })
        };
        let mut plan =
            Self { observed, desired, load: observed.nodes.iter().map(node).collect(), proposed_moves: Vec::new() };
        for placement in &observed.map.shards {
            for node in placement.replicas.keys() {
                plan.load.entry(*node).or_default().replicas += 1;
            }
        }
        for ReplicaMove { shard, add, remove, also, .. } in observed.moves.values() {
            let node = |location: &Option<ReplicaLocation>| location.map(|location| location.node);
            plan.account_for_move(*shard, node(add), node(remove));
            plan.account_for_move(*shard, None, node(also));
        }
        plan
    }

    /// Updates the node loads as if a move had finished.
    fn account_for_move(&mut self, shard: ShardId, add: Option<NodeId>, remove: Option<NodeId>) {
        let (replicas, bytes) = match self.observed.shards.get(&shard) {
            _ if shard == ShardId::METADATA => (0, 0),
            None => (1, 0),
            Some(view) => (1, view.bytes),
        };
        if let Some(node) = remove {
            let load = self.load.entry(node).or_default();
            load.replicas = load.replicas.saturating_sub(replicas);
            load.bytes = load.bytes.saturating_sub(bytes);
        }
        if let Some(node) = add {
            let load = self.load.entry(node).or_default();
            load.replicas += replicas;
            load.bytes = load.bytes.saturating_add(bytes);
            load.joining += 1;
        }
    }

    pub(super) fn push(&mut self, proposed: ProposedMove) {
        self.account_for_move(proposed.shard, proposed.add, proposed.remove);
        self.proposed_moves.push(proposed);
    }

    /// Returns whether another replica move may start without exceeding the cluster-wide limit.
    pub(super) fn has_slot(&self) -> bool {
        self.observed.moves.len() + self.proposed_moves.len() < limits::MOVES_MAX
    }

    /// Returns whether the shard has a running or proposed move.
    pub(super) fn is_moving(&self, shard: ShardId) -> bool {
        self.observed.moves.contains_key(&shard) || self.proposed_moves.iter().any(|proposed| proposed.shard == shard)
    }

    /// Returns a shard's placement problems of the most urgent kind. All dead replicas are listed, so that if one cannot be replaced,
    /// another still can.
    fn problems(&self, placement: &ShardPlacement) -> Vec<PlacementProblem> {
        let dead = |(node, replica): (&NodeId, &ReplicaId)| {
            let why = self.dead_reason(placement.shard, *node, *replica)?;
            Some(PlacementProblem::Dead { node: *node, why })
        };
        let dead: Vec<PlacementProblem> = placement.replicas.iter().filter_map(dead).collect();
        if !dead.is_empty() {
            return dead;
        }
        let drains =
            |node: &&NodeId| self.observed.nodes.get(*node).is_some_and(|view| view.state == MemberState::Draining);
        let draining = placement.replicas.keys().find(drains).map(|node| PlacementProblem::Draining { node: *node });
        let wrong_number = match placement.replicas.len().cmp(&self.desired_voters(placement.shard)) {
            Ordering::Less => Some(PlacementProblem::TooFew),
            Ordering::Equal => None,
            Ordering::Greater => Some(PlacementProblem::TooMany),
        };
        draining.or(wrong_number).or_else(|| self.lack_of_space(placement)).into_iter().collect()
    }

    /// Names the replica to move if full disks leave a shard no majority with space. Any disk has space for the metadata group.
    fn lack_of_space(&self, placement: &ShardPlacement) -> Option<PlacementProblem> {
        let full: Vec<NodeId> = placement.replicas.keys().copied().filter(|node| self.is_full(*node)).collect();
        let is_blocked = placement.shard != ShardId::METADATA && 2 * full.len() >= placement.replicas.len();
        let fullest = full.into_iter().max_by_key(|node| self.load.get(node).map(|load| (load.bytes, load.replicas)));
        fullest.filter(|_| is_blocked).map(|node| PlacementProblem::Full { node })
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.observed.nodes.get(&node).is_some_and(|view| view.has_disk_space == Some(false))
    }

    /// Returns why a replica counts as dead, or `None` if it does not.
    fn dead_reason(&self, shard: ShardId, node: NodeId, replica: ReplicaId) -> Option<MoveReason> {
        let gone = self.observed.nodes.get(&node).is_none_or(|view| {
            view.state == MemberState::Removed || view.unreachable_ms.is_some_and(|gone| gone >= self.desired.grace_ms)
        });
        if gone || self.observed.lost.contains(&replica) {
            return Some(MoveReason::Rehome);
        }
        let given_up = self.observed.shards.get(&shard).is_some_and(|view| view.given_up.contains(&replica));
        given_up.then_some(MoveReason::GivenUp)
    }

    /// Returns the desired number of voters in a group.
    ///
    /// The metadata group has a voter on every usable node, up to its limit. Unreachable nodes do not shrink it below three voters, because
    /// they may recover.
    fn desired_voters(&self, shard: ShardId) -> usize {
        if shard != ShardId::METADATA {
            return self.desired.replication_factor;
        }
        let active = self.observed.nodes.values().filter(|view| view.state == MemberState::Active);
        let usable = active.clone().filter(|view| view.unreachable_ms.is_none_or(|gone| gone < self.desired.grace_ms));
        let voters = self.observed.metadata.replicas.len();
        usable.count().min(limits::METADATA_VOTERS_MAX).max(active.count().min(voters).min(3))
    }

    fn is_live(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let view = self.observed.shards.get(&shard);
        view.is_some_and(|view| view.live.contains(&replica)) && !self.observed.lost.contains(&replica)
    }

    /// Returns the number of live voters beyond a majority, or `None` if there is no live majority.
    pub(super) fn spare_voters(&self, placement: &ShardPlacement) -> Option<usize> {
        let live = placement.replicas.values().filter(|replica| self.is_live(placement.shard, **replica)).count();
        let view = self.observed.shards.get(&placement.shard)?;
        let votes = |replica: &&ReplicaId| !view.lost_non_voters.contains(*replica);
        live.checked_sub(placement.replicas.values().filter(votes).count() / 2 + 1)
    }

    /// Returns whether every replica of a shard is live.
    pub(super) fn is_fully_live(&self, placement: &ShardPlacement) -> bool {
        placement.replicas.values().all(|replica| self.is_live(placement.shard, *replica))
    }

    /// Returns a move that addresses `need`, if one can start now.
    fn move_for(&self, need: PlacementProblem, placement: &ShardPlacement) -> Option<ProposedMove> {
        let majority = self.spare_voters(placement).is_some();
        if !majority || !self.has_slot() || self.is_moving(placement.shard) {
            return None;
        }
        let surplus = placement.replicas.len() > self.desired_voters(placement.shard);
        let (remove, why) = match need {
            PlacementProblem::Dead { node, why } => (Some(node), why),
            PlacementProblem::Draining { node } => (Some(node), MoveReason::Drain),
            PlacementProblem::TooFew => (None, MoveReason::Replication),
            PlacementProblem::TooMany => (Some(self.surplus_node(placement)?), MoveReason::Replication),
            PlacementProblem::Full { node } => (Some(node), MoveReason::Rebalance),
        };
        // The metadata replica on a draining node that still holds shard replicas may be replaced, but not just removed. With one voter
        // fewer, the next failure could cost the metadata group its majority.
        let holds = |node: NodeId| self.load.get(&node).is_some_and(|load| load.replicas > 0);
        let keeps_vote = placement.shard == ShardId::METADATA && why == MoveReason::Drain && remove.is_some_and(holds);
        let add = if surplus && !keeps_vote { None } else { Some(self.target(placement, remove)?) };
        let proposed = ProposedMove { shard: placement.shard, add, remove, why };
        self.keeps_majority(placement, &proposed).then_some(proposed)
    }

    /// Returns whether the group has a live majority after the move.
    fn keeps_majority(&self, placement: &ShardPlacement, proposed: &ProposedMove) -> bool {
        let stays = placement.replicas.iter().filter(|(node, _)| Some(**node) != proposed.remove);
        let live = stays.clone().filter(|(_, replica)| self.is_live(placement.shard, **replica)).count();
        let come = usize::from(proposed.add.is_some());
        (live + come) * 2 > stays.count() + come
    }

    /// Picks the surplus replica to remove. Prefers a replica that is not live, then one on a full disk, then one in the zone with the
    /// most replicas, then the one on the node with the most data, and finally one that is not the leader.
    fn surplus_node(&self, placement: &ShardPlacement) -> Option<NodeId> {
        let view = self.observed.shards.get(&placement.shard);
        let leader = view.and_then(|view| view.leader);
        let by = |(node, replica): &(&NodeId, &ReplicaId)| {
            let load = self.load.get(*node).copied().unwrap_or_default();
            (
                !self.is_live(placement.shard, **replica),
                self.is_full(**node),
                // It cannot catch up, so no change of voters could commit with its help.
                self.is_full(**node) && view.is_some_and(|view| view.lagging.contains(*replica)),
                self.replicas_in_zone(**node, placement, None),
                load.bytes,
                load.replicas,
                leader != Some(**node),
                **node,
            )
        };
        placement.replicas.iter().max_by_key(by).map(|(node, _)| *node)
    }

    /// Returns the number of the shard's replicas in the zone of `node`, excluding the one on `leaving`.
    pub(super) fn replicas_in_zone(&self, node: NodeId, placement: &ShardPlacement, leaving: Option<NodeId>) -> usize {
        let zone = |node: &NodeId| self.observed.nodes.get(node).map(|view| view.zone.as_str());
        let stays = placement.replicas.keys().filter(|other| Some(**other) != leaving);
        stays.filter(|other| zone(other).is_some() && zone(other) == zone(&node)).count()
    }

    /// Returns whether `node` can take a replica of the shard once the one on `leaving` is removed.
    pub(super) fn can_take(&self, node: NodeId, placement: &ShardPlacement, leaving: Option<NodeId>) -> bool {
        // The metadata group is small enough to fit in the reserved space of any disk.
        let small = placement.shard == ShardId::METADATA;
        let fit = self.observed.nodes.get(&node).is_some_and(|view| {
            view.state == MemberState::Active
                && view.unreachable_ms.is_none()
                && (view.has_disk_space == Some(true) || small)
        });
        // The node must not already hold a replica of this shard, unless that replica's data is lost and it is the one being replaced.
        let free = placement
            .replicas
            .get(&node)
            .is_none_or(|replica| leaving == Some(node) && self.observed.lost.contains(replica));
        fit && free
    }

    /// Returns whether `node` is below its limit of incoming moves.
    pub(super) fn may_join(&self, node: NodeId) -> bool {
        self.load.get(&node).is_some_and(|load| load.joining < limits::MOVES_PER_NODE_MAX)
    }

    /// Picks the node for a new replica: among those that spread zones best, the one with the fewest replicas, then the fewest bytes. If
    /// all of those are busy, the shard waits.
    fn target(&self, placement: &ShardPlacement, leaving: Option<NodeId>) -> Option<NodeId> {
        let able = self.observed.nodes.keys().filter(|node| self.can_take(**node, placement, leaving));
        let crowd = |node: &NodeId| self.replicas_in_zone(*node, placement, leaving);
        let least = able.clone().map(crowd).min()?;
        let free = able.filter(|node| crowd(node) == least && self.may_join(**node));
        free.min_by_key(|node| (self.load[node].replicas, self.load[node].bytes, **node)).copied()
    }
}
