//! What release 0.2.0 stores besides records.
//!
//! The fixture is a killed node with its key file, an encrypted tier and an encrypted backup store, whose URLs begin with
//! `/proc/self/cwd`. The tier's cache is empty. In this order, the release:
//!
//! 1. tiered `tiered kept` and `tiered secret`;
//! 2. stored a pipeline that redacts e-mail addresses, the rule `Always` and the feed `errors`;
//! 3. took two messages for the topic `orders`, of which the group `billing` has committed the first;
//! 4. stored `local ann@example.com` and `local secret`, added a second shard, and spread eight streams over both;
//! 5. hid the secrets with a delete request, made a backup, and stored `unsealed kept`.
//!
//! `agent/` is the state of a killed agent that could not deliver two lines. Their file is gone.

use std::fs;
use std::process::Stdio;

use millpond_api::rules::{AlertState, RULER_PATH, RuleHealth};

use crate::harness::kafka::{KafkaListener, values};
use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, files, now, repository, stored_objects, wait_until};
use crate::release::prepare_node;

const STREAM: &str = r#"{app="a"}"#;
const DELETE: &str = "59bd34a5c3fc2e0d";
/// Shortly before the grace period of the delete request ends, in nanoseconds since the Unix epoch. No longer one can be configured.
const CANCEL_UNTIL: i64 = 1_806_105_600_000_000_000;

fn prepare() -> TestCluster {
    let mut world = prepare_node(&repository().join("tests/released/9c04e4d/features.tar.zst"));
    world.cluster.node(1).wrapper = vec!["env".into(), "-C".into(), world.dir.path().into()];
    world
}

async fn start() -> (TestCluster, KafkaListener) {
    let mut world = prepare();
    let listener = world.add_kafka_listener(1);
    world.start_node(1).await;
    (world, listener)
}

