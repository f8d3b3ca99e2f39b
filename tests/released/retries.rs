//! A request that is sent to one build and retried on another loses no record, although the two builds accept different subsets of it.

use std::collections::BTreeSet;

use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};

use crate::harness::{TestCluster, now};
use crate::release::{Release, this_build};

/// Sends one request per protocol, with one ordinary record and two that the release rejects.
async fn send_all(world: &TestCluster, round: &str, time: i64) -> BTreeSet<String> {
    let (mut sent, large) = (BTreeSet::new(), "x".repeat(70_000));
    for wire_protocol in [
        IngestWireFormat::Otlp,
        IngestWireFormat::Elasticsearch,
        IngestWireFormat::Splunk,
        IngestWireFormat::Datadog,
        IngestWireFormat::Journald,
    ] {
        let texts = ["plain", "ahead", "large"].map(|kind| format!("{round} {wire_protocol:?} {kind}"));
        let sample = |at: usize, time, fields| SampleRecord { time, service: "api", text: &texts[at], fields };
        let ahead = time + 3_600_000_000_000;
        let samples =
            [sample(0, time, vec![]), sample(1, ahead, vec![]), sample(2, time, vec![("stack", large.as_str())])];
        let ((path, media), key) = (wire_protocol.route().unwrap(), format!("{round}-{wire_protocol:?}"));
        let answer = world
            .post_with(1, path, &[("content-type", media), ("idempotency-key", &key)], wire_protocol.encode(&samples))
            .await;
        assert!(answer.status.is_success() || answer.status == 400, "{wire_protocol:?}: {}", answer.text());
        sent.extend(texts);
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_retry_across_an_upgrade_or_rollback_loses_no_record() {
    let old = Release::by_commit("08dfb7d").binary();
    let (mut world, time) = (TestCluster::start_with(&old, |plan| (plan.nodes, plan.shards) = (1, 1)).await, now());
    let push =
        IngestWireFormat::Loki.encode(&[SampleRecord { time, service: "api", text: "pushed", fields: Vec::new() }]);
    let push = async |world: &TestCluster| {
        assert_eq!(world.post(1, crate::PUSH, "application/x-protobuf", push.clone()).await.status, 204);
    };
    let mut sent = send_all(&world, "up", time).await;
    push(&world).await;
    world.switch_to(1, this_build()).await;
    send_all(&world, "up", time).await;
    push(&world).await;
    sent.extend(send_all(&world, "back", time).await);
    world.switch_to(1, &old).await;
    send_all(&world, "back", time).await;
    push(&world).await;

    let lines = world.leader_lines(1, 0).await;
    let occurrences = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    for text in &sent {
        assert!((1..=2).contains(&occurrences(text)), "{text}: {}", occurrences(text));
    }
    assert_eq!(occurrences("pushed"), 1, "both builds must decode a Loki push identically");
}
