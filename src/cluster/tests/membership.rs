//! Tests of the node and move commands: their effects on the state and the conditions that reject them.

use millpond_base::limits;
use millpond_placement::ReplicaLocation;

use super::*;

const METADATA: ShardId = ShardId::METADATA;

fn begin(cluster: &ClusterState, shard: u32, add: Option<u64>, remove: Option<u64>) -> ClusterCommand {
    ClusterCommand::BeginMove {
        shard: ShardId(shard),
        add: add.map(NodeId),
        remove: remove.map(NodeId),
        why: MoveReason::Requested,
        expects: cluster.shards().epoch,
    }
}

fn begun(cluster: &mut ClusterState, shard: u32, add: Option<u64>, remove: Option<u64>) -> ReplicaMove {
    let command = begin(cluster, shard, add, remove);
    let ClusterCommandOutcome::MoveStarted { begun } = apply(cluster, &command) else {
        panic!("the command was rejected")
    };
    begun
}

fn finish_move(cluster: &mut ClusterState, id: MoveId) {
    let epoch = ShardMapEpoch(cluster.shards().epoch.0 + 1);
    let ClusterCommandOutcome::MoveEnded { epoch: now, .. } = apply(cluster, &ClusterCommand::EndMove { id }) else {
        panic!("the command was rejected")
    };
    assert_eq!(now, epoch, "finishing a move must increment the epoch");
}

fn add(node: u64) -> ClusterCommand {
    ClusterCommand::AddNode {
        node: NodeId(node),
        store: data_dir_id(node),
        address: address(node),
        zone: "b".to_owned(),
    }
}

fn replace(node: u64, data_dir: u128) -> ClusterCommand {
    ClusterCommand::ReplaceStore { node: NodeId(node), store: DataDirId(data_dir) }
}

/// Returns a cluster with lost replicas, draining and removed nodes, and several kinds of moves.
pub(super) fn complex_cluster() -> ClusterState {
    let mut cluster = placed_cluster(6, 3);
    apply(&mut cluster, &add(7));
    apply(&mut cluster, &replace(1, 999));
    apply(&mut cluster, &ClusterCommand::DrainNode { node: NodeId(2) });
    apply(&mut cluster, &add(8));
    apply(&mut cluster, &ClusterCommand::RemoveNode { node: NodeId(8) });
    begun(&mut cluster, 0, Some(7), Some(2));
    begun(&mut cluster, u32::MAX, Some(7), Some(1));
    let removal = begun(&mut cluster, 1, None, Some(4));
    apply(&mut cluster, &ClusterCommand::ConfirmMove { id: removal.id });
    apply(&mut cluster, &ClusterCommand::WidenMove { id: removal.id, remove: NodeId(5) });
    cluster
}

/// Returns one command of each kind.
pub(super) fn all_commands(cluster: &ClusterState) -> Vec<ClusterCommand> {
    let node = NodeId(3);
    vec![
        ClusterCommand::PlaceShards { map: ShardMap { epoch: ShardMapEpoch(2), ..cluster.shards().clone() } },
        begin(cluster, 0, Some(4), Some(3)),
        begin(cluster, 1, Some(3), Some(4)),
        begin(cluster, u32::MAX, Some(6), None),
        ClusterCommand::EndMove { id: MoveId(1) },
        ClusterCommand::CancelMove { id: MoveId(2) },
        ClusterCommand::ConfirmMove { id: MoveId(3) },
        ClusterCommand::WidenMove { id: MoveId(3), remove: NodeId(5) },
        add(9),
        replace(3, 555),
        ClusterCommand::DrainNode { node },
        ClusterCommand::UndrainNode { node },
        ClusterCommand::RemoveNode { node },
        ClusterCommand::SetReplication { copies: 5 },
        ClusterCommand::RaiseLevel { level: ClusterVersion::NEWEST },
    ]
}

