//! Tiering in real processes: what moves to the bucket, what queries return, and what happens when the bucket or its key is unusable.

mod fixture;

use std::fs;

use fixture::{MARKER, OLD, OLD_RECORDS, RECENT, SEAL_SOON, SHARDS, TierWorld, records_in, tier_settings};
use futures_util::future::join_all;
use millpond_testbed::local::disk_bytes;
use serde_json::Value;

use crate::backup::{incompressible_lines, millpond, run_ok};
use crate::harness::outage::ProxyMode;
use crate::harness::{WAIT_TIMEOUT, files, metric, wait_until};

/// With this from the first upload on, a removal after a restart waits for 20 seconds instead of ten minutes.
const NO_GRACE: &str = "[deletes]\ngrace = '0s'\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_segments_move_to_the_bucket_once_and_every_node_gives_the_same_answers() {
    let mut tiered = TierWorld::start(3, String::new).await;
    let (before, segments) = (tiered.answers(1).await, tiered.old_files.len() / 3);
    tiered.tier(NO_GRACE).await;
    assert_eq!(tiered.segment_files().len(), 3 * SHARDS as usize, "today's segments must stay local");
    for node in 1..=3 {
        assert_eq!(tiered.answers(node).await, before, "node {node}");
    }
    assert!(!tiered.bucket.objects_containing(MARKER).await.is_empty(), "the search for plaintext must work");

    // Imitate an interrupted upload, whose directory differs in its nonce, and an object of another program.
    let live = tiered.bucket.list().await.into_keys().find(|name| name.ends_with(".blocks")).unwrap();
    let (dir, file) = live.rsplit_once('/').unwrap();
    let orphan = format!("{}{}/{file}", &dir[..dir.len() - 1], u8::from(dir.ends_with('0')));
    let foreign = format!("{}/notes.txt", dir.rsplit_once('/').unwrap().0);
    for name in [&orphan, &foreign] {
        tiered.bucket.write(name, "bytes".into()).await;
    }
    tiered.restart_with(&tier_settings(&format!("{}/edited", tiered.bucket.url()))).await;
    assert_eq!(tiered.answers(2).await, before, "after a restart with another URL");
    tiered.restart_with(&(tier_settings(&tiered.bucket.url()) + NO_GRACE)).await;
    wait_until("the orphan is reported", WAIT_TIMEOUT, async || {
        let counts =
            join_all((1..=3).map(|node| metric(&tiered.world, node, "millpond_tier_objects_unaccounted"))).await;
        if counts.iter().any(|count| *count > 0) { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
    assert!(tiered.bucket.list().await.contains_key(&orphan));
    tiered.restart_with(&format!("{}[retention]\nfree_after = '1s'\n", tier_settings(&tiered.bucket.url()))).await;
    tiered.world.end_waits(1).await;
    let objects = tiered.wait_for_segment_objects(segments).await;
    assert!(!objects.contains(&orphan) && objects.contains(&foreign), "{objects:?}");

    let node = tiered.world.cluster.node(3);
    node.kill().unwrap();
    fs::remove_dir_all(&node.data).unwrap();
    node.start().unwrap();
    tiered.world.readmit(3, 1).await;
    tiered.world.wait_for_placement(1, 3, &[1, 2, 3].into()).await;
    tiered.world.start_node(3).await;
    // The answers include reads of the node's own replicas, which may lag.
    join_all((0..SHARDS).map(|shard| tiered.world.replicated(3, shard))).await;
    assert_eq!(tiered.answers(3).await, before, "on the rebuilt node");
    assert_eq!(tiered.segment_files().len(), 3 * SHARDS as usize, "only today's segments must be copied");
    assert!(tiered.bucket.list().await.keys().all(|name| !name.starts_with("edited/")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_explained_and_cached_within_the_limit_and_expired_bundles_are_removed() {
    const CACHE_BYTES: u64 = 1 << 20;
    let mut lines = incompressible_lines(OLD_RECORDS, 3_000);
    let mut tiered = TierWorld::start(1, || lines.pop().unwrap()).await;
    tiered.tier(&format!("cache_bytes = {CACHE_BYTES}\n{NO_GRACE}")).await;
    let by_trace = format!(r#"{OLD} | trace_id="{}""#, fixture::trace_id(2, 1, 1));
    let (records, cold) = tiered.explain(1, &by_trace).await;
    assert!(records == 1 && cold["requests"].as_u64() > Some(0) && cold["bytes"].as_u64() > Some(0), "{cold}");
    wait_until("a repeated query needs only the cache", WAIT_TIMEOUT, async || {
        let (records, warm) = tiered.explain(1, &by_trace).await;
        let is_cached = records == 1 && warm["requests"] == 0 && warm["cachedBytes"].as_u64() > Some(0);
        if is_cached { Ok(()) } else { Err(warm.to_string()) }
    })
    .await;

    let (records, all) = tiered.explain(1, OLD).await;
    assert!(records == OLD_RECORDS && all["bytes"].as_u64() > Some(CACHE_BYTES), "{records}: {all}");
    let cache = tiered.world.cluster.node(1).data.join("cache");
    wait_until("the cache is within its limit", WAIT_TIMEOUT, async || {
        let sizes = files(&cache, "").into_iter().filter_map(|file| Some(file.metadata().ok()?.len()));
        let (on_disk, reported) = (sizes.sum::<u64>(), metric(&tiered.world, 1, "millpond_tier_cache_bytes").await);
        let is_within = (1..=CACHE_BYTES).contains(&on_disk) && (1..=CACHE_BYTES).contains(&reported);
        if is_within { Ok(()) } else { Err(format!("{on_disk} bytes on disk, {reported} reported")) }
    })
    .await;

    tiered
        .restart_with(&format!(
            "{}[retention]\nage = \"3d\"\nfree_after = \"0s\"\n",
            tier_settings(&tiered.bucket.url())
        ))
        .await;
    tiered.world.end_waits(1).await;
    tiered.wait_for_segment_objects(tiered.old_files.len() / 2).await;
    assert_eq!(tiered.explain(1, OLD).await.0, OLD_RECORDS / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_fails_only_the_queries_that_need_the_tier_and_names_the_cause() {
    let mut tiered = TierWorld::start(1, String::new).await;
    tiered.tier("").await;
    for (mode, causes) in [(ProxyMode::Refuse, ["refused"; 2]), (ProxyMode::Hang, ["timed out", "did not respond"])] {
        tiered.bucket.set_mode(mode).await;
        tiered.restart().await;
        let line = format!("{mode:?}");
        tiered.world.store(1, RECENT, std::slice::from_ref(&line)).await;
        assert_eq!(tiered.world.query(1, RECENT).await.last(), Some(&line));

        let (failed, partial) = tokio::join!(tiered.query(1, OLD, &[]), tiered.query(1, OLD, &[("partial", "true")]));
        let error = failed.text();
        assert_eq!(failed.status, 503, "{error}");
        assert!(error.contains(&tiered.bucket.url()) && causes.iter().any(|cause| error.contains(cause)), "{error}");
        let partial: Value = serde_json::from_slice(&partial.body).unwrap();
        let warning = partial["warnings"][0].as_str().unwrap_or_default();
        assert!(records_in(&partial) == 0 && warning.contains("its records from 2"), "{partial}");
    }
    tiered.bucket.set_mode(ProxyMode::Forward).await;
    assert_eq!(tiered.explain(1, OLD).await.0, OLD_RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filling_disk_tiers_segments_that_are_not_old_enough() {
    let mut tiered = TierWorld::start(1, String::new).await;
    let (before, all_files) = (tiered.answers(1).await, tiered.segment_files());
    let filling = format!("{SEAL_SOON}disk_warn_percent = 1\ndisk_warn_free = \"1048576 GiB\"\n");
    tiered.world.cluster.set_settings(&filling).unwrap();
    tiered.restart_with(&format!("[tier]\nurl = {:?}\nafter = \"30d\"\n", tiered.bucket.url())).await;
    tiered.wait_until_deleted(&all_files).await;
    assert_eq!(tiered.answers(1).await, before);
    assert_eq!(disk_bytes(&tiered.world.cluster.node(1).data.join("cache")), 0, "a filling disk must not cache");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_the_nodes_do_not_share_tiers_nothing_and_says_why() {
    let mut tiered = TierWorld::start(3, String::new).await;
    // The same URL names another directory on each node, as on separate hosts without the mount.
    for node in &mut tiered.world.cluster.nodes {
        let host = tiered.world.dir.path().join(format!("host-{}", node.id));
        fs::create_dir(&host).unwrap();
        node.wrapper = vec!["env".into(), "--chdir".into(), host.into()];
    }
    tiered.restart_with(&tier_settings("file:///proc/self/cwd/tier")).await;
    wait_until("a node reports the cause", WAIT_TIMEOUT, async || {
        let logs: String = tiered.world.cluster.nodes.iter().map(|node| node.log_tail()).collect();
        let is_reported = logs.contains("cannot read what node") && logs.contains("every node needs the same tier");
        if is_reported { Ok(()) } else { Err(logs) }
    })
    .await;
    assert!(tiered.old_files.iter().all(|file| file.exists()));
    let (records, read) = tiered.explain(1, OLD).await;
    assert!(records == OLD_RECORDS && read["requests"] == 0, "{records}: {read}");

    // Nothing removes what the failed uploads may have left.
    tiered.restart_with("").await;
    let node = tiered.world.url(1);
    tiered.world.run(&["delete", OLD, "--since", "30d", "--yes", "--node", &node]).await;
    let listed = tiered.world.get(1, "/api/v1/deletes").await.text();
    assert!(listed.contains("file:///proc/self/cwd/tier/"), "{listed}");

    // Once that URL leads to the tier, nobody must be told to remove it.
    let host = tiered.world.dir.path().join("host-1");
    for node in &mut tiered.world.cluster.nodes {
        node.wrapper = vec!["env".into(), "--chdir".into(), host.clone().into()];
    }
    tiered.restart_with(&tier_settings(&format!("file://{}/tier", host.display()))).await;
    tiered.wait_until_deleted(&tiered.old_files).await;
    let listed = tiered.world.get(1, "/api/v1/deletes").await;
    assert!(listed.status == 200 && !listed.text().contains("/proc/self/cwd"), "{}", listed.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_tier_reveals_nothing_and_a_wrong_key_is_not_reported_as_data_loss() {
    let mut tiered = TierWorld::start(1, String::new).await;
    let before = tiered.answers(1).await;
    let settings = |key: &str| format!("{SEAL_SOON}[encryption]\nkey_file = {key:?}\n");
    for key in ["right.key", "wrong.key"] {
        run_ok(&["key", "generate", tiered.world.dir.path().join(key).to_str().unwrap()], &[]).await;
    }
    tiered.world.cluster.set_settings(&settings("right.key")).unwrap();
    tiered.tier("").await;
    assert_eq!(tiered.bucket.objects_containing(MARKER).await, [""; 0]);
    // A node renews its marker and its descriptions when it starts.
    let bundles = async |tiered: &TierWorld| {
        let mut objects = tiered.bucket.list().await;
        objects.retain(|name, _| !name.starts_with("owners/") && !name.contains("/descriptions/"));
        objects
    };
    let objects = bundles(&tiered).await;

    tiered.world.cluster.set_settings(&settings("wrong.key")).unwrap();
    tiered.restart().await;
    let failed = tiered.query(1, OLD, &[]).await;
    let error = format!("{:?} {}", failed.headers, failed.text());
    assert!(failed.status == 503 && error.contains("wrong.key lacks master key 1"), "{error}");
    assert!(!error.contains("data_loss") && !error.contains("damaged"), "{error}");

    fs::copy(tiered.world.dir.path().join("right.key"), tiered.world.dir.path().join("wrong.key")).unwrap();
    assert_eq!(tiered.answers(1).await, before, "the right key must work without a restart");
    assert_eq!(bundles(&tiered).await, objects);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_use_another_replica_if_only_the_leader_cannot_read_the_tier() {
    let mut tiered = TierWorld::start(3, String::new).await;
    tiered.tier("").await;
    let (mut variables, node) = (tiered.bucket.variables(), tiered.world.cluster.node(1));
    variables.last_mut().unwrap().1 = "expired".to_owned();
    node.kill().unwrap();
    node.set_variables(variables);
    tiered.world.start_node(1).await;
    wait_until("node 1 leads a shard", 2 * WAIT_TIMEOUT, async || {
        let member = tiered.world.member(2, 1).await?;
        if member.leads > 0 { Ok(()) } else { Err(format!("{member:?}")) }
    })
    .await;
    let answer = tiered.query(2, OLD, &[]).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    assert_eq!(records_in(&serde_json::from_slice(&answer.body).unwrap()), OLD_RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_read_on_a_lone_restarted_node_includes_the_tier() {
    let mut tiered = TierWorld::start(3, String::new).await;
    tiered.tier("").await;
    crate::queries::stale::restart_alone(&mut tiered.world, 2).await;
    let answer = tiered.query(2, OLD, &[("stale", "true")]).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    assert_eq!(records_in(&serde_json::from_slice(&answer.body).unwrap()), OLD_RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_continue_while_removals_fail_and_renewed_credentials_need_no_restart() {
    let mut tiered = TierWorld::start(1, String::new).await;
    let expire_and_tier_all =
        format!("[tier]\nurl = {:?}\nafter = '1s'\n[retention]\nage = '3d'\nfree_after = '0s'\n", tiered.bucket.url());
    tiered.tier(NO_GRACE).await;
    let (mut objects, recent) = (tiered.bucket.list().await, tiered.segment_files());
    objects.retain(|name, _| name.ends_with(".blocks"));
    tiered.bucket.set_mode(ProxyMode::FailRemovals).await;
    tiered.restart_with(&expire_and_tier_all).await;
    tiered.world.end_waits(1).await;
    tiered.wait_until_deleted(&recent).await;
    let after = tiered.bucket.list().await;
    assert!(objects.keys().all(|name| after.contains_key(name)), "the removals must have failed");
    let [config, data] = ["node-1.toml", "dry-run"].map(|name| tiered.world.path_of(name));
    let attach = ["store", "attach", "--config", &config, "--data", &data, "--dry-run"];
    wait_until("every shard has described its new bundle", WAIT_TIMEOUT, async || {
        let (output, plan) = millpond(&attach, &tiered.bucket.variables()).await;
        if output.status.success() && plan.contains("408 records") { Ok(()) } else { Err(plan) }
    })
    .await;

    let (file, mut variables) = (tiered.world.dir.path().join("secret"), tiered.bucket.variables());
    let (name, secret) = variables.pop().unwrap();
    fs::write(&file, "expired").unwrap();
    variables.push((name + "_FILE", file.display().to_string()));
    tiered.world.cluster.node(1).set_variables(variables);
    tiered.restart().await;
    assert_eq!(tiered.query(1, OLD, &[]).await.status, 503);
    fs::write(&file, secret).unwrap();
    assert_eq!(tiered.explain(1, OLD).await.0, OLD_RECORDS / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_listings_fail_neither_a_repair_nor_the_first_query_and_a_delete_says_that_it_is_unpublished() {
    let mut tiered = TierWorld::start(1, String::new).await;
    tiered.tier("").await;
    let (url, node) = (tiered.bucket.url(), tiered.world.url(1));
    tiered.bucket.set_mode(ProxyMode::SlowListings).await;
    run_ok(&["tier", "repair", &url, "--node", &node, "--missing-only", "--dry-run"], &tiered.bucket.variables()).await;
    // With an edited URL, as after an attachment, nothing is published, and no check of the owner lists the key ring.
    tiered.restart_with(&tier_settings(&format!("{url}/edited"))).await;
    assert_eq!(tiered.explain(1, OLD).await.0, OLD_RECORDS);
    let (output, text) = millpond(&["delete", OLD, "--since", "30d", "--yes", "--node", &node], &[]).await;
    assert!(output.status.success() && text.contains("has not published the request"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_waits_for_the_slow_listings_of_the_tier() {
    let mut tiered = TierWorld::start(1, String::new).await;
    tiered.tier("").await;
    let (backups, node) = (tiered.world.path_of("backups"), tiered.world.url(1));
    run_ok(&["backup", "run", &format!("file://{backups}"), "--node", &node], &[]).await;
    let lost = tiered.world.cluster.node(1);
    lost.kill().unwrap();
    fs::remove_dir_all(&lost.data).unwrap();
    tiered.bucket.set_mode(ProxyMode::SlowListings).await;
    tiered.world.start_node(1).await;
    let (output, text) = millpond(&["restore", "--from", &backups, "--to", &node], &[]).await;
    assert!(output.status.success() && !text.contains("cannot read all of its tier"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_whose_object_has_left_the_store_since_it_was_read_back_is_not_committed() {
    let mut tiered = TierWorld::start(1, String::new).await;
    // Several listings lie between the last object and the commit.
    tiered.bucket.set_mode(ProxyMode::SlowListings).await;
    tiered.restart_with(&tier_settings(&tiered.bucket.url())).await;
    let segment = wait_until("a bundle is uploaded", 3 * WAIT_TIMEOUT, async || {
        let names: Vec<_> = tiered.bucket.list().await.into_keys().collect();
        let dir = names.iter().find_map(|name| name.strip_suffix("index-0")).ok_or_else(String::new)?;
        names.iter().find(|name| name.starts_with(dir) && name.ends_with(".blocks")).cloned().ok_or_else(String::new)
    })
    .await;
    tiered.bucket.delete(&segment).await;
    wait_until("the upload is refused", 3 * WAIT_TIMEOUT, async || {
        let log = tiered.world.cluster.nodes[0].log_tail();
        if log.contains("objects have left the tier") { Ok(()) } else { Err(log) }
    })
    .await;
    tiered.bucket.set_mode(ProxyMode::Forward).await;
    tiered.wait_until_deleted(&tiered.old_files).await;
    assert_eq!(tiered.explain(1, OLD).await.0, OLD_RECORDS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_is_described_before_the_next_one_is_uploaded() {
    let mut tiered = TierWorld::start(1, String::new).await;
    let dir = tempfile::tempdir().unwrap();
    tiered.restart_with(&tier_settings(&format!("file://{}", dir.path().display()))).await;
    tiered.wait_until_deleted(&tiered.old_files).await;
    let written = |path: &std::path::PathBuf| Some(fs::metadata(path).ok()?.modified().unwrap());
    let last_upload = files(dir.path(), ".blocks").into_iter().max_by_key(written).unwrap();
    let last_shard = last_upload.ancestors().nth(2).unwrap();
    for shard in (0..SHARDS).map(|shard| shard.to_string()).filter(|shard| !last_shard.ends_with(shard)) {
        let descriptions = files(&last_shard.with_file_name("descriptions").join(shard), "");
        assert!(descriptions.iter().map(written).max().unwrap() <= written(&last_upload), "{descriptions:?}");
    }
}
