//! An idempotent Kafka producer and a group of consumers. They reach the real listener through in-memory connections.

mod consumer;
mod ledger;
mod producer;

use std::future::pending;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_actors::http::auth::ConnectionInfo;
use millpond_actors::kafka::listener::{KafkaPort, serve};
use millpond_core::config::ListenerConfig;
use millpond_core::id::ClusterVersion;
use millpond_testbed::kafka::KafkaClient;
use serde_json::json;
use tokio::io::{DuplexStream, duplex};
use tokio::time::timeout;

use crate::case::{KafkaKnobs, SimulationCase};
use crate::generator::SimRng;
use crate::membership;
use crate::node::SimNode;
use crate::observe::SimulationObserver;
use crate::workload::ClientWorkload;
use consumer::GroupConsumer;
pub(crate) use ledger::StoredLines;
use ledger::TopicLedger;
use producer::IdempotentProducer;

pub(crate) const TENANT: &str = "kafka";
const TOPIC: &str = "orders";
const CONSUMERS: u64 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The size of a connection's buffer. It holds all batches in flight.
const CONNECTION_BYTES: usize = 128 << 10;

type Connection = KafkaClient<DuplexStream>;

/// Returns the settings of a node's listener. Its address is only announced, never bound.
pub(crate) fn listener(node: u64) -> ListenerConfig {
    let settings = json!({"protocol": "kafka", "address": format!("127.0.0.1:{}", 9_100 + node), "tenant": TENANT});
    serde_json::from_value(settings).expect("the settings are valid")
}

/// What the producer and the consumers share.
pub(crate) struct KafkaClients {
    knobs: KafkaKnobs,
    part_bytes: usize,
    /// Whether the consumers must reach the end. They cannot if the tier stays down after the faults.
    drains: bool,
    nodes: Vec<Arc<SimNode>>,
    workload: Arc<ClientWorkload>,
    observed: Arc<SimulationObserver>,
    ledger: Mutex<TopicLedger>,
}

impl KafkaClients {
    /// Starts the clients, which end with the other ones. Returns `None` if the case has none.
    pub(crate) fn start(
        case: &SimulationCase,
        nodes: &[Arc<SimNode>],
        workload: &Arc<ClientWorkload>,
        observed: &Arc<SimulationObserver>,
    ) -> Option<Arc<Self>> {
        let tier = case.knobs.storage.as_ref().and_then(|storage| storage.tier);
        let this = Arc::new(Self {
            knobs: case.knobs.kafka?,
            part_bytes: case.knobs.part_bytes,
            drains: !tier.is_some_and(|tier| tier.is_down_after_faults),
            nodes: nodes.to_vec(),
            workload: Arc::clone(workload),
            observed: Arc::clone(observed),
            ledger: Mutex::default(),
        });
        let name = "kafka producer";
        workload.client(name.to_owned(), IdempotentProducer::new(&this, SimRng::new(case.seed, name)).run());
        for name in (0..CONSUMERS).map(|number| format!("kafka consumer {number}")) {
            let consumer = GroupConsumer::new(&this, SimRng::new(case.seed, &name), name.clone());
            workload.client(name, consumer.run());
        }
        Some(this)
    }

    fn ledger(&self) -> MutexGuard<'_, TopicLedger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, outcome: Result<(), String>) {
        if let Err(violation) = outcome {
            self.observed.violation(format_args!("kafka: {violation}"));
        }
    }

    /// Returns a random node that is running, if there is one.
    fn any_node(&self, rng: &mut SimRng) -> Option<Arc<SimNode>> {
        let up: Vec<_> = self.nodes.iter().filter(|node| node.up().is_some()).collect();
        (!up.is_empty()).then(|| Arc::clone(*rng.pick(&up)))
    }

    /// Waits for a response. Returns `None` if the connection must be closed.
    async fn within<T>(&self, patience: Duration, call: impl Future<Output = io::Result<T>>) -> Option<T> {
        let response = timeout(patience, call).await.ok().and_then(Result::ok);
        let cluster = membership::latest(&self.nodes);
        if cluster.version() < ClusterVersion::KAFKA {
            if response.is_some() {
                self.observed.violation("level: a Kafka client was served before the upgrade was finished");
            } else if cluster.writable_shards() > 0 {
                self.observed.saw("kafka refused before the upgrade");
            }
        }
        response
    }

    /// Compares the stored records of the tenant with what was produced and consumed.
    pub(crate) fn check(&self, stored: &StoredLines) {
        self.report(self.ledger().check(stored, self.drains));
        if self.drains && !stored.is_empty() {
            self.observed.saw("kafka topic consumed");
        }
    }
}

/// Opens a connection, which breaks when the node stops.
fn connect(node: &SimNode) -> Option<Connection> {
    let (up, (near, far)) = (node.up()?, duplex(CONNECTION_BYTES));
    let port = KafkaPort::new(up.kafka, up.http, listener(node.id.0));
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = up.incarnation.ended() => {}
            () = serve(&port, ConnectionInfo::default(), far, pending()) => {}
        }
    });
    Some(KafkaClient::new(near))
}
