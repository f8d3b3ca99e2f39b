//! Tenants, roles, selectors, revocation and rate limits on Kafka connections.

use std::fs;

use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_core::kafka::api::groups::{Caller, MemberName};
use serde_json::json;

use super::*;

const JSON: &str = "application/json";
const TOPIC_DENIED: i16 = ErrorCode::TopicAuthorizationFailed as i16;

/// Starts a node that authenticates clients without TLS. The test's HTTP client is an admin.
async fn start_with_authentication() -> (TestCluster, KafkaListener) {
    let (mut world, listener) = start("authentication = true\n", "").await;
    let key = fs::read_to_string(world.cluster.nodes[0].data.join("admin.key")).unwrap();
    world.client = Client::with_credentials(WAIT_TIMEOUT, Credentials::default().token(key.trim()).unwrap());
    (world, listener)
}

async fn create_token(world: &TestCluster, request: Value) -> String {
    let response = world.post(1, "/api/v1/tokens", JSON, request.to_string()).await;
    serde_json::from_slice::<Value>(&response.body).unwrap()["token"].as_str().unwrap().to_owned()
}

async fn log_in(listener: &KafkaListener, user: &str, token: &str) -> Result<Connection, String> {
    let mut connection = listener.connect().await;
    connection.login(user, token).await.unwrap().map(|()| connection)
}

