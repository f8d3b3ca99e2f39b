//! The part of a case that concerns Kafka's protocol.

use serde::{Deserialize, Serialize};

/// Settings of the producer and the consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaKnobs {
    /// Average pause between two rounds of the producer.
    pub produce_pause_ms: u64,
    /// Average pause of a consumer after it has read each of its partitions.
    pub consume_pause_ms: u64,
    /// The session timeout of the consumers, which is also their rebalance timeout.
    pub session_ms: u64,
}
