//! Restores into other shards, and restores and backups that fail.

use std::time::SystemTime;

use xxhash_rust::xxh3::xxh3_128;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_fewer_shards_stores_the_oldest_records_first() {
    let (mut source, mut target) = (TestCluster::prepare_single(4), TestCluster::prepare_single(1));
    tokio::join!(source.start_all(), target.start_all());
    let backups = url(&source.dir.path().join("backups"));
    for period in ["a", "b"] {
        for stream in 0..16 {
            source.store(1, &format!(r#"{{stream="{stream}"}}"#), &[period.to_owned()]).await;
        }
        source.run(&["backup", "run", &backups, "--node", &source.url(1)]).await;
    }
    run_ok(&["restore", "--from", &backups, "--to", &target.url(1)], &[]).await;
    assert_eq!(target.leader_lines(1, 0).await, [["a"; 16], ["b"; 16]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_refused_if_other_shards_could_exceed_their_share_of_the_size_limit() {
    let start = async |shards| {
        let mut world = TestCluster::prepare_shards(1, shards, "", "[retention]\nbytes = '1 MiB'\n");
        world.start_all().await;
        world
    };
    let (source, other, same) = tokio::join!(start(1), start(4), start(1));
    let lines: Vec<_> = (0..20_000_u32).map(|line| format!("{:032x}", xxh3_128(&line.to_le_bytes()))).collect();
    source.store(1, r#"{app="one"}"#, &lines).await;
    source.run(&["shard", "add", "--total", "4", "-y", "--node", &source.url(1)]).await;
    let backups = url(&source.dir.path().join("backups"));
    source.run(&["backup", "run", &backups, "--node", &source.url(1)]).await;
    let refusal = run_failing(&["restore", "--from", &backups, "--to", &other.url(1)], &[]).await;
    assert!(refusal.contains("`shards = 1` and bring it to 4"), "{refusal}");
    assert!(run_ok(&["restore", "--from", &backups, "--to", &same.url(1)], &[]).await.contains("20000 records"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_resumes_its_backup_although_there_is_a_newer_one() {
    let (source, target) = tokio::join!(Source::start(1, "1h"), TestCluster::start(1, ""));
    let ((first, _), backups) = (source.back_up(1, "backups").await, source.path("backups"));
    let restore = ["restore", "--from", &url(&backups), "--to", &target.url(1)];
    fs::rename(backups.join("segments"), source.path("away")).unwrap();
    run_failing(&restore, &[]).await;
    fs::rename(source.path("away"), backups.join("segments")).unwrap();
    source.back_up(1, "backups").await;
    assert!(run_ok(&restore, &[]).await.contains(&format!("restored backup {first}")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_fails_still_frees_the_deleted_ones() {
    let source = Source::start(1, "1h").await;
    let ((id, _), store) = (source.back_up(1, "backups").await, source.path("backups"));
    source.world.run(&["backup", "delete", &url(&store), "--backup", &id, "-y"]).await;
    for object in files(&store, "") {
        fs::File::open(object).unwrap().set_modified(SystemTime::now() - Duration::from_hours(30 * 24)).unwrap();
    }
    // No backup can announce itself through a dangling link.
    fs::remove_dir_all(store.join("running")).unwrap();
    std::os::unix::fs::symlink(source.path("nowhere"), store.join("running")).unwrap();
    assert!(!files(&store.join("segments"), "").is_empty());
    source.refused_backup().await;
    assert!(files(&store.join("segments"), "").is_empty());
}
