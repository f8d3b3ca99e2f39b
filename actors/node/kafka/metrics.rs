//! Metrics of the Kafka listeners and the coordinator. Produced records are in the ingest metrics.

use std::borrow::Cow;

use millpond_core::kafka::api::Api;
use millpond_core::kafka::error::ErrorCode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics};

#[derive(Debug)]
pub struct KafkaMetrics {
    pub connections: Gauge,
    requests: CounterFamily<2>,
    fetched_records: Counter,
    fetched_bytes: Counter,
    groups: Gauge,
    members: Gauge,
    rebalances: Counter,
}

impl MetricSet for KafkaMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            connections: metrics.add("kafka_connections", "Open connections of Kafka clients"),
            requests: metrics.add("kafka_requests", "Kafka requests, by API and the first error in the response"),
            fetched_records: metrics.add("kafka_fetched_records", "Records sent to Kafka consumers"),
            fetched_bytes: metrics.add("kafka_fetched_bytes", "Bytes of record batches sent to Kafka consumers"),
            groups: metrics.add("kafka_groups", "Consumer groups with members, on the coordinator"),
            members: metrics.add("kafka_group_members", "Members of all consumer groups, on the coordinator"),
            rebalances: metrics.add("kafka_rebalances", "Generations that consumer groups have begun"),
        }
    }
}

impl KafkaMetrics {
    pub fn answered(&self, api: Api, error: ErrorCode) {
        let error = if error == ErrorCode::None { Cow::Borrowed("None") } else { format!("{error:?}").into() };
        self.requests.get_or_create(&[("api", format!("{api:?}").into()), ("error", error)]).inc();
    }

    pub fn fetched(&self, records: usize, bytes: usize) {
        self.fetched_records.inc_by(records as u64);
        self.fetched_bytes.inc_by(bytes as u64);
    }

    pub(super) fn set_groups(&self, groups: usize, members: usize) {
        self.groups.set(groups as i64);
        self.members.set(members as i64);
    }

    pub(super) fn rebalanced(&self) {
        self.rebalances.inc();
    }
}
