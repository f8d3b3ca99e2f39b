//! Reconciles the Raft membership of a group with the membership that the cluster wants. Computes the next step of the group's leader, and
//! the command to send to the metadata group. Changes happen one at a time and progress is visible in the membership, so a new leader
//! continues where the previous one stopped.
//!
//! A group's leader may act on stale cluster state. It therefore changes voters only for a confirmed move, which is never cancelled and
//! whose ids are never reused. If it acts on a move that has already ended, it may promote a replica that has since been removed. Any
//! up-to-date state recognizes such a voter by its id, and it is removed again. Learners can be added and removed freely, because they do
//! not count towards a quorum. A voter change is made only if a majority of the new voters is responsive.
//!
//! A confirmed removal therefore stalls if another replica dies and the remaining voters have no live majority. The removal cannot be
//! cancelled, because the group may be about to execute it. Instead it is extended to the dead replica. Both are then removed permanently,
//! no matter which leader acts on which state in which order. Removing them one at a time, the dead one first, keeps a responsive majority
//! at each step, provided there was one at the start.
//!
//! A confirmed move stalls likewise if both another voter and its new replica die. It is then redirected to replace that voter, which keeps
//! the majority, and the planner later replaces the new replica. If a stale leader has executed the original move, it is redirected back.
//!
//! That needs cluster version 11. Before it, only an addition whose replica is lost has a way out: it ends without the promotion. That
//! replica never votes again, so it does not matter whether a stale leader still promotes it.
//!
//! This module does not execute membership changes or collect the state of groups.

use std::collections::BTreeSet;

use millpond_base::entry::GroupMembership;
use millpond_base::id::{ClusterVersion, NodeId, ReplicaId, ShardId};
use millpond_placement::{ReplicaLocation, ReplicaMove};

use super::{ClusterCommand, ClusterState};

/// The state of a Raft group as seen by its leader.
#[derive(Clone, Copy, Debug)]
pub struct RaftGroupView<'a> {
    pub shard: ShardId,
    pub leader: ReplicaId,
    /// The membership as of the leader's applied index.
    pub members: &'a GroupMembership,
    /// The followers that are caught up with the leader.
    pub caught_up: &'a BTreeSet<ReplicaId>,
}

/// The next membership action of a group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Do nothing: the membership is as desired, or the next step is blocked.
    Idle,
    AddLearner(ReplicaId),
    RemoveLearner(ReplicaId),
    /// Promote a learner, remove a voter, or both.
    Replace {
        add: Option<ReplicaId>,
        remove: Option<ReplicaId>,
    },
    /// Transfer leadership, because the leader itself is being removed.
    TransferLeadership,
}

/// Holds back a voter change until a majority of the new voters has been heard after it became due. A follower that has just died
/// still counts as caught up for a while, and a change that relies on it could never be undone.
#[derive(Debug, Default)]
pub struct VoterChangeGuard {
    due: Option<MembershipStep>,
    heard: BTreeSet<ReplicaId>,
}

impl VoterChangeGuard {
    /// Records a message from a replica.
    pub fn hear(&mut self, from: ReplicaId) {
        self.heard.extend(self.due.map(|_| from));
    }

    /// Returns `step`, or `Idle` while it is held back.
    pub fn admit(&mut self, group: RaftGroupView<'_>, step: MembershipStep) -> MembershipStep {
        let Self { due, mut heard } = std::mem::take(self);
        let MembershipStep::Replace { add, remove } = step else { return step };
        heard.retain(|id| due == Some(step) && group.caught_up.contains(id));
        if (RaftGroupView { caught_up: &heard, ..group }).has_quorum_after(add, remove.as_slice()) {
            return step;
        }
        *self = Self { due: Some(step), heard };
        MembershipStep::Idle
    }
}

