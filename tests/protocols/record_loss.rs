//! Cases in which senders could lose records or stall forever: identical batches, large chunks, truncated lines and too many streams.

use std::io::Write as _;

use millpond_core::config::ListenerProtocol::Http;
use millpond_core::limits::REQUEST_BYTES_MAX;
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use millpond_testbed::ports::exchange;
use serde_json::{Value, json};

use super::{Forward, Syslog, prepare_with_listeners};
use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

async fn count(world: &TestCluster, selector: &str) -> u64 {
    let query =
        form_urlencoded::byte_serialize(format!("sum(count_over_time({selector}[1h]))").as_bytes()).collect::<String>();
    let answer: Value = world.get_decoded(1, &format!("/loki/api/v1/query?query={query}")).await;
    answer["data"]["result"][0]["value"][1].as_str().map_or(0, |count| count.parse().unwrap())
}

async fn send(world: &TestCluster, name: &str, content: &str) {
    let file = world.dir.path().join(name);
    std::fs::write(&file, content).unwrap();
    world.run(&["send", file.to_str().unwrap(), "--node", &world.url(1)]).await;
}

fn samples<'s>(services: &[&'s str], text: &'s str) -> Vec<SampleRecord<'s>> {
    services.iter().map(|service| SampleRecord { time: now(), service, text, fields: Vec::new() }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn send_keeps_identical_lines_truncated_json_and_many_labels() {
    let (mut world, _) = prepare_with_listeners(1, "", &[]);
    world.start_all().await;
    let storm = format!("{} accept failed: too many open files\n", millpond_actors::runtime::timestamp::format(now()))
        .repeat(80_000);
    for _ in 0..2 {
        send(&world, "storm.log", &storm).await;
        send(&world, "untimed.log", "again\n").await;
    }
    assert_eq!(count(&world, r#"{service_name="storm"}"#).await, 80_000);
    assert_eq!(count(&world, r#"{service_name="untimed"}"#).await, 2);
    let ping = world.dir.path().join("ping.log");
    std::fs::write(&ping, storm.lines().next().unwrap()).unwrap();
    for _ in 0..2 {
        world.run(&["send", "--no-dedup", ping.to_str().unwrap(), "--node", &world.url(1)]).await;
    }
    assert_eq!(count(&world, r#"{service_name="ping"}"#).await, 2);

    send(&world, "cut.json", "{\"msg\":\"cut\",\"user\":7,\n{\"msg\":\"second\"}\n{\"msg\":\"third\"}\n").await;
    assert_eq!(world.query(1, r#"{service_name="cut"}"#).await, ["{\"msg\":\"cut\",\"user\":7,", "second", "third"]);

    let labels: serde_json::Map<_, _> = (10..30).map(|at| (format!("l{at}"), json!("a"))).collect();
    send(&world, "pods.json", &json!({ "msg": "kept", "level": "warn", "labels": labels }).to_string()).await;
    assert_eq!(world.query(1, r#"{service_name="pods", level="warn", l10="a"} | l29="a""#).await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_identical_body_is_counted_as_a_retry_unless_dedup_is_off() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[]);
    world.cluster.set_settings(&format!("{}dedup = false\n", ports.listener(Http))).unwrap();
    world.start_all().await;
    let (own, other) = (world.url(1), format!("http://{}", ports.address(Http, 1)));
    let body = IngestWireFormat::Splunk.encode(&samples(&["equal"], "same"));
    let cases = [
        (&own, "", &[][..], 1),
        (&own, "", &[], 1),
        (&own, "?dedup=false", &[], 2),
        (&own, "", &[("x-millpond-dedup", "false")], 3),
        (&other, "", &[], 4),
        (&other, "?dedup=true", &[], 4),
    ];
    for (node, query, headers, total) in cases {
        let url = format!("{node}/services/collector{query}");
        assert_eq!(world.client.request(hyper::Method::POST, &url, headers, body.clone()).await.unwrap().status, 200);
        assert_eq!(count(&world, r#"{service_name="equal"}"#).await, total, "{url} {headers:?}");
    }
    assert_eq!(metric(&world, 1, r#"millpond_ingest_equal_bodies_total{protocol="splunk"}"#).await, 2);

    let journal = IngestWireFormat::Journald.encode(&samples(&["journal"], "same")).repeat(20_000);
    for _ in 0..2 {
        ports.send(&world.client, IngestWireFormat::Journald, 1, journal.clone().into()).await.unwrap();
    }
    assert_eq!(count(&world, r#"{service_name="journal"}"#).await, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fluent_chunk_over_the_request_limit_is_stored_once_after_an_interruption() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[Forward]);
    world.start_all().await;
    let (address, text) = (ports.address(Forward, 1), "x".repeat(10_000));
    let chunk = IngestWireFormat::Forward.encode(&samples(&["large"; 2_000], &text));
    assert!(chunk.len() > REQUEST_BYTES_MAX);
    assert!(exchange(&address, &chunk[..chunk.len() - 9]).await.unwrap().is_empty());
    for _ in 0..2 {
        assert!(exchange(&address, &chunk).await.unwrap().starts_with(b"\x81\xa3ack"));
    }
    assert_eq!(count(&world, r#"{service_name="large"}"#).await, 2_000);
    assert_eq!(std::fs::read_dir(world.cluster.nodes[0].data.join("spool")).unwrap().count(), 0);

    // The timestamp uses MessagePack's timestamp extension type.
    let entry = [&b"\x92\xd6\xff"[..], &((now() / 1_000_000_000) as u32).to_be_bytes(), b"\x81\xa3log\xa1x"].concat();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&entry.repeat(20_000)).unwrap();
    let (entries, options) = (gzip.finish().unwrap(), json!({ "chunk": "c", "compressed": "gzip" }));
    let chunk = rmp_serde::to_vec(&("packed", serde_bytes::Bytes::new(&entries), options)).unwrap();
    assert_eq!(exchange(&address, &chunk).await.unwrap(), b"\x81\xa3ack\xa1c");
    assert_eq!(count(&world, r#"{tag="packed"} | original_timestamp="""#).await, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_over_the_limit_blocks_no_other_record_and_a_fluent_retry_adds_only_missing_ones() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[Forward]);
    world.start_all().await;
    let limit =
        async |streams| world.run(&["tenant", "set", "fake", "--streams", streams, "--node", &world.url(1)]).await;
    limit("1").await;
    let (address, chunk) =
        (ports.address(Forward, 1), IngestWireFormat::Forward.encode(&samples(&["a", "b", "a"], "fluent")));
    for _ in 0..3 {
        assert!(exchange(&address, &chunk).await.unwrap().is_empty());
    }
    assert_eq!(count(&world, r#"{tag="logs"}"#).await, 2);
    limit("3").await;
    assert!(!exchange(&address, &chunk).await.unwrap().is_empty());
    assert_eq!(count(&world, r#"{tag="logs"}"#).await, 3);

    let bulk = IngestWireFormat::Elasticsearch.encode(&samples(&["c", "d", "c"], "bulk"));
    for _ in 0..2 {
        let answer = world.post(1, "/logs/_bulk", "application/x-ndjson", bulk.clone()).await;
        let items = serde_json::from_slice::<Value>(&answer.body).unwrap()["items"].take();
        let statuses: Value = items.as_array().unwrap().iter().map(|item| item["create"]["status"].clone()).collect();
        assert_eq!((answer.status.as_u16(), statuses), (200, json!([201, 400, 201])));
    }
    assert_eq!(count(&world, r#"{index="logs"}"#).await, 2);

    // The push is split into several batches for one shard. The first ones hold only a new stream that is over the limit, and an existing
    // stream follows.
    let long = "x".repeat(200_000);
    let mut push = millpond_client::http::PushStreamEncoder::new(r#"{service_name="new"}"#);
    (0..4).for_each(|_| push.push(now(), &long, []));
    let mut known = millpond_client::http::PushStreamEncoder::new(r#"{service_name="c", index="logs"}"#);
    known.push(now(), &long, []);
    let body = millpond_client::http::encode([&push, &known]);
    let answer = world.post(1, "/loki/api/v1/push", "application/x-protobuf", body).await;
    assert!(answer.status == 400 && answer.text().starts_with("1 records stored, 4 records"), "{}", answer.text());
    assert_eq!(answer.headers["x-millpond-stored"], "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_followed_file_waits_at_the_stream_limit_and_loses_nothing() {
    let (mut world, _) = prepare_with_listeners(1, "", &[]);
    world.start_all().await;
    let (url, file) = (world.url(1), world.dir.path().join("app.json"));
    world.run(&["tenant", "set", "fake", "--streams", "1", "--node", &url]).await;
    std::fs::write(&file, "{\"service\":\"a\",\"msg\":\"one\"}\n{\"service\":\"b\",\"msg\":\"two\"}\n").unwrap();
    let mut follow = tokio::process::Command::new(MILLPOND);
    follow.args(["send", "--follow", "--node", &url, "--state"]).arg(world.dir.path().join("state")).arg(file);
    let _following = follow.stderr(std::process::Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let stored = async |lines: &[&str]| {
        wait_until("the lines are stored", WAIT_TIMEOUT, || async {
            let found = world.leader_lines(1, 0).await;
            if found == lines { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    };
    stored(&["one"]).await;
    world.run(&["tenant", "clear", "fake", "--node", &url]).await;
    stored(&["one", "two"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn syslog_continuation_lines_are_joined_without_swallowing_other_messages() {
    let (mut world, ports) = prepare_with_listeners(1, "", &[Syslog]);
    world.start_all().await;
    let stream = "<11>shop: failed\nTraceback:\nKeyError: 17\0<14>proxy: got\n502 <html>\n99 <3> left\n<14>cron: one\n<14>cron: two\n";
    exchange(&ports.address(Syslog, 1), stream.as_bytes()).await.unwrap();
    let mut lines = world.leader_lines(1, 0).await;
    lines.sort();
    assert_eq!(lines, ["failed\nTraceback:\nKeyError: 17", "got\n502 <html>\n99 <3> left", "one", "two"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn elasticsearch_node_discovery_returns_reachable_addresses() {
    let (mut world, _) = prepare_with_listeners(3, "", &[]);
    world.start_all().await;
    let hosts = async |headers: &[(&str, &str)]| {
        let url = world.url(1) + "/_nodes/http";
        let answer = world.client.request(hyper::Method::GET, &url, headers, Default::default()).await.unwrap();
        let nodes = serde_json::from_slice::<Value>(&answer.body).unwrap()["nodes"].take();
        let address = |node: &Value| format!("http://{}", node["http"]["publish_address"].as_str().unwrap());
        nodes.as_object().unwrap().values().map(address).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(hosts(&[]).await, world.running_urls().into_iter().collect());
    assert_eq!(hosts(&[("host", "localhost")]).await, ["http://localhost:80".to_owned()].into());
}
