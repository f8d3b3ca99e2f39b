//! The offsets of groups on quiet topics, their lag, and the tools that show and change them.

use millpond_core::kafka::api::Api;
use millpond_core::kafka::api::groups::{Caller, MemberName};
use millpond_core::kafka::wire::Reader;

use super::*;

const GROUP: &str = "bill\"ing";

pub(super) async fn commit(connection: &mut Connection, topic: &str, offset: i64) {
    let outsider = Caller { member: MemberName { id: String::new(), instance: None }, generation: -1 };
    assert_eq!(connection.commit(GROUP, &outsider, topic, 0, offset).await.unwrap(), Ok(()));
}

pub(super) async fn delete(connection: &mut Connection) -> i16 {
    connection.send(Api::DeleteGroups, |writer| writer.i32(1).string(GROUP)).await.unwrap();
    connection.receive(|reader| Ok((reader.i64()?, reader.string()?, reader.i16()?).2)).await.unwrap()
}

async fn committed(connection: &mut Connection, topic: &str) -> i64 {
    connection.committed(GROUP, topic, 0).await.unwrap().unwrap()
}

/// Returns each group's name and state, in a flexible version.
async fn list(connection: &mut Connection) -> Vec<(String, String)> {
    connection.send_version(Api::ListGroups, 4, |writer| writer.raw(&[0, 1, 0])).await.unwrap();
    let read = |reader: &mut Reader| {
        reader.make_flexible();
        let _header = (reader.tags()?, reader.i32()?, reader.i16()?);
        reader.array(|reader| Ok((reader.string()?, (reader.string()?, reader.string()?).1)))
    };
    connection.receive(read).await.unwrap()
}

