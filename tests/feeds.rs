//! Feeds and consumer groups as an operator manages them: the commands, exact lag, and backups.

use std::time::Duration;

use hyper::Method;
use millpond_api::kafka::{FEEDS_PATH, FeedList, GroupList, GroupState, Lag};
use millpond_core::config::ListenerProtocol;
use millpond_core::kafka::api::groups::{Caller, MemberName};
use millpond_testbed::kafka::KafkaClient;
use millpond_testbed::ports::IngestAddresses;
use tokio::net::TcpStream;

use crate::harness::kafka::{Connection, produce, values};
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_until};

const ERRORS: &str = r#"{service_name=~"shop|orders"} |= "error""#;
const SHOP: &str = r#"{service_name="shop"}"#;

/// Starts the nodes, each with a Kafka listener that needs no TLS.
pub async fn start_with_kafka(mut world: TestCluster, settings: &str) -> TestCluster {
    let listener = IngestAddresses::of(&world.cluster).listener(ListenerProtocol::Kafka);
    world.cluster.set_settings(&format!("{settings}{listener}insecure = true\n")).unwrap();
    world.start_all().await;
    world
}

pub async fn connect(world: &TestCluster, node: u64) -> Connection {
    let address = IngestAddresses::of(&world.cluster).address(ListenerProtocol::Kafka, node);
    KafkaClient::new(TcpStream::connect(address).await.unwrap())
}

/// Commits an offset of partition 0 without joining the group.
pub async fn commit(coordinator: &mut Connection, group: &str, topic: &str, offset: i64) {
    let caller = Caller { member: MemberName::default(), generation: -1 };
    coordinator.commit(group, &caller, topic, 0, offset).await.unwrap().unwrap();
}

pub fn counted(messages: u64) -> Lag {
    Lag::Counted { messages, expired: false }
}

