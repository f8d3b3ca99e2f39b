//! Encrypted backups, and the commands that manage their keys.

use std::fs;
use std::path::Path;

use crate::backup::{flip_a_bit, incompressible_lines, records_of, run_failing, run_ok, uploaded_and_reused};
use crate::harness::s3::TestBucket;
use crate::harness::{TestCluster, WAIT_TIMEOUT, files, wait_until};

const MARKER: &str = "marker-7f3a9c";

fn settings(key_file: &str) -> String {
    format!("[encryption]\nkey_file = {key_file:?}\n")
}

async fn generate_key(dir: &Path, name: &str) -> String {
    let path = dir.join(name).display().to_string();
    run_ok(&["key", "generate", &path], &[]).await;
    path
}

async fn restart_with(world: &mut TestCluster, settings: &str) {
    world.cluster.node(1).kill().unwrap();
    world.cluster.set_settings(settings).unwrap();
    world.start_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_backup_reveals_nothing_and_restores_only_with_its_key() {
    let (bucket, dir) = (TestBucket::start().await, tempfile::tempdir().unwrap());
    let (url, variables) = (bucket.url(), bucket.variables());
    let (key, wrong) = (generate_key(dir.path(), "key").await, generate_key(dir.path(), "wrong").await);
    // The rule puts the marker into the manifest, which is not compressed.
    let retention = format!("[retention]\nrules = [{{ selector = '{{a=\"{MARKER}\"}}', age = \"1d\" }}]\n");
    let mut world = TestCluster::prepare_shards(1, 2, "", &retention);
    bucket.give_to(world.cluster.node(1));
    world.start_all().await;
    world.store(1, &format!(r#"{{service_name="{MARKER}"}}"#), &[format!("a line with {MARKER}")]).await;
    let plain = format!("{url}/plain");
    run_ok(&["backup", "run", &plain, "--node", &world.url(1)], &[]).await;
    let readable = bucket.objects_containing(MARKER).await;
    assert!(readable.iter().any(|name| name.contains("backups/")), "the search must find plaintext: {readable:?}");

    restart_with(&mut world, &settings(&key)).await;
    // Store more than fits in one part of a multipart upload.
    for lines in incompressible_lines(72, 200 << 10).chunks(24) {
        world.store(1, r#"{service_name="noise"}"#, lines).await;
    }
    let url = format!("{url}/encrypted");
    run_ok(&["backup", "run", &url, "--node", &world.url(1)], &[]).await;
    let again = run_ok(&["backup", "run", &url, "--node", &world.url(1)], &[]).await;
    assert!(matches!(uploaded_and_reused(&again), (0, 1..)), "{again}");

    let mut target = TestCluster::prepare_shards(1, 3, "", &retention);
    target.start_all().await;
    let to = target.url(1);
    for command in
        [&["backup", "list", &url][..], &["backup", "verify", &url], &["restore", "--from", &url, "--to", &to]]
    {
        let none = run_failing(command, &variables).await;
        assert!(none.contains("is encrypted") && none.contains("--key-file"), "{none}");
        let refused = run_failing(&[command, &["--key-file", &wrong]].concat(), &variables).await;
        assert!(refused.contains(&format!("{wrong} lacks master key 1")) && !refused.contains("damaged"), "{refused}");
        run_ok(&[command, &["--key-file", &key]].concat(), &variables).await;
    }
    for service in [MARKER, "noise"] {
        assert!(records_of(&target, service).await == records_of(&world, service).await, "{service}");
    }

    assert_eq!(bucket.objects_containing(MARKER).await, readable);
    let objects = bucket.list().await;
    assert!(objects.values().any(|bytes| *bytes > 8 << 20), "no object was sent in parts: {objects:?}");
    for name in objects.keys().filter(|name| name.starts_with("encrypted/")) {
        let is_encrypted = bucket.read(name).await.unwrap().starts_with(b"\x89MPENC\n");
        assert_eq!(is_encrypted, name != "encrypted/backups/encrypted.json", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encryption_is_turned_on_for_an_existing_store_and_its_key_is_rotated_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (key, store) = (generate_key(dir.path(), "key").await, dir.path().join("store"));
    assert!(run_failing(&["key", "generate", &key], &[]).await.contains("already exists"));
    let url = format!("file://{}", store.display());
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let node = world.url(1);
    let (backup, verify) = (["backup", "run", &url, "--node", &node], ["backup", "verify", &url, "--key-file", &key]);
    let status = ["key", "status", "--store", &url, "--key-file", &key];
    world.store(1, r#"{service_name="a"}"#, &["plain".to_owned()]).await;
    run_ok(&backup, &[]).await;
    let plaintext = files(&store.join("segments"), "");

    let mut target = TestCluster::prepare_single(1);
    target.start_all().await;
    run_ok(&["restore", "--from", &url, "--to", &target.url(1), "--key-file", &key], &[]).await;
    assert!(run_ok(&status, &[]).await.contains("not encrypted"), "a restore must not make a store encrypted");

    restart_with(&mut world, &settings(&key)).await;
    world.store(1, r#"{service_name="a"}"#, &["first key".to_owned()]).await;
    run_ok(&backup, &[]).await;
    let refused = run_failing(&["backup", "run", &url, "--node", &target.url(1)], &[]).await;
    assert!(refused.contains("[encryption]"), "{refused}");

    let old = dir.path().join("old").display().to_string();
    fs::copy(&key, &old).unwrap();
    run_ok(&["key", "add", &key], &[]).await;
    assert!(run_ok(&status, &[]).await.contains("needs master key 1"));
    run_ok(&["key", "rotate", "--store", &url, "--key-file", &key], &[]).await;
    let shown = run_ok(&status, &[]).await;
    assert!(shown.contains("needs master key 2") && shown.contains("is not needed"), "{shown}");
    assert!(run_failing(&["key", "status", "--store", &url, "--key-file", &old], &[]).await.contains("lacks"));
    let text = fs::read_to_string(&key).unwrap();
    fs::write(&key, text.lines().find(|line| line.starts_with("2 ")).unwrap()).unwrap();
    world.store(1, r#"{service_name="a"}"#, &["second key".to_owned()]).await;
    run_ok(&backup, &[]).await;
    assert!(run_ok(&verify, &[]).await.contains("3 records"));
    assert_eq!(run_ok(&["backup", "list", &url, "--json", "--key-file", &key], &[]).await.lines().count(), 3);

    files(&store.join("segments"), "")
        .iter()
        .filter(|file| !plaintext.contains(file))
        .for_each(|file| flip_a_bit(file));
    assert!(run_failing(&verify, &[]).await.contains("is damaged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_in_a_restored_cluster_with_a_key_does_not_encrypt_the_store_of_its_source() {
    let dir = tempfile::tempdir().unwrap();
    let (key, store) = (generate_key(dir.path(), "key").await, dir.path().join("store"));
    let url = format!("file://{}", store.display());
    let (mut source, mut trial) = (TestCluster::prepare_single(1), TestCluster::prepare_single(1));
    source.start_all().await;
    restart_with(&mut trial, &settings(&key)).await;
    source.store(1, r#"{service_name="a"}"#, &["plain".to_owned()]).await;
    let backup = ["backup", "run", &url, "--node", &source.url(1)];
    run_ok(&backup, &[]).await;
    run_ok(&["restore", "--from", &url, "--to", &trial.url(1)], &[]).await;
    run_ok(&["delete", r#"{service_name="a"}"#, "--since", "1h", "--yes", "--node", &trial.url(1)], &[]).await;
    wait_until("the store has the request", WAIT_TIMEOUT, async || {
        files(&store.join("deletes"), ".json").pop().ok_or_else(String::new)
    })
    .await;
    run_ok(&backup, &[]).await;
}

#[tokio::test]
async fn a_node_whose_key_file_is_missing_exits_with_a_configuration_error() {
    let world = TestCluster::prepare(1, &settings("absent.key"));
    let output = world.command(&["serve", "--config", world.dir.path().join("node-1.toml").to_str().unwrap()]).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(78), "{stderr}");
    assert!(stderr.contains(world.dir.path().join("absent.key").to_str().unwrap()), "{stderr}");
}
