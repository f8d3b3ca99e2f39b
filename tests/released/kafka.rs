//! The formats of cluster version 10, and that a Kafka listener waits for that version.

use millpond_testbed::kafka::ConsumedMessage;

use crate::harness::kafka::{KafkaListener, consume, produce, values};
use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, repository, wait_until};
use crate::release::{Release, prepare_node, this_build};

const TOPIC: &str = "orders";

impl KafkaListener {
    /// Waits until the coordinator reports this offset for partition 0.
    pub async fn wait_for_committed(&self, group: &str, topic: &str, offset: i64) {
        wait_until("the coordinator has the offset", WAIT_TIMEOUT, async || {
            let committed = self.connect().await.committed(group, topic, 0).await.unwrap();
            if committed == Ok(offset) { Ok(()) } else { Err(format!("{committed:?}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries of earlier releases; see CONTRIBUTING.md"]
async fn a_kafka_listener_does_not_disturb_released_nodes_and_serves_once_the_upgrade_is_finished() {
    let mut world = TestCluster::start_with(&Release::by_commit("08dfb7d").binary(), |plan| plan.shards = 1).await;
    let listeners = [1, 2, 3].map(|id| world.add_kafka_listener(id));
    let producers = Producers::start(&world.cluster, Load::light());
    world.switch_to(3, this_build()).await;
    let mut early = listeners[2].connect().await;
    let early = tokio::spawn(async move { early.metadata(Some(TOPIC)).await });
    for id in [1, 2] {
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        world.switch_to(id, this_build()).await;
    }
    early.abort();
    assert!(!matches!(early.await, Ok(Ok(_))), "a client was served before the upgrade was finished");

    world.run(&["upgrade", "finish", "--node", &world.url(1)]).await;
    for listener in &listeners {
        wait_until("the node announces all listeners", WAIT_TIMEOUT, async || {
            let metadata = listener.connect().await.metadata(Some(TOPIC)).await.map_err(|error| error.to_string())?;
            if metadata.brokers.len() == 3 { Ok(()) } else { Err(format!("{metadata:?}")) }
        })
        .await;
    }
    produce(&mut listeners[2].connect().await, TOPIC, &["upgraded"]).await.unwrap();
    assert_eq!(values(&mut listeners[0].connect().await, TOPIC).await, ["upgraded"]);
    world.verify(&producers.stop().await).await;
}

/// The fixture is a killed node with a backup. An idempotent producer wrote one message that is sealed, and one that is only in the WAL
/// and not in the backup. The group `billing` has committed offset 1, and the feed `errors` selects the first message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_messages_offsets_and_feeds_are_served_and_their_backup_is_restored() {
    let stored = [(0, "error: sealed"), (1, "in the WAL")].map(|(offset, value)| ConsumedMessage {
        offset,
        timestamp: 1_798_400_000_000 + offset,
        key: Some(b"\xff\0"[..].into()),
        value: Some(value.into()),
        headers: vec![("tag".into(), Some("".into())), ("tag".into(), None)],
    });
    let mut world = prepare_node(&repository().join("tests/golden/version-10.tar.zst"));
    let listener = world.add_kafka_listener(1);
    world.start_node(1).await;
    let mut connection = listener.connect().await;
    assert_eq!(consume(&mut connection, TOPIC, 0).await.unwrap(), stored);
    assert_eq!(values(&mut connection, "errors").await, ["error: sealed"]);
    let headers = consume(&mut connection, "errors", 0).await.unwrap().remove(0).headers;
    assert!(headers.contains(&("kafka_key".into(), stored[0].key.clone())), "{headers:?}");
    listener.wait_for_committed("billing", TOPIC, 1).await;

    let mut restored = TestCluster::prepare_single(1);
    let listener = restored.add_kafka_listener(1);
    restored.start_all().await;
    let from = format!("file://{}", world.dir.path().join("backup").display());
    restored.run(&["restore", "--from", &from, "--to", &restored.url(1)]).await;
    let mut connection = listener.connect().await;
    let messages = consume(&mut connection, TOPIC, 0).await.unwrap();
    assert!(messages[0].offset > stored[1].offset, "a consumer's old offset must not skip a message");
    assert_eq!(messages.into_iter().map(|it| ConsumedMessage { offset: 0, ..it }).collect::<Vec<_>>(), stored[..1]);
    assert_eq!(values(&mut connection, "errors").await, ["error: sealed"]);
}
