//! Recovery from a data directory that a release has written, while that release's other nodes return.

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, repository};
use crate::release::{old_binaries, prepare_node, this_build};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases in MILLPOND_RELEASED"]
async fn a_directory_of_each_release_is_recovered_and_ignores_its_old_peers() {
    for binary in old_binaries() {
        let mut world = TestCluster::start_with(&binary, |spec| spec.shards = 2).await;
        let producers = Producers::start(&world.cluster, Load { producers: 4, ..Load::light() });
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        world.verify(&producers.stop().await).await;
        let selector = r#"{service_name="producer"}"#;
        let before = world.query(1, selector).await;
        world.kill_all();

        let file = world.dir.path().join("node-1.toml");
        world.run(&["recover", "--yes", "--config", file.to_str().unwrap()]).await;
        world.switch_to(1, this_build()).await;
        world.start_all().await;
        world.store(2, selector, &["stray".to_owned()]).await;
        assert_eq!(world.query(1, selector).await, before, "{}", binary.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_directory_of_cluster_version_11_has_the_records_on_both_sides_of_its_gap() {
    let mut world = prepare_node(&repository().join("tests/golden/version-11.tar.zst"));
    world.start_node(1).await;
    let (selector, from, to) = (r#"{service_name="api"}"#, "2026-12-28T00:00:00Z", "2026-12-29T00:00:00Z");
    let found = world.run(&["query", selector, "--raw", "--from", from, "--to", to, "--node", &world.url(1)]).await;
    assert_eq!(found, "after\nbefore\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_directory_of_cluster_version_11_and_the_descriptions_in_its_tier_give_the_same_records() {
    let mut world = prepare_node(&repository().join("tests/golden/version-11-stores.tar.zst"));
    let (selector, from, to) = (r#"{service_name="api"}"#, "2026-12-28T00:00:00Z", "2026-12-30T00:00:00Z");
    let query = ["query", selector, "--raw", "--from", from, "--to", to, "--node", &world.url(1)];
    world.cluster.node(1).wrapper = vec!["env".into(), "-C".into(), world.dir.path().into()];
    world.start_node(1).await;
    assert_eq!(world.run(&query).await, "kept\n");

    world.cluster.node(1).kill().unwrap();
    std::fs::remove_dir_all(&world.cluster.node(1).data).unwrap();
    let mut attach = std::process::Command::new(this_build());
    attach.args(["store", "attach", "--config", "node-1.toml"]).current_dir(world.dir.path());
    let output = attach.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    world.start_node(1).await;
    assert_eq!(world.run(&query).await, "kept\n");
}
