//! A randomized model test of the cluster state and the move planner. Nodes fail, recover, are wiped, join, drain and leave; shards grow;
//! and moves start, finish and are cancelled in any order. Invariants are checked after every step. Finally the faults stop, and the plan
//! must converge.

use millpond_base::limits;
use millpond_placement::{
    NodePlacementState, ObservedClusterState, PlacementGoals, ProposedMove, ShardView, plan_moves,
};
use proptest::sample::Index as Pick;

use super::*;

const GRACE_MS: u64 = 3_000;
const STEP_MS: u64 = 1_000;
const SHARD_BYTES: u64 = 1 << 30;
const BYTES_MAX: u64 = 1 << 40;
/// The move planner must stop proposing replica moves within this many rounds. Each round finishes all running moves, and the test cluster
/// has at most this many replicas.
const ROUNDS_MAX: usize = 200;

#[derive(Clone, Debug)]
enum ModelAction {
    Kill(Pick),
    Revive(Pick),
    Wipe(Pick),
    GiveUp(Pick),
    Join(u8),
    Drain(Pick),
    Undrain(Pick),
    Remove(Pick),
    Grow(Pick),
    Fill(Pick),
    Replication(u32),
    Request(Pick, Pick, Pick),
    Plan,
    End(Pick),
    Cancel(Pick),
}

fn step() -> impl Strategy<Value = ModelAction> {
    let pick = any::<Pick>;
    prop_oneof![
        2 => pick().prop_map(ModelAction::Kill),
        2 => pick().prop_map(ModelAction::Revive),
        1 => pick().prop_map(ModelAction::Wipe),
        1 => pick().prop_map(ModelAction::GiveUp),
        2 => (0..3_u8).prop_map(ModelAction::Join),
        1 => pick().prop_map(ModelAction::Drain),
        1 => pick().prop_map(ModelAction::Undrain),
        1 => pick().prop_map(ModelAction::Remove),
        1 => pick().prop_map(ModelAction::Grow),
        1 => pick().prop_map(ModelAction::Fill),
        1 => prop_oneof![Just(1), Just(3), Just(5)].prop_map(ModelAction::Replication),
        1 => (pick(), pick(), pick()).prop_map(|(shard, add, remove)| ModelAction::Request(shard, add, remove)),
        8 => Just(ModelAction::Plan),
        8 => pick().prop_map(ModelAction::End),
        1 => pick().prop_map(ModelAction::Cancel),
    ]
}

struct ClusterModel {
    cluster: ClusterState,
    zones: bool,
    now: u64,
    /// The time since which each unreachable node has been unreachable.
    gone: BTreeMap<NodeId, u64>,
    full: BTreeSet<NodeId>,
    bytes: BTreeMap<ShardId, u64>,
    given_up: BTreeSet<ReplicaId>,
    /// Every replica id ever allocated.
    used: BTreeSet<ReplicaId>,
    next_node: u64,
    next_store: u128,
}

impl ClusterModel {
    fn new(nodes: u64, shards: u32, replication_factor: usize, zones: bool) -> Self {
        let possible = |few: &usize| *few <= replication_factor && *few as u64 <= nodes;
        let replication_factor = [5, 3, 1].into_iter().find(possible).unwrap();
        let mut cluster = ClusterState::default();
        let ClusterCommand::Form { cluster: id, mut members, highest_replica } = form(nodes) else { panic!() };
        for (node, member) in &mut members {
            member.zone = zone(zones, node.0);
        }
        apply(&mut cluster, &ClusterCommand::Form { cluster: id, members, highest_replica });
        let all = cluster.members().keys().copied().collect();
        let map = plan_initial(&all, shards, replication_factor, &mut cluster.replica_ids());
        apply(&mut cluster, &ClusterCommand::PlaceShards { map });
        let bytes = (0..shards).map(|shard| (ShardId(shard), SHARD_BYTES)).collect();
        let used = (1..=cluster.replica_ids().highest().0).map(ReplicaId).collect();
        let (gone, full, given_up) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        Self { cluster, zones, now: 0, gone, full, bytes, given_up, used, next_node: nodes, next_store: 10_000 }
    }

    fn groups(&self) -> Vec<ShardPlacement> {
        self.cluster.shards().shards.iter().chain([self.cluster.metadata()]).cloned().collect()
    }

