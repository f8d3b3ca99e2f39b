//! Releases without encryption meet an encrypted backup store.

use std::fs;

use millpond_core::id::ClusterVersion;

use crate::harness::{TestCluster, WAIT_TIMEOUT, files, wait_until};
use crate::release::releases_before;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_release_asks_for_an_upgrade_to_read_an_encrypted_store_and_deletes_nothing_from_it() {
    for release in releases_before(ClusterVersion::TIERING) {
        let dir = tempfile::tempdir().unwrap();
        let (key, store) = (dir.path().join("key").display().to_string(), dir.path().join("store"));
        let url = format!("file://{}", store.display());
        let mut world = TestCluster::prepare_shards(1, 2, &format!("[encryption]\nkey_file = {key:?}\n"), "");
        world.run(&["key", "generate", &key]).await;
        world.start_all().await;
        world.store(1, r#"{service_name="a"}"#, &["encrypted".to_owned()]).await;
        world.run(&["backup", "run", &url, "--node", &world.url(1)]).await;
        let encrypted = files(&store, "");
        for file in &encrypted {
            fs::File::open(file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }

        let verify = tokio::process::Command::new(release.binary()).args(["backup", "verify", &url]).output();
        let output = verify.await.unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && stderr.contains("1000") && !stderr.contains("damaged"), "{stderr}");

        let schedule = format!("[backup]\nurl = {url:?}\nevery = \"2s\"\nkeep = 1\n");
        let mut old = TestCluster::prepare_shards(1, 2, "", &schedule);
        old.switch_to(1, &release.binary()).await;
        // A cleanup follows each backup, and would leave only one of them.
        wait_until("the release has made three backups", WAIT_TIMEOUT, || async {
            let manifests = files(&store.join("backups"), ".json");
            if manifests.len() >= 5 { Ok(()) } else { Err(format!("{manifests:?}")) }
        })
        .await;
        assert!(encrypted.iter().all(|file| file.exists()) && !store.join("retired").exists());
    }
}