impl RaftGroupView<'_> {
    /// Returns the step that promotes `add` and removes `remove`, or `Idle` until a majority of the resulting voters is responsive.
    fn replace(&self, add: Option<ReplicaId>, remove: Option<ReplicaId>) -> MembershipStep {
        let Self { leader, members, .. } = *self;
        let hands_over = remove == Some(leader) && members.voters.len() > 1;
        // If the leader is the only voter and is being removed, only promote the new replica now. The removal follows once that replica
        // leads.
        let remove = remove.filter(|gone| hands_over || *gone != leader);
        if add.or(remove).is_none() || !self.has_quorum_after(add, remove.as_slice()) {
            return MembershipStep::Idle;
        }
        if hands_over { MembershipStep::TransferLeadership } else { MembershipStep::Replace { add, remove } }
    }

    /// Returns whether a majority of the voters is responsive after adding `add` and removing `gone`.
    fn has_quorum_after(&self, add: Option<ReplicaId>, gone: &[ReplicaId]) -> bool {
        let Self { leader, members, caught_up, .. } = *self;
        let after = members.voters.iter().chain(add.iter().filter(|id| !members.voters.contains(*id)));
        let after = after.filter(|id| !gone.contains(id));
        let is_responsive = after.clone().filter(|id| **id == leader || caught_up.contains(id)).count();
        is_responsive > after.count() / 2
    }
}

impl ClusterState {
    /// Returns the next membership action of a group's leader.
    pub fn next_step(&self, group: RaftGroupView<'_>) -> MembershipStep {
        let RaftGroupView { shard, members, .. } = group;
        let Some(wanted) = self.desired_members(shard) else { return MembershipStep::Idle };
        if members.is_joint() {
            return MembershipStep::Idle;
        }
        let active_move = self.moves().get(&shard);
        let joining = active_move.and_then(|active_move| active_move.add).map(|location| location.replica);
        let to_learn = wanted.learners.iter().chain(&joining).find(|id| !members.contains(**id));
        if let Some(id) = to_learn {
            return MembershipStep::AddLearner(*id);
        }
        let useless = |id: &&ReplicaId| !wanted.learners.contains(*id) && !wanted.voters.contains(*id);
        if let Some(id) = members.learners.iter().find(useless) {
            return MembershipStep::RemoveLearner(*id);
        }
        if let Some(id) = members.voters.iter().find(|id| self.is_retired(shard, **id)) {
            return group.replace(None, Some(*id));
        }
        let Some(active_move) = active_move.filter(|active_move| active_move.confirmed) else {
            return MembershipStep::Idle;
        };
        if self.removed_instead(members, active_move).is_some() {
            return MembershipStep::Idle;
        }
        let dead = active_move.also.map(|location| location.replica).filter(|id| members.voters.contains(id));
        let first = group.replace(None, dead);
        if first != MembershipStep::Idle {
            return first;
        }
        let add = joining.filter(|id| !members.voters.contains(id));
        let remove = active_move.remove.map(|location| location.replica).filter(|id| members.voters.contains(id));
        group.replace(add, remove)
    }

    /// Returns whether a replica id has been allocated but is no longer part of the group. Such a replica never returns.
    fn is_retired(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let placed =
            self.placement(shard).is_some_and(|placement| placement.replicas.values().any(|id| *id == replica));
        let joins = self
            .moves()
            .get(&shard)
            .and_then(|active_move| active_move.add)
            .is_some_and(|location| location.replica == replica);
        let observes = shard == ShardId::METADATA && self.observers.values().any(|id| *id == replica);
        replica <= self.replica_ids().highest() && !placed && !joins && !observes
    }

