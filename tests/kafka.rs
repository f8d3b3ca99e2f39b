//! Kafka's protocol on real nodes, where a test must control single requests. `tests/clients/kafka` runs real clients.

mod access;
mod bad_input;
mod groups;
mod shippers;

use std::time::Duration;

use hyper::Method;
use millpond_api::pipelines::PIPELINE_PATH;
use millpond_api::replicas::ReplicaStatus;
use millpond_core::id::ShardId;
use millpond_core::kafka::error::ErrorCode;
use millpond_core::protocol::kafka::{Header, Message, Producer};
use millpond_testbed::kafka::batch;
use serde_json::Value;

use crate::harness::kafka::{Connection, KafkaListener, batch_of, consume, message, produce, values};
use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, wait_until};

const TOPIC: &str = "orders";
const SEAL_SOON: &str = "\n[limits]\nhead_age_max = \"1s\"\n";

/// Starts one node with one shard.
async fn start(settings: &str, cluster_settings: &str) -> (TestCluster, KafkaListener) {
    let mut world = TestCluster::prepare_shards(1, 1, settings, cluster_settings);
    let listener = world.add_kafka_listener(1);
    world.start_all().await;
    (world, listener)
}

async fn assert_holds(connection: &mut Connection, expected: &[Message<'_>]) {
    let found = consume(connection, TOPIC, 0).await.unwrap();
    assert_eq!(found.len(), expected.len());
    for (found, expected) in found.iter().zip(expected) {
        let headers: Vec<Header<'_>> =
            found.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        let (key, value) = (found.key.as_deref(), found.value.as_deref());
        assert_eq!(Message { timestamp: found.timestamp, key, value, headers: &headers }, *expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_unchanged_after_a_restart_and_after_sealing() {
    let (mut world, listener) = start("", "").await;
    let (binary, plain): (Vec<u8>, _) = ((0..=255).collect(), message("plain"));
    let sent = [
        plain,
        Message { key: Some(&binary), value: Some(&binary), headers: &[(b"raw", Some(&binary))], ..plain },
        Message { key: Some(b"tombstone"), value: None, ..plain },
        Message { key: Some(b""), value: Some(b""), ..plain },
        Message { headers: &[(b"empty", Some(b"")), (b"null", None), (b"", Some(b"no name"))], ..plain },
        Message { headers: &[(b"z", Some(b"1")), (b"a", Some(b"2")), (b"z", Some(b"1")), (b"z", None)], ..plain },
        Message { headers: &[(b"a-b", Some(b"007")), (b"a.b", Some(b"2.50")), (b"level", Some(b"ERR"))], ..plain },
        Message { timestamp: plain.timestamp - 60_000, ..plain },
        Message { timestamp: -1, ..plain },
        Message { timestamp: 2 * plain.timestamp, ..plain },
    ];
    let mut connection = listener.connect().await;
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &sent)).await.unwrap(), Ok(0));
    assert_holds(&mut connection, &sent).await;

    for settings in ["", SEAL_SOON] {
        world.cluster.node(1).kill().unwrap();
        world.cluster.set_settings(settings).unwrap();
        world.start_node(1).await;
        assert_holds(&mut listener.connect().await, &sent).await;
    }
    wait_until("the messages are sealed", WAIT_TIMEOUT, async || {
        let replicas: Vec<Value> = world.get_decoded(1, "/api/v1/replicas").await;
        if replicas.iter().all(|replica| replica["head_bytes"] == 0) { Ok(()) } else { Err(format!("{replicas:?}")) }
    })
    .await;
    assert_holds(&mut listener.connect().await, &sent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_an_idempotent_producer_are_stored_once_and_in_order_through_any_node() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    let listeners = [1, 2, 3].map(|id| world.add_kafka_listener(id));
    world.start_all().await;
    let at = |sequence| Some(Producer { id: 7, epoch: 0, sequence });
    let send =
        async |node: usize, batch: Vec<u8>| listeners[node].connect().await.produce(TOPIC, 0, &batch).await.unwrap();

    // This batch needs several Raft entries. Some producers give a retry new timestamps.
    let mut sent: Vec<String> = (0..12).map(|number| format!("{number} {}", "large ".repeat(20_000))).collect();
    assert_eq!(send(0, batch_of(at(0), &sent)).await, Ok(0));
    let later =
        sent.iter().map(|value| message(value)).map(|first| Message { timestamp: first.timestamp + 70_000, ..first });
    assert_eq!(send(1, batch(at(0), &later.collect::<Vec<_>>())).await, Ok(0));

    assert_eq!(send(2, batch_of(at(13), &["third"])).await, Err(ErrorCode::OutOfOrderSequenceNumber as i16));
    assert_eq!(send(1, batch_of(at(12), &["second"])).await, Ok(12));
    assert_eq!(send(2, batch_of(at(13), &["third"])).await, Ok(13));
    assert_eq!(send(0, batch_of(at(12), &["second"])).await, Ok(12));
    sent.extend(["second", "third"].map(str::to_owned));
    for listener in &listeners {
        assert!(values(&mut listener.connect().await, TOPIC).await == sent);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_skips_what_a_new_rule_or_tenant_limit_hides_only_after_the_wait() {
    let rule = |age| format!("[[retention.rules]]\nselector = '{{kafka_topic=\"orders\"}}'\nage = '{age}'\n");
    let (mut world, listener) = start("", &rule("1h")).await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    let aged =
        |value, minutes: i64| Message { timestamp: message(value).timestamp - minutes * 60_000, ..message(value) };
    let sent = [aged("expired", 90), aged("older", 30), aged("old", 15), message("new")];
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &sent)).await.unwrap(), Ok(0));
    let expire = ["store", "expire", "-y", "--node", &node];
    // This records the first rule, in case the node has not done so yet.
    world.run(&expire).await;

    world.cluster.set_cluster_settings(&rule("20m")).unwrap();
    world.run(&["config", "reload", "--node", &node]).await;
    assert_eq!(world.query(1, r#"{kafka_topic="orders"}"#).await, ["old", "new"]);
    assert_eq!(values(&mut connection, TOPIC).await, ["older", "old", "new"]);
    world.run(&expire).await;
    world.run(&["tenant", "set", "fake", "--retention", "10m", "--node", &node]).await;
    assert_eq!(world.query(1, r#"{kafka_topic="orders"}"#).await, ["new"]);
    assert_eq!(values(&mut connection, TOPIC).await, ["old", "new"]);
    world.run(&expire).await;
    assert_eq!(values(&mut connection, TOPIC).await, ["new"]);

    let store = world.dir.path().join("backups").display().to_string();
    world.run(&["backup", "run", &store, "--node", &node]).await;

    let (restored, restored_listener) = start("", "").await;
    restored.run(&["store", "expire", "-y", "--node", &restored.url(1)]).await;
    restored.run(&["restore", "--from", &store, "--other-retention", "--to", &restored.url(1)]).await;
    assert_eq!(values(&mut restored_listener.connect().await, TOPIC).await, ["new"], "a restored limit does not wait");

    world.stop_node(1).await;
    world.shift_clock(1, 60 * 24 * 3_600);
    world.start_node(1).await;
    assert_eq!(values(&mut listener.connect().await, TOPIC).await, ["new"], "a jump of the clock hides nothing more");
}

/// Returns how far a node has applied the metadata group's log.
async fn applied(world: &TestCluster, id: u64) -> u64 {
    let replicas: Vec<ReplicaStatus> = world.get_decoded(id, "/api/v1/replicas").await;
    replicas.iter().find(|replica| replica.shard == ShardId::METADATA).unwrap().applied.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_rules_keep_changing_a_consumer_skips_exactly_what_all_of_them_hide() {
    let rule =
        |topics, age| format!("[[retention.rules]]\nselector = '{{kafka_topic=~\"{topics}\"}}'\nage = '{age}'\n");
    let (mut world, listener) = start("", &(rule("orders", "1h") + &rule(".+", "30d"))).await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    let sent = [Message { timestamp: message("").timestamp - 2 * 3_600_000, ..message("old") }, message("new")];
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &sent)).await.unwrap(), Ok(0));
    world.run(&["store", "expire", "-y", "--node", &node]).await;
    let (hidden, shown) = (&["new"][..], &["old", "new"][..]);
    for (age, expected) in
        [("1h", hidden), ("70m", hidden), ("1m", hidden), ("30d", shown), ("30m", shown), ("1h", shown)]
    {
        let before = applied(&world, 1).await;
        world.cluster.set_cluster_settings(&rule(".+", age)).unwrap();
        world.run(&["config", "reload", "--node", &node]).await;
        assert_eq!(values(&mut connection, TOPIC).await, expected, "{age}, at once");
        wait_until("the new rule is recorded, and the old one forgotten", WAIT_TIMEOUT, async || {
            let index = applied(&world, 1).await;
            if index >= before + 2 { Ok(()) } else { Err(index.to_string()) }
        })
        .await;
        assert_eq!(values(&mut connection, TOPIC).await, expected, "{age}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_only_the_metadata_leader_still_has_do_not_let_a_typo_skip_its_wait() {
    let settings = |age, rule| {
        format!("[retention]\nage = '{age}'\nrules = [{{ selector = '{{kafka_topic=\"orders\"}}', age = '{rule}' }}]\n")
    };
    let mut world = TestCluster::prepare_shards(3, 1, "", &settings("1d", "1h"));
    let listeners = [1, 2, 3].map(|id| world.add_kafka_listener(id));
    world.start_all().await;
    let sent = [Message { timestamp: message("").timestamp - 2 * 3_600_000, ..message("old") }, message("new")];
    let mut connection = listeners[0].connect().await;
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &sent)).await.unwrap(), Ok(0));
    world.run(&["store", "expire", "-y", "--node", &world.url(1)]).await;
    assert_eq!(values(&mut connection, TOPIC).await, ["new"]);

    let replicas: Vec<ReplicaStatus> = world.get_decoded(1, "/api/v1/replicas").await;
    let leader = replicas.iter().find(|replica| replica.shard == ShardId::METADATA).unwrap().leader.unwrap().0;
    let follower = leader % 3 + 1;
    world.cluster.set_cluster_settings(&settings("30d", "30d")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(follower)]).await;
    let read = async |id: u64| values(&mut listeners[usize::try_from(id).unwrap() - 1].connect().await, TOPIC).await;
    wait_until("the leader's limit and rule wait again", WAIT_TIMEOUT, async || {
        let found = (metric(&world, leader, "millpond_retention_pending").await, read(leader).await);
        if found.0 == 1 && found.1 == ["old", "new"] { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    world.cluster.set_cluster_settings(&settings("30d", "30M")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(follower)]).await;
    let refusal = world.run_failing(&["store", "expire", "-y", "--node", &world.url(follower)]).await;
    assert!(refusal.contains(&format!("node {leader}")) && refusal.contains("config reload --all"), "{refusal}");
    for id in 1..=3 {
        assert_eq!(read(id).await, ["old", "new"], "node {id}");
    }

    world.cluster.set_cluster_settings(&(settings("1h", "1m") + "free_after = '0s'\n")).unwrap();
    let reloaded = applied(&world, leader).await;
    world.run(&["config", "reload", "--node", &world.url(leader)]).await;
    wait_until("the leader's new settings are recorded", WAIT_TIMEOUT, async || {
        let index = applied(&world, leader).await;
        if index >= reloaded + 3 { Ok(()) } else { Err(index.to_string()) }
    })
    .await;
    assert_eq!(metric(&world, leader, "millpond_retention_pending").await, 1, "one node cannot shorten the wait");
    assert_eq!(read(leader).await, ["old", "new"]);

    // The same wait is spelled in two ways.
    world.cluster.set_cluster_settings(&settings("30d", "1m")).unwrap();
    world.run(&["config", "reload", "--all", "--node", &world.url(leader)]).await;
    world.cluster.set_cluster_settings(&(settings("30d", "1m") + "free_after = '24h'\n")).unwrap();
    world.run(&["config", "reload", "--node", &world.url(follower)]).await;
    world.run(&["store", "expire", "-y", "--node", &world.url(leader)]).await;
    assert_eq!(read(leader).await, ["new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_messages_are_skipped_and_an_offset_that_retention_has_removed_is_out_of_range() {
    let (mut world, listener) = start(SEAL_SOON, "").await;
    let mut connection = listener.connect().await;
    assert_eq!(produce(&mut connection, TOPIC, &["first", "secret", "last"]).await, Ok(0));
    let query = r#"{kafka_topic="orders"} |= "secret""#;
    world.run(&["delete", query, "--since", "1h", "--yes", "--node", &world.url(1)]).await;
    let offsets: Vec<i64> =
        consume(&mut connection, TOPIC, 0).await.unwrap().iter().map(|found| found.offset).collect();
    assert_eq!(offsets, [0, 2]);

    world.cluster.set_cluster_settings("[retention]\nage = \"1s\"\n").unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    wait_until("queries hide the messages", WAIT_TIMEOUT, async || {
        let found = world.query(1, r#"{kafka_topic="orders"}"#).await;
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    assert_eq!(values(&mut connection, TOPIC).await, ["first", "last"], "a consumer would not return to them");

    world.cluster.set_cluster_settings("[retention]\nage = \"1s\"\nfree_after = \"0s\"\n").unwrap();
    world.run(&["config", "reload", "--node", &world.url(1)]).await;
    world.end_waits(1).await;
    wait_until("the partition starts after the messages", WAIT_TIMEOUT, async || {
        let start = listener.connect().await.list_offset(TOPIC, 0, -2).await.unwrap();
        if start == Ok(3) { Ok(()) } else { Err(format!("{start:?}")) }
    })
    .await;
    for (offset, expected) in
        [(2, Err(ErrorCode::OffsetOutOfRange as i16)), (3, Ok(3)), (4, Err(ErrorCode::OffsetOutOfRange as i16))]
    {
        let page = connection.fetch(TOPIC, 0, offset, Duration::ZERO).await.unwrap();
        assert_eq!(page.map(|page| page.end), expected, "offset {offset}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_redacts_messages_but_its_other_stages_do_not_apply() {
    const PIPELINE: &str = r#"stages = [
        { kind = "drop", match = '|= "noise"' },
        { kind = "logql", query = '| line_format "rewritten"' },
        { kind = "redact", builtin = ["email"] },
    ]"#;
    let (world, listener) = start("", "").await;
    let (status, text) = world.exchange(1, Method::PUT, PIPELINE_PATH, PIPELINE).await;
    assert_eq!(status, 200, "{text}");
    let (noise, secret, hidden) = (message("noise"), Some(&b"ann@example.com"[..]), Some(&b"[REDACTED]"[..]));
    let sent = Message {
        key: secret,
        value: Some(b"\xff ann@example.com jo@m\xc3\xbcnchen.de \xc3\xa9\0"),
        headers: &[(b"to", secret), (b"to", secret)],
        ..noise
    };
    let mut connection = listener.connect().await;
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &[noise, sent])).await.unwrap(), Ok(0));
    let redacted = Message {
        key: hidden,
        value: Some(b"\xff [REDACTED] [REDACTED] \xc3\xa9\0"),
        headers: &[(b"to", hidden), (b"to", hidden)],
        ..noise
    };
    assert_holds(&mut connection, &[noise, redacted]).await;
    assert_eq!(metric(&world, 1, r#"millpond_pipeline_records_total{outcome="failed"}"#).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redaction_can_refuse_the_batches_with_binary_messages() {
    let (world, listener) = start("", "").await;
    let pipeline =
        "stages = [{ kind = 'redact', builtin = ['card'], refuse_binary = true, exempt = ['header_trace'] }]";
    assert_eq!(world.exchange(1, Method::PUT, PIPELINE_PATH, pipeline).await.0, 200);
    let (text, mut connection) =
        (Message { headers: &[(b"trace", Some(b"\xff\0"))], ..message("größe\n") }, listener.connect().await);
    // In Avro, the length of the next string reads as a further digit of the card.
    let avro = Some(&b"\0\0\0\0\x01 41111111111111110abcdefghijklmnopqrstuvwx"[..]);
    for binary in [Message { value: avro, ..text }, Message { key: Some(b"\xff"), ..text }] {
        let outcome = connection.produce(TOPIC, 0, &batch(None, &[text, binary])).await.unwrap();
        assert_eq!(outcome, Err(ErrorCode::InvalidRecord as i16));
    }
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &[text])).await.unwrap(), Ok(0));
    assert_holds(&mut connection, &[text]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_shard_is_a_new_partition() {
    let (world, listener) = start("", "").await;
    let (mut connection, sent) = (listener.connect().await, batch_of(None, &["new"]));
    assert_eq!(connection.produce(TOPIC, 1, &sent).await.unwrap(), Err(ErrorCode::UnknownTopicOrPartition as i16));

    world.run(&["shard", "add", "--total", "2", "--node", &world.url(1)]).await;
    wait_until("the topic has two partitions", WAIT_TIMEOUT, async || {
        let topics = listener.connect().await.metadata(Some(TOPIC)).await.unwrap().topics;
        if topics == [(TOPIC.to_owned(), vec![1, 1])] { Ok(()) } else { Err(format!("{topics:?}")) }
    })
    .await;
    let mut connection = listener.connect().await;
    assert_eq!(connection.produce(TOPIC, 1, &sent).await.unwrap(), Ok(0));
    assert_eq!(consume(&mut connection, TOPIC, 1).await.unwrap().len(), 1);
}
