//! Example-based tests of the move planner. Its general invariants are tested in `cluster`, where commands execute the moves.

use super::*;

const GRACE_MS: u64 = 1_000;
const GIB: u64 = 1 << 30;

/// Mutable inputs of the planner.
#[derive(Clone, Debug)]
struct PlannerFixture {
    nodes: BTreeMap<NodeId, NodePlacementState>,
    map: ShardMap,
    metadata: ShardPlacement,
    lost: BTreeSet<ReplicaId>,
    moves: BTreeMap<ShardId, ReplicaMove>,
    bytes: BTreeMap<ShardId, u64>,
    lagging: BTreeSet<ReplicaId>,
    given_up: BTreeSet<ReplicaId>,
    replication_factor: usize,
    next: u64,
}

impl PlannerFixture {
    /// Places the shards on the first `holding` nodes and adds `spare` empty nodes. The metadata group has as many voters as allowed.
    fn new(holding: u64, shards: u32, replication_factor: usize, spare: u64) -> Self {
        let map = plan(holding, shards, replication_factor);
        let view = NodePlacementState {
            state: MemberState::Active,
            unreachable_ms: None,
            zone: String::new(),
            has_disk_space: Some(true),
            bytes: 0,
        };
        let voters = (1..=holding + spare).take(limits::METADATA_VOTERS_MAX);
        let replicas = voters.map(|node| (NodeId(node), ReplicaId(9_000 + node))).collect();
        let mut scene = Self {
            nodes: nodes(holding + spare).into_iter().map(|node| (node, view.clone())).collect(),
            bytes: map.shards.iter().map(|placement| (placement.shard, GIB)).collect(),
            map,
            metadata: ShardPlacement { shard: ShardId::METADATA, replicas },
            lost: BTreeSet::new(),
            moves: BTreeMap::new(),
            lagging: BTreeSet::new(),
            given_up: BTreeSet::new(),
            replication_factor,
            next: 10_000,
        };
        scene.update_node_bytes();
        scene
    }

    /// Recomputes the bytes stored on each node.
    fn update_node_bytes(&mut self) {
        for (node, view) in &mut self.nodes {
            let held = self.map.shards.iter().filter(|placement| placement.replicas.contains_key(node));
            view.bytes = held.map(|placement| self.bytes[&placement.shard]).sum();
        }
    }

    fn node(&mut self, node: u64) -> &mut NodePlacementState {
        self.nodes.get_mut(&NodeId(node)).unwrap()
    }

    fn replica(&self, shard: u32, node: u64) -> ReplicaId {
        self.map.replica(ShardId(shard), NodeId(node)).unwrap()
    }

    fn proposed_moves(&self) -> Vec<ProposedMove> {
        let shard = |placement: &ShardPlacement| {
            let incarnations = |(node, replica): &(&NodeId, &ReplicaId)| {
                self.nodes.get(node).is_some_and(|view| view.unreachable_ms.is_none())
                    && !self.given_up.contains(replica)
            };
            let live: BTreeMap<_, _> = placement.replicas.iter().filter(incarnations).collect();
            let view = ShardView {
                leader: live.keys().next().map(|node| **node),
                bytes: self.bytes.get(&placement.shard).copied().unwrap_or_default(),
                live: live.into_values().copied().collect(),
                lost_non_voters: BTreeSet::new(),
                lagging: self.lagging.clone(),
                given_up: self.given_up.clone(),
            };
            (placement.shard, view)
        };
        let observed = ObservedClusterState {
            nodes: self.nodes.clone(),
            map: &self.map,
            metadata: &self.metadata,
            lost: &self.lost,
            moves: &self.moves,
            shards: self.map.shards.iter().chain([&self.metadata]).map(shard).collect(),
        };
        plan_moves(&observed, &PlacementGoals::new(self.replication_factor, GRACE_MS, true))
    }

