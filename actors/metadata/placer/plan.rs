//! Derives the inputs of move planning from the reports of all nodes: which moves can advance, which should start, and the stage of each.
//! The decision logic is in `placement` and `cluster`.
//!
//! A node counts as unreachable only if it is disconnected from the planner and no reporting leader sees it as active. A broken link
//! between two nodes therefore leaves both alive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond::cluster::{Cluster, Command, Group};
use millpond::id::{Epoch, NodeId, ShardId};
use millpond::placement::{Desired, MemberState, Move, MoveId, NodeView, Observed, Seat, ShardView, Wish, plan_moves};
use millpond_api::moves::Stage;
use serde::{Deserialize, Serialize};

use super::report::{Led, NodeReport};

/// The inputs of move planning.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    pub cluster: &'a Cluster,
    /// The latest report of each node, including the planning node.
    pub reports: &'a BTreeMap<NodeId, &'a NodeReport>,
    /// How long each unreachable node has been unreachable.
    pub gone: &'a BTreeMap<NodeId, Duration>,
    /// How long a node may be unreachable before its replicas are moved.
    pub grace: Duration,
}

/// The running and proposed moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The stage of each running move.
    pub stages: BTreeMap<MoveId, Stage>,
    /// The moves that should start now.
    pub wishes: Vec<Wish>,
    /// The epoch of the shard map that the plan is based on.
    pub epoch: Epoch,
}

/// Returns the nodes that are connected or that some leader reports as active.
pub fn alive<'r>(
    connected: impl IntoIterator<Item = NodeId>,
    reports: impl IntoIterator<Item = &'r NodeReport>,
) -> BTreeSet<NodeId> {
    let led = reports.into_iter().flat_map(|report| &report.led);
    let heard = led.flat_map(|led| led.peers.iter().filter(|peer| peer.active).map(|peer| peer.node));
    heard.chain(connected).collect()
}

impl<'a> Facts<'a> {
    /// Returns the commands that advance the running moves.
    pub fn tend(&self) -> Vec<Command> {
        let led = self.led();
        let tended = self.cluster.moves().values().filter_map(|under_way| {
            let led = led.get(&under_way.shard)?;
            let (caught_up, shard) = (led.caught_up(), under_way.shard);
            let group = Group { shard, leader: led.leader, members: &led.members, caught_up: &caught_up };
            self.cluster.tend(group, |under_way| self.takes(under_way), |seat| self.is_dead(shard, seat))
        });
        tended.collect()
    }

    /// Returns the commands that start the proposed moves.
    pub fn begin(&self, rebalance: bool) -> Vec<Command> {
        let expects = self.cluster.shards().epoch;
        let begin = |Wish { shard, add, remove, why }| Command::BeginMove { shard, add, remove, why, expects };
        self.wishes(rebalance).into_iter().map(begin).collect()
    }

    /// Returns the moves that should start now.
    pub fn wishes(&self, rebalance: bool) -> Vec<Wish> {
        let cluster = self.cluster;
        let observed = Observed {
            nodes: self.nodes(),
            map: cluster.shards(),
            metadata: cluster.metadata(),
            lost: cluster.lost(),
            moves: cluster.moves(),
            shards: self.shards(),
        };
        let copies = usize::try_from(cluster.copies()).expect("the replication factor fits in usize");
        let grace = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        plan_moves(&observed, &Desired::new(copies, grace, rebalance))
    }

    /// Returns the stage of each running move.
    pub fn stages(&self) -> BTreeMap<MoveId, Stage> {
        let led = self.led();
        let moves = self.cluster.moves().values();
        moves.map(|under_way| (under_way.id, stage(under_way, led.get(&under_way.shard).copied()))).collect()
    }

