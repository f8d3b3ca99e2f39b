//! Raises the stream limit of a running cluster, for all tenants and for one.

use std::fs;

use millpond_testbed::observe::ReadSource;
use serde_json::{Value, json};

use crate::harness::{TestCluster, WAIT_TIMEOUT, now, wait_until};

/// Pushes one record to each of these streams of a tenant, and returns whether all were stored.
async fn push(world: &TestCluster, id: u64, tenant: &str, pods: std::ops::Range<u32>) -> bool {
    let now = now().to_string();
    let stream = |pod: u32| json!({"stream": {"pod": pod.to_string()}, "values": [[now, "x"]]});
    let body = json!({"streams": pods.map(stream).collect::<Value>()}).to_string();
    let headers = [("content-type", "application/json"), ("x-scope-orgid", tenant)];
    world.post_with(id, "/loki/api/v1/push", &headers, body).await.status.is_success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_raised_stream_limit_gives_the_same_records_on_replicas_with_different_settings() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.start_all().await;
    assert!(push(&world, 1, "acme", 0..5_000).await && !push(&world, 1, "acme", 5_000..5_001).await);

    let file = world.dir.path().join("cluster.toml");
    fs::write(&file, format!("streams_per_tenant = 5100\n{}", fs::read_to_string(&file).unwrap())).unwrap();
    world.cluster.node(1).kill().unwrap();
    world.start_node(1).await;
    assert!(push(&world, 1, "acme", 5_000..5_100).await && !push(&world, 1, "acme", 5_100..5_101).await);

    world.run(&["tenant", "set", "acme", "--streams", "5200", "--node", &world.url(2)]).await;
    wait_until("the tenant's own limit applies", WAIT_TIMEOUT, || async {
        if push(&world, 2, "acme", 5_100..5_200).await { Ok(()) } else { Err("refused".to_owned()) }
    })
    .await;
    assert!(!push(&world, 2, "acme", 5_200..5_201).await);

    world.cluster.node(3).kill().unwrap();
    world.start_node(3).await;
    for id in 1..=3 {
        wait_until("the replica has exactly the accepted records", WAIT_TIMEOUT, || async {
            let lines = world.shard_lines(id, 0, ReadSource::Local).await.map(|lines| lines.len());
            if matches!(lines, Ok(5_200)) { Ok(()) } else { Err(format!("{lines:?}")) }
        })
        .await;
    }
}