async fn topics(connection: &mut Connection) -> Vec<String> {
    connection.metadata(None).await.unwrap().topics.into_iter().map(|(name, _)| name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_is_limited_to_the_tenant_roles_and_selector_of_its_token() {
    let (world, listener) = start_with_authentication().await;
    let connect =
        async |user: &str, request: Value| log_in(&listener, user, &create_token(&world, request).await).await.unwrap();
    let mut writer = connect("token", json!({"name": "writer", "roles": ["write"], "tenants": ["acme"]})).await;
    let mut reader = connect("token", json!({"name": "reader", "roles": ["read"], "tenants": ["acme"]})).await;
    let narrow =
        json!({"name": "narrow", "roles": ["read"], "tenants": ["acme"], "select": r#"{kafka_topic="orders"}"#});
    let mut narrow = connect("token", narrow).await;
    let mut other =
        connect("other", json!({"name": "other", "roles": ["write", "read"], "tenants": ["acme", "other"]})).await;
    assert!(log_in(&listener, "token", "mpt_wrong").await.is_err());
    assert!(listener.connect().await.metadata(None).await.is_err(), "a client must log in first");

    let first = produce(&mut writer, TOPIC, &["of acme"]).await.unwrap();
    produce(&mut writer, "salaries", &["confidential"]).await.unwrap();
    produce(&mut other, TOPIC, &["of other"]).await.unwrap();
    assert_eq!(produce(&mut reader, TOPIC, &["refused"]).await, Err(TOPIC_DENIED));
    assert_eq!(writer.fetch(TOPIC, 0, 0, Duration::ZERO).await.unwrap(), Err(TOPIC_DENIED));
    assert_eq!(writer.list_offset(TOPIC, 0, -1).await.unwrap(), Err(TOPIC_DENIED));
    assert_eq!(values(&mut reader, TOPIC).await, ["of acme"]);
    assert_eq!(values(&mut other, TOPIC).await, ["of other"]);
    assert_eq!(values(&mut narrow, TOPIC).await, ["of acme"]);
    assert_eq!(consume(&mut narrow, "salaries", 0).await, Ok(Vec::new()));
    assert_eq!(topics(&mut reader).await, [TOPIC, "salaries"]);
    assert_eq!(topics(&mut narrow).await, [TOPIC]);
    assert_eq!(topics(&mut other).await, [TOPIC]);
    assert_eq!(topics(&mut writer).await, [TOPIC, "salaries"]);
    let team = json!({"name": "team", "roles": ["write", "read"], "tenants": ["acme"], "select": r#"{team="a"}"#});
    assert_eq!(topics(&mut connect("token", team).await).await, [TOPIC, "salaries"]);

    let outsider = Caller { member: MemberName { id: String::new(), instance: None }, generation: -1 };
    assert_eq!(reader.commit("billing", &outsider, TOPIC, 0, first).await.unwrap(), Ok(()));
    let denied = Err(ErrorCode::GroupAuthorizationFailed as i16);
    for (mut connection, expected) in [(reader, Ok(first)), (narrow, Ok(-1)), (other, Ok(-1)), (writer, denied)] {
        assert_eq!(connection.committed("billing", TOPIC, 0).await.unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_a_waiting_fetch_and_a_producer() {
    let (world, listener) = start_with_authentication().await;
    let token = create_token(&world, json!({"name": "leaver", "roles": ["write", "read"]})).await;
    let mut consumer = log_in(&listener, "token", &token).await.unwrap();
    let mut producer = log_in(&listener, "token", &token).await.unwrap();
    let revoke = async { assert_eq!(world.post(1, "/api/v1/tokens/leaver/revoke", JSON, "").await.status, 200) };
    let (fetched, ()) = tokio::join!(biased; consumer.fetch(TOPIC, 0, 0, WAIT_TIMEOUT), revoke);
    assert!(fetched.is_err(), "{fetched:?}");
    assert!(producer.produce(TOPIC, 0, &batch_of(None, &["too late"])).await.is_err());
    assert!(log_in(&listener, "token", &token).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_over_its_rate_limit_gets_no_error() {
    let (world, listener) = start("", "").await;
    world.run(&["tenant", "set", "fake", "--rate", "20kB", "--node", &world.url(1)]).await;
    let (mut connection, value, mut sent) = (listener.connect().await, "large ".repeat(100_000), 0);
    // One message exceeds the burst of ten seconds, so even a small HTTP request is refused after it.
    while sent == 0 || world.post(1, "/api/v1/records", JSON, r#"{"msg": "probe"}"#).await.status != 429 {
        assert!(sent < 10, "the limit is never reached");
        produce(&mut connection, TOPIC, &[&value]).await.unwrap();
        sent += 1;
    }
    // With this timeout, sarama waits longer than the debt lasts.
    connection.produce_timeout = Duration::from_secs(10);
    produce(&mut connection, TOPIC, &["over the limit"]).await.unwrap();
    assert_eq!(values(&mut connection, TOPIC).await.len(), sent + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_whose_producer_has_given_up_under_a_rate_limit_is_not_stored() {
    let (world, listener) = start("", "").await;
    world.run(&["tenant", "set", "fake", "--rate", "100kB", "--node", &world.url(1)]).await;
    let (mut connection, mut sent) = (listener.connect().await, 0);
    connection.produce_timeout = Duration::from_secs(1);
    let value = "x".repeat(900_000);
    while produce(&mut connection, TOPIC, &[&value])
        .await
        .inspect_err(|code| assert_eq!(*code, ErrorCode::RequestTimedOut as i16))
        .is_ok()
    {
        sent += 1;
        assert!(sent < 10, "the limit is never reached");
    }
    produce(&mut listener.connect().await, TOPIC, &["patient"]).await.unwrap();
    assert_eq!(values(&mut listener.connect().await, TOPIC).await.len(), sent + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_that_has_waited_for_its_timeout_retries_on_the_same_connection() {
    let (world, listener) = start("", "").await;
    world.run(&["tenant", "set", "fake", "--rate", "100kB", "--node", &world.url(1)]).await;
    let (mut connection, value, mut sent) = (listener.connect().await, "x".repeat(900_000), 0);
    connection.produce_timeout = Duration::from_secs(2);
    while produce(&mut connection, TOPIC, &[&value]).await.is_ok() {
        sent += 1;
        assert!(sent < 10, "the limit is never reached");
    }
    connection.produce_timeout = WAIT_TIMEOUT;
    produce(&mut connection, TOPIC, &["again"]).await.unwrap();
    assert_eq!(values(&mut connection, TOPIC).await.len(), sent + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_writer_creates_topics_and_only_an_admin_deletes_groups() {
    let (world, listener) = start_with_authentication().await;
    let connect = async |role: &str| {
        log_in(
            &listener,
            "token",
            &create_token(&world, json!({"name": role, "roles": [role], "tenants": ["acme"]})).await,
        )
        .await
        .unwrap()
    };
    let (mut writer, mut reader, mut admin) = (connect("write").await, connect("read").await, connect("admin").await);
    assert_eq!(shippers::create_topic(&mut reader, "refused").await, TOPIC_DENIED);
    shippers::look_up_and_create(&mut reader, "looked-up").await;
    shippers::look_up_and_create(&mut writer, "requested").await;
    assert_eq!(shippers::create_topic(&mut writer, "created").await, 0);
    assert_eq!(shippers::create_topic(&mut writer, "created").await, ErrorCode::TopicAlreadyExists as i16);
    assert_eq!(topics(&mut writer).await, ["created", "requested"]);

    groups::commit(&mut reader, TOPIC, 0).await;
    assert_eq!(groups::delete(&mut reader).await, ErrorCode::GroupAuthorizationFailed as i16);
    assert_eq!(groups::delete(&mut admin).await, 0);
}