    /// Returns the proposed moves as `(shard, to, from)`, excluding the metadata group.
    fn shard_moves(&self) -> Vec<(u32, Option<u64>, Option<u64>)> {
        let proposed_moves = self.proposed_moves().into_iter().filter(|proposed| proposed.shard != ShardId::METADATA);
        proposed_moves
            .map(|proposed| (proposed.shard.0, proposed.add.map(|node| node.0), proposed.remove.map(|node| node.0)))
            .collect()
    }

    fn apply_move(&mut self, proposed: &ProposedMove) {
        let location = |node: NodeId, replica: u64| ReplicaLocation { node, replica: ReplicaId(replica) };
        let active_move = ReplicaMove {
            id: MoveId(self.next),
            shard: proposed.shard,
            add: proposed.add.map(|node| location(node, self.next)),
            remove: proposed.remove.map(|node| location(node, 0)),
            why: proposed.why,
            confirmed: true,
            also: None,
        };
        self.next += 1;
        if proposed.shard == ShardId::METADATA {
            active_move.apply_to(&mut self.metadata.replicas);
        } else {
            active_move.apply_to(&mut self.map.shards[proposed.shard.0 as usize].replicas);
        }
        self.update_node_bytes();
    }

    /// Plans and applies moves until none are left, and returns their number.
    fn converge(&mut self) -> usize {
        let mut moves = 0;
        for _ in 0..500 {
            let proposed_moves = self.proposed_moves();
            if proposed_moves.is_empty() {
                return moves;
            }
            moves += proposed_moves.len();
            proposed_moves.iter().for_each(|proposed| self.apply_move(proposed));
        }
        panic!("the plan does not converge: {:?}", self.proposed_moves());
    }

    fn held(&self) -> BTreeMap<NodeId, usize> {
        let held = |node: &NodeId| self.map.shards.iter().filter(|shard| shard.replicas.contains_key(node)).count();
        self.nodes.keys().map(|node| (*node, held(node))).collect()
    }
}

#[test]
fn a_healthy_cluster_needs_no_moves() {
    assert_eq!(PlannerFixture::new(3, 16, 3, 0).proposed_moves().len(), 0);
    assert_eq!(PlannerFixture::new(5, 16, 3, 0).proposed_moves().len(), 0);
    assert_eq!(PlannerFixture::new(1, 16, 1, 0).proposed_moves().len(), 0);
}

#[test]
fn an_unreachable_node_counts_as_dead_after_the_grace_period() {
    let mut scene = PlannerFixture::new(3, 1, 3, 1);
    scene.node(2).unreachable_ms = Some(GRACE_MS - 1);
    assert_eq!(scene.shard_moves(), []);
    scene.node(2).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(2))]);
    scene.node(2).unreachable_ms = None;
    scene.node(2).state = MemberState::Removed;
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(2))]);
    scene.nodes.remove(&NodeId(2));
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(2))]);
}

#[test]
fn a_lost_replica_can_be_replaced_on_the_same_node() {
    let mut scene = PlannerFixture::new(3, 1, 3, 0);
    scene.lost.insert(scene.replica(0, 3));
    assert_eq!(scene.shard_moves(), [(0, Some(3), Some(3))]);
}

#[test]
fn a_dead_replica_without_a_target_does_not_block_another() {
    let mut scene = PlannerFixture::new(5, 1, 5, 0);
    scene.node(1).unreachable_ms = Some(GRACE_MS);
    scene.lost.insert(scene.replica(0, 4));
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(4))]);
}

#[test]
fn a_replica_that_exhausted_its_restart_budget_is_moved_immediately() {
    let mut scene = PlannerFixture::new(3, 2, 3, 1);
    scene.given_up.insert(scene.replica(1, 2));
    let proposed =
        ProposedMove { shard: ShardId(1), add: Some(NodeId(4)), remove: Some(NodeId(2)), why: MoveReason::GivenUp };
    assert_eq!(scene.proposed_moves(), [proposed]);
}

#[test]
fn dead_replicas_take_priority_over_draining_and_draining_over_replica_count() {
    let mut scene = PlannerFixture::new(3, 1, 3, 3);
    scene.replication_factor = 5;
    assert!(scene.proposed_moves().iter().all(|proposed| proposed.why == MoveReason::Replication));
    scene.node(2).state = MemberState::Draining;
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(2))]);
    scene.node(3).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(3))]);
}