#[test]
fn a_leaving_replica_is_not_a_leader_candidate_unless_it_is_the_only_replica() {
    let mut cluster = placed_cluster(4, 3);
    let holders: Vec<NodeId> = cluster.placement(ShardId(0)).unwrap().replicas.keys().copied().collect();
    let spare = (1..=4).find(|node| !holders.contains(&NodeId(*node))).unwrap();
    begun(&mut cluster, 0, Some(spare), Some(holders[0].0));
    let staying = cluster.shards_without_leaving();
    let left: Vec<NodeId> = staying.placement(ShardId(0)).unwrap().replicas.keys().copied().collect();
    assert_eq!(left, holders[1..], "a leaving replica must not be a leader candidate");
    assert_eq!(staying.shards[1..], cluster.shards().shards[1..]);

    let mut single = placed_cluster(2, 1);
    let from = single.placement(ShardId(0)).unwrap().replicas.keys().next().unwrap().0;
    begun(&mut single, 0, Some(3 - from), Some(from));
    assert_eq!(single.shards_without_leaving(), *single.shards());
}

/// Calls the accessors that compute data from the cluster state, to check that they do not panic.
pub(super) fn read_derived_state(cluster: &ClusterState) {
    for (node, member) in cluster.members() {
        let _ = cluster.assignments(*node, member.store);
    }
    for shard in [ShardId(0), ShardId(1), METADATA] {
        let _ = (cluster.replica_locations(shard), cluster.desired_members(shard));
    }
    let _ = (cluster.membership(), cluster.draining());
}

#[test]
fn a_replica_moves_from_one_node_to_another() {
    let mut cluster = placed_cluster(4, 3);
    let (epoch, before) = (cluster.shards().epoch, cluster.placement(ShardId(0)).unwrap().clone());
    assert_eq!(before.replicas.keys().map(|node| node.0).collect::<Vec<_>>(), [1, 2, 3]);
    let highest = cluster.replica_ids().highest();
    let active_move = begun(&mut cluster, 0, Some(4), Some(1));
    let (gone, joining) = (active_move.remove.unwrap(), active_move.add.unwrap());
    assert_eq!(joining, ReplicaLocation { node: NodeId(4), replica: ReplicaId(highest.0 + 1) });
    assert_eq!(
        (cluster.shards().epoch, cluster.placement(ShardId(0))),
        (epoch, Some(&before)),
        "the placement must not change until the move ends"
    );
    assert_eq!(cluster.replica_locations(ShardId(0)).len(), 4, "the joining replica must already have a location");
    assert_eq!(
        cluster.assignments(NodeId(4), data_dir_id(4))[&ShardId(0)],
        ReplicaAssignment::Joining(joining.replica)
    );
    assert_eq!(cluster.assignments(NodeId(1), data_dir_id(1))[&ShardId(0)], ReplicaAssignment::Leaving(gone.replica));
    let wanted = cluster.desired_members(ShardId(0)).unwrap();
    assert!(wanted.voters.contains(&joining.replica) && !wanted.voters.contains(&gone.replica));
    finish_move(&mut cluster, active_move.id);
    assert_eq!(cluster.assignments(NodeId(4), data_dir_id(4))[&ShardId(0)], ReplicaAssignment::Voter(joining.replica));
    assert!(!cluster.assignments(NodeId(1), data_dir_id(1)).contains_key(&ShardId(0)));
    assert_eq!(cluster.desired_members(ShardId(0)), Some(wanted));
    assert!(
        cluster.initial_voters(ShardId(0)).unwrap().iter().eq(before.replicas.values()),
        "the initial voters must not change"
    );
    let no_move = ClusterCommandError::NoMove { id: active_move.id };
    assert_eq!(expect_rejected(&mut cluster, &ClusterCommand::EndMove { id: active_move.id }), no_move);
}

#[test]
fn a_cancelled_move_only_consumes_ids() {
    let mut cluster = placed_cluster(4, 3);
    let before = cluster.clone();
    let first = begun(&mut cluster, 0, Some(4), Some(1));
    assert_eq!(
        apply(&mut cluster, &ClusterCommand::CancelMove { id: first.id }),
        ClusterCommandOutcome::Cancelled { cancelled: first }
    );
    assert_eq!((cluster.shards(), cluster.moves()), (before.shards(), before.moves()));
    let second = begun(&mut cluster, 0, Some(4), Some(1));
    assert!(second.id > first.id && second.add.unwrap().replica > first.add.unwrap().replica);
}

