//! Derives the inputs of move planning from the reports of all nodes: which moves can advance, which should start, and the stage of each.
//! The decision logic is in `placement` and `cluster`.
//!
//! A node counts as unreachable only if it is disconnected from the planner and no reporting leader sees it as active. A broken link
//! between two nodes therefore leaves both alive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_api::moves::MoveStage;
use millpond_core::cluster::{ClusterCommand, ClusterState, RaftGroupView};
use millpond_core::id::{NodeId, RaftIndex, ShardId, ShardMapEpoch};
use millpond_core::placement::{
    MemberState, MoveId, NodePlacementState, ObservedClusterState, PlacementGoals, ProposedMove, ReplicaLocation,
    ReplicaMove, ShardView, plan_moves,
};
use serde::{Deserialize, Serialize};

use super::report::{LeaderReport, NodeReport};

/// Decides which replica moves to start or advance, from the cluster state and the nodes' status reports.
#[derive(Clone, Copy, Debug)]
pub struct MovePlanner<'a> {
    pub cluster: &'a ClusterState,
    /// The latest report of each node, including the planning node.
    pub reports: &'a BTreeMap<NodeId, &'a NodeReport>,
    /// How long each unreachable node has been unreachable.
    pub unreachable_for: &'a BTreeMap<NodeId, Duration>,
    /// How long a node may be unreachable before its replicas are moved.
    pub grace: Duration,
}

/// The replica moves that are running or should start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    /// The stage of each running move.
    pub stages: BTreeMap<MoveId, MoveStage>,
    /// The replica moves that should start now.
    pub wishes: Vec<ProposedMove>,
    /// The epoch of the shard map that the plan is based on.
    pub epoch: ShardMapEpoch,
}

/// Returns the nodes that are connected or that some leader reports as active.
pub fn live_nodes<'r>(
    connected: impl IntoIterator<Item = NodeId>,
    reports: impl IntoIterator<Item = &'r NodeReport>,
) -> BTreeSet<NodeId> {
    let led = reports.into_iter().flat_map(|report| &report.led);
    // Raft takes a new member for active before it has ever answered, as when a dead metadata voter becomes a learner.
    let received = led.flat_map(|led| &led.peers).filter(|peer| peer.active && peer.matched > RaftIndex(0));
    received.map(|peer| peer.node).chain(connected).collect()
}

impl<'a> MovePlanner<'a> {
    /// Returns the metadata group commands that advance the running replica moves.
    pub fn advance_commands(&self) -> Vec<ClusterCommand> {
        let led = self.leader_reports();
        let commands = self.cluster.moves().values().filter_map(|active_move| {
            let led = led.get(&active_move.shard)?;
            let (caught_up, shard) = (led.caught_up(), active_move.shard);
            let group = RaftGroupView { shard, leader: led.leader, members: &led.members, caught_up: &caught_up };
            self.cluster.advance_move(
                group,
                |active_move| self.target_can_accept(active_move),
                |location| self.is_dead(shard, location),
            )
        });
        commands.collect()
    }

    /// Returns the metadata group commands that start the proposed replica moves.
    pub fn begin_commands(&self, rebalance: bool) -> Vec<ClusterCommand> {
        let expects = self.cluster.shards().epoch;
        let begin =
            |ProposedMove { shard, add, remove, why }| ClusterCommand::BeginMove { shard, add, remove, why, expects };
        self.proposed_moves(rebalance).into_iter().map(begin).collect()
    }

    /// Returns the replica moves that should start now.
    pub fn proposed_moves(&self, rebalance: bool) -> Vec<ProposedMove> {
        let cluster = self.cluster;
        let observed = ObservedClusterState {
            nodes: self.nodes(),
            map: cluster.shards(),
            metadata: cluster.metadata(),
            lost: cluster.lost(),
            moves: cluster.moves(),
            shards: self.shards(),
        };
        let replication_factor =
            usize::try_from(cluster.replication_factor()).expect("the replication factor fits in usize");
        let grace = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        plan_moves(&observed, &PlacementGoals::new(replication_factor, grace, rebalance))
    }