    fn live(&self, shard: ShardId) -> BTreeSet<ReplicaId> {
        let homes = self.cluster.replica_locations(shard).into_iter();
        let live = homes.filter(|(replica, node)| !self.gone.contains_key(node) && !self.given_up.contains(replica));
        live.map(|(replica, _)| replica).collect()
    }

    fn has_majority(&self, placement: &ShardPlacement) -> bool {
        let live = self.live(placement.shard);
        placement.replicas.values().filter(|replica| live.contains(replica)).count() * 2 > placement.replicas.len()
    }

    /// Returns whether every group has a live majority, both now and after its move.
    fn all_groups_have_quorum(&self) -> bool {
        self.groups().iter().all(|placement| {
            let after =
                self.cluster.moves().get(&placement.shard).map(|active_move| active_move.placement_after(placement));
            self.has_majority(placement) && after.is_none_or(|after| self.has_majority(&after))
        })
    }

    fn observed(&self) -> ObservedClusterState<'_> {
        let held = |node: &NodeId| {
            let shards = self.cluster.shards().shards.iter();
            let held = shards.filter(|placement| placement.replicas.contains_key(node));
            held.map(|placement| self.bytes[&placement.shard]).sum()
        };
        let view = |(node, member): (&NodeId, &ClusterMember)| {
            let view = NodePlacementState {
                state: member.state,
                unreachable_ms: self.gone.get(node).map(|since| self.now - since),
                zone: member.zone.clone(),
                has_disk_space: Some(!self.full.contains(node)),
                bytes: held(node),
            };
            (*node, view)
        };
        let shard = |placement: ShardPlacement| {
            let shard = placement.shard;
            let live = self.live(shard);
            let leader = placement.replicas.iter().find(|(_, replica)| live.contains(replica)).map(|(node, _)| *node);
            let bytes = self.bytes.get(&shard).copied().unwrap_or_default();
            (shard, ShardView { leader, bytes, live, given_up: self.given_up.clone(), ..ShardView::default() })
        };
        ObservedClusterState {
            nodes: self.cluster.members().iter().map(view).collect(),
            map: self.cluster.shards(),
            metadata: self.cluster.metadata(),
            lost: self.cluster.lost(),
            moves: self.cluster.moves(),
            shards: self.groups().into_iter().map(shard).collect(),
        }
    }

    fn desired(&self) -> PlacementGoals {
        PlacementGoals::new(self.cluster.replication_factor() as usize, GRACE_MS, true)
    }

    fn plan(&self) -> Vec<ProposedMove> {
        let proposed_moves = plan_moves(&self.observed(), &self.desired());
        assert_eq!(proposed_moves, plan_moves(&self.observed(), &self.desired()), "planning must be deterministic");
        proposed_moves
    }

    /// Returns whether `node` may be given a replica. Restates the rule independently of the planner.
    fn may_take(&self, node: NodeId, placement: &ShardPlacement, remove: Option<NodeId>) -> bool {
        let active = self.cluster.members().get(&node).is_some_and(|member| member.state == MemberState::Active);
        let has_space = !self.full.contains(&node) || placement.shard == ShardId::METADATA;
        let held = placement.replicas.get(&node);
        let free = held.is_none_or(|held| remove == Some(node) && self.cluster.lost().contains(held));
        active && has_space && free && !self.gone.contains_key(&node)
    }

    fn is_dead(&self, node: NodeId, replica: ReplicaId) -> bool {
        self.gone.get(&node).is_some_and(|since| self.now - since >= GRACE_MS)
            || self.given_up.contains(&replica)
            || self.cluster.lost().contains(&replica)
    }

    /// Checks that a proposed move is valid, and starts it.
    fn begin(&mut self, proposed: ProposedMove) {
        let ProposedMove { shard, add, remove, why } = proposed;
        let placement = self.cluster.placement(shard).unwrap().clone();
        assert!(self.has_majority(&placement), "{proposed:?} could not be committed");
        assert!(
            add.is_none_or(|node| self.may_take(node, &placement, remove)),
            "{proposed:?} has an ineligible target node"
        );
        let draining = |node: NodeId| self.cluster.draining().contains(&node);
        let replica = remove.map(|node| (node, placement.replicas[&node]));
        let others_dead = || placement.replicas.iter().any(|(node, replica)| self.is_dead(*node, *replica));
        let right = match why {
            MoveReason::Rehome | MoveReason::GivenUp => replica.is_some_and(|(node, id)| self.is_dead(node, id)),
            MoveReason::Drain => remove.is_some_and(draining),
            MoveReason::Replication => replica.is_none_or(|(node, id)| self.is_dead(node, id) || !others_dead()),
            MoveReason::Rebalance => !others_dead(),
            MoveReason::Requested => false,
        };
        assert!(right, "{proposed:?} is not justified by its reason");
        let expects = self.cluster.shards().epoch;
        let observers = self.cluster.observers.clone();
        let outcome = apply(&mut self.cluster, &ClusterCommand::BeginMove { shard, add, remove, why, expects });
        let ClusterCommandOutcome::MoveStarted { begun } = outcome else { panic!("{proposed:?}: {outcome:?}") };
        if let Some(come) = begun.add {
            let promoted = shard == ShardId::METADATA && observers.get(&come.node) == Some(&come.replica);
            assert!(promoted || self.used.insert(come.replica), "replica id {} was reused", come.replica);
        }
        assert!(self.has_majority(&begun.placement_after(&placement)), "{proposed:?} leaves no majority");
    }

    /// Finishes a move if a real group could: the old and new voters both have a live majority, and the new replica is live.
    fn end(&mut self, active_move: ReplicaMove) -> bool {
        let placement = self.cluster.placement(active_move.shard).unwrap().clone();
        let live = self.live(active_move.shard);
        let able = active_move.add.is_none_or(|location| live.contains(&location.replica))
            && self.has_majority(&placement)
            && self.has_majority(&active_move.placement_after(&placement));
        if able {
            let outcome = apply(&mut self.cluster, &ClusterCommand::EndMove { id: active_move.id });
            assert!(matches!(outcome, ClusterCommandOutcome::MoveEnded { .. }), "{outcome:?}");
        }
        able
    }

    /// Applies a fault, and reverts it if a group would lose its majority.
    fn inject_fault(&mut self, change: impl FnOnce(&mut Self)) {
        let before = (self.cluster.clone(), self.gone.clone(), self.given_up.clone(), self.used.clone());
        change(self);
        if !self.all_groups_have_quorum() {
            (self.cluster, self.gone, self.given_up, self.used) = before;
        }
    }

    fn nth_node(&self, pick: &Pick) -> NodeId {
        let nodes: Vec<NodeId> = self.cluster.members().keys().copied().collect();
        nodes[pick.index(nodes.len())]
    }

    fn nth_move(&self, pick: &Pick) -> Option<ReplicaMove> {
        let moves: Vec<ReplicaMove> = self.cluster.moves().values().copied().collect();
        (!moves.is_empty()).then(|| moves[pick.index(moves.len())])
    }

    /// Applies a command that may be rejected.
    fn try_apply(&mut self, command: &ClusterCommand) {
        let before = self.cluster.clone();
        if let ClusterCommandOutcome::Refused { .. } = apply(&mut self.cluster, command) {
            assert_eq!(
                ClusterState { applied: before.applied, ..self.cluster.clone() },
                before,
                "a rejected command must not change the state"
            );
        }
        let new = self.used.last().map_or(1, |last| last.0 + 1)..=self.cluster.replica_ids().highest().0;
        self.used.extend(new.map(ReplicaId));
    }

    fn apply_step(&mut self, step: ModelAction) {
        self.now += STEP_MS;
        match step {
            ModelAction::Kill(pick) => {
                let node = self.nth_node(&pick);
                self.inject_fault(|world| {
                    world.gone.entry(node).or_insert(world.now);
                });
            }
            ModelAction::Revive(pick) => {
                self.gone.remove(&self.nth_node(&pick));
            }
            ModelAction::Wipe(pick) => {
                let (node, data_dir) = (self.nth_node(&pick), DataDirId(self.next_store));
                self.next_store += 1;
                self.inject_fault(|world| world.try_apply(&ClusterCommand::ReplaceStore { node, store: data_dir }));
            }
            ModelAction::GiveUp(pick) => {
                let placement = self.groups().swap_remove(pick.index(self.groups().len() - 1));
                let replica = *placement.replicas.values().nth(pick.index(placement.replicas.len())).unwrap();
                self.inject_fault(|world| {
                    world.given_up.insert(replica);
                });
            }
            ModelAction::Join(in_zone) => {
                self.next_node += 1;
                let (node, data_dir) = (NodeId(self.next_node), DataDirId(self.next_store));
                self.next_store += 1;
                let (address, zone) = (address(node.0), zone(self.zones, in_zone.into()));
                self.try_apply(&ClusterCommand::AddNode { node, store: data_dir, address, zone });
            }
            ModelAction::Drain(pick) => self.try_apply(&ClusterCommand::DrainNode { node: self.nth_node(&pick) }),
            ModelAction::Undrain(pick) => self.try_apply(&ClusterCommand::UndrainNode { node: self.nth_node(&pick) }),
            ModelAction::Remove(pick) => self.try_apply(&ClusterCommand::RemoveNode { node: self.nth_node(&pick) }),
            ModelAction::Grow(pick) => {
                let shard = ShardId(u32::try_from(pick.index(self.bytes.len())).unwrap());
                self.bytes.entry(shard).and_modify(|bytes| *bytes = (*bytes * 3).min(BYTES_MAX));
            }
            ModelAction::Fill(pick) => {
                let node = self.nth_node(&pick);
                if !self.full.remove(&node) {
                    self.full.insert(node);
                }
            }
            ModelAction::Replication(replication_factor) => {
                self.try_apply(&ClusterCommand::SetReplication { copies: replication_factor })
            }
            ModelAction::Request(shard, add, remove) => {
                let shard = self.groups()[shard.index(self.groups().len())].shard;
                let (add, remove) = (Some(self.nth_node(&add)), Some(self.nth_node(&remove)));
                let (why, expects) = (MoveReason::Requested, self.cluster.shards().epoch);
                self.inject_fault(|world| {
                    world.try_apply(&ClusterCommand::BeginMove { shard, add, remove, why, expects })
                });
            }
            ModelAction::Plan => {
                for proposed in self.plan() {
                    self.begin(proposed);
                }
            }
            ModelAction::End(pick) => {
                if let Some(active_move) = self.nth_move(&pick) {
                    self.end(active_move);
                }
            }
            ModelAction::Cancel(pick) => {
                if let Some(active_move) = self.nth_move(&pick) {
                    self.try_apply(&ClusterCommand::CancelMove { id: active_move.id });
                }
            }
        }
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let cluster = &self.cluster;
        assert!(self.all_groups_have_quorum(), "a group lost its majority");
        assert!(cluster.moves().len() <= limits::MOVES_MAX);
        assert_eq!(cluster.shards().check(), Ok(()));
        for placement in self.groups() {
            let shard = placement.shard;
            let members = cluster.members().iter();
            let duties = members
                .filter_map(|(node, member)| Some((*node, *cluster.assignments(*node, member.store).get(&shard)?)));
            let runs: BTreeMap<_, _> = duties.map(|(node, duty)| (duty.replica(), node)).collect();
            let homes = cluster.replica_locations(shard);
            assert_eq!(runs, homes, "replica assignments must match replica locations");
            let wanted = cluster.desired_members(shard).unwrap();
            assert!(wanted.voters.is_disjoint(&wanted.learners) && !wanted.voters.is_empty());
        }
        let membership = cluster.membership().unwrap();
        let present = cluster.members().values().filter(|member| member.state != MemberState::Removed);
        assert_eq!(membership.nodes.len(), present.count(), "every member must have a replica of the metadata group");
    }

    /// Executes planned moves, without further faults, until none are left.
    fn converge(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.now += GRACE_MS;
            let active_move: Vec<ReplicaMove> = self.cluster.moves().values().copied().collect();
            for active_move in &active_move {
                if !self.end(*active_move) {
                    self.try_apply(&ClusterCommand::CancelMove { id: active_move.id });
                }
                self.check_invariants();
            }
            let proposed_moves = self.plan();
            if active_move.is_empty() && proposed_moves.is_empty() {
                self.check_converged();
                return;
            }
            for proposed in proposed_moves {
                self.begin(proposed);
            }
        }
        panic!("the plan does not converge: {:?}", self.plan());
    }

    /// Checks the replica placement once the planner proposes no more moves.
    fn check_converged(&self) {
        let mut well = true;
        for placement in self.groups() {
            let nodes = || self.cluster.members().keys();
            let spare = |remove| nodes().any(|node| self.may_take(*node, &placement, remove));
            for (node, replica) in &placement.replicas {
                let bad = self.is_dead(*node, *replica) || self.cluster.draining().contains(node);
                assert!(!bad || !spare(Some(*node)), "{} should have moved off node {node}", placement.shard);
                well &= !bad;
            }
            let replication_factor = self.cluster.replication_factor() as usize;
            if placement.shard != ShardId::METADATA {
                assert!(
                    placement.replicas.len() >= replication_factor || !spare(None),
                    "{} has too few replicas although a node is available",
                    placement.shard
                );
                assert!(placement.replicas.len() <= replication_factor, "{} has too many replicas", placement.shard);
                well &= placement.replicas.len() == replication_factor;
            }
            well &= !spare(None) || placement.shard != ShardId::METADATA || placement.replicas.len() >= 5;
        }
        if well && !self.zones {
            let able = self.cluster.members().iter().filter(|(node, member)| {
                member.state == MemberState::Active && !self.gone.contains_key(node) && !self.full.contains(node)
            });
            let held = |node: &NodeId| {
                self.cluster.shards().shards.iter().filter(|placement| placement.replicas.contains_key(node)).count()
            };
            let held: Vec<usize> = able.map(|(node, _)| held(node)).collect();
            let apart = held.iter().max().unwrap_or(&0) - held.iter().min().unwrap_or(&0);
            assert!(apart < limits::REBALANCE_REPLICAS_APART, "{held:?}");
        }
    }
}