    /// Returns the leader's report for each group. If two replicas claim to lead, the higher commit index wins.
    fn led(&self) -> BTreeMap<ShardId, &'a Led> {
        let mut known: BTreeMap<ShardId, &'a Led> = BTreeMap::new();
        for led in self.reports.values().flat_map(|report| &report.led) {
            let best = known.entry(led.shard).or_insert(led);
            if led.committed > best.committed {
                *best = led;
            }
        }
        known
    }

    fn nodes(&self) -> BTreeMap<NodeId, NodeView> {
        let view = |(node, member): (&NodeId, &millpond::cluster::Member)| {
            let report = self.reports.get(node);
            let view = NodeView {
                state: member.state,
                gone_ms: self.gone.get(node).map(|gone| u64::try_from(gone.as_millis()).unwrap_or(u64::MAX)),
                zone: member.zone.clone(),
                has_room: report.is_some_and(|report| report.has_room),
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
        let view = |(shard, led): (ShardId, &Led)| {
            let leader = self.cluster.homes(shard).get(&led.leader).copied();
            (shard, ShardView { leader, bytes: led.bytes, live: led.live(), given_up: given_up(shard) })
        };
        self.led().into_iter().map(view).collect()
    }

    /// Returns whether a replica counts as dead: its node has been unreachable for the grace period, it has exhausted its restart budget,
    /// or its data directory is lost.
    fn is_dead(&self, shard: ShardId, Seat { node, replica }: Seat) -> bool {
        let report = self.reports.get(&node);
        self.gone.get(&node).is_some_and(|gone| *gone >= self.grace)
            || report.is_some_and(|report| report.given_up.get(&shard) == Some(&replica))
            || self.cluster.lost().contains(&replica)
    }

    /// Returns whether the target node of a move can still accept the new replica.
    fn takes(&self, under_way: &Move) -> bool {
        let Some(seat) = under_way.add else { return true };
        let active = self.cluster.members().get(&seat.node).is_some_and(|member| member.state == MemberState::Active);
        let report = self.reports.get(&seat.node);
        let full = under_way.shard != ShardId::METADATA && report.is_some_and(|report| !report.has_room);
        active && !full && !self.is_dead(under_way.shard, seat)
    }
}

fn stage(under_way: &Move, led: Option<&Led>) -> Stage {
    let Some(led) = led else { return Stage::WaitsForLeader };
    let come = under_way.add.map(|seat| seat.replica);
    let joins = come.is_some_and(|id| !led.members.votes(id));
    if under_way.confirmed && (joins || led.members.is_joint()) {
        return Stage::ChangingMembers;
    }
    if !joins {
        let goes = under_way.leaving().any(|seat| led.members.votes(seat.replica));
        return if goes { Stage::ChangingMembers } else { Stage::Ending };
    }
    match led.peers.iter().find(|peer| Some(peer.replica) == come) {
        None => Stage::Starting,
        Some(peer) if peer.needs_snapshot => Stage::Copying,
        Some(peer) => Stage::CatchingUp { matched: peer.matched.0, committed: led.committed.0 },
    }
}

#[cfg(test)]
mod tests {
    use millpond::cluster::{Applied, Member, cluster_id};
    use millpond::entry::Members;
    use millpond::id::{Index, ReplicaId, StoreId};
    use millpond::placement::{MoveReason, plan_initial};

    use super::super::report::Peer;
    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    fn apply(cluster: &mut Cluster, command: &Command) {
        let applied = cluster.apply(Index(cluster.applied().0 + 1), &command.encode()).unwrap();
        assert!(!matches!(applied, Applied::Refused { .. }), "{applied:?}");
    }

    /// Returns a cluster of four nodes with two shards of three replicas each.
    fn cluster() -> Cluster {
        let stores: BTreeMap<NodeId, StoreId> = (1..=4).map(|n| (NodeId(n), StoreId(u128::from(n)))).collect();
        let member =
            |(node, store): (&NodeId, &StoreId)| (*node, Member::new(*store, format!("node-{node}:1"), String::new()));
        let members = stores.iter().map(member).collect();
        let mut cluster = Cluster::default();
        let form = Command::Form { cluster: cluster_id(&stores), members, highest_replica: ReplicaId(4) };
        apply(&mut cluster, &form);
        let map = plan_initial(&stores.keys().copied().collect(), 2, 3, &mut cluster.replica_ids());
        apply(&mut cluster, &Command::PlaceShards { map });
        cluster
    }

    /// Returns a report in which the first replica leads and all followers are caught up.
    fn led(cluster: &Cluster, shard: ShardId) -> Led {
        let homes = cluster.homes(shard);
        let leader = *cluster.placement(shard).unwrap().replicas.values().next().unwrap();
        let peer = |(replica, node): (&ReplicaId, &NodeId)| Peer {
            replica: *replica,
            node: *node,
            active: true,
            matched: Index(9),
            needs_snapshot: false,
            caught_up: true,
        };
        Led {
            shard,
            leader,
            bytes: 10,
            members: Members::of(cluster.placement(shard).unwrap().replicas.values().copied(), []),
            committed: Index(9),
            peers: homes.iter().filter(|(replica, _)| **replica != leader).map(peer).collect(),
        }
    }

    /// Returns a report for every node. The first replica of each group is its leader.
    fn reports(cluster: &Cluster) -> BTreeMap<NodeId, NodeReport> {
        let mut reports: BTreeMap<NodeId, NodeReport> =
            (1..=4).map(|n| (NodeId(n), NodeReport { has_room: true, ..NodeReport::default() })).collect();
        for shard in [ShardId(0), ShardId(1), ShardId::METADATA] {
            let led = led(cluster, shard);
            reports.get_mut(&cluster.homes(shard)[&led.leader]).unwrap().led.push(led);
        }
        reports
    }

    fn seen(reports: &BTreeMap<NodeId, NodeReport>) -> BTreeMap<NodeId, &NodeReport> {
        reports.iter().map(|(node, report)| (*node, report)).collect()
    }

    #[test]
    fn a_node_is_alive_if_any_leader_sees_it_as_active() {
        let cluster = cluster();
        let reports = reports(&cluster);
        let held: BTreeSet<NodeId> = cluster.homes(ShardId(0)).into_values().collect();
        assert!(held.is_subset(&alive([NodeId(1)], reports.values())));
        let mut deaf = reports;
        let silent = *held.last().unwrap();
        for peer in deaf.values_mut().flat_map(|report| &mut report.led).flat_map(|led| &mut led.peers) {
            peer.active &= peer.node != silent;
        }
        assert!(!alive([NodeId(1)], deaf.values()).contains(&silent));
    }

    #[test]
    fn replicas_are_moved_once_their_node_is_unreachable_for_the_grace_period() {
        let cluster = cluster();
        let reports = reports(&cluster);
        let lost = *cluster.placement(ShardId(0)).unwrap().replicas.keys().last().unwrap();
        for (gone, moves) in [(Duration::from_secs(4), false), (GRACE, true)] {
            let gone = BTreeMap::from([(lost, gone)]);
            let facts = Facts { cluster: &cluster, reports: &seen(&reports), gone: &gone, grace: GRACE };
            let begun = facts.begin(false);
            assert_eq!(!begun.is_empty(), moves, "{begun:?}");
            let from =
                |command: &Command| matches!(command, Command::BeginMove { remove, .. } if *remove == Some(lost));
            assert!(begun.iter().all(from), "{begun:?}");
        }
        let silent = BTreeMap::new();
        let gone = BTreeMap::from([(lost, GRACE)]);
        let facts = Facts { cluster: &cluster, reports: &silent, gone: &gone, grace: GRACE };
        assert!(facts.begin(false).is_empty(), "groups without a leader report must not be moved");
    }

    #[test]
    fn a_move_passes_through_all_stages_and_the_leader_with_the_higher_commit_index_wins() {
        let mut cluster = cluster();
        let shard = ShardId(0);
        let homes: BTreeSet<NodeId> = cluster.homes(shard).into_values().collect();
        let (to, from) = ((1..=4).map(NodeId).find(|node| !homes.contains(node)), homes.last().copied());
        let (expects, why) = (cluster.shards().epoch, MoveReason::Requested);
        let before = led(&cluster, shard);
        apply(&mut cluster, &Command::BeginMove { shard, add: to, remove: from, why, expects });
        let id = cluster.moves()[&shard].id;
        let come = cluster.moves()[&shard].add.unwrap().replica;
        let say = |cluster: &Cluster, reports: &BTreeMap<NodeId, NodeReport>| {
            let gone = BTreeMap::new();
            let facts = Facts { cluster, reports: &seen(reports), gone: &gone, grace: GRACE };
            (facts.stages()[&id].clone(), facts.tend())
        };
        let report = |led: Led| NodeReport { has_room: true, led: vec![led], ..NodeReport::default() };
        let mut reports = BTreeMap::new();
        assert_eq!(say(&cluster, &reports), (Stage::WaitsForLeader, vec![]));
        reports.insert(NodeId(1), report(before.clone()));
        assert_eq!(say(&cluster, &reports), (Stage::Starting, vec![]));

        let mut follows = led(&cluster, shard);
        follows.members.learners.insert(come);
        let copies = |peer: &mut Peer| (peer.caught_up, peer.needs_snapshot) = (false, true);
        follows.peers.iter_mut().filter(|peer| peer.replica == come).for_each(copies);
        follows.committed = Index(10);
        reports.insert(NodeId(2), report(follows.clone()));
        assert_eq!(say(&cluster, &reports), (Stage::Copying, vec![]));
        let caught_up = |peer: &mut Peer| (peer.caught_up, peer.needs_snapshot) = (true, false);
        follows.peers.iter_mut().filter(|peer| peer.replica == come).for_each(caught_up);
        reports.insert(NodeId(2), report(follows.clone()));
        let (stage, told) = say(&cluster, &reports);
        assert_eq!((stage, told), (Stage::CatchingUp { matched: 9, committed: 10 }, vec![Command::ConfirmMove { id }]));

        apply(&mut cluster, &Command::ConfirmMove { id });
        assert_eq!(say(&cluster, &reports), (Stage::ChangingMembers, vec![]));
        let gone = cluster.moves()[&shard].remove.unwrap().replica;
        follows.members.learners.remove(&come);
        follows.members.voters.remove(&gone);
        follows.members.voters.insert(come);
        reports.insert(NodeId(2), report(follows));
        assert_eq!(say(&cluster, &reports), (Stage::Ending, vec![Command::EndMove { id }]));
    }

    #[test]
    fn a_removal_is_extended_to_a_dead_replica_after_the_grace_period() {
        let mut cluster = cluster();
        let shard = ShardId(0);
        let seats: Vec<(NodeId, ReplicaId)> =
            cluster.placement(shard).unwrap().replicas.iter().map(|(node, replica)| (*node, *replica)).collect();
        let [_, (living, _), (dies, dead)] = seats[..] else { panic!("{seats:?}") };
        let (expects, why) = (cluster.shards().epoch, MoveReason::Replication);
        apply(&mut cluster, &Command::BeginMove { shard, add: None, remove: Some(living), why, expects });
        let id = cluster.moves()[&shard].id;
        let mut led = led(&cluster, shard);
        let say = |cluster: &Cluster, led: &Led, gone: Duration| {
            let report = NodeReport { has_room: true, led: vec![led.clone()], ..NodeReport::default() };
            let (reports, gone) = (BTreeMap::from([(NodeId(1), &report)]), BTreeMap::from([(dies, gone)]));
            let facts = Facts { cluster, reports: &reports, gone: &gone, grace: GRACE };
            (facts.stages()[&id].clone(), facts.tend())
        };
        let soon = Duration::from_secs(4);
        assert_eq!(say(&cluster, &led, soon).1, [Command::ConfirmMove { id }], "the replica was recently active");
        for peer in led.peers.iter_mut().filter(|peer| peer.replica == dead) {
            (peer.active, peer.caught_up) = (false, false);
        }
        assert_eq!(say(&cluster, &led, soon).1, vec![], "the remaining replicas have no live majority");
        assert_eq!(
            say(&cluster, &led, GRACE).1,
            [Command::CancelMove { id }],
            "the dead replica should be removed instead"
        );

        apply(&mut cluster, &Command::ConfirmMove { id });
        assert_eq!(say(&cluster, &led, soon), (Stage::ChangingMembers, vec![]), "the replica may recover");
        assert_eq!(say(&cluster, &led, GRACE).1, [Command::WidenMove { id, remove: dies }]);
        apply(&mut cluster, &Command::WidenMove { id, remove: dies });
        led.members.voters.remove(&dead);
        assert_eq!(
            say(&cluster, &led, GRACE),
            (Stage::ChangingMembers, vec![]),
            "only one of the two replicas has been removed"
        );
        led.members.voters.retain(|id| *id == led.leader);
        assert_eq!(say(&cluster, &led, GRACE), (Stage::Ending, vec![Command::EndMove { id }]));
    }
}
