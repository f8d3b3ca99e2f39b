//! An idempotent producer that pipelines its batches, as Java's does.
//!
//! Each round sends the unacknowledged batches of a partition, from the oldest one. It may change to another node in the middle, as if the
//! leader had changed, and the later batches may arrive first.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_core::kafka::error::ErrorCode;
use millpond_core::protocol::kafka::Producer;
use millpond_testbed::kafka::batch;
use tokio::time::sleep;

use super::ledger::SentMessage;
use super::{KafkaClients, RETRY_DELAY, TOPIC, connect};
use crate::generator::SimRng;
use crate::node::SimNode;
use crate::workload::MILLISECOND;

const IN_FLIGHT_MAX: u64 = 5;
const MESSAGES_MAX: u64 = 5;
/// A large batch has the size of three parts, up to this many bytes.
const BATCH_BYTES_MAX: usize = 12 << 10;
const PATIENCE: Duration = Duration::from_secs(3);
/// An impatient attempt is abandoned after at most this long, while its batches are still being stored.
const IMPATIENCE_MS: u64 = 40;
/// The longest delay before the batches of one connection arrive.
const TRANSIT_MS: u64 = 50;
const OUT_OF_ORDER: i16 = ErrorCode::OutOfOrderSequenceNumber as i16;
const RETRIABLE: [ErrorCode; 3] =
    [ErrorCode::UnknownTopicOrPartition, ErrorCode::RequestTimedOut, ErrorCode::NotEnoughReplicas];

struct PendingBatch {
    /// The number of its first message in the partition.
    sequence: u32,
    bytes: Vec<u8>,
    has_parts: bool,
}

/// The batches of one connection.
struct Attempt<'a> {
    node: Option<Arc<SimNode>>,
    batches: &'a [PendingBatch],
    transit: Duration,
    patience: Duration,
}

pub(super) struct IdempotentProducer {
    clients: Arc<KafkaClients>,
    rng: SimRng,
    id: i64,
    /// The unacknowledged batches of each partition, oldest first.
    pending: Vec<VecDeque<PendingBatch>>,
}

impl IdempotentProducer {
    pub(super) fn new(clients: &Arc<KafkaClients>, mut rng: SimRng) -> Self {
        Self { clients: Arc::clone(clients), id: (rng.next_u64() >> 1).cast_signed(), rng, pending: Vec::new() }
    }

    pub(super) async fn run(mut self) {
        while !self.clients.workload.is_ending() {
            if self.pending.is_empty() || self.rng.one_in(4) {
                self.find_partitions().await;
            }
            if !self.pending.is_empty() {
                let partition = self.rng.below(self.pending.len() as u64) as usize;
                self.add_batches(partition);
                self.send(partition).await;
            }
            sleep(Duration::from_millis(self.rng.between(1, 2 * self.clients.knobs.produce_pause_ms))).await;
        }
        while let Some(partition) = self.pending.iter().position(|batches| !batches.is_empty()) {
            self.send(partition).await;
            sleep(RETRY_DELAY).await;
        }
        self.clients.ledger().is_complete = true;
    }

    async fn find_partitions(&mut self) {
        let Some(mut connection) = self.clients.any_node(&mut self.rng).and_then(|node| connect(&node)) else { return };
        let Some(metadata) = self.clients.within(PATIENCE, connection.metadata(Some(TOPIC))).await else { return };
        let count = metadata.topics.first().map_or(0, |(_, leaders)| leaders.len());
        if count > self.pending.len() {
            if !self.pending.is_empty() {
                self.clients.observed.saw("kafka partition added");
            }
            self.pending.resize_with(count, VecDeque::new);
            self.clients.ledger().partitions.resize_with(count, Default::default);
        }
    }