#[test]
fn without_a_majority_or_a_spare_node_nothing_is_planned() {
    let mut scene = PlannerFixture::new(3, 4, 3, 0);
    scene.node(1).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.proposed_moves().len(), 0, "no spare node");
    let mut scene = PlannerFixture::new(3, 4, 3, 2);
    for node in [1, 2] {
        scene.node(node).unreachable_ms = Some(GRACE_MS);
    }
    assert_eq!(scene.shard_moves(), [], "no majority");
    let mut scene = PlannerFixture::new(3, 4, 3, 1);
    scene.node(1).state = MemberState::Draining;
    scene.node(4).has_disk_space = Some(false);
    assert_eq!(scene.shard_moves(), [], "no disk space");
}

#[test]
fn a_surplus_replica_is_removed_from_an_unreachable_node_first_and_otherwise_from_the_fullest() {
    let mut scene = PlannerFixture::new(3, 1, 3, 2);
    scene.replication_factor = 1;
    scene.node(2).bytes = 9 * GIB;
    assert_eq!(scene.shard_moves(), [(0, None, Some(2))]);
    scene.node(3).unreachable_ms = Some(0);
    assert_eq!(scene.shard_moves(), [(0, None, Some(3))]);
    scene.node(3).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.shard_moves(), [(0, None, Some(3))]);
}

#[test]
fn lowering_the_replication_factor_keeps_no_replica_on_a_full_disk() {
    let mut scene = PlannerFixture::new(3, 1, 3, 0);
    scene.replication_factor = 1;
    scene.node(2).bytes = 9 * GIB;
    scene.node(1).has_disk_space = Some(false);
    assert_eq!(scene.shard_moves(), [(0, None, Some(1))]);
    scene.node(2).has_disk_space = Some(false);
    scene.lagging.insert(scene.replica(0, 1));
    assert_eq!(scene.shard_moves(), [(0, None, Some(1))], "the others can still commit");
}

#[test]
fn a_replica_leaves_a_full_disk_only_if_its_shard_has_no_majority_with_space() {
    let mut scene = PlannerFixture::new(3, 1, 3, 1);
    scene.node(1).has_disk_space = Some(false);
    scene.node(2).has_disk_space = None;
    assert_eq!(scene.shard_moves(), [], "a new planner has no reports yet");
    scene.node(2).has_disk_space = Some(false);
    scene.node(2).bytes = 9 * GIB;
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(2))]);
    scene.node(4).has_disk_space = Some(false);
    assert_eq!(scene.shard_moves(), []);
}

#[test]
fn the_target_is_chosen_by_zone_spread_and_then_by_load() {
    let mut scene = PlannerFixture::new(3, 1, 3, 3);
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "a"), (5, "c"), (6, "c")] {
        scene.node(node).zone = zone.to_owned();
    }
    scene.node(3).unreachable_ms = Some(GRACE_MS);
    scene.node(5).bytes = GIB;
    assert_eq!(scene.shard_moves(), [(0, Some(6), Some(3))]);
    scene.node(6).bytes = GIB;
    assert_eq!(scene.shard_moves(), [(0, Some(5), Some(3))]);
    scene.node(5).has_disk_space = Some(false);
    scene.node(6).state = MemberState::Draining;
    assert_eq!(scene.shard_moves(), [(0, Some(4), Some(3))]);
}

#[test]
fn concurrent_moves_to_one_node_are_limited() {
    let mut scene = PlannerFixture::new(3, 16, 3, 1);
    scene.metadata.replicas.remove(&NodeId(4));
    scene.node(1).unreachable_ms = Some(GRACE_MS);
    let onto = |scene: &PlannerFixture| {
        scene.proposed_moves().iter().filter(|proposed| proposed.add == Some(NodeId(4))).count()
    };
    assert_eq!(onto(&scene), limits::MOVES_PER_NODE_MAX);
    let location = |node, replica| Some(ReplicaLocation { node: NodeId(node), replica: ReplicaId(replica) });
    let shard = ShardId(7);
    let active_move = ReplicaMove {
        id: MoveId(1),
        shard,
        add: location(4, 500),
        remove: location(1, 22),
        why: MoveReason::Rehome,
        confirmed: false,
        also: None,
    };
    scene.moves.insert(shard, active_move);
    assert_eq!(onto(&scene), limits::MOVES_PER_NODE_MAX - 1);
}