    /// Returns the stage of each running move.
    pub fn stages(&self) -> BTreeMap<MoveId, MoveStage> {
        let led = self.leader_reports();
        let moves = self.cluster.moves().values();
        moves.map(|active_move| (active_move.id, stage(active_move, led.get(&active_move.shard).copied()))).collect()
    }

    /// Returns the leader's report for each group. If two replicas claim to lead, the higher commit index wins.
    fn leader_reports(&self) -> BTreeMap<ShardId, &'a LeaderReport> {
        let mut known: BTreeMap<ShardId, &'a LeaderReport> = BTreeMap::new();
        for led in self.reports.values().flat_map(|report| &report.led) {
            let best = known.entry(led.shard).or_insert(led);
            if led.committed > best.committed {
                *best = led;
            }
        }
        known
    }

    fn nodes(&self) -> BTreeMap<NodeId, NodePlacementState> {
        let view = |(node, member): (&NodeId, &millpond_core::cluster::ClusterMember)| {
            let report = self.reports.get(node);
            let view = NodePlacementState {
                state: member.state,
                unreachable_ms: self
                    .unreachable_for
                    .get(node)
                    .map(|gone| u64::try_from(gone.as_millis()).unwrap_or(u64::MAX)),
                zone: member.zone.clone(),
                has_disk_space: report.map(|report| report.has_room),
                bytes: report.map_or(0, |report| report.bytes),
            };
            (*node, view)
        };
        self.cluster.members().iter().map(view).collect()
    }

    fn shards(&self) -> BTreeMap<ShardId, ShardView> {
        let given_up = |shard: ShardId| {
            let spent = self.reports.values().filter_map(move |report| report.given_up.get(&shard).copied());
            spent.collect::<BTreeSet<_>>()
        };
        let view = |(shard, led): (ShardId, &LeaderReport)| {
            let leader = self.cluster.replica_locations(shard).get(&led.leader).copied();
            let lagging = led.peers.iter().filter(|peer| !peer.caught_up).map(|peer| peer.replica).collect();
            let lost_non_voters = self.cluster.lost().iter().copied().filter(|id| !led.members.is_voter(*id)).collect();
            let (bytes, live) = (led.bytes, led.live());
            (shard, ShardView { leader, bytes, live, lost_non_voters, lagging, given_up: given_up(shard) })
        };
        self.leader_reports().into_iter().map(view).collect()
    }

    /// Returns whether a replica counts as dead: its node has been unreachable for longer than `rehome_after`, it has crashed too often to
    /// be restarted, or its data directory is lost.
    fn is_dead(&self, shard: ShardId, ReplicaLocation { node, replica }: ReplicaLocation) -> bool {
        let report = self.reports.get(&node);
        self.unreachable_for.get(&node).is_some_and(|gone| *gone >= self.grace)
            || report.is_some_and(|report| report.given_up.get(&shard) == Some(&replica))
            || self.cluster.lost().contains(&replica)
    }

    /// Returns whether the target node of a move can still accept the new replica.
    fn target_can_accept(&self, active_move: &ReplicaMove) -> bool {
        let Some(location) = active_move.add else { return true };
        let active =
            self.cluster.members().get(&location.node).is_some_and(|member| member.state == MemberState::Active);
        let report = self.reports.get(&location.node);
        let full = active_move.shard != ShardId::METADATA && report.is_some_and(|report| !report.has_room);
        active && !full && !self.is_dead(active_move.shard, location)
    }
}

