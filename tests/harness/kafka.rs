//! Kafka listeners for the nodes of a test, and shorthands for producing and consuming.

use std::net::UdpSocket;
use std::time::Duration;

use millpond_core::protocol::kafka::{Message, Producer};
use millpond_testbed::kafka::{ConsumedMessage, KafkaClient, batch};
use millpond_testbed::local::reserve_ports;
use tokio::net::TcpStream;

use super::{TestCluster, now};

pub type Connection = KafkaClient<TcpStream>;

pub struct KafkaListener {
    port: u16,
    _reservation: Vec<UdpSocket>,
}

impl TestCluster {
    /// Gives a node a Kafka listener from its next start on. The setting is a variable, which the releases ignore.
    pub fn add_kafka_listener(&mut self, id: u64) -> KafkaListener {
        let (ports, _reservation) = reserve_ports(1).unwrap();
        let listeners = format!(r#"[{{ protocol = "kafka", address = "127.0.0.1:{}" }}]"#, ports[0]);
        self.cluster.node(id).set_variables(vec![("MILLPOND_NODE__LISTENERS".to_owned(), listeners)]);
        KafkaListener { port: ports[0], _reservation }
    }
}

impl KafkaListener {
    pub async fn stream(&self) -> TcpStream {
        TcpStream::connect(("127.0.0.1", self.port)).await.unwrap()
    }

    pub async fn connect(&self) -> Connection {
        KafkaClient::new(self.stream().await)
    }
}

/// Returns a message of the current time that has only a value.
pub fn message(value: &str) -> Message<'_> {
    Message { timestamp: now() / 1_000_000, value: Some(value.as_bytes()), ..Message::default() }
}

/// Returns a batch of such messages.
pub fn batch_of(producer: Option<Producer>, values: &[impl AsRef<str>]) -> Vec<u8> {
    batch(producer, &values.iter().map(|value| message(value.as_ref())).collect::<Vec<_>>())
}

/// Produces to partition 0, and returns the first offset or the error code.
pub async fn produce(connection: &mut Connection, topic: &str, values: &[&str]) -> Result<i64, i16> {
    connection.produce(topic, 0, &batch_of(None, values)).await.unwrap()
}

/// Returns all messages of a partition, or the error code.
pub async fn consume(connection: &mut Connection, topic: &str, partition: i32) -> Result<Vec<ConsumedMessage>, i16> {
    let mut next = connection.list_offset(topic, partition, -2).await.unwrap()?;
    let end = connection.list_offset(topic, partition, -1).await.unwrap()?;
    let mut messages = Vec::new();
    while next < end {
        let page = connection.fetch(topic, partition, next, Duration::from_secs(1)).await.unwrap()?;
        messages.extend(page.messages);
        next = page.next;
    }
    Ok(messages)
}

/// Returns the values of partition 0.
pub async fn values(connection: &mut Connection, topic: &str) -> Vec<String> {
    let text = |message: ConsumedMessage| String::from_utf8(message.value.unwrap().into()).unwrap();
    consume(connection, topic, 0).await.unwrap().into_iter().map(text).collect()
}