#[test]
fn an_extended_removal_permanently_removes_both_replicas() {
    let mut cluster = placed_cluster(4, 3);
    let shard = ShardId(0);
    let ReplicaMove { id, .. } = begun(&mut cluster, 0, None, Some(2));
    let widen = |node: u64| ClusterCommand::WidenMove { id, remove: NodeId(node) };
    assert_eq!(
        expect_rejected(&mut cluster, &widen(3)),
        ClusterCommandError::CannotExtendRemoval { id },
        "an unconfirmed move cannot be extended"
    );
    apply(&mut cluster, &ClusterCommand::ConfirmMove { id });
    assert_eq!(
        expect_rejected(&mut cluster, &widen(2)),
        ClusterCommandError::CannotExtendRemoval { id },
        "that replica is already being removed"
    );
    assert_eq!(expect_rejected(&mut cluster, &widen(4)), ClusterCommandError::NoReplica { shard, node: NodeId(4) });
    let ClusterCommandOutcome::RemovalExtended { widened } = apply(&mut cluster, &widen(3)) else {
        panic!("the command was rejected")
    };
    let leaving: Vec<NodeId> = widened.leaving().map(|location| location.node).collect();
    assert_eq!(leaving, [NodeId(2), NodeId(3)]);
    assert_eq!(apply(&mut cluster, &widen(3)), ClusterCommandOutcome::Nothing, "a duplicate command must be a no-op");
    assert_eq!(
        expect_rejected(&mut cluster, &widen(1)),
        ClusterCommandError::CannotExtendRemoval { id },
        "a removal can be extended only once"
    );
    assert_eq!(
        expect_rejected(&mut cluster, &ClusterCommand::CancelMove { id }),
        ClusterCommandError::AlreadyConfirmed { id }
    );
    let remove = ClusterCommand::RemoveNode { node: NodeId(3) };
    assert_eq!(expect_rejected(&mut cluster, &remove), ClusterCommandError::InMove { node: NodeId(3), shard, id });
    for location in widened.leaving() {
        assert_eq!(
            cluster.assignments(location.node, data_dir_id(location.node.0))[&shard],
            ReplicaAssignment::Leaving(location.replica)
        );
    }
    assert_eq!(cluster.shards_without_leaving().placement(shard).unwrap().replicas.len(), 1);
    finish_move(&mut cluster, id);
    let stays: Vec<NodeId> = cluster.placement(shard).unwrap().replicas.keys().copied().collect();
    assert_eq!(stays, [NodeId(1)]);
    for location in widened.leaving() {
        assert!(!cluster.assignments(location.node, data_dir_id(location.node.0)).contains_key(&shard));
        let again = begun(&mut cluster, 0, Some(location.node.0), None);
        assert!(
            again.add.unwrap().replica > location.replica.max(widened.also.unwrap().replica),
            "the node must get a new replica id"
        );
        apply(&mut cluster, &ClusterCommand::CancelMove { id: again.id });
    }
}

#[test]
fn an_extended_removal_keeps_one_voter_and_removed_metadata_voters_become_observers() {
    let mut cluster = placed_cluster(5, 3);
    let ReplicaMove { id, .. } = begun(&mut cluster, u32::MAX, None, Some(1));
    apply(&mut cluster, &ClusterCommand::ConfirmMove { id });
    apply(&mut cluster, &ClusterCommand::WidenMove { id, remove: NodeId(2) });
    finish_move(&mut cluster, id);
    assert_eq!(cluster.metadata().replicas.len(), 3);
    for node in [1, 2] {
        assert_eq!(
            cluster.assignments(NodeId(node), data_dir_id(node))[&METADATA],
            ReplicaAssignment::Observer(ReplicaId(node))
        );
    }
    let ReplicaMove { id, .. } = begun(&mut cluster, u32::MAX, None, Some(3));
    finish_move(&mut cluster, id);
    let ReplicaMove { id, .. } = begun(&mut cluster, u32::MAX, None, Some(4));
    apply(&mut cluster, &ClusterCommand::ConfirmMove { id });
    let last = ClusterCommand::WidenMove { id, remove: NodeId(5) };
    assert_eq!(
        expect_rejected(&mut cluster, &last),
        ClusterCommandError::LastReplica { shard: METADATA, node: NodeId(5) }
    );
}