    /// Returns the command that advances a Raft group's replica move, if any. `target_accepts` returns whether the target node can still
    /// accept the new replica, and `is_dead` whether a replica counts as dead.
    pub fn advance_move(
        &self,
        group: RaftGroupView<'_>,
        target_accepts: impl FnOnce(&ReplicaMove) -> bool,
        is_dead: impl Fn(ReplicaLocation) -> bool,
    ) -> Option<ClusterCommand> {
        let active_move = self.moves().get(&group.shard)?;
        let id = active_move.id;
        if self.is_move_complete(group.members, active_move) && active_move.confirmed {
            return Some(ClusterCommand::EndMove { id });
        }
        let replica = |location: Option<ReplicaLocation>| location.map(|location| location.replica);
        let (joining, gone) = (replica(active_move.add), replica(active_move.remove));
        let has_quorum = group.has_quorum_after(joining, gone.as_slice());
        if active_move.confirmed {
            let is_stalled = !has_quorum && !group.members.is_joint();
            let is_old = self.version() < ClusterVersion::RECOVERY;
            if is_old && is_stalled && gone.is_none() && joining.is_some_and(|replica| self.lost().contains(&replica)) {
                return Some(ClusterCommand::EndMove { id });
            }
            let dead = if is_stalled { self.blocking_dead_node(group, active_move, is_dead) } else { None };
            return self
                .removed_instead(group.members, active_move)
                .or(dead)
                .map(|remove| ClusterCommand::WidenMove { id, remove });
        }
        let follows = active_move.add.is_none_or(|location| group.caught_up.contains(&location.replica));
        if follows && has_quorum {
            return Some(ClusterCommand::ConfirmMove { id });
        }
        let should_cancel = !target_accepts(active_move)
            || !has_quorum && self.blocking_dead_node(group, active_move, is_dead).is_some();
        should_cancel.then_some(ClusterCommand::CancelMove { id })
    }

    /// If a move would leave no live majority, returns the node of a dead replica to which it can be extended or redirected.
    fn blocking_dead_node(
        &self,
        group: RaftGroupView<'_>,
        active_move: &ReplicaMove,
        is_dead: impl Fn(ReplicaLocation) -> bool,
    ) -> Option<NodeId> {
        let voters = &group.members.voters;
        let (joining, gone) = match (active_move.add, active_move.remove) {
            (Some(new), _) if self.can_redirect(active_move) && !voters.contains(&new.replica) && is_dead(new) => {
                (Some(new.replica), None)
            }
            (None, Some(gone)) if voters.contains(&gone.replica) && active_move.also.is_none() => {
                (None, Some(gone.replica))
            }
            _ => return None,
        };
        let helps = |it: &ReplicaLocation| {
            let gone: Vec<_> = gone.into_iter().chain([it.replica]).collect();
            voters.contains(&it.replica) && is_dead(*it) && group.has_quorum_after(joining, &gone)
        };
        self.staying(active_move).find(helps).map(|location| location.node)
    }

    /// Returns the node of the voter that a stale leader has replaced, in place of the one that the move now names.
    fn removed_instead(&self, members: &GroupMembership, active_move: &ReplicaMove) -> Option<NodeId> {
        let votes = |location: ReplicaLocation| members.is_voter(location.replica);
        let has_both = active_move.add.is_some_and(votes) && active_move.remove.is_some_and(votes);
        let removed = self.staying(active_move).find(|location| !votes(*location))?;
        (has_both && !members.is_joint() && self.can_redirect(active_move)).then_some(removed.node)
    }

    /// Returns whether a move may replace another voter. One that stays on its node may not, because that would get two replicas.
    pub(super) fn can_redirect(&self, ReplicaMove { add, remove, confirmed, .. }: &ReplicaMove) -> bool {
        let changes_node = add.is_some_and(|new| remove.is_none_or(|old| old.node != new.node));
        *confirmed && changes_node && self.version() >= ClusterVersion::RECOVERY
    }

    fn staying(&self, active_move: &ReplicaMove) -> impl Iterator<Item = ReplicaLocation> {
        let placed = self.placement(active_move.shard).into_iter().flat_map(|placement| &placement.replicas);
        placed.map(|(&node, &replica)| ReplicaLocation { node, replica }).filter(|it| Some(*it) != active_move.remove)
    }