async fn show(world: &TestCluster, node: u64, group: &str) -> GroupList {
    serde_json::from_str(&world.run(&["group", "show", group, "--json", "--node", &world.url(node)]).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_has_the_records_of_every_protocol_and_comes_back_from_a_backup() {
    let world = start_with_kafka(TestCluster::prepare_single(1), "").await;
    let node = world.url(1);
    world.store(1, SHOP, &["error by Loki".to_owned(), "fine".to_owned()]).await;
    world.run(&["feed", "create", "errors", SHOP, "--node", &node]).await;
    produce(&mut connect(&world, 1).await, "orders", &["fine", "error by Kafka"]).await.unwrap();
    for (name, query, cause) in [
        ("errors", ERRORS, "--replace"),
        ("orders", ERRORS, "is a topic with records"),
        ("new", "vector(1)", "needs a log query"),
        ("new", r#"{a=~"("}"#, "400"),
        ("new", r#"{a="b"} | line_format "{{""#, "400"),
    ] {
        let error = world.run_failing(&["feed", "create", name, query, "--node", &node]).await;
        assert!(error.contains(cause), "{query}: {error}");
    }
    assert_eq!(world.exchange(1, Method::DELETE, &format!("{FEEDS_PATH}/a%2Fb"), "").await.0, 400);
    world.run(&["feed", "create", "errors", ERRORS, "--replace", "--node", &node]).await;
    assert!(world.run(&["feed", "create", "errors", ERRORS, "--node", &node]).await.starts_with("unchanged"));
    assert_eq!(values(&mut connect(&world, 1).await, "errors").await, ["error by Loki", "error by Kafka"]);

    world.run(&["feed", "create", "orders", ERRORS, "--tenant", "acme", "--node", &node]).await;
    commit(&mut connect(&world, 1).await, "billing", "errors", 1).await;
    let backups = tempfile::tempdir().unwrap();
    let store = format!("file://{}", backups.path().display());
    world.run(&["backup", "run", &store, "--node", &node]).await;
    drop(world);

    let world = start_with_kafka(TestCluster::prepare_single(1), "").await;
    let node = world.url(1);
    world.run(&["feed", "create", "orders", SHOP, "--tenant", "acme", "--node", &node]).await;
    commit(&mut connect(&world, 1).await, "billing", "early", 0).await;
    let restore = ["restore", "--from", &store, "--to", &node];
    let output = world.run(&restore).await;
    assert!(output.contains("restored 1 feed;") && output.contains("these names: acme/orders"), "{output}");
    let mut consumed = values(&mut connect(&world, 1).await, "errors").await;
    consumed.sort();
    assert_eq!(consumed, ["error by Kafka", "error by Loki"]);
    let mut member = connect(&world, 1).await;
    let start = member.list_offset("errors", 0, -2).await.unwrap();
    assert_eq!(member.committed("billing", "errors", 0).await.unwrap(), start, "Sarama skips from below the start");
    let topics = show(&world, 1, "billing").await.groups.remove(0).topics;
    assert_eq!(
        Vec::from_iter(topics.iter().map(|it| (&*it.name, &it.lag))),
        [("early", &counted(0)), ("errors", &counted(2))]
    );

    world.run(&["feed", "delete", "errors", "--node", &node]).await;
    world.run(&restore).await;
    let list: FeedList = serde_json::from_str(&world.run(&["feed", "list", "--json", "--node", &node]).await).unwrap();
    assert_eq!(Vec::from_iter(list.feeds.iter().map(|feed| [&feed.tenant, &feed.query])), [["acme", SHOP]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_members_and_counts_only_the_messages_that_a_group_will_get() {
    const GROUP: &str = "../a&selector=b #\x1b[2J";
    let mut world = start_with_kafka(TestCluster::prepare_shards(3, 2, "", ""), "").await;
    world.wait_for_leaders().await;
    let mut client = connect(&world, 1).await;
    let leader = client.metadata(Some("orders")).await.unwrap().topics[0].1[0];
    let coordinator = client.find_coordinator(GROUP).await.unwrap().unwrap().id as u64;
    let (mut producer, other) = (connect(&world, leader as u64).await, coordinator % 3 + 1);
    for _ in 0..3 {
        produce(&mut producer, "orders", &[r#"{"status":500}"#, r#"{"status":200}"#, "no JSON"]).await.unwrap();
        produce(&mut producer, "noise", &["other", "topic"]).await.unwrap();
    }
    let node = world.url(other);
    world
        .run(&["feed", "create", "failed", r#"{kafka_topic="orders"} | json | status != "200""#, "--node", &node])
        .await;

    let mut member = connect(&world, coordinator).await;
    for (topic, offset) in [("failed", 1), ("noise", 15), ("orders", 2), ("wrong", 16)] {
        commit(&mut member, GROUP, topic, offset).await;
    }
    let id = member.join(GROUP, "", WAIT_TIMEOUT).await.unwrap().caller.member.id;
    let caller = member.join(GROUP, &id, WAIT_TIMEOUT).await.unwrap().caller;
    member.sync(GROUP, &caller, "orders", &[(id.clone(), vec![0, 1])]).await.unwrap().unwrap();
    let in_feed = producer.fetch("failed", 0, 1, Duration::ZERO).await.unwrap().unwrap().messages.len() as u64;
    assert_eq!(in_feed, 5, "a line that is not JSON passes the filter");
    for node in [coordinator, other] {
        let group = show(&world, node, GROUP).await.groups.remove(0);
        assert_eq!((group.state, &*group.members[0].client), (GroupState::Stable, "testbed"));
        let [failed, noise, orders, wrong] = &group.topics[..] else { panic!("{group:?}") };
        assert_eq!([&failed.lag, &noise.lag, &orders.lag], [&counted(in_feed), &counted(0), &counted(7)]);
        assert!(failed.is_feed && matches!(wrong.lag, Lag::Unknown { .. }), "{group:?}");
        assert_eq!((&orders.partitions[1].lag, orders.partitions[1].member.as_ref()), (&Lag::Uncommitted, Some(&id)));
    }
    for command in [&["group", "list", "--node", &node][..], &["group", "show", GROUP, "--node", &node]] {
        let text = world.run(command).await;
        assert!(text.contains("7 (no commit on 1 partition)") && !text.contains('\x1b'), "{text}");
    }

    let delete = ["group", "delete", GROUP, "--node", &node];
    assert!(world.run_failing(&delete).await.contains("has members"));
    member.leave(GROUP, &id).await.unwrap().unwrap();
    world.run(&delete).await;
    assert!(world.run_failing(&["group", "show", GROUP, "--node", &node]).await.contains("no consumer group"));

    let stopped = other % 3 + 1;
    world.cluster.node(stopped).kill().unwrap();
    let error = world.run_failing(&["feed", "delete", "failed", "--node", &node]).await;
    assert!(error.contains(&format!("node {stopped} has not confirmed")), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_says_when_retention_has_passed_the_committed_offset() {
    let world = TestCluster::prepare_shards(1, 1, "", "retention.age = \"2s\"\n");
    let world = start_with_kafka(world, "limits.head_age_max = \"1s\"\n").await;
    let mut client = connect(&world, 1).await;
    produce(&mut client, "orders", &["read", "lost"]).await.unwrap();
    commit(&mut client, "billing", "orders", 1).await;
    wait_until("the messages have expired", WAIT_TIMEOUT, async || {
        let lag = show(&world, 1, "billing").await.groups.remove(0).topics.remove(0).lag;
        if lag == (Lag::Counted { messages: 0, expired: true }) { Ok(()) } else { Err(format!("{lag:?}")) }
    })
    .await;
}
