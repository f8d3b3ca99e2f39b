//! Stale reads from a node that has lost its majority.

use millpond_client::http::HttpResponse;
use millpond_core::time::parse_rfc3339;
use serde_json::Value;

use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

const SEARCH: &str = "/api/v1/search?stale=true&format=text&direction=forward";
const API: &str = r#"{service_name="api"}"#;

/// Kills all nodes, starts one, and waits until it serves stale reads.
pub async fn restart_alone(world: &mut TestCluster, id: u64) {
    world.kill_all();
    world.cluster.node(id).start().unwrap();
    wait_until("the node has loaded its replicas", WAIT_TIMEOUT, async || {
        let response = world.client.get(&(world.url(id) + SEARCH)).await.map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

fn as_of(response: &HttpResponse) -> Option<i64> {
    parse_rfc3339(response.headers.get("x-millpond-as-of")?.to_str().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_returns_its_last_write_before_and_after_a_restart() {
    let mut world = TestCluster::prepare_shards(3, 2, "", "");
    world.start_all().await;
    // From here on, a write is acknowledged only once node 1 has it.
    world.cluster.node(3).kill().unwrap();
    for line in ["first", "last"] {
        world.store(1, API, &[line.to_owned()]).await;
    }
    world.cluster.node(2).kill().unwrap();
    let url = world.url(1);
    assert_eq!(world.get(1, SEARCH).await.text(), "first\nlast");
    assert_eq!(metric(&world, 1, "millpond_stale_reads_total").await, 1);
    assert!(world.run_failing(&["search", "--node", &url]).await.contains("use --stale"));

    restart_alone(&mut world, 1).await;
    let count = format!("sum(count_over_time({API}[1h]))");
    let commands: [(&[&str], &str); 6] = [
        (&["search", "--raw"], "last\nfirst\n"),
        (&["search", "last", "-o", "csv"], "last"),
        (&["query", API, "--json"], r#""warnings":["stale result"#),
        (&["query", &count, "--instant"], " 2\n"),
        (&["labels", "service_name"], "api"),
        (&["series", "{}"], "api"),
    ];
    for (command, expected) in commands {
        let output = world.command(&[command, &["--stale", "--node", &url]].concat()).await;
        assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).matches("stale result: node 1").count(), 1, "{output:?}");
    }
    for path in ["/api/v1/shards/0/records?stale=true", "/loki/api/v1/tail?q=a&stale=true"] {
        assert!(world.get(1, path).await.text().contains("cannot be stale"), "{path}");
    }

    world.start_all().await;
    assert_eq!(world.query(1, API).await, ["first", "last"], "a stale read must not change a replica");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_age_of_idle_replicas_survives_a_restart_and_precedes_every_missed_write() {
    let mut world = TestCluster::prepare_shards(3, 2, "", "");
    world.start_all().await;
    let began = now();
    // The node stores the time once in each interval.
    let stored_by = began + 2 * i64::try_from(millpond_core::limits::GENERATION_INTERVAL.as_nanos()).unwrap();
    wait_until("the time advances without writes", WAIT_TIMEOUT, async || {
        let time = as_of(&world.get(1, SEARCH).await);
        if time > Some(stored_by) { Ok(()) } else { Err(format!("{time:?}")) }
    })
    .await;
    world.cluster.node(1).kill().unwrap();
    let killed = now();
    world.store(2, API, &["missed".to_owned()]).await;
    restart_alone(&mut world, 1).await;
    let response = world.get(1, SEARCH).await;
    assert_eq!(response.text(), "");
    assert!((began..killed).contains(&as_of(&response).unwrap()), "{:?}", response.headers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_a_local_replica_fails_the_read_or_is_named() {
    let mut world = TestCluster::prepare_shards(4, 4, "", "");
    world.start_all().await;
    world.cluster.nodes[1..].iter_mut().for_each(|node| node.kill().unwrap());
    for path in [SEARCH, "/api/v1/search/export?stale=true"] {
        let refused = world.get(1, path).await;
        assert!(refused.status == 503 && refused.text().contains("no complete replica"), "{}", refused.text());
    }
    let partial = world.get(1, "/api/v1/search?stale=true&partial=true").await;
    let partial: Value = serde_json::from_slice(&partial.body).unwrap();
    assert!(partial["partial"] == true && partial["warnings"][1].as_str().unwrap().contains("is missing"), "{partial}");
    let output = world.command(&["labels", "--stale", "--partial", "--node", &world.url(1)]).await;
    assert!(output.status.success() && String::from_utf8_lossy(&output.stderr).contains("is missing"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_that_is_only_in_the_raft_log_hides_its_records() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    world.start_all().await;
    world.cluster.node(3).kill().unwrap();
    wait_until("the metadata group has a leader", WAIT_TIMEOUT, async || {
        let response = world.get(1, "/api/v1/deletes").await;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    world.store(1, API, &["kept".to_owned(), "secret".to_owned()]).await;
    let local = async |id| world.get(id, "/api/v1/shards/0/records?source=local").await.text();
    let is_hidden = |text: String| text.contains("kept") && !text.contains("secret");
    let form = format!(r#"query={API} |= "secret"&start={}"#, now() / 1_000_000_000 - 3_600);
    // Once either node applies the request, the other has its entry, but learns of the commit only with the next heartbeat.
    tokio::select! {
        response = world.post(1, "/loki/api/v1/delete", "application/x-www-form-urlencoded", form) => assert_eq!(response.status, 204),
        () = async { while !is_hidden(local(1).await) && !is_hidden(local(2).await) {} } => {}
    }
    for id in [1, 2] {
        restart_alone(&mut world, id).await;
        assert_eq!(world.get(id, SEARCH).await.text(), "kept", "node {id}");
    }
}
