//! What the Go libraries in Filebeat, the OpenTelemetry Collector and Alloy need, and those programs' payloads.

use millpond_core::kafka::api::Api;
use millpond_core::kafka::wire::Reader;
use serde_json::json;

use super::*;

pub(super) async fn create_topic(connection: &mut Connection, name: &str) -> i16 {
    let sent = connection
        .send(Api::CreateTopics, |writer| writer.i32(1).string(name).i32(1).i16(1).i32(0).i32(0).i32(1_000).i8(0));
    sent.await.unwrap();
    connection.receive(|reader| Ok((reader.i64()?, reader.string()?, reader.i16()?).2)).await.unwrap()
}

/// Sends a Metadata request that allows the topic's creation.
pub(super) async fn look_up_and_create(connection: &mut Connection, name: &str) {
    connection.send(Api::Metadata, |writer| writer.i32(1).string(name).raw(&[1, 0, 0])).await.unwrap();
    connection.receive(Reader::i32).await.unwrap();
}

fn otlp(password: &str) -> String {
    let attribute = |key: &str, value: &str| json!([{"key": key, "value": {"stringValue": value}}]);
    let record = |severity: u8, body: &str| json!({"severityNumber": severity, "body": {"stringValue": body}, "attributes": attribute("password", password)});
    let scope = json!({"logRecords": [record(9, "cart opened"), record(17, "payment declined"), record(5, "noise")]});
    json!({"resourceLogs": [{"resource": {"attributes": attribute("service.name", "checkout")}, "scopeLogs": [scope]}]})
        .to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_would_show_control_batches_gets_none_and_still_advances() {
    let (_world, listener) = start("", "").await;
    let (mut producer, mut consumer) = (listener.connect().await, listener.connect().await);
    consumer.send_version(Api::ApiVersions, 0, |writer| writer).await.unwrap();
    consumer.receive(Reader::i16).await.unwrap();
    consumer.fetch_version = 10;
    let mut position = 0;
    // The testbed's `next` would move with a control batch.
    for (topic, expected) in [(TOPIC, 1), ("other", 1), ("other", 1), (TOPIC, 4), ("other", 4)] {
        produce(&mut producer, topic, &["a"]).await.unwrap();
        position = consumer.fetch(TOPIC, 0, position, Duration::ZERO).await.unwrap().unwrap().next;
        assert_eq!(position, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_a_mebibyte_survive_redaction_replication_sealing_and_a_restore() {
    let mut world = TestCluster::prepare_shards(3, 1, SEAL_SOON, "");
    let listeners = [1, 2, 3].map(|id| world.add_kafka_listener(id));
    world.start_all().await;
    assert_eq!(
        world.exchange(1, Method::PUT, PIPELINE_PATH, "stages = [{ kind = 'redact', patterns = ['sesame'] }]").await.0,
        200
    );
    let noise = (0_u32..1 << 16).flat_map(|at| xxhash_rust::xxh3::xxh3_128(&at.to_le_bytes()).to_le_bytes());
    let (binary, text) = (Vec::from_iter(noise.map(|byte| byte | 0x80)), "at frame ".repeat(116_000));
    let (secret, redacted) = (format!("{text}sesame"), format!("{text}[REDACTED]"));
    let small = message("small");
    let with =
        |value| [small, Message { value: Some(&binary[..]), ..small }, Message { value: Some(value), ..small }, small];
    let mut connection = listeners[1].connect().await;
    assert_eq!(connection.produce(TOPIC, 0, &batch(None, &with(secret.as_bytes()))).await.unwrap(), Ok(0));
    assert_holds(&mut connection, &with(redacted.as_bytes())).await;

    let store = world.dir.path().join("backups").display().to_string();
    world.run(&["backup", "run", &store, "--node", &world.url(1)]).await;
    assert_holds(&mut listeners[2].connect().await, &with(redacted.as_bytes())).await;
    let (restored, listener) = start("", "").await;
    restored.run(&["restore", "--from", &store, "--to", &restored.url(1)]).await;
    assert_holds(&mut listener.connect().await, &with(redacted.as_bytes())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_a_redaction_lengthens_beyond_the_line_limit_of_other_protocols_stays_whole() {
    let (world, listener) = start("", "").await;
    let pipeline = "stages = [{ kind = 'redact', patterns = ['pin'] }]";
    assert_eq!(world.exchange(1, Method::PUT, PIPELINE_PATH, pipeline).await.0, 200);
    let (mut connection, text) = (listener.connect().await, "x".repeat(millpond_core::limits::LINE_BYTES_MAX - 4));
    produce(&mut connection, TOPIC, &[&format!("pin {text}")]).await.unwrap();
    assert!(values(&mut connection, TOPIC).await == [format!("[REDACTED] {text}")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_partition_does_not_keep_a_large_message_of_another_waiting() {
    let mut world = TestCluster::prepare_shards(1, 2, "", "");
    let listener = world.add_kafka_listener(1);
    world.start_all().await;
    let (mut connection, mut found) = (listener.connect().await, 0);
    connection.produce(TOPIC, 1, &batch_of(None, &["x".repeat(1 << 20)])).await.unwrap().unwrap();
    for offset in 0..2 {
        produce(&mut connection, TOPIC, &["small"]).await.unwrap();
        connection.send_fetch(TOPIC, &[(0, offset), (1, 0)], Duration::ZERO).await.unwrap();
        found += connection.fetched(&[offset, 0]).await.unwrap().remove(1).unwrap().messages.len();
    }
    assert_eq!(found, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn otlp_and_beats_messages_become_records_that_pass_the_pipeline_and_a_restore_keeps_the_format() {
    const PIPELINE: &str = r#"stages = [
        { kind = "drop", match = '|= "noise"' },
        { kind = "logql", query = '| drop kafka_topic, kafka_encoding' },
        { kind = "redact", fields = ["password"] },
    ]"#;
    let (world, listener) = start("", "").await;
    assert_eq!(world.exchange(1, Method::PUT, PIPELINE_PATH, PIPELINE).await.0, 200);
    world.run(&["topic", "set", "beats", "--format", "beats", "--node", &world.url(1)]).await;
    let mut connection = listener.connect().await;
    let event =
        json!({"@metadata": {"beat": "filebeat"}, "message": "login", "log": {"level": "error"}, "password": "sesame"});
    produce(&mut connection, "beats", &[&event.to_string()]).await.unwrap();
    produce(&mut connection, "otlp_logs", &[&otlp("sesame")]).await.unwrap();
    produce(&mut connection, "otlp_logs", &[r#"{"resourceLogs":[]}"#]).await.unwrap();
    for (service, line) in [("checkout", "payment declined"), ("filebeat", "login")] {
        let query = format!(r#"{{service_name="{service}"}} | detected_level="error" | password="[REDACTED]""#);
        assert_eq!(world.query(1, &query).await, [line]);
    }
    for (topic, path, lines) in [
        (
            "otlp_logs",
            "/resourceLogs/0/scopeLogs/0/logRecords/0/body/stringValue",
            &["cart opened", "payment declined"][..],
        ),
        ("beats", "/message", &["login"]),
    ] {
        let messages = values(&mut connection, topic).await;
        let line = |message: &String| serde_json::from_str::<Value>(message).unwrap().pointer(path).unwrap().clone();
        assert_eq!(Vec::from_iter(messages.iter().map(line)), lines);
        assert!(!messages.concat().contains("sesame"));
    }

    assert!(world.run_failing(&["topic", "delete", "beats", "--node", &world.url(1)]).await.contains("--format raw"));

    let store = world.dir.path().join("backups").display().to_string();
    world.run(&["backup", "run", &store, "--node", &world.url(1)]).await;
    let (restored, _listener) = start("", "").await;
    restored.run(&["restore", "--from", &store, "--to", &restored.url(1)]).await;
    let topic = |name, format| json!({"tenant": "fake", "name": name, "format": format});
    let expected = json!({"topics": [topic("beats", "beats"), topic("otlp_logs", "otlp")]});
    assert_eq!(restored.get_decoded::<Value>(1, "/api/v1/topics").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_with_raw_records_is_found_and_stays_raw_although_it_has_the_collectors_name() {
    let (world, listener) = start("", "").await;
    let (mut connection, node, sent) = (listener.connect().await, world.url(1), otlp(""));
    world.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    produce(&mut connection, "otlp_logs", &[&sent]).await.unwrap();
    world.run(&["topic", "delete", "otlp_logs", "--node", &node]).await;
    assert!(world.run(&["topic", "list", "--node", &node]).await.contains("otlp_logs"));
    assert_eq!(connection.metadata(None).await.unwrap().topics, [("otlp_logs".to_owned(), vec![1])]);
    produce(&mut connection, "otlp_logs", &[&sent]).await.unwrap();
    assert_eq!(values(&mut connection, "otlp_logs").await, [&*sent; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_with_the_collectors_name_stays_raw_although_its_messages_are_weeks_old() {
    let (world, listener) = start("", "[retention]\nage = '90d'\n").await;
    let (mut connection, node, sent) = (listener.connect().await, world.url(1), otlp(""));
    world.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    let old = Message { timestamp: message("").timestamp - 20 * 24 * 3_600_000, ..message(&sent) };
    connection.produce("otlp_logs", 0, &batch(None, &[old])).await.unwrap().unwrap();
    world.run(&["topic", "delete", "otlp_logs", "--node", &node]).await;
    produce(&mut connection, "otlp_logs", &[&sent]).await.unwrap();
    assert_eq!(values(&mut connection, "otlp_logs").await, [&*sent; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_fetch_follows_a_replaced_feed_which_keeps_binary_values() {
    let (world, listener) = start("", "").await;
    let (mut producer, mut consumer, node) = (listener.connect().await, listener.connect().await, world.url(1));
    world.run(&["feed", "create", "problems", r#"{kafka_topic="orders"} |= "fatal""#, "--node", &node]).await;
    consumer.send_fetch("problems", &[(0, 0)], WAIT_TIMEOUT).await.unwrap();
    world
        .run(&["feed", "create", "problems", r#"{kafka_topic="orders"} |= "error""#, "--replace", "--node", &node])
        .await;
    let binary = Some(&b"\xff error \xc3"[..]);
    let sent = Message { value: binary, headers: &[(b"text", Some("é".as_bytes())), (b"raw", binary)], ..message("") };
    producer.produce(TOPIC, 0, &batch(None, &[sent])).await.unwrap().unwrap();
    let found = consumer.fetched(&[0]).await.unwrap().remove(0).unwrap().messages.remove(0);
    let header = |name: &str| found.headers.iter().find(|(own, _)| own == name).unwrap().1.as_deref();
    assert_eq!(
        [found.value.as_deref(), header("header_raw"), header("header_text")],
        [binary, binary, Some("é".as_bytes())]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_keeps_binary_values_on_every_node_whatever_its_query_does_to_the_other_fields() {
    let mut world = TestCluster::prepare_shards(3, 1, "", "");
    let listeners = [1, 2, 3].map(|id| world.add_kafka_listener(id));
    world.start_all().await;
    let (binary, text) = (Some(&b"\xff error \xc3"[..]), Some("é".as_bytes()));
    let sent = Message { value: binary, headers: &[(b"z", None), (b"raw-id", binary), (b"a", text)], ..message("") };
    listeners[0].connect().await.produce(TOPIC, 0, &batch(None, &[sent])).await.unwrap().unwrap();
    let feeds = [
        ("dropped", "drop header_z", binary, 0),
        ("kept", "keep header_a, header_raw_id", binary, 0),
        ("parsed", "logfmt", binary, 1),
        ("formatted", "line_format `{{.header_a}}`", text, 1),
        ("renamed", "label_format header_raw=header_raw_id, header_zero=header_z", binary, 1),
        ("matched", "pattern `ÿ error <end>` | line_format `{{.end}}`", Some(b"\xc3"), 1),
        (
            "encoded",
            "line_format `{{b64enc .header_raw_id | trunc 2}}ÿ{{__line__}}`",
            Some(b"w7\xc3\xbf\xff error \xc3"),
            1,
        ),
        ("null", "line_format `{{.header_z}}`", None, 1),
        ("filtered", r#"header_raw_id =~ "ÿ.*" | line_format `{{.header_raw_id}}`"#, binary, 1),
        ("mixed", "pattern `<_> error <end>` | line_format `Ã{{.end}}{{.header_a}}`", Some(b"\xc3\x83\xc3\xc3\xa9"), 1),
    ];
    for (name, stage, value, nulls) in feeds {
        let query = format!("{{kafka_topic=`{TOPIC}`}} | {stage}");
        world.run(&["feed", "create", name, &query, "--node", &world.url(1)]).await;
        for listener in &listeners {
            let found = consume(&mut listener.connect().await, name, 0).await.unwrap().remove(0);
            let headers = |name: &[u8]| {
                Vec::from_iter(found.headers.iter().filter(|(own, _)| own.starts_with(name)).map(|it| it.1.as_deref()))
            };
            assert_eq!(found.value.as_deref(), value, "{name}");
            assert_eq!([headers(b"header_raw"), headers(b"header_a")], [[binary], [text]], "{name}");
            assert_eq!((headers(b"header_z"), headers(b"\0")), (vec![None; nulls], Vec::new()), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_beyond_the_quota_is_listed_before_its_first_message() {
    let (world, listener) = start("", "").await;
    world.run(&["tenant", "set", "fake", "--quota-objects", "1", "--node", &world.url(1)]).await;
    let mut connection = listener.connect().await;
    for name in ["first", "second"] {
        look_up_and_create(&mut connection, name).await;
    }
    let listed = connection.metadata(None).await.unwrap().topics;
    assert_eq!(Vec::from_iter(listed.iter().map(|(name, _)| name)), ["first", "second"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_beyond_the_limit_does_not_cost_the_other_records_of_its_otlp_batch() {
    let (world, listener) = start("", "").await;
    let message = |service: usize, text: &str| {
        let resource =
            json!({"attributes": [{"key": "service.name", "value": {"stringValue": format!("s{service}")}}]});
        let logs = json!([{"logRecords": [{"body": {"stringValue": text}}]}]);
        json!({"resourceLogs": [{"resource": resource, "scopeLogs": logs}]}).to_string()
    };
    let (mut connection, first) = (listener.connect().await, Vec::from_iter((0..5_000).map(|at| message(at, "first"))));
    produce(&mut connection, "otlp_logs", &Vec::from_iter(first.iter().map(String::as_str))).await.unwrap();
    let refused =
        produce(&mut connection, "otlp_logs", &[&message(5_000, "later new"), &message(0, "later old")]).await;
    assert_eq!(refused, Err(ErrorCode::PolicyViolation as i16));
    assert_eq!(world.query(1, r#"{kafka_topic="otlp_logs"} |= "later""#).await, ["later old"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_large_otlp_batch_repeats_nothing_although_the_stream_limit_was_raised() {
    let (world, listener) = start("", "").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    let message = |service: &str, records: usize| {
        let resource = json!({"attributes": [{"key": "service.name", "value": {"stringValue": service}}]});
        let logs = json!([{"logRecords": vec![json!({"body": {"stringValue": "x".repeat(100_000)}}); records]}]);
        json!({"resourceLogs": [{"resource": resource, "scopeLogs": logs}]}).to_string()
    };
    produce(&mut connection, "otlp_logs", &[&message("old", 1)]).await.unwrap();
    // The first two of its four parts have only the new stream.
    let retried = batch_of(Some(Producer { id: 7, epoch: 0, sequence: 0 }), &[message("new", 9), message("old", 6)]);
    for limit in ["1", "2"] {
        world.run(&["tenant", "set", "fake", "--streams", limit, "--node", &node]).await;
        let outcome = connection.produce("otlp_logs", 0, &retried).await.unwrap();
        assert_eq!(outcome, Err(ErrorCode::PolicyViolation as i16));
        assert_eq!(values(&mut connection, "otlp_logs").await.len(), 7);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_beats_batch_that_is_resent_until_the_stream_limit_is_raised_is_stored_once() {
    let (world, listener) = start("", "").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    world.run(&["topic", "set", "beats", "--format", "beats", "--node", &node]).await;
    let pipeline = "stages = [{ kind = 'labels', names = ['team'] }]";
    assert_eq!(world.exchange(1, Method::PUT, PIPELINE_PATH, pipeline).await.0, 200);
    let event = |team: &str| json!({"team": team, "message": "x".repeat(100_000)}).to_string();
    produce(&mut connection, "beats", &[&event("known")]).await.unwrap();
    // The larger batch takes two entries.
    for (streams, known) in [(1, 1), (2, 7)] {
        let events = [vec![event("known"); known], vec![event(&format!("new{streams}"))]].concat();
        let before = values(&mut connection, "beats").await.len();
        for (limit, expected) in [(streams, Err(ErrorCode::PolicyViolation as i16)), (streams + 1, Ok(before as i64))] {
            world.run(&["tenant", "set", "fake", "--streams", &limit.to_string(), "--node", &node]).await;
            assert_eq!(connection.produce("beats", 0, &batch_of(None, &events)).await.unwrap(), expected);
        }
        assert_eq!(values(&mut connection, "beats").await.len(), before + events.len());
    }
    world.run(&["tenant", "set", "fake", "--streams", "1", "--node", &node]).await;
    let known = batch_of(Some(Producer { id: 7, epoch: 0, sequence: 0 }), &[event("known"), event("new1")]);
    for _attempt in 0..2 {
        assert_eq!(connection.produce("beats", 0, &known).await.unwrap(), Ok(11));
    }
    assert_eq!(values(&mut connection, "beats").await.len(), 13);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_beats_batch_takes_no_stream_and_a_lowered_limit_fails_no_stored_batch() {
    let (world, listener) = start("", "").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    world.run(&["topic", "set", "beats", "--format", "beats", "--node", &node]).await;
    world.run(&["tenant", "set", "fake", "--streams", "2", "--node", &node]).await;
    produce(&mut connection, "first", &["text"]).await.unwrap();
    let events = ["a", "b"].map(|host| json!({"host": {"name": host}, "message": "up"}).to_string());
    assert_eq!(
        produce(&mut connection, "beats", &[&events[0], &events[1]]).await,
        Err(ErrorCode::PolicyViolation as i16)
    );
    assert_eq!(produce(&mut connection, "second", &["text"]).await, Ok(1));
    world.run(&["tenant", "set", "fake", "--streams", "1", "--node", &node]).await;
    assert_eq!(produce(&mut connection, "second", &["text"]).await, Ok(2));
    world.run(&["topic", "set", "first", "--format", "otlp", "--node", &node]).await;
    for (id, topic, offset) in [(7, "second", 3), (8, "first", 4)] {
        let retried = batch_of(Some(Producer { id, epoch: 0, sequence: 0 }), &["text"]);
        for _attempt in 0..2 {
            assert_eq!(connection.produce(topic, 0, &retried).await.unwrap(), Ok(offset));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_stored_once_although_its_topic_has_changed_its_format() {
    let (world, listener) = start("", "").await;
    let mut connection = listener.connect().await;
    let retried = batch_of(Some(Producer { id: 7, epoch: 0, sequence: 0 }), &[&otlp("")]);
    for format in ["otlp", "raw", "beats"] {
        world.run(&["topic", "set", TOPIC, "--format", format, "--node", &world.url(1)]).await;
        assert_eq!(connection.produce(TOPIC, 0, &retried).await.unwrap(), Ok(0), "{format}");
    }
    assert_eq!(values(&mut connection, TOPIC).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_at_its_quota_still_gets_the_collectors_topic() {
    let (world, listener) = start("", "").await;
    world.run(&["tenant", "set", "fake", "--quota-objects", "1", "--node", &world.url(1)]).await;
    let mut connection = listener.connect().await;
    produce(&mut connection, TOPIC, &["text"]).await.unwrap();
    produce(&mut connection, "otlp_logs", &[&otlp("")]).await.unwrap();
    assert_eq!(world.query(1, r#"{service_name="checkout"}"#).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_beats_event_from_a_pod_keeps_its_members_with_or_without_a_message() {
    let (world, listener) = start("", "").await;
    world.run(&["topic", "set", "beats", "--format", "beats", "--node", &world.url(1)]).await;
    let time = jiff::Timestamp::now().to_string();
    let whole =
        json!({"@timestamp": time, "@metadata": {"beat": "filebeat"}, "kubernetes": {"pod": {"name": "web-1"}}});
    let mut outer = whole.clone();
    outer["message"] = whole.to_string().into();
    let mut connection = listener.connect().await;
    produce(&mut connection, "beats", &[&whole.to_string(), &outer.to_string()]).await.unwrap();
    let found = values(&mut connection, "beats").await;
    let found = Vec::from_iter(found.iter().map(|event| serde_json::from_str::<Value>(event).unwrap()));
    assert_eq!((&found[0], &found[1]["message"]), (&whole, &outer["message"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_that_a_client_has_given_a_raw_topic_another_format() {
    let (world, listener) = start("", "").await;
    let (node, mut connection) = (world.url(1), listener.connect().await);
    let is_named = async |store: &str| {
        let (store, (restored, other)) = (world.path_of(store), start("", "").await);
        world.run(&["backup", "run", &store, "--node", &node]).await;
        look_up_and_create(&mut other.connect().await, "otlp_logs").await;
        let output = restored.command(&["restore", "--from", &store, "--to", &restored.url(1)]).await;
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("topic set otlp_logs --format raw")
    };
    world.store(1, r#"{service_name="shop"}"#, &["text".to_owned()]).await;
    assert!(!is_named("without").await);
    world.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    produce(&mut connection, "otlp_logs", &["raw"]).await.unwrap();
    assert!(is_named("known").await);
    // A backup of 0.2.0 has only the messages.
    world.run(&["topic", "delete", "otlp_logs", "--node", &node]).await;
    assert!(is_named("unknown").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_line_of_text_in_the_collectors_topic_does_not_make_it_raw_when_it_is_created_again() {
    let (world, listener) = start("", "").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    produce(&mut connection, "otlp_logs", &["only a test"]).await.unwrap();
    world.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    world.run(&["topic", "delete", "otlp_logs", "--node", &node]).await;
    produce(&mut connection, "otlp_logs", &[&otlp("")]).await.unwrap();
    assert_eq!(world.query(1, r#"{service_name="checkout"}"#).await.len(), 3);
}

/// Returns the final format of a raw `otlp_logs` that is first written to while its tier is down, and `merge`d into afterwards.
async fn format_after_a_tier_outage(merge: bool) -> Value {
    let store = tempfile::tempdir().unwrap();
    let (tier, gone) = (store.path().join("tier"), store.path().join("gone"));
    std::fs::create_dir(&tier).unwrap();
    let (mut world, listener) =
        start(SEAL_SOON, &format!("[tier]\nurl = 'file://{}'\nafter = '2s'\n", tier.display())).await;
    let old = Message { timestamp: message("").timestamp - 3 * 24 * 3_600_000, ..message("old") };
    // This leaves what 0.2.0 does.
    let node = world.url(1);
    world.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    listener.connect().await.produce("otlp_logs", 0, &batch(None, &[old])).await.unwrap().unwrap();
    world.run(&["topic", "delete", "otlp_logs", "--node", &node]).await;
    let (data, log) = (world.cluster.node(1).data.join("shards"), world.cluster.node(1).log_file.clone());
    wait_until("the record is only in the tier", WAIT_TIMEOUT, async || {
        let counts = [&tier, &data].map(|dir| crate::harness::files(dir, ".blocks").len());
        if counts == [1, 0] { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .await;
    world.cluster.node(1).kill().unwrap();
    std::fs::rename(&tier, &gone).unwrap();
    world.start_node(1).await;
    let format_after_write = async || {
        produce(&mut listener.connect().await, "otlp_logs", &[&otlp("")]).await.unwrap();
        world.get_decoded::<Value>(1, "/api/v1/topics").await["topics"][0]["format"].clone()
    };
    assert_eq!([format_after_write().await, format_after_write().await], ["otlp"; 2]);
    std::fs::rename(gone, tier).unwrap();
    if merge {
        let (other, _listener) = start("", "").await;
        let store = other.path_of("backups");
        other.store(1, r#"{service_name="shop"}"#, &["text".to_owned()]).await;
        other.run(&["backup", "run", &store, "--node", &other.url(1)]).await;
        world.run(&["restore", "--merge", "--from", &store, "--to", &node]).await;
    }
    wait_until("the format is final", 2 * WAIT_TIMEOUT, async || {
        let format = format_after_write().await.to_string();
        std::fs::read_to_string(&log).unwrap().contains("its final format").then_some(()).ok_or(format)
    })
    .await;
    format_after_write().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_collectors_topic_is_decoded_while_the_tier_is_down_and_then_raw_again_unless_a_merge_has_come() {
    let formats = tokio::join!(format_after_a_tier_outage(false), format_after_a_tier_outage(true));
    assert_eq!(formats, ("raw".into(), "otlp".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merge_keeps_the_format_of_a_topic_and_names_the_difference() {
    let ((world, listener), (merged, _listener)) = (start("", "").await, start("", "").await);
    let (store, node) = (world.path_of("backups"), merged.url(1));
    produce(&mut listener.connect().await, "otlp_logs", &[&otlp("")]).await.unwrap();
    world.run(&["backup", "run", &store, "--node", &world.url(1)]).await;
    merged.run(&["topic", "set", "otlp_logs", "--format", "raw", "--node", &node]).await;
    let output = merged.command(&["restore", "--merge", "--from", &store, "--to", &node]).await;
    assert!(String::from_utf8_lossy(&output.stderr).contains("topic set otlp_logs --format otlp"), "{output:?}");
    assert_eq!(merged.get_decoded::<Value>(1, "/api/v1/topics").await["topics"][0]["format"], "raw");
}
