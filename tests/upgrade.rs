//! Upgrades a cluster node by node under load to a build that supports one more protocol and disk version. The two builds must
//! interoperate, including after a rollback. An incompatible build must be rejected with an error that names both builds.
//!
//! The later build is the example `millpond-next`. `cargo test` builds it, and so does `cargo build -p millpond --example millpond-next`.

use std::path::{Path, PathBuf};

use crate::harness::{Load, MILLPOND, Producers, TestCluster, WAIT_TIMEOUT, wait_until};
use millpond_api::status::StatusReport;
use millpond_core::cluster::BuildVersions;
use millpond_core::id::ClusterVersion;

fn next_build_path() -> PathBuf {
    let path = Path::new(MILLPOND).with_file_name("examples").join("millpond-next");
    assert!(path.exists(), "build {} first: the example `millpond-next` of the package `millpond`", path.display());
    path
}

impl TestCluster {
    /// Stops a node gracefully, and starts it with another executable under the `wrapper` command.
    async fn restart_with_executable(&mut self, id: u64, executable: &Path, wrapper: &[&str]) {
        self.stop_node(id).await;
        let node = self.cluster.node(id);
        node.executable = executable.to_owned();
        node.wrapper = wrapper.iter().map(Into::into).collect();
        node.start().unwrap();
    }

    async fn version(&self, id: u64) -> String {
        self.get_decoded::<StatusReport>(id, "/api/v1/status").await.version
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_node_by_node_and_an_incompatible_build_is_rejected() {
    let (next_build_path, now) = (next_build_path(), BuildVersions::default().version);
    let mut world = TestCluster::start(3, "").await;
    let producers = Producers::start(&world.cluster, Load::light());
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Try to skip a version, by starting a build that no longer supports the cluster's current protocol.
    world.restart_with_executable(3, &next_build_path, &["env", "DROPS_OLD=1"]).await;
    let refusal = wait_until("`node list` names both builds", WAIT_TIMEOUT, || async {
        let list = world.run(&["node", "list", "--node", &world.url(1)]).await;
        let line = list.lines().find(|line| line.starts_with("node 3: ")).map(str::to_owned);
        line.filter(|line| line.contains(&format!("+after-next with protocol {}", ClusterVersion::NEWEST.0 + 1)))
            .ok_or(list)
    })
    .await;
    println!("{refusal}");
    assert!(
        refusal.contains(&format!("this node runs millpond {now} with protocol {}:", ClusterVersion::NEWEST)),
        "{refusal}"
    );
    assert!(!millpond_testbed::observe::is_ready(&world.client, &world.url(3)).await);
    world.cluster.node(3).kill().unwrap();
    world.cluster.node(3).executable = MILLPOND.into();
    world.start_node(3).await;
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Upgrade one node at a time, and roll the first one back once.
    let there = [
        (3, &next_build_path),
        (3, &PathBuf::from(MILLPOND)),
        (3, &next_build_path),
        (2, &next_build_path),
        (1, &next_build_path),
    ];
    for (id, executable) in there {
        producers.take_worst();
        world.restart_with_executable(id, executable, &[]).await;
        world.start_node(id).await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        let (version, worst) = (world.version(id).await, producers.take_worst());
        println!("node {id} runs {version}; worst request during the restart: {worst:?}");
        assert_eq!(version.ends_with("+next"), *executable == next_build_path, "{version}");
    }
    // The build that was rejected earlier is compatible with the upgraded nodes.
    world.restart_with_executable(1, &next_build_path, &["env", "DROPS_OLD=1"]).await;
    world.start_node(1).await;
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
}
