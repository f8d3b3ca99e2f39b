//! Backs up clusters under load, to a directory and to an S3 server, and restores the backups into clusters of other sizes.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Output;

use millpond_client::http::{PushOutcome, PushStreamEncoder, encode};
use millpond_core::backup::BackupManifest;
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_testbed::observe::{self, ReadSource};

use crate::harness::s3::TestBucket;
use crate::harness::{Load, MILLPOND, Producers, TestCluster, WAIT_TIMEOUT, files, wait_until};

/// The longest line that ingest accepts.
const LINE_BYTES: usize = 256 << 10;

/// Runs the binary with these environment variables. Also returns stdout and stderr as one string.
pub async fn millpond(arguments: &[&str], variables: &[(String, String)]) -> (Output, String) {
    let mut command = tokio::process::Command::new(MILLPOND);
    command.args(arguments).envs(variables.iter().cloned());
    let output = command.output().await.unwrap();
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output, text)
}

/// Runs a command that must succeed, and returns its output.
pub async fn run_ok(arguments: &[&str], variables: &[(String, String)]) -> String {
    let (output, text) = millpond(arguments, variables).await;
    assert!(output.status.success(), "{arguments:?}: {text}");
    text
}

pub async fn run_failing(arguments: &[&str], variables: &[(String, String)]) -> String {
    let (output, text) = millpond(arguments, variables).await;
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {text}");
    text
}

/// A stored record: timestamp, labels, metadata and line.
pub type ComparableRecord = (i64, BTreeMap<String, String>, BTreeMap<String, String>, String);

/// Returns the records of one service, in offset order within each shard.
pub async fn records_of(world: &TestCluster, service: &str) -> Vec<ComparableRecord> {
    let mut found = Vec::new();
    let url = world.running_urls().remove(0);
    for shard in world.wait_for_leaders().await {
        let see = |record: observe::ApiLogRecord<'_>| {
            if record.labels.get("service_name").is_some_and(|name| name == service) {
                let owned = |pairs: &BTreeMap<_, _>| {
                    let pair = |(name, value): (&std::borrow::Cow<'_, str>, &std::borrow::Cow<'_, str>)| {
                        (name.to_string(), value.to_string())
                    };
                    pairs.iter().map(pair).collect()
                };
                found.push((
                    record.timestamp,
                    owned(&record.labels),
                    owned(&record.metadata),
                    record.line.into_owned(),
                ));
            }
        };
        observe::read_shard(&world.client, &url, shard.shard, 0, ReadSource::Leader, see).await.unwrap();
    }
    found
}

/// Stores records that a second pass through ingest could treat differently: old, out of order, at the size limit, or with unusual
/// metadata.
async fn store_odd_records(world: &TestCluster) {
    let mut stream = PushStreamEncoder::new(r#"{service_name="odd",quote="a\"b\\c"}"#);
    for (timestamp, line) in
        [(5, "five"), (-3, "before the epoch"), (3, ""), (3, ""), (1_700_000_000_000_000_000, "ERROR no")]
    {
        stream.push(timestamp, line, [("trace_id", "42"), ("näme", "wört\n")]);
    }
    stream.push(7, &"ü".repeat(LINE_BYTES / 2), []);
    let outcome = world.client.push(&world.url(1), encode([&stream])).await;
    assert!(matches!(outcome, PushOutcome::Stored { .. }), "{outcome:?}");
}

pub fn flip_a_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    fs::write(path, bytes).unwrap();
}

/// Parses the numbers of uploaded and reused segments from the last line of `backup run`.
pub fn uploaded_and_reused(text: &str) -> (u64, u64) {
    let number = |after: &str| {
        let rest = text.split(after).nth(1).unwrap_or_else(|| panic!("{text}"));
        rest.split(',').next().unwrap().trim().parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    };
    (number("; uploaded "), number("; reused "))
}