#[test]
fn invalid_moves_are_rejected() {
    let mut cluster = placed_cluster(4, 3);
    let shard = ShardId(0);
    let mut why = |shard: u32, add: Option<u64>, remove: Option<u64>| {
        let command = begin(&cluster, shard, add, remove);
        expect_rejected(&mut cluster, &command)
    };
    assert_eq!(why(0, None, None), ClusterCommandError::EmptyMove { shard });
    assert_eq!(why(9, Some(4), None), ClusterCommandError::NoShard { shard: ShardId(9) });
    assert_eq!(why(0, Some(4), Some(4)), ClusterCommandError::NoReplica { shard, node: NodeId(4) });
    assert_eq!(why(0, Some(2), Some(1)), ClusterCommandError::ReplicaExists { shard, node: NodeId(2) });
    assert_eq!(why(0, Some(1), Some(1)), ClusterCommandError::ReplicaExists { shard, node: NodeId(1) });
    assert_eq!(why(0, Some(9), Some(1)), ClusterCommandError::NotMember { node: NodeId(9) });
    let outdated = begin(&ClusterState::default(), 0, Some(4), Some(1));
    let expected = ClusterCommandError::Outdated { ours: ShardMapEpoch(1), expected: ShardMapEpoch(0) };
    assert_eq!(expect_rejected(&mut cluster, &outdated), expected);
    let (node, state) = (NodeId(4), MemberState::Draining);
    apply(&mut cluster, &ClusterCommand::DrainNode { node });
    let onto_draining = begin(&cluster, 0, Some(4), Some(1));
    assert_eq!(expect_rejected(&mut cluster, &onto_draining), ClusterCommandError::NotActive { node, state });
    apply(&mut cluster, &ClusterCommand::UndrainNode { node });
    let active_move = begun(&mut cluster, 0, Some(4), Some(1));
    let second = begin(&cluster, 0, Some(4), Some(2));
    assert_eq!(
        expect_rejected(&mut cluster, &second),
        ClusterCommandError::MoveInProgress { shard, id: active_move.id }
    );
    let mut formed = ClusterState::default();
    apply(&mut formed, &form(3));
    assert_eq!(
        expect_rejected(&mut formed, &begin(&ClusterState::default(), 0, Some(1), None)),
        ClusterCommandError::NotPlaced
    );
}

#[test]
fn the_replica_count_stays_between_one_and_the_maximum() {
    let mut single = placed_cluster(3, 1);
    let last = begin(&single, 0, None, Some(1));
    assert_eq!(
        expect_rejected(&mut single, &last),
        ClusterCommandError::LastReplica { shard: ShardId(0), node: NodeId(1) }
    );
    let mut full = placed_cluster(6, 5);
    let another = begin(&full, 0, Some(6), None);
    assert_eq!(
        expect_rejected(&mut full, &another),
        ClusterCommandError::TooManyReplicas { shard: ShardId(0), replicas: 5 }
    );
}

#[test]
fn concurrent_moves_are_limited() {
    let mut cluster = ClusterState::default();
    apply(&mut cluster, &form(9));
    let nodes = members(9).into_keys().collect();
    let map = plan_initial(&nodes, 18, 1, &mut cluster.replica_ids());
    apply(&mut cluster, &ClusterCommand::PlaceShards { map });
    let moves = limits::MOVES_PER_NODE_MAX;
    let (of_one, of_all) = (u32::try_from(moves).unwrap(), u32::try_from(limits::MOVES_MAX).unwrap());
    for shard in 0..of_one {
        begun(&mut cluster, shard, Some(9), None);
    }
    let another = begin(&cluster, of_one, Some(9), None);
    assert_eq!(expect_rejected(&mut cluster, &another), ClusterCommandError::NodeBusy { node: NodeId(9), moves });
    for shard in of_one..of_all {
        begun(&mut cluster, shard, Some(u64::from(4 + shard % 5)), None);
    }
    let another = begin(&cluster, of_all, Some(7), None);
    assert_eq!(expect_rejected(&mut cluster, &another), ClusterCommandError::TooManyMoves { moves: limits::MOVES_MAX });
}

