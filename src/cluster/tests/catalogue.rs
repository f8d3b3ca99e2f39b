//! Tests of the catalogue, and of the decisions that advance a delete request.

use millpond_base::id::{BootId, ClusterVersion, NodeId, RaftIndex, ShardId};
use millpond_base::limits;
use serde::{Deserialize, Serialize};

use super::{apply, expect_rejected, placed_cluster};
use crate::{
    CatalogueValue, ClusterCommand, ClusterCommandError, ClusterState, ReplicaErasure, StorageReport, StorageReports,
};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note(String);

impl CatalogueValue for Note {
    const KIND: &'static str = "note";
}

fn create(name: &str, bytes: usize) -> ClusterCommand {
    ClusterCommand::create_object(name, &Note("x".repeat(bytes)))
}

fn upgraded() -> ClusterState {
    let mut cluster = placed_cluster(3, 3);
    apply(&mut cluster, &ClusterCommand::RaiseLevel { level: ClusterVersion::TIERING });
    cluster
}

#[test]
fn the_catalogue_needs_cluster_version_seven() {
    assert_eq!(expect_rejected(&mut placed_cluster(3, 3), &create("a", 1)), ClusterCommandError::NoCatalogue);
}

#[test]
fn an_object_changes_only_from_the_version_that_the_writer_saw() {
    let mut cluster = upgraded();
    apply(&mut cluster, &create("a", 1));
    let first = cluster.catalogue().get::<Note>("a").unwrap().unwrap();
    apply(&mut cluster, &first.replace(&Note("second".to_owned())));
    for outdated in [create("a", 1), first.replace(&Note(String::new())), first.remove()] {
        assert!(matches!(expect_rejected(&mut cluster, &outdated), ClusterCommandError::ObjectChanged { .. }));
    }
    assert_eq!(ClusterState::decode(&cluster.encode()).unwrap(), cluster);
    let second = cluster.catalogue().all::<Note>().unwrap().remove(0);
    assert_eq!(second.value.0, "second");
    apply(&mut cluster, &second.remove());
    assert_eq!(cluster.catalogue().get::<Note>("a"), Ok(None));
    assert_eq!(
        cluster.catalogue().version::<Note>(),
        cluster.applied(),
        "a removal must invalidate cached results too"
    );
}

#[test]
fn a_snapshot_of_a_large_catalogue_takes_hardly_more_memory_than_its_size() {
    let mut cluster = upgraded();
    for number in 0..66 {
        apply(&mut cluster, &create(&number.to_string(), 16_000));
    }
    let snapshot = cluster.encode();
    assert!(snapshot.capacity() < snapshot.len() / 100 * 101, "{} for {}", snapshot.capacity(), snapshot.len());
}

#[test]
fn objects_are_bounded_in_size_and_in_total() {
    let (mut cluster, bytes) = (upgraded(), limits::CATALOGUE_OBJECT_BYTES_MAX);
    assert!(matches!(expect_rejected(&mut cluster, &create("a", bytes)), ClusterCommandError::ObjectTooLarge { .. }));
    for number in 0..limits::CATALOGUE_BYTES_PER_KIND_MAX / bytes {
        apply(&mut cluster, &create(&number.to_string(), bytes - 8));
    }
    assert!(matches!(
        expect_rejected(&mut cluster, &create("a", bytes - 8)),
        ClusterCommandError::CatalogueFull { .. }
    ));
}

const VERSION: RaftIndex = RaftIndex(10);

/// Returns the reports of three nodes that have finished everything. Node 1 leads all shards.
fn finished() -> StorageReports {
    let report = |node: u64| {
        let as_leader = if node == 1 { VERSION } else { RaftIndex(0) };
        let replica =
            ReplicaErasure { erased: VERSION, tier: 5, tier_erased: as_leader, swept: as_leader, waiting: None };
        let replicas = (0..4).map(|shard| (ShardId(shard), replica.clone())).collect();
        let (boot, waiting, coordinator_error) = (BootId(1), None, None);
        StorageReport {
            boot,
            erasures: 4,
            applied: VERSION,
            is_disk_filling: false,
            replicas,
            purged: VERSION,
            waiting,
            coordinator_error,
            described: VERSION,
            configured_tier: None,
        }
    };
    (1..=3).map(|node| (NodeId(node), report(node))).collect()
}

fn changed(node: u64, change: impl FnOnce(&mut StorageReport)) -> StorageReports {
    let mut reports = finished();
    change(reports.get_mut(&NodeId(node)).unwrap());
    reports
}

fn replica_changed(node: u64, change: impl FnOnce(&mut ReplicaErasure)) -> StorageReports {
    changed(node, |report| change(report.replicas.get_mut(&ShardId(3)).unwrap()))
}

#[test]
fn records_stay_hidden_until_two_equal_rounds_show_every_replica_erased() {
    let cluster = upgraded();
    assert!(cluster.is_erased(VERSION, &finished(), &finished()));
    let unfinished = [
        finished().into_iter().take(2).collect(),
        changed(2, |report| report.applied = RaftIndex(9)),
        changed(2, |report| report.erasures += 1),
        changed(2, |report| report.boot = BootId(2)),
        replica_changed(2, |replica| replica.erased = RaftIndex(9)),
        replica_changed(2, |replica| replica.tier = 4),
        replica_changed(1, |replica| replica.tier_erased = RaftIndex(9)),
    ];
    for reports in &unfinished {
        assert!(!cluster.is_erased(VERSION, reports, &finished()) && !cluster.is_erased(VERSION, &finished(), reports));
    }
    assert!(cluster.erasing_progress(VERSION, &unfinished[0]).waiting[0].starts_with("node 3 is down"));
}

#[test]
fn new_requests_wait_for_a_running_erasure_unless_a_node_is_down() {
    let (cluster, searching) = (upgraded(), replica_changed(1, |replica| replica.tier_erased = RaftIndex(9)));
    assert!(
        cluster.is_erasing(VERSION, &searching, &searching) && cluster.is_erasing(VERSION, &searching, &finished())
    );
    assert!(!cluster.is_erasing(VERSION, &finished(), &finished()));
    assert!(!cluster.is_erasing(RaftIndex(0), &searching, &searching));
    assert!(!cluster.is_erasing(VERSION, &searching, &searching.clone().into_iter().take(2).collect()));
}

#[test]
fn a_request_is_done_once_every_node_has_purged_and_every_shard_is_swept() {
    let cluster = upgraded();
    assert!(cluster.purging_progress(VERSION, &finished()).is_complete());
    for reports in
        [changed(3, |report| report.purged = RaftIndex(9)), replica_changed(1, |replica| replica.swept = RaftIndex(9))]
    {
        assert_eq!(cluster.purging_progress(VERSION, &reports).waiting.len(), 1);
    }
}