fn zone(zones: bool, node: u64) -> String {
    if zones { format!("zone-{}", node % 3) } else { String::new() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_faults_keep_majorities_never_reuse_replica_ids_and_converge(
        nodes in 1..=7_u64,
        shards in 1..=8_u32,
        replication_factor in prop_oneof![Just(1_usize), Just(3), Just(5)],
        zones: bool,
        steps in proptest::collection::vec(step(), 0..80),
    ) {
        let mut world = ClusterModel::new(nodes, shards, replication_factor, zones);
        world.check_invariants();
        for step in steps {
            world.apply_step(step);
        }
        world.converge();
    }
}

#[test]
fn a_new_node_takes_its_share_and_a_drained_node_ends_up_empty() {
    let mut world = ClusterModel::new(4, 16, 3, false);
    world.converge();
    world.apply_step(ModelAction::Join(0));
    world.converge();
    let held = |world: &ClusterModel, node: u64| {
        world.cluster.shards().shards.iter().filter(|placement| placement.replicas.contains_key(&NodeId(node))).count()
    };
    let shares: Vec<usize> = (1..=5).map(|node| held(&world, node)).collect();
    assert!(shares.iter().all(|share| (9..=10).contains(share)), "{shares:?}");
    let node = NodeId(2);
    world.try_apply(&ClusterCommand::DrainNode { node });
    world.converge();
    assert_eq!(held(&world, 2), 0);
    assert!(matches!(
        apply(&mut world.cluster, &ClusterCommand::RemoveNode { node }),
        ClusterCommandOutcome::NodeChanged { .. }
    ));
    assert_eq!(world.cluster.metadata().replicas.len(), 4);
}

#[test]
fn a_lost_node_is_replaced_only_after_the_grace_period() {
    let mut world = ClusterModel::new(4, 8, 3, false);
    world.converge();
    world.gone.insert(NodeId(1), world.now);
    assert!(world.plan().is_empty());
    world.now += GRACE_MS;
    let proposed_moves = world.plan();
    assert!(
        !proposed_moves.is_empty() && proposed_moves.iter().all(|proposed| proposed.why == MoveReason::Rehome),
        "{proposed_moves:?}"
    );
    world.converge();
    let holds = |placement: &ShardPlacement| placement.replicas.contains_key(&NodeId(1));
    assert!(
        !world.groups().iter().any(holds),
        "the node must also leave the metadata group, which has three other voters"
    );
}

#[test]
fn a_dead_replica_is_kept_if_there_is_no_spare_node() {
    let mut world = ClusterModel::new(3, 8, 3, false);
    world.gone.insert(NodeId(1), 0);
    world.now = 10 * GRACE_MS;
    assert!(world.plan().is_empty());
    world.gone.clear();
    // Once its data directory is replaced, the same node can take the new replica.
    world.try_apply(&ClusterCommand::ReplaceStore { node: NodeId(1), store: DataDirId(77) });
    let proposed_moves = world.plan();
    assert!(
        proposed_moves.iter().any(|proposed| proposed.add == Some(NodeId(1)) && proposed.remove == Some(NodeId(1))),
        "{proposed_moves:?}"
    );
    world.converge();
    assert!(world.cluster.lost().is_empty() && world.cluster.metadata().replicas.len() == 3);
}