#[test]
fn a_new_node_observes_the_metadata_group_and_can_be_promoted() {
    let mut cluster = default_placed_cluster();
    let node = NodeId(4);
    let changed = ClusterCommandOutcome::NodeChanged { node, state: MemberState::Active };
    assert_eq!(apply(&mut cluster, &add(4)), changed);
    assert_eq!(apply(&mut cluster, &add(4)), ClusterCommandOutcome::Nothing, "a duplicate command must be a no-op");
    let duties = cluster.assignments(node, data_dir_id(4));
    let Some(ReplicaAssignment::Observer(observer)) = duties.get(&METADATA).copied() else { panic!("{duties:?}") };
    assert_eq!(duties.len(), 1);
    assert_eq!(cluster.desired_members(METADATA).unwrap().learners, BTreeSet::from([observer]));
    assert_eq!(
        cluster.membership().unwrap().nodes[&node],
        MembershipEntry { store: data_dir_id(4), replica: observer, address: address(4) }
    );
    let highest = cluster.replica_ids().highest();
    let active_move = begun(&mut cluster, u32::MAX, Some(4), Some(1));
    assert_eq!(active_move.add.unwrap().replica, observer, "a promoted observer keeps its Raft log and id");
    assert_eq!(cluster.replica_ids().highest(), highest);
    assert_eq!(cluster.assignments(node, data_dir_id(4))[&METADATA], ReplicaAssignment::Joining(observer));
    let wanted = cluster.desired_members(METADATA).unwrap();
    finish_move(&mut cluster, active_move.id);
    assert_eq!(cluster.assignments(node, data_dir_id(4))[&METADATA], ReplicaAssignment::Voter(observer));
    assert_eq!(
        cluster.assignments(NodeId(1), data_dir_id(1))[&METADATA],
        ReplicaAssignment::Observer(ReplicaId(1)),
        "a removed voter becomes an observer"
    );
    assert_eq!(cluster.desired_members(METADATA), Some(wanted));
}

#[test]
fn invalid_new_nodes_are_rejected() {
    let mut cluster = default_placed_cluster();
    assert_eq!(expect_rejected(&mut ClusterState::default(), &add(4)), ClusterCommandError::NotFormed);
    assert_eq!(expect_rejected(&mut cluster, &add(0)), ClusterCommandError::InvalidNodeId { node: NodeId(0) });
    let active = MemberState::Active;
    assert_eq!(
        expect_rejected(&mut cluster, &add(3)),
        ClusterCommandError::NodeIdTaken { node: NodeId(3), state: active }
    );
    let mut with = |store_of: u64, address: String, zone: String| {
        let add = ClusterCommand::AddNode { node: NodeId(4), store: data_dir_id(store_of), address, zone };
        expect_rejected(&mut cluster, &add)
    };
    let text = |bytes| "x".repeat(bytes);
    assert_eq!(
        with(2, address(4), text(0)),
        ClusterCommandError::DataDirTaken { data_dir: data_dir_id(2), node: NodeId(2) }
    );
    assert_eq!(with(4, address(2), text(0)), ClusterCommandError::AddressTaken { node: NodeId(2) });
    assert_eq!(with(4, text(0), text(0)), ClusterCommandError::InvalidAddress { bytes: 0 });
    assert_eq!(with(4, text(257), text(0)), ClusterCommandError::InvalidAddress { bytes: 257 });
    assert_eq!(with(4, address(4), text(64)), ClusterCommandError::InvalidZone { bytes: 64 });
    for node in 4..=64 {
        assert!(matches!(apply(&mut cluster, &add(node)), ClusterCommandOutcome::NodeChanged { .. }));
    }
    assert_eq!(expect_rejected(&mut cluster, &add(65)), ClusterCommandError::TooManyNodes { nodes: 64, ever: 64 });
}