fn stage(active_move: &ReplicaMove, led: Option<&LeaderReport>) -> MoveStage {
    let Some(led) = led else { return MoveStage::WaitsForLeader };
    let joining = active_move.add.map(|location| location.replica);
    let joins = joining.is_some_and(|id| !led.members.is_voter(id));
    if active_move.confirmed && (joins || led.members.is_joint()) {
        return MoveStage::ChangingMembers;
    }
    if !joins {
        let removal_pending = active_move.leaving().any(|location| led.members.is_voter(location.replica));
        return if removal_pending { MoveStage::ChangingMembers } else { MoveStage::Ending };
    }
    match led.peers.iter().find(|peer| Some(peer.replica) == joining) {
        None => MoveStage::Starting,
        Some(peer) if peer.needs_snapshot => MoveStage::Copying,
        Some(peer) => MoveStage::CatchingUp { matched: peer.matched.0, committed: led.committed.0 },
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{ClusterCommandOutcome, ClusterMember, cluster_id};
    use millpond_core::entry::GroupMembership;
    use millpond_core::id::{DataDirId, ReplicaId};
    use millpond_core::placement::{MoveReason, plan_initial};

    use super::super::report::FollowerReport;
    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    fn apply(cluster: &mut ClusterState, command: &ClusterCommand) {
        let applied = cluster.apply(RaftIndex(cluster.applied().0 + 1), &command.encode()).unwrap();
        assert!(!matches!(applied, ClusterCommandOutcome::Refused { .. }), "{applied:?}");
    }

    /// Returns a cluster of four nodes with two shards of three replicas each.
    fn cluster() -> ClusterState {
        let data_dirs: BTreeMap<NodeId, DataDirId> = (1..=4).map(|n| (NodeId(n), DataDirId(u128::from(n)))).collect();
        let member = |(node, data_dir): (&NodeId, &DataDirId)| {
            (*node, ClusterMember::new(*data_dir, format!("node-{node}:1"), String::new()))
        };
        let members = data_dirs.iter().map(member).collect();
        let mut cluster = ClusterState::default();
        let form = ClusterCommand::Form { cluster: cluster_id(&data_dirs), members, highest_replica: ReplicaId(4) };
        apply(&mut cluster, &form);
        let map = plan_initial(&data_dirs.keys().copied().collect(), 2, 3, &mut cluster.replica_ids());
        apply(&mut cluster, &ClusterCommand::PlaceShards { map });
        cluster
    }

    /// Returns a report in which the first replica leads and all followers are caught up.
    fn led(cluster: &ClusterState, shard: ShardId) -> LeaderReport {
        let homes = cluster.replica_locations(shard);
        let leader = *cluster.placement(shard).unwrap().replicas.values().next().unwrap();
        let peer = |(replica, node): (&ReplicaId, &NodeId)| FollowerReport {
            replica: *replica,
            node: *node,
            active: true,
            matched: RaftIndex(9),
            needs_snapshot: false,
            caught_up: true,
        };
        LeaderReport {
            shard,
            leader,
            bytes: 10,
            members: GroupMembership::new(cluster.placement(shard).unwrap().replicas.values().copied(), []),
            committed: RaftIndex(9),
            peers: homes.iter().filter(|(replica, _)| **replica != leader).map(peer).collect(),
        }
    }

    /// Returns a report for every node. The first replica of each group is its leader.
    fn reports(cluster: &ClusterState) -> BTreeMap<NodeId, NodeReport> {
        let mut reports: BTreeMap<NodeId, NodeReport> =
            (1..=4).map(|n| (NodeId(n), NodeReport { has_room: true, ..NodeReport::default() })).collect();
        for shard in [ShardId(0), ShardId(1), ShardId::METADATA] {
            let led = led(cluster, shard);
            reports.get_mut(&cluster.replica_locations(shard)[&led.leader]).unwrap().led.push(led);
        }
        reports
    }

    fn borrow_reports(reports: &BTreeMap<NodeId, NodeReport>) -> BTreeMap<NodeId, &NodeReport> {
        reports.iter().map(|(node, report)| (*node, report)).collect()
    }

    #[test]
    fn a_node_is_alive_if_any_leader_sees_it_as_active() {
        let cluster = cluster();
        let reports = reports(&cluster);
        let held: BTreeSet<NodeId> = cluster.replica_locations(ShardId(0)).into_values().collect();
        assert!(held.is_subset(&live_nodes([NodeId(1)], reports.values())));
        let mut deaf = reports;
        let silent = *held.last().unwrap();
        for peer in deaf.values_mut().flat_map(|report| &mut report.led).flat_map(|led| &mut led.peers) {
            peer.active &= peer.node != silent;
        }
        assert!(!live_nodes([NodeId(1)], deaf.values()).contains(&silent));
    }

    #[test]
    fn a_member_that_has_never_answered_is_no_sign_of_life() {
        let mut reports = reports(&cluster());
        for peer in reports.values_mut().flat_map(|report| &mut report.led).flat_map(|led| &mut led.peers) {
            peer.matched = RaftIndex(0);
        }
        assert_eq!(live_nodes([NodeId(1)], reports.values()), [NodeId(1)].into());
    }

    #[test]
    fn replicas_are_moved_once_their_node_is_unreachable_for_the_grace_period() {
        let cluster = cluster();
        let reports = reports(&cluster);
        let lost = *cluster.placement(ShardId(0)).unwrap().replicas.keys().last().unwrap();
        for (gone, moves) in [(Duration::from_secs(4), false), (GRACE, true)] {
            let gone = BTreeMap::from([(lost, gone)]);
            let facts = MovePlanner {
                cluster: &cluster,
                reports: &borrow_reports(&reports),
                unreachable_for: &gone,
                grace: GRACE,
            };
            let begun = facts.begin_commands(false);
            assert_eq!(!begun.is_empty(), moves, "{begun:?}");
            let from = |command: &ClusterCommand| matches!(command, ClusterCommand::BeginMove { remove, .. } if *remove == Some(lost));
            assert!(begun.iter().all(from), "{begun:?}");
        }
        let silent = BTreeMap::new();
        let gone = BTreeMap::from([(lost, GRACE)]);
        let facts = MovePlanner { cluster: &cluster, reports: &silent, unreachable_for: &gone, grace: GRACE };
        assert!(facts.begin_commands(false).is_empty(), "groups without a leader report must not be moved");
    }

    #[test]
    fn a_move_passes_through_all_stages_and_the_leader_with_the_higher_commit_index_wins() {
        let mut cluster = cluster();
        let shard = ShardId(0);
        let homes: BTreeSet<NodeId> = cluster.replica_locations(shard).into_values().collect();
        let (to, from) = ((1..=4).map(NodeId).find(|node| !homes.contains(node)), homes.last().copied());
        let (expects, why) = (cluster.shards().epoch, MoveReason::Requested);
        let before = led(&cluster, shard);
        apply(&mut cluster, &ClusterCommand::BeginMove { shard, add: to, remove: from, why, expects });
        let id = cluster.moves()[&shard].id;
        let joining = cluster.moves()[&shard].add.unwrap().replica;
        let evaluate = |cluster: &ClusterState, reports: &BTreeMap<NodeId, NodeReport>| {
            let gone = BTreeMap::new();
            let facts =
                MovePlanner { cluster, reports: &borrow_reports(reports), unreachable_for: &gone, grace: GRACE };
            (facts.stages()[&id].clone(), facts.advance_commands())
        };
        let report = |led: LeaderReport| NodeReport { has_room: true, led: vec![led], ..NodeReport::default() };
        let mut reports = BTreeMap::new();
        assert_eq!(evaluate(&cluster, &reports), (MoveStage::WaitsForLeader, vec![]));
        reports.insert(NodeId(1), report(before.clone()));
        assert_eq!(evaluate(&cluster, &reports), (MoveStage::Starting, vec![]));

        let mut follows = led(&cluster, shard);
        follows.members.learners.insert(joining);
        let replication_factor = |peer: &mut FollowerReport| (peer.caught_up, peer.needs_snapshot) = (false, true);
        follows.peers.iter_mut().filter(|peer| peer.replica == joining).for_each(replication_factor);
        follows.committed = RaftIndex(10);
        reports.insert(NodeId(2), report(follows.clone()));
        assert_eq!(evaluate(&cluster, &reports), (MoveStage::Copying, vec![]));
        let caught_up = |peer: &mut FollowerReport| (peer.caught_up, peer.needs_snapshot) = (true, false);
        follows.peers.iter_mut().filter(|peer| peer.replica == joining).for_each(caught_up);
        reports.insert(NodeId(2), report(follows.clone()));
        let (stage, message) = evaluate(&cluster, &reports);
        assert_eq!(
            (stage, message),
            (MoveStage::CatchingUp { matched: 9, committed: 10 }, vec![ClusterCommand::ConfirmMove { id }])
        );

        apply(&mut cluster, &ClusterCommand::ConfirmMove { id });
        assert_eq!(evaluate(&cluster, &reports), (MoveStage::ChangingMembers, vec![]));
        let gone = cluster.moves()[&shard].remove.unwrap().replica;
        follows.members.learners.remove(&joining);
        follows.members.voters.remove(&gone);
        follows.members.voters.insert(joining);
        reports.insert(NodeId(2), report(follows));
        assert_eq!(evaluate(&cluster, &reports), (MoveStage::Ending, vec![ClusterCommand::EndMove { id }]));
    }

    #[test]
    fn a_removal_is_extended_to_a_dead_replica_after_the_grace_period() {
        let mut cluster = cluster();
        let shard = ShardId(0);
        let locations: Vec<(NodeId, ReplicaId)> =
            cluster.placement(shard).unwrap().replicas.iter().map(|(node, replica)| (*node, *replica)).collect();
        let [_, (living, _), (dies, dead)] = locations[..] else { panic!("{locations:?}") };
        let (expects, why) = (cluster.shards().epoch, MoveReason::Replication);
        apply(&mut cluster, &ClusterCommand::BeginMove { shard, add: None, remove: Some(living), why, expects });
        let id = cluster.moves()[&shard].id;
        let mut led = led(&cluster, shard);
        let evaluate = |cluster: &ClusterState, led: &LeaderReport, gone: Duration| {
            let report = NodeReport { has_room: true, led: vec![led.clone()], ..NodeReport::default() };
            let (reports, gone) = (BTreeMap::from([(NodeId(1), &report)]), BTreeMap::from([(dies, gone)]));
            let facts = MovePlanner { cluster, reports: &reports, unreachable_for: &gone, grace: GRACE };
            (facts.stages()[&id].clone(), facts.advance_commands())
        };
        let soon = Duration::from_secs(4);
        assert_eq!(
            evaluate(&cluster, &led, soon).1,
            [ClusterCommand::ConfirmMove { id }],
            "the replica was recently active"
        );
        for peer in led.peers.iter_mut().filter(|peer| peer.replica == dead) {
            (peer.active, peer.caught_up) = (false, false);
        }
        assert_eq!(evaluate(&cluster, &led, soon).1, vec![], "the remaining replicas have no live majority");
        assert_eq!(
            evaluate(&cluster, &led, GRACE).1,
            [ClusterCommand::CancelMove { id }],
            "the dead replica should be removed instead"
        );

        apply(&mut cluster, &ClusterCommand::ConfirmMove { id });
        assert_eq!(evaluate(&cluster, &led, soon), (MoveStage::ChangingMembers, vec![]), "the replica may recover");
        assert_eq!(evaluate(&cluster, &led, GRACE).1, [ClusterCommand::WidenMove { id, remove: dies }]);
        apply(&mut cluster, &ClusterCommand::WidenMove { id, remove: dies });
        led.members.voters.remove(&dead);
        assert_eq!(
            evaluate(&cluster, &led, GRACE),
            (MoveStage::ChangingMembers, vec![]),
            "only one of the two replicas has been removed"
        );
        led.members.voters.retain(|id| *id == led.leader);
        assert_eq!(evaluate(&cluster, &led, GRACE), (MoveStage::Ending, vec![ClusterCommand::EndMove { id }]));
    }
}
