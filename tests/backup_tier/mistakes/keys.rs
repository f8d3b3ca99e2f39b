//! Mistakes during the rotation of a key.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_key_that_the_tier_or_a_copy_of_a_store_still_needs_is_not_dropped_unnoticed() {
    let mut source = Source::start(1, "1h").await;
    let key = source.path("master.key").display().to_string();
    source.world.run(&["key", "generate", &key]).await;
    source
        .world
        .cluster
        .set_settings(&format!("[encryption]\nkey_file = {key:?}\n[limits]\nhead_age_max = '1s'\n"))
        .unwrap();
    source.restart(|_, settings| settings).await;
    // The tier's description names the new store, and that write encrypts it.
    source.back_up(1, "backups").await;
    let is_encrypted = async || source.path("tier/keyring").exists().then_some(()).ok_or_else(String::new);
    wait_until("the tier is encrypted", WAIT_TIMEOUT, is_encrypted).await;
    copy_dir(&source.path("backups"), &source.path("copy"));
    fs::create_dir(source.path("mount")).unwrap();
    let [backups, copy, mount] = ["backups", "copy", "mount"].map(|name| url(&source.path(name)));
    source.world.run(&["key", "add", &key]).await;
    source.world.run(&["key", "rotate", "--key-file", &key, "--store", &backups]).await;

    source.assert_refused(&["move", &backups, &copy], "`keyring`").await;
    let status = source.world.run(&["key", "status", "--key-file", &key, "--store", &backups, "--store", &mount]).await;
    assert!(!status.contains("is not needed"), "{status}");
    let text = fs::read_to_string(&key).unwrap();
    fs::write(&key, text.lines().find(|line| line.starts_with("2 ")).unwrap()).unwrap();
    source.delete_marked().await;
    source.wait_for_status("lacks master key 1").await;
}
