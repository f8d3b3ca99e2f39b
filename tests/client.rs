//! The crate `millpond-client` against a real, secured cluster. Its tests with mock nodes are in `actors/client/tests`.

use std::fs;
use std::time::{Duration, SystemTime};

use millpond_client::{Client, ClientBuilder, Error, Record};
use millpond_core::limits;
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing_subscriber::layer::SubscriberExt as _;

use crate::harness::{TestCluster, WAIT_TIMEOUT};

const SHOP: &str = r#"{service_name="shop"}"#;
/// Enough for a query to need several pages.
const BATCHES: usize = 30;
const BATCH_RECORDS: usize = 80;

fn builder(world: &TestCluster) -> ClientBuilder {
    let authority = world.dir.path().join("tls/authority.pem");
    Client::builder(world.cluster.urls()).ca_file(authority).tenant("acme").retry_for(WAIT_TIMEOUT)
}

fn lines(records: &[Record]) -> Vec<&str> {
    records.iter().map(|record| record.line.as_str()).collect()
}

#[tokio::test]
async fn pushes_queries_a_tail_and_the_tracing_layer_lose_and_double_nothing_when_a_node_is_killed() {
    let mut world = TestCluster::prepare_secure(3);
    world.start_all().await;
    let (url, request) =
        (format!("{}/api/v1/tokens", world.url(1)), json!({"name": "shop", "roles": ["write", "read"]}));
    let created: Value = serde_json::from_slice(&world.client.post_json(&url, &request).await.unwrap().body).unwrap();
    let token_file = world.dir.path().join("shop.token");
    fs::write(&token_file, created["token"].as_str().unwrap()).unwrap();
    // The other nodes may not know the token yet.
    let client = builder(&world).token_file(token_file).retry_unauthorized(true).build().unwrap();
    let (layer, guard) = client.tracing_layer("traced").start().unwrap();
    let subscriber = tracing::Dispatch::new(tracing_subscriber::registry().with(layer));

    let start = SystemTime::now();
    let record = |number: usize| {
        let record = Record::new(number.to_string()).at(start + Duration::from_micros(number as u64));
        record.label("service_name", "shop").label("part", format!("\"\\\n{}", number % 8)).field("number", number)
    };
    let sent: Vec<Record> = (0..BATCHES * BATCH_RECORDS).map(record).collect();
    let mut tail = client.tail(SHOP).await.unwrap();
    let victim = (1..=3).find(|id| world.url(*id) == tail.node()).unwrap();
    let mut tailed = Vec::new();
    for (number, batch) in sent.chunks(BATCH_RECORDS).enumerate() {
        tracing::dispatcher::with_default(&subscriber, || tracing::warn!(number, "{number}"));
        let kill = async {
            if number == BATCHES / 3 {
                tailed.push(timeout(WAIT_TIMEOUT, tail.next()).await.unwrap().unwrap());
                world.cluster.node(victim).kill().unwrap();
            }
        };
        let key = format!("batch-{number}");
        tokio::join!(client.push_with_key(&key, batch), kill).0.unwrap();
    }
    client.push_with_key("batch-0", &sent[..BATCH_RECORDS]).await.unwrap();
    assert!(client.nodes()[victim as usize - 1].failures > 0);

    let range = start..start + Duration::from_secs(500);
    let found = client.query(SHOP, range.clone()).all().await.unwrap();
    assert_eq!(lines(&found), lines(&sent));
    assert_eq!(found[9], sent[9].clone().field("detected_level", "unknown"));
    while tailed.len() < sent.len() {
        tailed.push(timeout(WAIT_TIMEOUT, tail.next()).await.unwrap().unwrap());
    }
    tailed.sort_by_key(|record| record.time);
    assert!(tailed == found && tail.node() != world.url(victim));

    let oversized = "x".repeat(2 * limits::LINE_BYTES_MAX);
    tracing::dispatcher::with_default(&subscriber, || tracing::error!(oversized, "{oversized}"));
    let stats = tokio::task::spawn_blocking(move || guard.flush(WAIT_TIMEOUT)).await.unwrap();
    assert_eq!((stats.stored, stats.dropped), (BATCHES as u64 + 1, 0));
    let traced = client.query(r#"{service_name="traced"}"#, range).newest_first().all().await.unwrap();
    assert_eq!((traced[0].line.len(), &*traced[0].fields["truncated"]), (limits::LINE_BYTES_MAX, "line,fields"));
    assert_eq!(lines(&traced[1..]), (0..BATCHES).rev().map(|number| number.to_string()).collect::<Vec<_>>());
    assert_eq!(traced[1].fields["detected_level"], "warn");

    check_metrics_and_errors(&world, start).await;
}

async fn check_metrics_and_errors(world: &TestCluster, start: SystemTime) {
    let file = |name: &str| world.dir.path().join("tls").join(name);
    let client = builder(world).client_certificate(file("admin.pem"), file("admin.key")).build().unwrap();
    let (count, later) = (format!("sum(count_over_time({SHOP}[1h]))"), start + Duration::from_secs(60));
    let total = (BATCHES * BATCH_RECORDS) as f64;
    assert_eq!(client.query_instant(&count, later).await.unwrap()[0].samples[0].value, total);
    let series =
        client.query_range(&count, later..later + Duration::from_secs(60), Duration::from_secs(20)).await.unwrap();
    assert!(series[0].samples.len() > 2 && series[0].samples.iter().all(|sample| sample.value == total), "{series:?}");

    let records = [Record::new("fits"), Record::new("x".repeat(limits::LINE_BYTES_MAX + 1))];
    let pushed = client.push(&records).await;
    assert!(matches!(&pushed, Err(Error::Rejected(rejection)) if rejection.stored == 1), "{pushed:?}");
    assert!(matches!(client.tail("{").await, Err(Error::Refused { status: 400, .. })));
    assert!(matches!(client.query(&count, start..later).all().await, Err(Error::Refused { status: 400, .. })));
    let coded =
        builder(world).client_certificate(file("admin.pem"), file("admin.key")).error_codes(true).build().unwrap();
    for error in [coded.tail("{").await.unwrap_err(), coded.query_instant("{", later).await.unwrap_err()] {
        assert_eq!(error.code(), Some(millpond_client::ErrorCode::QuerySyntax), "{error}");
    }
    let anonymous = builder(world).build().unwrap();
    assert!(matches!(anonymous.push(&records[..1]).await, Err(Error::Refused { status: 401, .. })));
}

#[test]
fn the_client_depends_on_no_other_crate_of_millpond_and_knows_the_nodes_messages() {
    let manifest: toml::Table = include_str!("../actors/client/Cargo.toml").parse().unwrap();
    assert!(!manifest["dependencies"].as_table().unwrap().keys().any(|name| name.starts_with("millpond")));
    // Released clients recognize these two errors by their text.
    assert!(millpond_api::queries::QUERY_CANCELLED.starts_with("the query was cancelled"));
    assert!(millpond_actors::ingest::TOO_MANY_STREAMS.contains("limit of streams per shard"));
}