async fn wait_for_group(listener: &KafkaListener, topic: &str, offset: i64) {
    wait_until("the group has moved", WAIT_TIMEOUT, async || {
        let found = committed(&mut listener.connect().await, topic).await;
        if found == offset { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_group_resumes_a_quiet_topic_and_feed_after_retention_unless_it_has_missed_a_message() {
    let (world, listener) = start(SEAL_SOON, "[retention]\nage = '8s'\n").await;
    world.run(&["feed", "create", "rare", r#"{kafka_topic="busy"} |= "rare""#, "--node", &world.url(1)]).await;
    let mut connection = listener.connect().await;
    produce(&mut connection, TOPIC, &["consumed"]).await.unwrap();
    for topic in [TOPIC, "rare", "busy"] {
        commit(&mut connection, topic, 1).await;
    }
    produce(&mut connection, "busy", &["missed"; 10]).await.unwrap();
    wait_until("retention has passed the offsets", WAIT_TIMEOUT, async || {
        let start = listener.connect().await.list_offset(TOPIC, 0, -2).await.unwrap();
        if start == Ok(11) { Ok(()) } else { Err(format!("{start:?}")) }
    })
    .await;
    // Some clients repeat their last commit.
    commit(&mut connection, TOPIC, 1).await;
    for (topic, offset) in [(TOPIC, 11), ("rare", 11), ("busy", 1)] {
        assert_eq!(committed(&mut connection, topic).await, offset, "{topic}");
    }
    assert_eq!(connection.fetch("busy", 0, 1, Duration::ZERO).await.unwrap(), Err(ErrorCode::OffsetOutOfRange as i16));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caught_up_group_keeps_its_offset_although_other_records_expire_during_an_outage() {
    let (mut world, listener) = start(SEAL_SOON, "[retention]\nage = '30s'\n").await;
    let mut connection = listener.connect().await;
    // The records are sealed and have expired well before the restarted node's first search.
    let old = Message { timestamp: message("").timestamp - 25_000, ..message("other") };
    connection.produce("busy", 0, &batch(None, &[old; 10])).await.unwrap().unwrap();
    commit(&mut connection, TOPIC, 0).await;
    world.cluster.node(1).kill().unwrap();
    let has_expired = async || (message("").timestamp > old.timestamp + 30_000).then_some(()).ok_or_else(String::new);
    wait_until("the records have expired", WAIT_TIMEOUT, has_expired).await;
    world.start_node(1).await;
    wait_until("retention has passed the offset", WAIT_TIMEOUT, async || {
        let start = listener.connect().await.list_offset(TOPIC, 0, -2).await.unwrap();
        if start == Ok(10) { Ok(()) } else { Err(format!("{start:?}")) }
    })
    .await;
    assert_eq!(committed(&mut listener.connect().await, TOPIC).await, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_commit_is_renewed_after_a_feed_was_replaced_and_for_a_group_that_keeps_consuming() {
    let (world, listener) = start(SEAL_SOON, "[retention]\nage = '8s'\n").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    world.run(&["feed", "create", "rare", r#"{kafka_topic="busy"} |= "rare""#, "--node", &node]).await;
    commit(&mut connection, "rare", 0).await;
    produce(&mut connection, TOPIC, &["missed"]).await.unwrap();
    commit(&mut connection, TOPIC, 0).await;
    produce(&mut connection, "busy", &["other"; 9]).await.unwrap();
    wait_until("retention has passed the offset", WAIT_TIMEOUT, async || {
        let start = listener.connect().await.list_offset(TOPIC, 0, -2).await.unwrap();
        if start == Ok(10) { Ok(()) } else { Err(format!("{start:?}")) }
    })
    .await;
    world.run(&["feed", "create", "rare", r#"{kafka_topic="busy"} |= "odd""#, "--replace", "--node", &node]).await;
    wait_for_group(&listener, "rare", 10).await;

    assert_eq!(committed(&mut connection, TOPIC).await, 0);
    let id = connection.join(GROUP, "", WAIT_TIMEOUT).await.unwrap().caller.member.id;
    let caller = connection.join(GROUP, &id, WAIT_TIMEOUT).await.unwrap().caller;
    connection.sync(GROUP, &caller, TOPIC, &[(id.clone(), vec![0])]).await.unwrap().unwrap();
    wait_for_group(&listener, TOPIC, 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_group_gets_the_records_of_a_replaced_feed_and_of_a_cancellable_delete() {
    let (world, listener) = start("", "").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    world.run(&["feed", "create", "problems", r#"{kafka_topic="orders"} |= "fatal""#, "--node", &node]).await;
    commit(&mut connection, "problems", 0).await;
    produce(&mut connection, TOPIC, &["info", "error", "info", "info", "info"]).await.unwrap();
    wait_for_group(&listener, "problems", 5).await;
    world
        .run(&["feed", "create", "problems", r#"{kafka_topic="orders"} |= "error""#, "--replace", "--node", &node])
        .await;
    wait_for_group(&listener, "problems", 1).await;
    world.run(&["delete", r#"{kafka_topic="orders"} |= "error""#, "--since", "1h", "--yes", "--node", &node]).await;
    assert_eq!(committed(&mut connection, "problems").await, 1);
    world.run(&["group", "reset", GROUP, "--to", "2h", "--topic", "problems", "--node", &node]).await;
    assert_eq!(committed(&mut connection, "problems").await, 1);
    // The request does not hold back the readers of other topics.
    commit(&mut connection, "quiet", 0).await;
    wait_for_group(&listener, "quiet", 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_group_moves_on_once_its_next_message_is_erased() {
    let (world, listener) = start("", "[deletes]\ngrace = '1s'\n").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    commit(&mut connection, TOPIC, 0).await;
    for topic in ["other", TOPIC, "other"] {
        produce(&mut connection, topic, &["text"]).await.unwrap();
    }
    // Unlike a client's request for the offsets, the report does not move the group.
    let wait_for = async |offset: u64| {
        wait_until("the group has moved", WAIT_TIMEOUT, async || {
            let report = world.run(&["group", "show", GROUP, "--json", "--node", &node]).await;
            let is_there = report.replace(' ', "").contains(&format!(r#""committed":{offset},"#));
            is_there.then_some(()).ok_or(report)
        })
        .await;
    };
    wait_for(1).await;
    world.run(&["delete", r#"{kafka_topic="orders"}"#, "--since", "1h", "--yes", "--node", &node]).await;
    wait_for(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_listed_has_a_lag_metric_and_is_reset_and_deleted_only_without_members() {
    let (world, listener) = start("", "[retention]\nbytes = '100GB'\n").await;
    let (mut connection, node) = (listener.connect().await, world.url(1));
    let old = Message { timestamp: message("").timestamp - 2 * 3_600_000, ..message("old") };
    connection.produce(TOPIC, 0, &batch(None, &[old, old, message("new")])).await.unwrap().unwrap();
    produce(&mut connection, "other", &["a", "b"]).await.unwrap();
    commit(&mut connection, TOPIC, 1).await;
    assert_eq!(list(&mut connection).await, [(GROUP.to_owned(), "Empty".to_owned())]);
    wait_until("the lag is counted", WAIT_TIMEOUT, async || {
        let lag = r#"millpond_kafka_group_lag{tenant="fake",group="bill\"ing",selector="",topic="orders"} 2"#;
        let (_, metrics) = world.exchange(1, Method::GET, "/metrics", "").await;
        metrics.lines().any(|line| line == lag).then_some(()).ok_or(metrics)
    })
    .await;
    for (to, offset) in [("earliest", 0), ("1h", 2), ("latest", 5)] {
        world.run(&["group", "reset", GROUP, "--to", to, "--node", &node]).await;
        assert_eq!(committed(&mut connection, TOPIC).await, offset, "{to}");
    }
    let mistyped =
        world.run_failing(&["group", "reset", GROUP, "--to", "latest", "--topic", "ordres", "--node", &node]).await;
    assert!(mistyped.contains("no topic or feed"), "{mistyped}");

    let id = connection.join(GROUP, "", WAIT_TIMEOUT).await.unwrap().caller.member.id;
    let caller = connection.join(GROUP, &id, WAIT_TIMEOUT).await.unwrap().caller;
    connection.sync(GROUP, &caller, TOPIC, &[(id.clone(), vec![0])]).await.unwrap().unwrap();
    assert_eq!(list(&mut connection).await, [(GROUP.to_owned(), "Stable".to_owned())]);
    assert!(
        world
            .run_failing(&["group", "reset", GROUP, "--to", "earliest", "--node", &node])
            .await
            .contains("has members")
    );
    assert_eq!(delete(&mut connection).await, ErrorCode::NonEmptyGroup as i16);
    connection.leave(GROUP, &id).await.unwrap().unwrap();
    assert_eq!((delete(&mut connection).await, list(&mut connection).await), (0, Vec::new()));
}