    /// Returns whether the Raft membership reflects the replica move. Once it does, it stays that way until the move ends.
    fn is_move_complete(&self, members: &GroupMembership, active_move: &ReplicaMove) -> bool {
        !members.is_joint()
            && active_move.add.is_none_or(|location| members.voters.contains(&location.replica))
            && active_move.leaving().all(|location| !members.is_voter(location.replica))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tests::{apply, placed_cluster};
    use millpond_base::id::DataDirId;
    use millpond_placement::MoveReason;

    const SHARD: ShardId = ShardId(1);

    /// A simulated group that executes each step of its leader immediately.
    struct TestGroup {
        cluster: ClusterState,
        shard: ShardId,
        members: GroupMembership,
        leader: ReplicaId,
        /// Whether the target node of the move accepts the new replica.
        target_accepts: bool,
        /// The replicas on dead nodes.
        dead: BTreeSet<ReplicaId>,
    }

    impl TestGroup {
        fn new(nodes: u64, replication_factor: usize, shard: ShardId) -> Self {
            let cluster = placed_cluster(nodes, replication_factor);
            let wanted = cluster.desired_members(shard).unwrap();
            let members = GroupMembership::new(wanted.voters, wanted.learners);
            let leader = *members.voters.first().unwrap();
            Self { cluster, shard, members, leader, target_accepts: true, dead: BTreeSet::new() }
        }

        fn begin(&mut self, add: Option<u64>, remove: Option<u64>) {
            let expects = self.cluster.shards().epoch;
            let (add, remove) = (add.map(NodeId), remove.map(NodeId));
            let command =
                ClusterCommand::BeginMove { shard: self.shard, add, remove, why: MoveReason::Requested, expects };
            let applied = apply(&mut self.cluster, &command);
            assert!(matches!(applied, crate::ClusterCommandOutcome::MoveStarted { .. }), "{applied:?}");
        }

        /// Runs one leader step and applies one metadata command. Returns a description, or `None` if there was nothing to do.
        fn run_round(&mut self) -> Option<String> {
            let cluster = self.cluster.clone();
            let (caught_up, target_accepts) = (self.caught_up(), self.target_accepts);
            let next_command = cluster.advance_move(
                self.group(&caught_up),
                |_| target_accepts,
                |location| self.dead.contains(&location.replica),
            );
            let step = self.act(&cluster);
            if let Some(command) = &next_command {
                apply(&mut self.cluster, command);
            }
            (step != MembershipStep::Idle || next_command.is_some()).then(|| format!("{step:?} {next_command:?}"))
        }

        fn group<'g>(&'g self, caught_up: &'g BTreeSet<ReplicaId>) -> RaftGroupView<'g> {
            RaftGroupView { shard: self.shard, leader: self.leader, members: &self.members, caught_up }
        }

        /// Returns the node and replica id of the shard's `nth` replica.
        fn replica(&self, nth: usize) -> (u64, ReplicaId) {
            let placement = self.cluster.placement(self.shard).unwrap();
            let (node, replica) = placement.replicas.iter().nth(nth).unwrap();
            (node.0, *replica)
        }

        fn is_responsive(&self, id: ReplicaId) -> bool {
            !self.dead.contains(&id) && !self.cluster.is_retired(self.shard, id)
        }

        fn has_majority(&self, voters: &BTreeSet<ReplicaId>) -> bool {
            voters.iter().filter(|id| self.is_responsive(**id)).count() > voters.len() / 2
        }

        /// Kills a replica, unless the group would lose its majority, now or after a pending removal of two replicas.
        fn kill(&mut self, id: ReplicaId) {
            self.dead.insert(id);
            let widened = self.cluster.moves().get(&self.shard).is_some_and(|active_move| active_move.also.is_some());
            let after = self.cluster.desired_members(self.shard).unwrap().voters;
            if !self.has_majority(&self.members.voters) || widened && !self.has_majority(&after) {
                self.dead.remove(&id);
            }
            if self.leader == id && self.dead.contains(&id) {
                self.leader = *self.members.voters.iter().find(|id| self.is_responsive(**id)).unwrap();
            }
        }

        /// Returns the responsive followers. Learners are excluded if the target node does not accept the replica.
        fn caught_up(&self) -> BTreeSet<ReplicaId> {
            let follows = |id: &ReplicaId| {
                *id != self.leader
                    && self.is_responsive(*id)
                    && (self.target_accepts || !self.members.learners.contains(id))
            };
            self.members.all().into_iter().filter(follows).collect()
        }

        /// Executes the next membership change of a leader whose possibly stale cluster state is `state`.
        fn act(&mut self, state: &ClusterState) -> MembershipStep {
            let caught_up = self.caught_up();
            let step = state.next_step(self.group(&caught_up));
            match step {
                MembershipStep::Idle => {}
                MembershipStep::AddLearner(id) => drop(self.members.learners.insert(id)),
                MembershipStep::RemoveLearner(id) => {
                    assert!(self.members.learners.remove(&id));
                }
                MembershipStep::Replace { add, remove } => {
                    assert_ne!(remove, Some(self.leader), "a leader must not remove itself");
                    if let Some(id) = add {
                        assert!(self.members.learners.remove(&id), "only a learner can be promoted");
                        self.members.voters.insert(id);
                    }
                    if let Some(id) = remove {
                        assert!(self.members.voters.remove(&id));
                    }
                    assert!(self.has_majority(&self.members.voters), "the voters must have a live majority");
                }
                MembershipStep::TransferLeadership => {
                    let able = self.members.voters.iter().find(|id| caught_up.contains(id));
                    self.leader = able.copied().unwrap_or(self.leader);
                }
            }
            self.members.check().unwrap();
            step
        }

        fn converge(&mut self) -> Vec<String> {
            let mut done = Vec::new();
            while let Some(step) = self.run_round() {
                done.push(step);
                assert!(done.len() < 30, "the membership does not converge: {done:?}");
            }
            let wanted = self.cluster.desired_members(self.shard).unwrap();
            assert_eq!(self.members, GroupMembership::new(wanted.voters, wanted.learners), "{done:?}");
            assert!(self.cluster.moves().is_empty(), "{done:?}");
            done
        }
    }

    #[test]
    fn a_voter_is_removed_only_after_a_majority_of_the_others_was_heard_again() {
        let [leader, staying, leaving] = [1, 2, 3].map(ReplicaId);
        let (members, caught_up) = (
            GroupMembership::new(BTreeSet::from([leader, staying, leaving]), BTreeSet::new()),
            [staying, leaving].into(),
        );
        let group = RaftGroupView { shard: SHARD, leader, members: &members, caught_up: &caught_up };
        let (mut guard, step) = (VoterChangeGuard::default(), group.replace(None, Some(leaving)));
        let admitted = [staying, leaving, staying].map(|from| {
            guard.hear(from);
            guard.admit(group, step) == step
        });
        assert_eq!(admitted, [false, false, true]);
    }

    #[test]
    fn a_replacement_replica_joins_as_a_learner_first() {
        let mut world = TestGroup::new(4, 3, SHARD);
        let holders: Vec<u64> = world.cluster.placement(SHARD).unwrap().replicas.keys().map(|node| node.0).collect();
        let spare = (1..=4).find(|node| !holders.contains(node)).unwrap();
        world.begin(Some(spare), Some(holders[1]));
        let done = world.converge();
        assert_eq!(done.len(), 4, "expected add learner, confirm, change voters, end: {done:?}");
    }

    #[test]
    fn a_leader_transfers_leadership_before_it_is_removed() {
        let mut world = TestGroup::new(4, 3, SHARD);
        let placement = world.cluster.placement(SHARD).unwrap().replicas.clone();
        let (node, _) = placement.iter().find(|(_, replica)| **replica == world.leader).unwrap();
        world.begin(None, Some(node.0));
        let done = world.converge();
        assert!(done.iter().any(|step| step.starts_with("TransferLeadership")), "{done:?}");
    }

    #[test]
    fn a_sole_voter_promotes_its_replacement_before_it_is_removed() {
        let mut world = TestGroup::new(2, 1, SHARD);
        let from = world.cluster.placement(SHARD).unwrap().replicas.keys().next().unwrap().0;
        world.begin(Some(3 - from), Some(from));
        let done = world.converge();
        assert!(done.iter().any(|step| step.starts_with("TransferLeadership")), "{done:?}");
    }

    #[test]
    fn a_move_is_cancelled_and_its_learner_removed_if_the_target_cannot_accept_it() {
        let mut world = TestGroup::new(4, 3, SHARD);
        let holders = world.cluster.placement(SHARD).unwrap().replicas.clone();
        let spare = (1..=4).find(|node| !holders.contains_key(&NodeId(*node))).unwrap();
        world.begin(Some(spare), Some(holders.keys().next().unwrap().0));
        world.target_accepts = false;
        let done = world.converge();
        assert!(done.iter().any(|step| step.contains("CancelMove")), "{done:?}");
        assert_eq!(world.cluster.placement(SHARD).unwrap().replicas, holders);
    }

    #[test]
    fn a_removal_blocked_by_a_dead_replica_is_extended_to_it() {
        for leader in 0..2 {
            let mut world = TestGroup::new(3, 3, SHARD);
            let ((leaving_node, _), (_, dead)) = (world.replica(1), world.replica(2));
            world.leader = world.replica(leader).1;
            world.begin(None, Some(leaving_node));
            assert!(world.run_round().unwrap().contains("ConfirmMove"));
            world.kill(dead);
            let done = world.converge();
            assert!(done[0].starts_with("Idle Some(WidenMove"), "{done:?}");
            assert_eq!(world.members, GroupMembership::new([world.replica(0).1], []), "{done:?}");
        }
    }

    #[test]
    fn an_unconfirmed_removal_waits_for_a_majority_and_is_cancelled_if_another_replica_is_dead() {
        let mut world = TestGroup::new(3, 3, SHARD);
        let ((leaving_node, _), (_, silent)) = (world.replica(1), world.replica(2));
        world.begin(None, Some(leaving_node));
        let caught_up: BTreeSet<ReplicaId> = world.caught_up().into_iter().filter(|id| *id != silent).collect();
        let tend = |dead: bool| world.cluster.advance_move(world.group(&caught_up), |_| true, |_| dead);
        assert_eq!(tend(false), None, "the replica may recover");
        assert!(matches!(tend(true), Some(ClusterCommand::CancelMove { .. })));
    }

    /// Confirms a move, then kills its new replica and a voter that was to stay.
    fn stalled_move(level: ClusterVersion, removes: bool) -> (TestGroup, ReplicaLocation) {
        let mut world = TestGroup::new(4, 3, SHARD);
        apply(&mut world.cluster, &ClusterCommand::RaiseLevel { level });
        world.leader = world.replica(0).1;
        let spare = (1..=4).find(|node| (0..3).all(|nth| world.replica(nth).0 != *node));
        world.begin(spare, removes.then_some(world.replica(1).0));
        world.run_round();
        assert!(world.run_round().unwrap().contains("ConfirmMove"));
        let new = world.cluster.moves()[&SHARD].add.unwrap();
        world.dead = [world.replica(2).1, new.replica].into();
        (world, new)
    }

    #[test]
    fn a_move_whose_new_replica_dies_beside_a_dead_voter_replaces_that_voter() {
        for removes in [false, true] {
            let (mut world, new) = stalled_move(ClusterVersion::RECOVERY, removes);
            let expected = [world.replica(0).1, world.replica(1).1, new.replica];
            world.converge();
            assert_eq!(world.members.voters, expected.into());
        }
    }

    #[test]
    fn a_redirected_move_ends_as_the_original_if_a_stale_leader_has_executed_that() {
        let (mut world, new) = stalled_move(ClusterVersion::RECOVERY, true);
        let (before, expected) = (world.cluster.clone(), [world.replica(0).1, world.replica(2).1, new.replica]);
        assert!(world.run_round().unwrap().contains("WidenMove"));
        world.dead.clear();
        world.act(&before);
        world.converge();
        assert_eq!(world.members.voters, expected.into());
    }

    #[test]
    fn before_the_upgrade_a_stalled_addition_ends_only_when_its_replica_is_lost() {
        let (mut world, new) = stalled_move(ClusterVersion::TIERING, false);
        assert_eq!(world.run_round(), None);
        apply(&mut world.cluster, &ClusterCommand::ReplaceStore { node: new.node, store: DataDirId(901) });
        assert!(world.run_round().unwrap().contains("EndMove"));
    }

    #[test]
    fn a_leader_that_missed_the_extension_of_a_removal_makes_no_change_that_must_be_undone() {
        let mut world = TestGroup::new(3, 3, SHARD);
        let ((leaving_node, _), (_, dead)) = (world.replica(1), world.replica(2));
        world.begin(None, Some(leaving_node));
        world.run_round();
        let before = world.cluster.clone();
        world.kill(dead);
        assert!(world.run_round().unwrap().contains("WidenMove"));
        world.dead.clear();
        assert_eq!(world.act(&before), MembershipStep::Replace { add: None, remove: Some(world.replica(1).1) });
        world.converge();
        assert_eq!(world.members.voters.len(), 1, "a removal must be permanent");
    }

    #[test]
    fn a_new_node_gets_an_observer_and_a_replaced_data_directory_gets_a_new_one() {
        let mut world = TestGroup::new(3, 3, ShardId::METADATA);
        let join = ClusterCommand::AddNode {
            node: NodeId(9),
            store: DataDirId(900),
            address: "host-9:1".to_owned(),
            zone: String::new(),
        };
        apply(&mut world.cluster, &join);
        world.converge();
        assert_eq!(world.members.learners.len(), 1);
        let before = world.members.learners.clone();
        apply(&mut world.cluster, &ClusterCommand::ReplaceStore { node: NodeId(9), store: DataDirId(901) });
        world.converge();
        assert!(world.members.learners.len() == 1 && world.members.learners != before);
        world.begin(Some(9), None);
        world.converge();
        assert!(world.members.learners.is_empty() && world.members.voters.len() == 4);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn membership_converges_after_leaders_act_on_stale_state(
            moves in proptest::collection::vec(
                (1_u64..=5, 1_u64..=5, any::<bool>(), 0_usize..6, any::<prop::sample::Index>(), 0_usize..4),
                1..8,
            ),
        ) {
            let mut world = TestGroup::new(5, 3, SHARD);
            let mut states = vec![world.cluster.clone()];
            for (add, remove, target_accepts, steps, older, again) in moves {
                let placement = world.cluster.placement(SHARD).unwrap().replicas.clone();
                let fits = !placement.contains_key(&NodeId(add)) && placement.contains_key(&NodeId(remove));
                if fits && world.cluster.moves().is_empty() {
                    world.begin(Some(add), Some(remove));
                }
                world.target_accepts = target_accepts;
                for _ in 0..steps {
                    world.run_round();
                    states.push(world.cluster.clone());
                }
                for _ in 0..again {
                    let state = states[older.index(states.len())].clone();
                    world.act(&state);
                }
            }
            world.target_accepts = true;
            world.converge();
        }

        #[test]
        fn removals_finish_despite_failures_and_stale_state(
            replication_factor in prop_oneof![Just(3_usize), Just(5)],
            steps in proptest::collection::vec((0_u8..5, any::<prop::sample::Index>()), 1..40),
        ) {
            let mut world = TestGroup::new(5, replication_factor, SHARD);
            let mut states = vec![world.cluster.clone()];
            for (step, pick) in steps {
                let placed = world.cluster.placement(SHARD).unwrap().replicas.len();
                let (node, replica) = world.replica(pick.index(placed));
                match step {
                    0 if placed > 1 && world.cluster.moves().is_empty() => world.begin(None, Some(node)),
                    0 | 1 => drop(world.run_round()),
                    2 => drop(world.act(&states[pick.index(states.len())].clone())),
                    3 => world.kill(replica),
                    _ => drop(world.dead.remove(&replica)),
                }
                states.push(world.cluster.clone());
            }
            world.converge();
        }
    }
}