#[test]
fn a_node_is_drained_and_removed_and_its_id_is_never_reused() {
    let mut cluster = placed_cluster(4, 1);
    let node = NodeId(4);
    let drain = ClusterCommand::DrainNode { node };
    apply(&mut cluster, &drain);
    assert_eq!(cluster.draining(), BTreeSet::from([node]));
    assert_eq!(apply(&mut cluster, &drain), ClusterCommandOutcome::Nothing);
    apply(&mut cluster, &ClusterCommand::UndrainNode { node });
    assert_eq!(cluster.draining(), BTreeSet::new());
    apply(&mut cluster, &drain);
    let remove = ClusterCommand::RemoveNode { node };
    let not_empty = ClusterCommandError::NotEmpty { node, groups: 2, first: ShardId(3) };
    assert_eq!(expect_rejected(&mut cluster, &remove), not_empty);
    let first = begun(&mut cluster, 3, Some(1), Some(4));
    let in_move = ClusterCommandError::InMove { node, shard: ShardId(3), id: first.id };
    assert_eq!(expect_rejected(&mut cluster, &remove), in_move);
    finish_move(&mut cluster, first.id);
    let second = begun(&mut cluster, u32::MAX, None, Some(4));
    finish_move(&mut cluster, second.id);
    let state = MemberState::Removed;
    assert_eq!(apply(&mut cluster, &remove), ClusterCommandOutcome::NodeChanged { node, state });
    assert_eq!(cluster.assignments(node, data_dir_id(4)), BTreeMap::new());
    assert!(
        !cluster.membership().unwrap().nodes.contains_key(&node)
            && cluster.desired_members(METADATA).unwrap().learners.is_empty()
    );
    assert_eq!(apply(&mut cluster, &remove), ClusterCommandOutcome::Nothing);
    for command in [drain, ClusterCommand::UndrainNode { node }, replace(4, 7)] {
        assert_eq!(expect_rejected(&mut cluster, &command), ClusterCommandError::NotActive { node, state });
    }
    assert_eq!(expect_rejected(&mut cluster, &add(4)), ClusterCommandError::NodeIdTaken { node, state });
    let unknown = ClusterCommand::RemoveNode { node: NodeId(9) };
    assert_eq!(expect_rejected(&mut cluster, &unknown), ClusterCommandError::NotMember { node: NodeId(9) });
}

#[test]
fn replacing_a_data_directory_loses_its_replicas_and_allows_new_ones_on_the_same_node() {
    let mut cluster = default_placed_cluster();
    let node = NodeId(3);
    let before = cluster.clone();
    let old: BTreeSet<ReplicaId> =
        cluster.assignments(node, data_dir_id(3)).into_values().map(ReplicaAssignment::replica).collect();
    assert_eq!(old.len(), 5, "four shards and the metadata group");
    assert_eq!(apply(&mut cluster, &replace(3, 777)), ClusterCommandOutcome::DataDirReplaced { node, lost: 5 });
    assert_eq!(cluster.lost(), &old);
    assert!(cluster.shards().epoch > before.shards().epoch, "earlier plans must be invalidated");
    assert_eq!(
        apply(&mut cluster, &replace(3, 777)),
        ClusterCommandOutcome::Nothing,
        "a duplicate command must be a no-op"
    );
    assert_eq!(
        cluster.assignments(node, data_dir_id(3)),
        BTreeMap::new(),
        "the old data directory must run no replicas"
    );
    let observer = ReplicaAssignment::Observer(cluster.replica_ids().highest());
    assert_eq!(cluster.assignments(node, DataDirId(777)), BTreeMap::from([(METADATA, observer)]));
    assert!(
        cluster.replica_locations(ShardId(0)).values().all(|home| *home != node),
        "a lost replica must have no location"
    );
    for shard in [0, u32::MAX] {
        let active_move = begun(&mut cluster, shard, Some(3), Some(3));
        let (joining, gone) = (active_move.add.unwrap(), active_move.remove.unwrap());
        assert!(!old.contains(&joining.replica) && old.contains(&gone.replica));
        assert_eq!(
            cluster.assignments(node, DataDirId(777))[&ShardId(shard)],
            ReplicaAssignment::Joining(joining.replica)
        );
        finish_move(&mut cluster, active_move.id);
        assert_eq!(
            cluster.assignments(node, DataDirId(777))[&ShardId(shard)],
            ReplicaAssignment::Voter(joining.replica)
        );
        assert!(!cluster.lost().contains(&gone.replica), "a removed replica must leave the lost set");
    }
    assert_eq!(cluster.desired_members(METADATA).unwrap().learners, BTreeSet::new());
    let taken = ClusterCommandError::DataDirTaken { data_dir: data_dir_id(2), node: NodeId(2) };
    let stolen = ClusterCommand::ReplaceStore { node, store: data_dir_id(2) };
    assert_eq!(expect_rejected(&mut cluster, &stolen), taken);
}

