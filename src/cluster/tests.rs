//! Tests of the cluster state machine, and helpers shared by its test modules.

mod catalogue;
mod escalation;
mod membership;
mod quota;
mod world;

use millpond_base::id::ShardMapEpoch;
use millpond_placement::{MoveReason, plan_initial};
use proptest::prelude::*;

use super::*;

fn data_dir_id(node: u64) -> DataDirId {
    DataDirId(100 + u128::from(node))
}

fn address(node: u64) -> String {
    format!("host-{node}:1")
}

fn members(count: u64) -> BTreeMap<NodeId, ClusterMember> {
    let member = |node| (NodeId(node), ClusterMember::new(data_dir_id(node), address(node), String::new()));
    (1..=count).map(member).collect()
}

fn form(count: u64) -> ClusterCommand {
    let members = members(count);
    let data_dirs = members.iter().map(|(node, member)| (*node, member.store)).collect();
    ClusterCommand::Form { cluster: cluster_id(&data_dirs), members, highest_replica: ReplicaId(count) }
}

pub(super) fn apply(cluster: &mut ClusterState, command: &ClusterCommand) -> ClusterCommandOutcome {
    cluster.apply(RaftIndex(cluster.applied().0 + 1), &command.encode()).unwrap()
}

pub(super) fn expect_rejected(cluster: &mut ClusterState, command: &ClusterCommand) -> ClusterCommandError {
    let before = cluster.clone();
    let ClusterCommandOutcome::Refused { why } = apply(cluster, command) else {
        panic!("the command was not rejected")
    };
    assert_eq!(
        ClusterState { applied: before.applied, ..cluster.clone() },
        before,
        "a rejected command must not change the state"
    );
    why
}

/// Returns a cluster of `nodes` nodes with four shards of `replication_factor` replicas each.
pub(super) fn placed_cluster(nodes: u64, replication_factor: usize) -> ClusterState {
    let mut cluster = ClusterState::default();
    apply(&mut cluster, &form(nodes));
    let nodes: BTreeSet<_> = cluster.members().keys().copied().collect();
    let map = plan_initial(&nodes, 4, replication_factor, &mut cluster.replica_ids());
    assert_eq!(
        apply(&mut cluster, &ClusterCommand::PlaceShards { map }),
        ClusterCommandOutcome::Placed { epoch: ShardMapEpoch(1) }
    );
    cluster
}

fn default_placed_cluster() -> ClusterState {
    placed_cluster(3, 3)
}

#[test]
fn a_cluster_is_formed_once_and_placed() {
    let cluster = default_placed_cluster();
    assert_eq!(cluster.members().len(), 3);
    assert_eq!(cluster.shards().shards.len(), 4);
    assert_eq!(cluster.replica_ids().highest(), ReplicaId(15), "three metadata replicas and twelve shard replicas");
    let mut cluster = cluster;
    assert_eq!(apply(&mut cluster, &form(3)), ClusterCommandOutcome::Nothing);
    assert!(matches!(expect_rejected(&mut cluster, &form(2)), ClusterCommandError::OtherCluster { .. }));
}

#[test]
fn empty_and_duplicate_entries_are_no_ops() {
    let mut cluster = ClusterState::default();
    assert_eq!(cluster.apply(RaftIndex(1), &[]).unwrap(), ClusterCommandOutcome::Nothing);
    assert_eq!(cluster.apply(RaftIndex(1), &form(3).encode()).unwrap(), ClusterCommandOutcome::Nothing);
    assert_eq!(cluster.id(), None);
}

#[test]
fn invalid_initial_members_are_rejected() {
    let mut cluster = ClusterState::default();
    let ClusterCommand::Form { members, highest_replica, .. } = form(3) else { panic!() };
    let other = ClusterCommand::Form { cluster: ClusterId(1), members, highest_replica };
    assert!(matches!(expect_rejected(&mut cluster, &other), ClusterCommandError::InvalidMembers { members: 3 }));
    assert!(matches!(expect_rejected(&mut cluster, &form(0)), ClusterCommandError::InvalidMembers { members: 0 }));
}