    fn add_batches(&mut self, partition: usize) {
        let (mut ledger, pending) = (self.clients.ledger(), &mut self.pending[partition]);
        let sent = &mut ledger.partitions[partition].sent;
        // A shard accepts any sequence number from a producer that it does not know, so the first batch goes alone.
        let is_known = pending.front().map_or(!sent.is_empty(), |oldest| oldest.sequence > 0);
        let wanted = if is_known { self.rng.between(1, IN_FLIGHT_MAX) } else { 1 };
        while (pending.len() as u64) < wanted {
            let (first, count) = (sent.len(), self.rng.between(1, MESSAGES_MAX) as usize);
            let bytes = if self.rng.one_in(5) { BATCH_BYTES_MAX.min(3 * self.clients.part_bytes) } else { 50 };
            let (timestamp, filler) = (self.clients.workload.now() / MILLISECOND, "x".repeat(bytes / count));
            sent.extend((first..first + count).map(|number| SentMessage {
                timestamp,
                key: self.rng.one_in(2).then(|| self.rng.next_u64().to_le_bytes()),
                value: format!("partition={partition} number={number} filler={filler}"),
            }));
            let messages: Vec<_> = sent[first..].iter().map(SentMessage::message).collect();
            let (sequence, has_parts) = (first as u32, count > 1 && bytes > self.clients.part_bytes);
            let bytes = batch(Some(Producer { id: self.id, epoch: 0, sequence }), &messages);
            pending.push_back(PendingBatch { sequence, bytes, has_parts });
        }
    }

    /// Makes one attempt for each unacknowledged batch of a partition.
    async fn send(&mut self, partition: usize) {
        let Self { clients, rng, pending, .. } = self;
        let (batches, is_calm) = (&*pending[partition].make_contiguous(), clients.workload.is_ending());
        let cut = if is_calm || rng.one_in(2) { 0 } else { rng.below(batches.len() as u64) as usize };
        let attempts = [&batches[..cut], &batches[cut..]].map(|batches| {
            let is_impatient = !is_calm && rng.one_in(4);
            let patience =
                if is_impatient { Duration::from_millis(rng.log_uniform(1, IMPATIENCE_MS)) } else { PATIENCE };
            let transit = Duration::from_millis(rng.log_uniform(1, TRANSIT_MS));
            Attempt { node: clients.any_node(rng), batches, transit, patience }.run(clients, partition as i32)
        });
        let (mut outcomes, mut is_oldest) = (join_all(attempts).await.into_iter().flatten(), true);
        pending[partition].retain(|PendingBatch { sequence, has_parts, .. }| {
            let outcome = outcomes.next().flatten();
            clients.observed.trace.line(format_args!("kafka batch {partition}/{sequence} gets {outcome:?}"));
            match (outcome, std::mem::take(&mut is_oldest)) {
                (Some(Ok(offset)), _) => {
                    clients.ledger().partitions[partition].acknowledged.push((*sequence as usize, offset));
                    if *has_parts {
                        clients.observed.saw("kafka batch stored in parts");
                    }
                    return false;
                }
                (Some(Err(OUT_OF_ORDER)), false) => clients.observed.saw("kafka batch out of order"),
                (Some(Err(error)), _) if RETRIABLE.iter().all(|code| *code as i16 != error) => {
                    clients.report(Err(format!("batch {sequence} of partition {partition} got error {error}")));
                }
                (Some(Err(_)) | None, _) => clients.observed.saw("kafka batch retried"),
            }
            true
        });
    }
}

impl Attempt<'_> {
    /// Returns the response to each batch, if it got one.
    async fn run(self, clients: &KafkaClients, partition: i32) -> Vec<Option<Result<i64, i16>>> {
        sleep(self.transit).await;
        let mut outcomes = Vec::new();
        if let Some(mut connection) = self.node.filter(|_| !self.batches.is_empty()).and_then(|node| connect(&node)) {
            let exchange = async {
                for batch in self.batches {
                    connection.send_batch(TOPIC, partition, &batch.bytes).await?;
                }
                for _ in self.batches {
                    outcomes.push(Some(connection.produced().await?));
                }
                Ok(())
            };
            clients.within(self.patience, exchange).await;
        }
        outcomes.resize(self.batches.len(), None);
        outcomes
    }
}