#[test]
fn replacing_a_data_directory_also_loses_a_joining_replica() {
    for shard in [0, u32::MAX] {
        let mut cluster = placed_cluster(3, 3);
        apply(&mut cluster, &add(4));
        let active_move = begun(&mut cluster, shard, Some(4), Some(1));
        let joining = active_move.add.unwrap().replica;
        assert_eq!(
            apply(&mut cluster, &replace(4, 777)),
            ClusterCommandOutcome::DataDirReplaced { node: NodeId(4), lost: 1 }
        );
        let observer = ReplicaAssignment::Observer(cluster.replica_ids().highest());
        assert_eq!(cluster.assignments(NodeId(4), DataDirId(777)), BTreeMap::from([(METADATA, observer)]));
        let mut ended_anyway = cluster.clone();
        finish_move(&mut ended_anyway, active_move.id);
        assert_eq!(ended_anyway.lost(), &BTreeSet::from([joining]), "the lost replica had already become a voter");
        assert_eq!(ended_anyway.assignments(NodeId(4), DataDirId(777)), BTreeMap::from([(METADATA, observer)]));
        apply(&mut cluster, &ClusterCommand::CancelMove { id: active_move.id });
        assert_eq!(cluster.lost(), &BTreeSet::new());
    }
}

#[test]
fn the_replication_factor_is_one_three_or_five_and_at_most_the_node_count() {
    let mut cluster = default_placed_cluster();
    assert_eq!(cluster.replication_factor(), 3);
    assert_eq!(
        apply(&mut cluster, &ClusterCommand::SetReplication { copies: 1 }),
        ClusterCommandOutcome::ReplicationSet { replication_factor: 1 }
    );
    assert_eq!(apply(&mut cluster, &ClusterCommand::SetReplication { copies: 1 }), ClusterCommandOutcome::Nothing);
    for replication_factor in [0, 2, 4, 7] {
        assert_eq!(
            expect_rejected(&mut cluster, &ClusterCommand::SetReplication { copies: replication_factor }),
            ClusterCommandError::InvalidReplicationFactor { replication_factor }
        );
    }
    let too_few = ClusterCommandError::TooFewNodes { replication_factor: 5, nodes: 3 };
    assert_eq!(expect_rejected(&mut cluster, &ClusterCommand::SetReplication { copies: 5 }), too_few);
}

#[test]
fn commands_that_need_a_new_id_are_rejected_once_ids_are_exhausted() {
    let mut cluster = placed_cluster(4, 3);
    cluster.replica_ids = ReplicaIdAllocator::after(ReplicaId(u64::MAX));
    let commands = [begin(&cluster, 0, Some(4), Some(1)), add(9), replace(3, 777)];
    for command in commands {
        assert_eq!(expect_rejected(&mut cluster, &command), ClusterCommandError::IdsExhausted);
    }
}

#[test]
fn a_state_with_moves_and_lost_replicas_round_trips() {
    let cluster = complex_cluster();
    assert!(cluster.moves().len() == 3 && cluster.moves().values().any(|active_move| active_move.also.is_some()));
    assert!(!cluster.lost().is_empty() && !cluster.draining().is_empty());
    assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
}