/// Checks what both the data directory and the backup have.
async fn check_records_and_pipeline(world: &TestCluster, of_a: &[&str]) {
    assert_eq!(world.sorted_lines(STREAM).await, of_a);
    let spread: Vec<String> = (0..8).map(|part| format!("part {part}")).collect();
    assert_eq!(world.sorted_lines("{app=`spread`}").await, spread);
    world.store(1, r#"{app="new"}"#, &["to bob@example.com".to_owned()]).await;
    assert_eq!(world.sorted_lines("{app=`new`}").await.pop().unwrap(), "to [REDACTED]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_that_the_release_stored_is_served_before_and_after_the_upgrade_is_finished() {
    let (mut world, listener) = start().await;
    let tiered = files(&world.dir.path().join("tier"), ".blocks");
    assert!(fs::read(&tiered[0]).unwrap().starts_with(b"\x89MPENC"));
    for is_finished in [false, true] {
        if is_finished {
            world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
            world.cluster.node(1).kill().unwrap();
            world.start_node(1).await;
        }
        check_records_and_pipeline(&world, &["local [REDACTED]", "tiered kept", "unsealed kept"]).await;
        assert!(world.get(1, "/api/v1/shards/1/records?from=0").await.text().contains("part 4"));
        let rule = world.wait_for_rule(1, "Always", |rule| rule.health == RuleHealth::Ok).await.alerting.unwrap();
        assert_eq!((rule.state, &*rule.alerts[0].active_at), (AlertState::Firing, "2026-12-28T07:44:31.052Z"));
        let mut connection = listener.connect().await;
        assert_eq!(values(&mut connection, "orders").await, ["error: unpaid", "paid"]);
        assert_eq!(values(&mut connection, "errors").await, ["error: unpaid"]);
        assert_eq!(world.json(1, "/api/v1/deletes").await["requests"][0]["id"], DELETE);
        listener.wait_for_committed("billing", "orders", 3).await;
    }
    if now() < CANCEL_UNTIL {
        world.run(&["delete", "cancel", DELETE, "--node", &world.url(1)]).await;
        assert_eq!(world.sorted_lines("{app=`a`} |= `secret`").await, ["local secret", "tiered secret"]);
    } else {
        world.run(&["delete", "status", DELETE, "--wait", "--node", &world.url(1)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stricter_retention_waits_from_the_first_start_of_the_new_build() {
    let mut world = prepare();
    let (file, node) = (world.dir.path().join("cluster.toml"), world.url(1));
    let settings = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("retention.age = '6M'\n{settings}")).unwrap();
    world.start_node(1).await;
    assert!(world.run_failing(&["store", "expire", "-y", "--node", &node]).await.contains("upgrade finish"));
    world.run(&["upgrade", "finish", "--node", &node]).await;
    let doctor = format!("{:?}", world.command(&["doctor", "--node", &node]).await);
    assert!(doctor.contains("undo the change before then"), "{doctor}");
    fs::write(&file, settings).unwrap();
    world.run(&["config", "reload", "--node", &node]).await;
    assert_eq!(world.sorted_lines(STREAM).await, ["local [REDACTED]", "tiered kept", "unsealed kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_uploaded_to_a_tier_that_is_unmounted_before_the_upgrade_is_finished() {
    let mut world = prepare();
    let [tier, away] = ["tier", "away"].map(|name| world.dir.path().join(name));
    for (file, old, new) in
        [("cluster.toml", "3650d", "1s"), ("node-1.toml", "[limits]", "[limits]\nhead_age_max = '1s'")]
    {
        let file = world.dir.path().join(file);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
    }
    world.start_node(1).await;
    wait_until("every segment is tiered", WAIT_TIMEOUT, async || {
        let local = files(&world.cluster.nodes[0].data.join("shards"), ".blocks");
        if local.is_empty() { Ok(()) } else { Err(format!("{local:?}")) }
    })
    .await;
    fs::rename(&tier, &away).unwrap();
    fs::create_dir(&tier).unwrap();
    // With the key ring, only the missing bundles tell the mount point from the tier.
    fs::rename(away.join("keyring"), tier.join("keyring")).unwrap();
    world.store(1, STREAM, &["late".to_owned()]).await;
    wait_until("the status names the cause", WAIT_TIMEOUT, async || {
        let status = world.run(&["status", "--node", &world.url(1)]).await;
        if status.contains("Mount the right one") { Ok(()) } else { Err(status) }
    })
    .await;
    fs::rename(tier.join("keyring"), away.join("keyring")).unwrap();
    fs::rename(&tier, world.dir.path().join("mount point")).unwrap();
    fs::rename(&away, &tier).unwrap();
    assert_eq!(world.sorted_lines(STREAM).await, ["late", "local [REDACTED]", "tiered kept", "unsealed kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_stores_are_marked_and_its_tier_can_be_attached_once_the_upgrade_is_finished() {
    let (mut world, _listener) = start().await;
    let (dir, node) = (world.dir.path().to_owned(), world.url(1));
    assert!(["tier/owners", "backup/owners"].iter().all(|markers| !dir.join(markers).exists()));
    world.run(&["upgrade", "finish", "--node", &node]).await;
    wait_until("the stores are marked and the tier is described", WAIT_TIMEOUT, async || {
        let mut found = stored_objects(&dir.join("tier"));
        found.retain(|path| path.to_string_lossy().contains("/descriptions/"));
        if found.len() == 3 && stored_objects(&dir.join("backup/owners")).len() >= 2 {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    })
    .await;
    fs::rename(dir.join("backup"), dir.join("unmounted")).unwrap();
    fs::create_dir(dir.join("backup")).unwrap();
    let refused = world.run_failing(&["backup", "run", "file:///proc/self/cwd/backup", "--node", &node]).await;
    assert!(refused.contains("Mount the right one"), "{refused}");

    world.cluster.node(1).kill().unwrap();
    fs::rename(dir.join("unmounted"), dir.join("backup")).unwrap();
    fs::remove_dir_all(&world.cluster.nodes[0].data).unwrap();
    let mut attach = tokio::process::Command::new(MILLPOND);
    let output = attach.args(["store", "attach", "--config", "node-1.toml"]).current_dir(&dir).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    world.start_node(1).await;
    assert_eq!(world.sorted_lines("{app=`a`} |= `tiered`").await, ["tiered kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn its_encrypted_backup_is_restored_with_rules_and_feeds_and_without_deleted_records() {
    let (world, _listener) = start().await;
    let mut restored = TestCluster::prepare_single(1);
    let listener = restored.add_kafka_listener(1);
    restored.start_all().await;
    let directory = world.dir.path().display();
    let (from, key) = (format!("file://{directory}/backup"), format!("{directory}/master.key"));
    restored.run(&["restore", "--from", &from, "--key-file", &key, "--to", &restored.url(1)]).await;
    check_records_and_pipeline(&restored, &["local [REDACTED]", "tiered kept"]).await;
    assert!(restored.get(1, RULER_PATH).await.text().contains("vector(1)"));
    assert_eq!(values(&mut listener.connect().await, "errors").await, ["error: unpaid"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_spool_of_its_agent_is_delivered() {
    let (world, _listener) = start().await;
    let mut agent = tokio::process::Command::new(MILLPOND);
    agent.args(["agent", "app.log", "--state", "agent", "--node", &world.url(1)]);
    let _agent = agent.current_dir(world.dir.path()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    wait_until("the spooled lines arrive", WAIT_TIMEOUT, async || {
        let lines = world.sorted_lines("{app=`spooled`, host=`web`}").await;
        if lines == ["spooled 1", "spooled 2"] { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_from_before_the_upgrade_changes_no_store_that_was_marked_after_it() {
    let (mut upgraded, mut old) = (prepare(), prepare());
    upgraded.start_node(1).await;
    upgraded.run(&["upgrade", "finish", "--node", &upgraded.url(1)]).await;
    let markers = ["tier/owners", "backup/owners"].map(|dir| (upgraded.dir.path().join(dir), old.dir.path().join(dir)));
    wait_until("the stores are marked", WAIT_TIMEOUT, async || {
        if markers.iter().all(|(dir, _)| stored_objects(dir).len() >= 2) { Ok(()) } else { Err(String::new()) }
    })
    .await;
    upgraded.cluster.node(1).kill().unwrap();
    for (from, to) in markers {
        fs::rename(from, to).unwrap();
    }
    old.start_node(1).await;
    let node = old.url(1);
    let refused = old.run_failing(&["backup", "run", "file:///proc/self/cwd/backup", "--node", &node]).await;
    assert!(refused.contains("rolled back to before the upgrade"), "{refused}");
    wait_until("the status names the cause", WAIT_TIMEOUT, async || {
        let status = old.run(&["status", "--node", &node]).await;
        if status.contains("cwd/tier: a copy of this cluster has used it after") { Ok(()) } else { Err(status) }
    })
    .await;

    old.run(&["upgrade", "finish", "--node", &node]).await;
    for store in ["file:///proc/self/cwd/tier", "file:///proc/self/cwd/backup"] {
        old.run(&["store", "adopt", store, "--node", &node]).await;
    }
    old.run(&["backup", "run", "file:///proc/self/cwd/backup", "--node", &node]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_copy_that_is_upgraded_before_its_original_takes_no_store_over() {
    let mut world = prepare();
    let (dir, node) = (world.dir.path().to_owned(), world.url(1));
    let settings = fs::read_to_string(dir.join("cluster.toml")).unwrap();
    fs::write(dir.join("cluster.toml"), settings.replacen("name = \"", "name = \"staging-", 1)).unwrap();
    let schedule = "\n[backup]\nurl = 'file:///proc/self/cwd/backup'\nevery = '1h'\n";
    fs::write(dir.join("cluster.toml"), fs::read_to_string(dir.join("cluster.toml")).unwrap() + schedule).unwrap();
    world.start_node(1).await;
    wait_until("the scheduled backup is refused", WAIT_TIMEOUT, async || {
        let report = world.get(1, "/api/v1/backup").await.text();
        if report.contains("this may be a copy of it") { Ok(()) } else { Err(report) }
    })
    .await;
    world.run(&["backup", "run", "file:///proc/self/cwd/staging", "--node", &node]).await;
    let forget = ["backup", "forget", "file:///proc/self/cwd/backup", "--node", &node];
    assert!(world.run_failing(&forget).await.contains("this may be a copy of it"));
    fs::rename(dir.join("backup"), dir.join("share")).unwrap();
    fs::create_dir(dir.join("backup")).unwrap();
    for store in ["file:///proc/self/cwd/backup", "file:///proc/self/cwd/backup/"] {
        let refused = world.run_failing(&["backup", "run", store, "--node", &node]).await;
        assert!(refused.contains("unreadable or empty"), "{refused}");
    }
    fs::rename(dir.join("share"), dir.join("backup")).unwrap();
    world.run(&["upgrade", "finish", "--node", &node]).await;
    let refused = world.run_failing(&["backup", "run", "file:///proc/self/cwd/backup", "--node", &node]).await;
    assert!(refused.contains("it belongs to the cluster"), "{refused}");
    wait_until("the status names the cause", WAIT_TIMEOUT, async || {
        let status = world.run(&["status", "--node", &node]).await;
        if status.contains("cwd/tier: it belongs to the cluster") { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(["tier/owners", "backup/owners"].iter().all(|markers| !dir.join(markers).exists()));

    for store in ["file:///proc/self/cwd/tier", "file:///proc/self/cwd/backup"] {
        world.run(&["store", "adopt", store, "--node", &node]).await;
    }
    world.run(&["backup", "run", "file:///proc/self/cwd/backup", "--node", &node]).await;
}