fn only_file(dir: &Path, end: &str) -> PathBuf {
    let found = files(dir, end);
    assert_eq!(found.len(), 1, "{found:?}");
    found.into_iter().next().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_is_complete_and_incremental_and_restores_once_into_a_different_shard_count() {
    let world = TestCluster::start(3, "").await;
    let backup_dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}", backup_dir.path().join("a store").display());
    let node = world.url(2);
    store_odd_records(&world).await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let first = run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    assert!(uploaded_and_reused(&first).0 > 0, "{first}");
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let acknowledged = producers.acknowledged();
    let second = run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    let (uploaded, reused) = uploaded_and_reused(&second);
    assert!(uploaded > 0 && reused == uploaded_and_reused(&first).0, "{first}{second}");
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let produced = producers.stop().await;
    let third = run_ok(&["backup", "run", &url, "--node", &world.url(1)], &[]).await;
    assert_eq!(uploaded_and_reused(&third).1, uploaded + reused, "{third}");
    let closed = format!("http://{}", std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap());
    let idle = run_ok(&["backup", "run", &url, "--node", &closed, "--node", &node], &[]).await;
    assert_eq!(uploaded_and_reused(&idle).0, 0, "no records were stored since the last backup: {idle}");

    let listed = run_ok(&["backup", "list", &url, "--json"], &[]).await;
    let ids: Vec<String> = listed
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["id"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(ids.len(), 4, "{listed}");
    for id in &ids {
        assert!(run_ok(&["backup", "verify", &url, "--backup", id], &[]).await.contains("is intact"));
    }
    let status = run_ok(&["status", "--node", &node], &[]).await;
    assert!(status.contains("backup") && status.contains("last succeeded at"), "{status}");

    let mut target = TestCluster::prepare_single(5);
    target.start_all().await;
    let to = target.url(1);
    let restore = ["restore", "--from", &url, "--backup", &ids[1], "--to", &to];
    run_ok(&restore, &[]).await;
    target.verify(&produced.with_acknowledged(acknowledged.clone())).await;
    let odd = records_of(&world, "odd").await;
    assert!(odd.len() == 6 && odd.iter().any(|(timestamp, ..)| *timestamp == -3));
    assert_eq!(records_of(&target, "odd").await, odd);
    assert!(run_ok(&restore, &[]).await.contains("nothing to do"));

    // The next run sends every record again.
    target.forget_restore_progress().await;
    assert!(run_ok(&restore, &[]).await.contains("resuming an earlier restore"));
    target.verify(&produced.with_acknowledged(acknowledged)).await;
    assert_eq!(records_of(&target, "odd").await, odd);
    let other = run_failing(&["restore", "--from", &url, "--backup", &ids[0], "--to", &to], &[]).await;
    assert!(other.contains("already has records"), "{other}");
    let merged = run_failing(&["restore", "--from", &url, "--backup", &ids[0], "--to", &to, "--merge"], &[]).await;
    assert!(merged.contains("would be stored twice"), "{merged}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_and_missing_backup_files_are_reported_and_not_restored() {
    let mut world = TestCluster::prepare_single(2);
    world.start_all().await;
    let backup_dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}", backup_dir.path().display());
    let node = world.url(1);
    let nowhere = backup_dir.path().join("nowhere");
    for command in [&["backup", "list"][..], &["backup", "verify"], &["restore", "--to", &node, "--from"]] {
        let none = run_failing(&[command, &[&format!("{url}/nowhere")]].concat(), &[]).await;
        assert!(none.contains("no such directory") && !nowhere.exists(), "{command:?}: {none}");
    }
    assert!(run_failing(&["backup", "verify", &url], &[]).await.contains("no backups found"));
    assert!(run_ok(&["backup", "list", &url], &[]).await.contains("no backups found"));
    let lines: Vec<String> = (0..500).map(|number| format!("line {number}")).collect();
    world.store(1, r#"{service_name="one"}"#, &lines).await;
    run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    let segment = only_file(&backup_dir.path().join("segments"), "");
    let whole = fs::read(&segment).unwrap();

    let mut target = TestCluster::prepare_single(3);
    target.start_all().await;
    let to = target.url(1);
    flip_a_bit(&segment);
    let damaged = run_failing(&["backup", "verify", &url], &[]).await;
    assert!(damaged.contains("offsets 0 to 499") && damaged.contains("1 of 1 segments"), "{damaged}");
    assert!(run_failing(&["restore", "--from", &url, "--to", &to], &[]).await.contains("is damaged"));
    fs::remove_file(&segment).unwrap();
    let missing = run_failing(&["backup", "verify", &url], &[]).await;
    assert!(missing.contains("segments/") && missing.contains(" does not exist in "), "{missing}");
    fs::write(&segment, &whole).unwrap();
    let list = only_file(&backup_dir.path().join("lists"), "");
    flip_a_bit(&list);
    let damaged = run_failing(&["backup", "verify", &url], &[]).await;
    assert!(damaged.contains("offsets 0 to 499") && damaged.contains("lists/"), "{damaged}");
    assert!(run_failing(&["restore", "--from", &url, "--to", &to], &[]).await.contains("is damaged"));
    flip_a_bit(&list);
    assert!(run_ok(&["backup", "verify", &url], &[]).await.contains("500 records"));
    run_ok(&["restore", "--from", &url, "--to", &to], &[]).await;
    assert_eq!(records_of(&target, "one").await, records_of(&world, "one").await);

    fs::remove_file(&segment).unwrap();
    let again = run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    assert_eq!(uploaded_and_reused(&again), (1, 0), "a missing segment must be uploaded again: {again}");
    let manifest = files(&backup_dir.path().join("backups"), ".json").remove(0);
    flip_a_bit(&manifest);
    assert!(run_failing(&["backup", "list", &url], &[]).await.contains("is damaged"));
}

/// Appends lines to the cluster file. Nodes read them when they start.
fn append_to_cluster_file(world: &TestCluster, lines: &str) {
    let mut file = fs::OpenOptions::new().append(true).open(world.dir.path().join("cluster.toml")).unwrap();
    write!(file, "\n{lines}").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_into_a_cluster_with_different_retention_fails_and_prints_the_settings_to_use() {
    let mut world = TestCluster::prepare_single(2);
    append_to_cluster_file(&world, "[retention]\nrules = [{ selector = '{service_name=\"secret\"}', age = \"1s\" }]\n");
    world.start_all().await;
    world.store(1, r#"{service_name="secret"}"#, &["hidden soon".to_owned()]).await;
    let backup_dir = tempfile::tempdir().unwrap();
    let url = format!("file://{}", backup_dir.path().display());
    run_ok(&["backup", "run", &url, "--node", &world.url(1)], &[]).await;

    let mut target = TestCluster::prepare_single(3);
    target.start_all().await;
    let to = target.url(1);
    let refused = run_failing(&["restore", "--from", &url, "--to", &to], &[]).await;
    assert!(refused.contains(r#"backup:  {service_name="secret"} shown for 1s"#), "{refused}");
    assert!(refused.contains("cluster: kept forever"), "{refused}");
    assert!(records_of(&target, "secret").await.is_empty(), "a rejected restore must store nothing");

    let (_, to_set) = refused.split_once("\n\n").unwrap();
    target.cluster.node(1).kill().unwrap();
    append_to_cluster_file(&target, to_set);
    target.start_all().await;
    run_ok(&["restore", "--from", &url, "--to", &to], &[]).await;
    assert_eq!(records_of(&target, "secret").await, records_of(&world, "secret").await);
    wait_until("the restored cluster hides the record too", WAIT_TIMEOUT, || async {
        let shown = target.query(1, r#"{service_name="secret"}"#).await;
        if shown.is_empty() { Ok(()) } else { Err(format!("{shown:?}")) }
    })
    .await;

    let mut other = TestCluster::prepare_single(1);
    other.start_all().await;
    run_ok(&["restore", "--from", &url, "--to", &other.url(1), "--other-retention"], &[]).await;
    assert_eq!(other.query(1, r#"{service_name="secret"}"#).await, ["hidden soon"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_refused_while_a_mistyped_retention_is_corrected_on_only_one_node() {
    let (mut source, mut target) = (TestCluster::prepare_single(1), TestCluster::prepare_shards(3, 1, "", ""));
    let (url, file) = (format!("file://{}", source.path_of("backups")), target.path_of("cluster.toml"));
    append_to_cluster_file(&source, "[retention]\nage = '180d'\n");
    append_to_cluster_file(&target, "[retention]\nage = '6M'\n");
    tokio::join!(source.start_all(), target.start_all());
    source.store(1, r#"{service_name="api"}"#, &["kept".to_owned()]).await;
    run_ok(&["backup", "run", &url, "--node", &source.url(1)], &[]).await;

    // The metadata leader decides on the cluster's limits.
    let leader = wait_until("the metadata group has a leader", WAIT_TIMEOUT, async || {
        let replicas = observe::replicas(&target.client, &target.url(1)).await.map_err(|error| error.to_string())?;
        replicas.iter().find(|it| it.shard == ShardId::METADATA).and_then(|it| it.leader).ok_or_else(String::new)
    });
    let follower = target.url(leader.await.0 % 3 + 1);
    run_ok(&["store", "expire", "--yes", "--node", &follower], &[]).await;
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("6M", "180d")).unwrap();
    run_ok(&["config", "reload", "--node", &follower], &[]).await;
    let restore = ["restore", "--from", &url, "--to", &follower];
    assert!(run_failing(&restore, &[]).await.contains("cluster: kept for 6m"));
    run_ok(&["config", "reload", "--all", "--node", &follower], &[]).await;
    run_ok(&restore, &[]).await;
}

/// Waits until a node has exactly one segment of a shard, and returns its path.
async fn only_segment(world: &TestCluster, id: u64, shard: u32) -> PathBuf {
    let node = world.cluster.nodes.iter().find(|node| node.id == id).unwrap();
    let dir = node.data.join("shards").join(shard.to_string());
    wait_until("the node has the segment", WAIT_TIMEOUT, || async {
        let found = files(&dir, ".blocks");
        if let [only] = found.as_slice() { Ok(only.clone()) } else { Err(format!("{found:?}")) }
    })
    .await
}

/// Waits for the scrubber's first pass over a shard. After that, the node finds new damage only when it reads the file.
async fn wait_for_scrub(world: &TestCluster, id: u64, shard: u32) {
    let name = format!("shard-{shard}/scrubber");
    wait_until("the scrubber finishes its first pass", WAIT_TIMEOUT, || async {
        let actors = world.actors(id).await;
        let round =
            actors.iter().find(|actor| actor.name == name).and_then(|actor| actor.details.get("round").cloned());
        if round.as_ref().is_some_and(|round| round.starts_with("verified ")) {
            Ok(())
        } else {
            Err(format!("{round:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_segment_damaged_on_the_leader_is_backed_up_from_another_replica_and_repaired() {
    let world = TestCluster::start(3, "").await;
    let backup_dir = tempfile::tempdir().unwrap();
    let url = |name: &str| format!("file://{}", backup_dir.path().join(name).display());
    let mut shards = BTreeMap::new();
    for number in 0.. {
        let lines: Vec<String> = (0..200).map(|at| format!("line {number} {at}")).collect();
        shards.insert(world.store(1, &format!(r#"{{service_name="s{number}"}}"#), &lines).await[0], number);
        if shards.len() == 2 {
            break;
        }
    }
    run_ok(&["backup", "run", &url("before"), "--node", &world.url(1)], &[]).await;
    let leaders = world.wait_for_leaders().await;
    let leader_of = |shard: u32| leaders.iter().find(|view| view.shard == shard).unwrap().leader.unwrap();
    let mut damaged_files = Vec::new();
    for (at, shard) in shards.keys().copied().enumerate() {
        let leader = leader_of(shard);
        for id in 1..=3 {
            only_segment(&world, id, shard).await;
        }
        let file = only_segment(&world, leader, shard).await;
        wait_for_scrub(&world, leader, shard).await;
        let whole = fs::read(&file).unwrap();
        if at == 0 {
            flip_a_bit(&file);
        } else {
            fs::OpenOptions::new().write(true).open(&file).unwrap().set_len(100).unwrap();
        }
        // The first backup runs on the shard's leader, the second on a follower.
        let request = if at == 0 { leader } else { leader % 3 + 1 };
        let name = format!("after {at}");
        let made = run_ok(&["backup", "run", &url(&name), "--node", &world.url(request)], &[]).await;
        assert!(made.contains("; 1 read from other replicas"), "{made}");
        assert!(run_ok(&["backup", "verify", &url(&name)], &[]).await.contains("is intact"));
        damaged_files.push((file, whole));
    }
    for (file, whole) in damaged_files {
        wait_until("the leader's segment is repaired", WAIT_TIMEOUT, || async {
            if fs::read(&file).unwrap() == whole { Ok(()) } else { Err(file.display().to_string()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_segment_without_another_replica_fails_the_backup_with_its_offsets() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let backup_dir = tempfile::tempdir().unwrap();
    let url = |name: &str| format!("file://{}", backup_dir.path().join(name).display());
    world.store(1, r#"{service_name="one"}"#, &["a".to_owned(), "b".to_owned()]).await;
    let node = world.url(1);
    run_ok(&["backup", "run", &url("before"), "--node", &node], &[]).await;
    wait_for_scrub(&world, 1, 0).await;
    flip_a_bit(&only_segment(&world, 1, 0).await);
    let output_text = run_failing(&["backup", "run", &url("after"), "--node", &node], &[]).await;
    assert!(output_text.contains("cannot back up shard-0: offsets 0 to 1 on node 1"), "{output_text}");
    assert!(output_text.contains("no other node has a replica"), "{output_text}");
}

/// Returns pseudo-random lines that barely compress.
pub fn incompressible_lines(lines: usize, bytes: usize) -> Vec<String> {
    let mut state = 7_u64;
    let mut character = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'0' + u8::try_from(state >> 58).unwrap())
    };
    (0..lines).map(|_| (0..bytes).map(|_| character()).collect()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multipart_backup_to_s3_restores_into_three_nodes() {
    let bucket = TestBucket::start().await;
    let variables = bucket.variables();
    let mut world = TestCluster::prepare(3, "");
    // Only the node that runs the backup has the credentials.
    bucket.give_to(world.cluster.node(1));
    world.start_all().await;
    let url = bucket.url();
    let node = world.url(1);
    // Store more than fits in one part of a multipart upload.
    for lines in incompressible_lines(72, 200 << 10).chunks(24) {
        world.store(1, r#"{service_name="noise"}"#, lines).await;
    }
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let acknowledged = producers.acknowledged();
    run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    let produced = producers.stop().await;
    let again = run_ok(&["backup", "run", &url, "--node", &node], &[]).await;
    assert!(uploaded_and_reused(&again).1 > 0, "{again}");
    let listed = run_ok(&["backup", "list", &url], &variables).await;
    assert!(listed.starts_with("BACKUP") && listed.lines().count() == 3, "{listed}");
    let first = listed.lines().nth(1).unwrap().split(' ').next().unwrap();
    assert!(run_ok(&["backup", "verify", &url, "--backup", first], &variables).await.contains("is intact"));

    let target = TestCluster::start(3, "").await;
    run_ok(&["restore", "--from", &url, "--backup", first, "--to", &target.url(3)], &variables).await;
    target.verify(&produced.with_acknowledged(acknowledged)).await;
    assert_eq!(records_of(&target, "noise").await, records_of(&world, "noise").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_keep_the_newest_and_continue_after_a_leader_change() {
    let backup_dir = tempfile::tempdir().unwrap();
    let mut world = TestCluster::prepare(3, "");
    let mut cluster = fs::OpenOptions::new().append(true).open(world.dir.path().join("cluster.toml")).unwrap();
    writeln!(cluster, "\n[backup]\nurl = \"file://{}\"\nevery = \"2s\"\nkeep = 2", backup_dir.path().display())
        .unwrap();
    drop(cluster);
    world.start_all().await;
    world.store(1, r#"{service_name="one"}"#, &["kept".to_owned()]).await;
    let retired = |least: usize| {
        let dir = backup_dir.path().to_owned();
        wait_until("old backups are retired", WAIT_TIMEOUT, move || {
            let (live, retired) = (files(&dir.join("backups"), ".json"), files(&dir.join("retired"), ".json"));
            let seen = format!("{} live, {} retired", live.len(), retired.len());
            async move { if retired.len() >= least && live.len() <= 3 { Ok(()) } else { Err(seen) } }
        })
    };
    retired(1).await;
    let mut leader = None;
    for id in 1..=3 {
        let metrics = world.get(id, "/metrics").await.text();
        if metrics.lines().any(|line| line.starts_with("millpond_backup_last_success_seconds ")) {
            assert_eq!(leader.replace(id), None, "only one node may run the backups");
        }
    }
    let leader = leader.expect("a node reports the time of the last backup");
    let status = run_ok(&["status", "--node", &world.url(leader)], &[]).await;
    assert!(status.contains("scheduled to file://"), "{status}");
    world.cluster.node(leader).kill().unwrap();
    // Wait for two more backups to be retired, because the killed node may have retired one just before it died.
    retired(files(&backup_dir.path().join("retired"), ".json").len() + 2).await;
    let url = format!("file://{}", backup_dir.path().display());
    assert!(run_ok(&["backup", "verify", &url], &[]).await.contains("is intact: 1 segment, 1 record"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_schedule_retires_no_backup_until_the_wait_ends() {
    let store = tempfile::tempdir().unwrap();
    let schedule = |keep| format!("[backup]\nurl = 'file://{}'\nevery = '2s'\nkeep = {keep}\n", store.path().display());
    let count = |dir| files(&store.path().join(dir), ".json").len();
    let wait_for = |dir, least| {
        wait_until(dir, WAIT_TIMEOUT, move || async move {
            if count(dir) >= least { Ok(()) } else { Err(count(dir).to_string()) }
        })
    };
    let mut world = TestCluster::prepare_shards(1, 1, "", &schedule(1_000));
    world.start_all().await;
    let expire = ["store", "expire", "-y", "--node", &world.url(1)];
    // This records the schedule, in case the node has not done so yet.
    world.run(&expire).await;
    world.stop_node(1).await;
    world.cluster.set_cluster_settings(&schedule(1)).unwrap();
    world.start_node(1).await;
    world.run(&expire).await;
    wait_for("backups", count("backups") + 3).await;
    assert_eq!(count("retired"), 0);
    world.cluster.set_cluster_settings(&(schedule(1) + "[retention]\nfree_after = '0s'\n")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    world.run(&expire).await;
    wait_for("retired", 3).await;
}

/// Runs a command against a secured node with its admin certificate, or with a token. Returns whether it succeeded, and its output.
async fn run_secured(world: &TestCluster, token: &str, arguments: &[&str]) -> (bool, String) {
    let file = |name: &str| world.dir.path().join("tls").join(name).display().to_string();
    let variables = [
        ("MILLPOND_URL", world.url(1)),
        ("MILLPOND_TOKEN", token.trim().to_owned()),
        ("MILLPOND_AUTHORITY", file("authority.pem")),
        ("MILLPOND_CERTIFICATE", file("admin.pem")),
        ("MILLPOND_KEY", file("admin.key")),
    ];
    let (output, text) = millpond(arguments, &variables.map(|(name, value)| (name.to_owned(), value))).await;
    (output.status.success(), text)
}

async fn as_admin(world: &TestCluster, arguments: &[&str]) -> String {
    let (succeeded, text) = run_secured(world, "", arguments).await;
    assert!(succeeded, "{arguments:?}: {text}");
    text
}

async fn wait_for_audit_record(world: &TestCluster, words: &str) {
    wait_until(words, WAIT_TIMEOUT, async || {
        let audit = as_admin(world, &["query", r#"{service_name="millpond-audit"}"#, "--tenant", "audit"]).await;
        if audit.contains(words) { Ok(()) } else { Err(audit) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_cluster_is_restored_with_its_limits_and_with_its_tokens_only_on_request() {
    let (mut old, mut new) = (TestCluster::prepare_secure(1), TestCluster::prepare_secure(1));
    tokio::join!(old.start_all(), new.start_all());
    let (url, to) = (format!("file://{}", old.dir.path().join("backups").display()), new.url(1));
    let restore = |more: &[&'static str]| [&["restore", "--from", &url, "--to", &to], more].concat();
    let reader = as_admin(&old, &["token", "create", "reader", "--role", "read", "--tenant", "acme"]).await;
    let namesake = as_admin(&old, &["token", "create", "taken", "--role", "admin"]).await;
    let at = |minutes: i64| (crate::harness::now() - minutes * 60_000_000_000).to_string();
    let values = [[at(30), "too old".to_owned()], [at(0), "recent".to_owned()]];
    let push = serde_json::json!({"streams": [{"stream": {"app": "shop"}, "values": values}]}).to_string();
    let headers = [("content-type", "application/json"), ("x-scope-orgid", "acme")];
    assert_eq!(old.post_with(1, "/loki/api/v1/push", &headers, push).await.status, 204);
    as_admin(&old, &["tenant", "set", "acme", "--retention", "20m", "--rate", "2MB"]).await;
    as_admin(&old, &["backup", "run", &url]).await;

    // The new cluster has audit records of its own before the restore.
    let bound = as_admin(&new, &["token", "create", "taken", "--role", "admin", "--tenant", "acme"]).await;
    as_admin(&new, &["tenant", "set", "acme", "--retention", "1d"]).await;
    wait_for_audit_record(&new, "/api/v1/tenants").await;
    let (succeeded, output_text) = run_secured(&new, "", &restore(&[])).await;
    assert!(
        !succeeded && output_text.contains("a different retention in this cluster than in the backup: acme"),
        "{output_text}"
    );
    as_admin(&new, &["tenant", "clear", "acme"]).await;
    let (succeeded, output_text) = run_secured(&new, &bound, &restore(&["--tokens"])).await;
    assert!(!succeeded && output_text.contains("403"), "an admin of one tenant must not restore: {output_text}");

    let output_text = as_admin(&new, &restore(&[])).await;
    assert!(
        output_text.contains("limits of 1 tenant: acme") && output_text.contains("skipped 2 tokens (reader, taken)"),
        "{output_text}"
    );
    assert_eq!(as_admin(&new, &["tenant", "list"]).await, as_admin(&old, &["tenant", "list"]).await);
    let query = ["query", r#"{app="shop"}"#, "--raw", "--tenant", "acme"];
    let found = as_admin(&new, &query).await;
    assert!(found.contains("recent") && !found.contains("too old"), "{found}");
    assert!(!run_secured(&new, &reader, &query).await.0);

    let output_text = as_admin(&new, &restore(&["--tokens"])).await;
    assert!(
        output_text.contains("restored 1 token: reader") && output_text.contains("skipped token taken"),
        "{output_text}"
    );
    assert!(run_secured(&new, &reader, &query).await.1.contains("recent"));
    assert!(!run_secured(&new, &namesake, &query).await.0);
    as_admin(&new, &["token", "revoke", "reader"]).await;
    as_admin(&new, &restore(&["--tokens"])).await;
    assert!(!run_secured(&new, &reader, &query).await.0, "a repeated restore must not undo a revocation");
    for words in [": started", "set limits for acme", ": stored all ", "restored tokens: reader", "/api/v1/restore"] {
        wait_for_audit_record(&new, words).await;
    }

    // Rewrite the backup manifest without tokens and tenant limits, as an earlier build would have written it.
    let file = only_file(&old.dir.path().join("backups/backups"), ".json");
    let manifest =
        BackupManifest::decode(file.file_stem().unwrap().to_str().unwrap(), &fs::read(&file).unwrap()).unwrap();
    fs::write(&file, manifest.encode(None, ClusterVersion::NEWEST).unwrap()).unwrap();
    let output_text = as_admin(&new, &restore(&["--tokens"])).await;
    assert!(output_text.contains("did not save tokens or tenant limits"), "{output_text}");
    let own = ["restore", "--from", &url, "--to", &old.url(1), "--backup", &manifest.id];
    let (succeeded, output_text) = run_secured(&old, "", &own).await;
    assert!(!succeeded && output_text.contains("already has records"), "{output_text}");
}