#[test]
fn invalid_initial_shard_maps_are_rejected() {
    let good = default_placed_cluster().shards().clone();
    let map = good.clone();
    assert_eq!(
        expect_rejected(&mut ClusterState::default(), &ClusterCommand::PlaceShards { map }),
        ClusterCommandError::NotFormed
    );
    let mut formed = ClusterState::default();
    apply(&mut formed, &form(3));
    let spoiled = |spoil: &dyn Fn(&mut ShardMap)| {
        let mut map = good.clone();
        spoil(&mut map);
        expect_rejected(&mut formed.clone(), &ClusterCommand::PlaceShards { map })
    };
    assert!(matches!(spoiled(&|map| map.epoch = ShardMapEpoch(2)), ClusterCommandError::UnexpectedEpoch { .. }));
    assert!(matches!(spoiled(&|map| map.shards.clear()), ClusterCommandError::InvalidMap(_)));
    let stranger = |map: &mut ShardMap| map.shards[0].replicas.extend([(NodeId(9), ReplicaId(99))]);
    assert_eq!(spoiled(&stranger), ClusterCommandError::NotMember { node: NodeId(9) });
    let reused = |map: &mut ShardMap| map.shards[0].replicas.extend([(NodeId(1), ReplicaId(2))]);
    assert_eq!(spoiled(&reused), ClusterCommandError::ReplicaReused { replica: ReplicaId(2) });
}

#[test]
fn shards_are_placed_once() {
    let mut cluster = default_placed_cluster();
    let map = ShardMap { epoch: ShardMapEpoch(2), ..cluster.shards().clone() };
    let why = ClusterCommandError::AlreadyPlaced { epoch: ShardMapEpoch(1) };
    assert_eq!(expect_rejected(&mut cluster, &ClusterCommand::PlaceShards { map }), why);
}

#[test]
fn an_unsupported_encoding_version_is_reported() {
    let error = ClusterState::default().apply(RaftIndex(1), &[0x92, NEWEST + 1, 0xc0]).unwrap_err();
    assert!(matches!(error, ClusterDecodeError::Version { version: 14, .. }));
    assert!(error.to_string().contains("upgrade this node"), "{error}");
    assert_eq!(error.class(), ErrorClass::Fatal);
    let error = ClusterState::decode(&[0x92, 1, 0xc0]).unwrap_err();
    assert!(error.to_string().contains("never released"), "{error}");
}

#[test]
fn a_snapshot_round_trips() {
    for cluster in [ClusterState::default(), default_placed_cluster()] {
        assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn commands_round_trip(count in 1..6u64, shards in 1..20u32, number: u64, text in "\\PC{0,20}") {
        let nodes = members(count).into_keys().collect();
        let map = plan_initial(&nodes, shards, 3, &mut ReplicaIdAllocator::after(ReplicaId(count)));
        let (node, id, data_dir_id) = (NodeId(number), MoveId(number), DataDirId(u128::from(number) << 64 | 1));
        let begin = |shard, add, remove, why| ClusterCommand::BeginMove { shard, add, remove, why, expects: ShardMapEpoch(number) };
        for command in [
            form(count),
            ClusterCommand::PlaceShards { map },
            begin(ShardId(shards), Some(node), None, MoveReason::Replication),
            begin(ShardId::METADATA, None, Some(node), MoveReason::Drain),
            begin(ShardId(0), Some(node), Some(node), MoveReason::Rehome),
            begin(ShardId(0), Some(node), Some(node), MoveReason::Requested),
            begin(ShardId(0), None, None, MoveReason::GivenUp),
            begin(ShardId(0), None, None, MoveReason::Rebalance),
            ClusterCommand::EndMove { id },
            ClusterCommand::CancelMove { id },
            ClusterCommand::ConfirmMove { id },
            ClusterCommand::WidenMove { id, remove: node },
            ClusterCommand::AddNode { node, store: data_dir_id, address: text.clone(), zone: text },
            ClusterCommand::DrainNode { node },
            ClusterCommand::UndrainNode { node },
            ClusterCommand::RemoveNode { node },
            ClusterCommand::ReplaceStore { node, store: data_dir_id },
            ClusterCommand::SetReplication { copies: shards },
        ] {
            prop_assert_eq!(ClusterCommand::decode(&command.encode()).unwrap(), command);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..100), framed: bool) {
        if framed {
            bytes.splice(0..0, [0x92, NEWEST]);
        }
        let _ = ClusterCommand::decode(&bytes);
        let _ = ClusterState::decode(&bytes);
    }

    #[test]
    fn a_corrupt_snapshot_never_causes_a_panic(at: prop::sample::Index, bit in 0..8u8) {
        let mut bytes = membership::complex_cluster().encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(mut cluster) = ClusterState::decode(&bytes) {
            for command in membership::all_commands(&cluster) {
                let index = RaftIndex(cluster.applied().0.saturating_add(1));
                let _ = cluster.apply(index, &command.encode());
                membership::read_derived_state(&cluster);
            }
        }
    }
}
