//! A request that is sent to one build and retried on another loses no record, although the two builds accept different subsets of it.

use std::collections::BTreeSet;

use millpond_actors::testbed::dialect::{Dialect, Sample};

use crate::harness::{World, now};
use crate::release::{Release, this_build};

/// Sends one request per protocol, with one ordinary record and two that the release rejects.
async fn send_all(world: &World, round: &str, time: i64) -> BTreeSet<String> {
    let (mut sent, large) = (BTreeSet::new(), "x".repeat(70_000));
    for dialect in [Dialect::Otlp, Dialect::Elasticsearch, Dialect::Splunk, Dialect::Datadog, Dialect::Journald] {
        let texts = ["plain", "ahead", "large"].map(|kind| format!("{round} {dialect:?} {kind}"));
        let sample = |at: usize, time, fields| Sample { time, service: "api", text: &texts[at], fields };
        let ahead = time + 3_600_000_000_000;
        let samples =
            [sample(0, time, vec![]), sample(1, ahead, vec![]), sample(2, time, vec![("stack", large.as_str())])];
        let ((path, media), key) = (dialect.route().unwrap(), format!("{round}-{dialect:?}"));
        let answer = world
            .post_with(1, path, &[("content-type", media), ("idempotency-key", &key)], dialect.encode(&samples))
            .await;
        assert!(answer.status.is_success() || answer.status == 400, "{dialect:?}: {}", answer.text());
        sent.extend(texts);
    }
    sent
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_retry_across_an_upgrade_or_rollback_loses_no_record() {
    let old = Release::of("08dfb7d").binary();
    let (mut world, time) = (World::start_with(&old, |plan| (plan.nodes, plan.shards) = (1, 1)).await, now());
    let push = Dialect::Loki.encode(&[Sample { time, service: "api", text: "pushed", fields: Vec::new() }]);
    let push = async |world: &World| {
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
    let copies = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    for text in &sent {
        assert!((1..=2).contains(&copies(text)), "{text}: {}", copies(text));
    }
    assert_eq!(copies("pushed"), 1, "both builds must decode a Loki push identically");
}