#[test]
fn the_metadata_group_has_a_voter_on_every_usable_node() {
    let mut scene = PlannerFixture::new(3, 1, 3, 1);
    scene.metadata.replicas.remove(&NodeId(4));
    let proposed = |add: Option<u64>, remove: Option<u64>, why| ProposedMove {
        shard: ShardId::METADATA,
        add: add.map(NodeId),
        remove: remove.map(NodeId),
        why,
    };
    assert_eq!(scene.proposed_moves(), [proposed(Some(4), None, MoveReason::Replication)]);
    scene.apply_move(&proposed(Some(4), None, MoveReason::Replication));
    scene.node(1).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.proposed_moves()[0], proposed(None, Some(1), MoveReason::Rehome), "three voters remain");
    scene.apply_move(&proposed(None, Some(1), MoveReason::Rehome));
    scene.node(2).unreachable_ms = Some(GRACE_MS);
    assert_eq!(scene.proposed_moves(), [], "the third voter may recover");
}

#[test]
fn nothing_is_rebalanced_while_a_repair_is_pending() {
    let mut scene = PlannerFixture::new(3, 8, 3, 1);
    assert!(
        scene.proposed_moves().iter().all(|proposed| proposed.why == MoveReason::Rebalance)
            && !scene.proposed_moves().is_empty()
    );
    scene.node(4).has_disk_space = Some(false);
    scene.node(1).state = MemberState::Draining;
    assert_eq!(scene.shard_moves(), []);
}

#[test]
fn a_node_that_joins_takes_its_share_of_replicas_and_bytes() {
    let mut scene = PlannerFixture::new(4, 16, 3, 1);
    for (shard, bytes) in &mut scene.bytes {
        *bytes = GIB * u64::from(1 + shard.0 % 4);
    }
    scene.update_node_bytes();
    let moves = scene.converge();
    assert!(spread(&scene.held()) <= 1, "{:?}", scene.held());
    let held: Vec<u64> = scene.nodes.values().map(|view| view.bytes / GIB).collect();
    assert!(held.iter().max().unwrap() - held.iter().min().unwrap() <= 6, "GiB per node, with a mean of 24: {held:?}");
    assert!(moves <= 16, "{moves} moves for a share of nine");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rebalancing_converges_and_spreads_zones_replicas_and_bytes(
        holding in 3..=8_u64,
        spare in 0..=3_u64,
        shards in 1..=24_u32,
        zones in 1..=4_u64,
        bytes in proptest::collection::vec(0..20_u64, 24),
    ) {
        let mut scene = PlannerFixture::new(holding, shards, 3, spare);
        for (node, view) in &mut scene.nodes {
            view.zone = format!("{}", node.0 % zones);
        }
        for (shard, of_shard) in &mut scene.bytes {
            *of_shard = bytes[shard.0 as usize] * GIB;
        }
        scene.update_node_bytes();
        scene.converge();
        let in_zone = |placement: &ShardPlacement, zone: u64| placement.replicas.keys().filter(|node| node.0 % zones == zone).count();
        for placement in &scene.map.shards {
            prop_assert_eq!(placement.replicas.len(), 3);
            for (node, other) in placement.replicas.keys().flat_map(|node| scene.nodes.keys().map(move |other| (node, other))) {
                let free = !placement.replicas.contains_key(other);
                let (crowd, there) = (in_zone(placement, node.0 % zones), in_zone(placement, other.0 % zones));
                prop_assert!(!free || crowd < there + 2, "{:?} on {} could be on {}", placement, node, other);
            }
        }
        if zones == 1 {
            prop_assert!(spread(&scene.held()) <= 1, "{:?}", scene.held());
        }
    }
}
