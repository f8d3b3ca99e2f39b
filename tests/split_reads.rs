//! Long queries on a cluster with one shard: every replica serves a part, and a refresh uses the result cache.

use hyper::Method;
use millpond_client::http::{PushStreamEncoder, RetryingPushClient, encode};
use serde_json::Value;

use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

const HOUR: i64 = 3_600_000_000_000;
/// Each request holds one hour of records and fills a head. Together they exceed `SPLIT_BYTES_MIN`.
const REQUESTS: i64 = 72;
const LINES: i64 = 36;
const LINE_BYTES: usize = 30_000;
const SEAL_EARLY: &str = "\n[limits]\nhead_bytes_max = \"1 MiB\"\n";
/// Compaction makes no segment larger than an eighth of this. The records compress well, so retention drops none.
const SMALL_SEGMENTS: &str = "[retention]\nbytes = \"8 MiB\"\n";
const QUERY: &str = "sum%20by%20(part)%20(count_over_time(%7Bapp%3D%22long%22%7D%5B1h%5D))";

/// Runs the query over the four days before `end`. Returns the sum of all counts, and the explanation.
async fn count(world: &TestCluster, node: u64, end: i64, headers: &[(&str, &str)]) -> (u64, Value) {
    let (url, start) = (world.url(node), end - 96 * HOUR);
    let url = format!("{url}/loki/api/v1/query_range?query={QUERY}&start={start}&end={end}&step=1h&explain=true");
    let answer = world.client.request(Method::GET, &url, headers, bytes::Bytes::new()).await.unwrap();
    assert!(answer.status.is_success(), "{}", answer.text());
    let answer: Value = serde_json::from_slice(&answer.body).unwrap();
    let series = answer["data"]["result"].as_array().unwrap().iter();
    let points = series.flat_map(|series| series["values"].as_array().unwrap());
    (points.map(|point| point[1].as_str().unwrap().parse::<u64>().unwrap()).sum(), answer["data"]["explain"].clone())
}

fn number(value: &Value, path: &str) -> u64 {
    value.pointer(path).and_then(Value::as_u64).unwrap_or_else(|| panic!("no {path} in {value}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_query_is_shared_by_all_replicas_and_its_refresh_reads_little() {
    let mut world = TestCluster::prepare_shards(3, 1, SEAL_EARLY, SMALL_SEGMENTS);
    world.start_all().await;
    let (end, mut records) = (now(), (REQUESTS * LINES) as u64);
    let mut pusher = RetryingPushClient::new(world.client.clone(), world.running_urls(), 0, WAIT_TIMEOUT);
    let leader = world.wait_for_leaders().await[0].leader.unwrap();
    let line = "x".repeat(LINE_BYTES);
    for request in 0..REQUESTS {
        let mut stream = PushStreamEncoder::new(format!(r#"{{app="long",part="{}"}}"#, request % 3));
        (0..LINES).for_each(|at| stream.push(end - (REQUESTS - request) * HOUR + at, &line, []));
        pusher.push(&encode([&stream])).await.unwrap();
        // Ranges are balanced by bytes. One segment per request makes the blocks equally large.
        wait_until("the request is sealed", WAIT_TIMEOUT, || async {
            let head = metric(&world, leader, "millpond_head_bytes{shard=\"0\"}").await;
            if head == 0 { Ok(()) } else { Err(format!("{head} bytes in the head")) }
        })
        .await;
    }

    // A replica that is still sealing or catching up changes the plan, so repeat until the cluster is at rest.
    wait_until("an even split and a cheap refresh", WAIT_TIMEOUT, || async {
        let (sum, first) = count(&world, 1, end, &[("cache-control", "no-cache")]).await;
        assert_eq!((sum, number(&first, "/total/cache/hits")), (records, 0));
        let (blocks, ranges) = (number(&first, "/total/read/blocks"), first["shards"][0]["ranges"].as_array().unwrap());
        let on = |node| ranges.iter().filter(|range| range["node"] == node).map(|range| number(range, "/blocks")).sum();
        let shares: [u64; 3] = [1, 2, 3].map(on);
        assert_eq!(count(&world, 2, end, &[]).await.0, records);
        let (sum, refresh) = count(&world, 3, end + HOUR, &[]).await;
        assert_eq!(sum, records);
        let (reread, hits) = (number(&refresh, "/total/read/blocks"), number(&refresh, "/total/cache/hits"));
        let figures = format!("{blocks} blocks, by node {shares:?}; the refresh read {reread} with {hits} hits");
        eprintln!("{figures}");
        let is_even = shares.iter().all(|share| *share > 0 && share * 100 <= blocks * 40);
        if is_even && hits > 0 && reread * 20 <= blocks { Ok(()) } else { Err(figures) }
    })
    .await;
    for node in 1..=3 {
        for name in ["query_ranges_total", "result_cache_hits_total", "memory_used_bytes{by=\"result_cache\"}"] {
            assert!(metric(&world, node, &format!("millpond_{name}")).await > 0, "{name} on node {node}");
        }
    }

    let mut late = PushStreamEncoder::new(r#"{app="long",part="0"}"#);
    late.push(end - 50 * HOUR, "late", []);
    pusher.push(&encode([&late])).await.unwrap();
    records += 1;
    assert_eq!(count(&world, 1, end, &[]).await.0, records);

    let leader = world.wait_for_leaders().await[0].leader.unwrap();
    world.cluster.node(leader % 3 + 1).kill().unwrap();
    assert_eq!(count(&world, leader, end, &[]).await.0, records);
}
