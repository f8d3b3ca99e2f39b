//! Stores the batches of one connection.
//!
//! Submissions may overtake each other, so each partition has one at a time. After a failure that the client will retry, no later batch is
//! started and the connection closes, so that nothing is stored ahead of the retry. Across connections, the shard keeps the order of an
//! idempotent producer. The connection stays open for a client that has waited for the failure without sending more, because kafka-go would
//! spend two of every three attempts on the closed one.
//!
//! A batch is not stored once its producer has given up on it, because that sends it again.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use millpond_core::class::ErrorClass;
use millpond_core::id::{ClusterVersion, RaftIndex, ShardId};
use millpond_core::kafka::api::RequestHeader;
use millpond_core::kafka::api::produce::{ProduceRequest, write_produced};
use millpond_core::kafka::error::{ErrorCode, Refusal};
use millpond_core::kafka::offset_base::OffsetBase;
use millpond_core::kafka::topic::{Feed, check_name};
use millpond_core::kafka::wire::map_topics;
use millpond_core::limits;
use millpond_core::protocol::kafka::{BatchHeader, TopicFormat, line_bytes_max};
use millpond_core::protocol::{ProtocolError, RejectionReason};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::requests::{first_error, refuse_transactions};
use super::{KafkaPort, PROTOCOL, Reply};
use crate::ingest::handler::failure_status;
use crate::ingest::{IngestResult, IngestStatus, KafkaBatch, SubmissionContent, TOO_MANY_STREAMS};
use crate::runtime::supervision::{lock_unpoisoned, spawn_for_request};

/// Finished partitions are forgotten once a connection has this many, or twice as many as were busy the last time.
const PARTITIONS_KEPT_MIN: usize = 256;

const FORMATS: [TopicFormat; 3] = [TopicFormat::Raw, TopicFormat::Otlp, TopicFormat::Beats];

const EXPIRED: &str =
    "the batch has waited beyond the producer's timeout, and is not stored; the tenant may be over its rate limit";

pub(super) struct Producer {
    shared: Arc<Shared>,
    /// For each partition, a channel that closes when its latest batch is decided.
    latest: BTreeMap<(Arc<str>, ShardId), oneshot::Receiver<()>>,
    prune_at: usize,
}

struct Shared {
    port: KafkaPort,
    tenant: Arc<str>,
    order: Mutex<RetryOrder>,
    /// Set once the connection has ended.
    has_left: AtomicBool,
}

/// Keeps a connection from storing anything between a failed batch and its retry.
#[derive(Default)]
struct RetryOrder {
    awaits_retry: bool,
    /// The time of a failure that has left the connection open. A request that arrives later is the retry.
    failed_at: Option<Instant>,
    undecided_requests: usize,
}

impl RetryOrder {
    /// Returns false for a request that was sent before its client knew of a failure.
    fn begin_request(&mut self, arrived: Instant) -> bool {
        self.undecided_requests += 1;
        self.awaits_retry &= self.failed_at.take().is_none_or(|failed_at| arrived < failed_at);
        !self.awaits_retry
    }

    /// Returns true if the connection must close.
    fn end_request(&mut self, arrived: Instant, is_in_order: bool) -> bool {
        self.undecided_requests -= 1;
        let has_waited =
            is_in_order && self.undecided_requests == 0 && arrived.elapsed() >= limits::KAFKA_PRODUCE_TIME_MIN;
        self.failed_at = (self.awaits_retry && has_waited).then(Instant::now);
        self.awaits_retry && !has_waited
    }
}

/// A batch that has passed the checks that need no decoding.
struct QueuedBatch {
    batch: KafkaBatch,
    messages: Bytes,
    previous: Option<oneshot::Receiver<()>>,
    _decided: oneshot::Sender<()>,
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.shared.has_left.store(true, Ordering::Relaxed);
    }
}

impl Producer {
    pub(super) fn new(port: KafkaPort, tenant: Arc<str>) -> Self {
        let shared = Arc::new(Shared { port, tenant, order: Mutex::default(), has_left: AtomicBool::new(false) });
        Self { shared, latest: BTreeMap::new(), prune_at: PARTITIONS_KEPT_MIN }
    }

    pub(super) fn start(
        &mut self,
        header: RequestHeader,
        (request, arrived): (ProduceRequest, Instant),
        allowed: Result<(), Refusal>,
    ) -> BoxFuture<'static, Reply> {
        let ProduceRequest { is_transactional, acks, timeout, topics } = request;
        let wrong_acks = || ErrorCode::InvalidRequiredAcks.because("`acks` must be 0, 1 or all");
        let allowed = allowed
            .and(refuse_transactions(is_transactional))
            .and((-1..=1).contains(&acks).then_some(()).ok_or_else(wrong_acks));
        let is_in_order = lock_unpoisoned(&self.shared.order).begin_request(arrived);
        let (shared, mut batches) = (Arc::clone(&self.shared), Vec::new());
        let topics = map_topics(topics, |topic, (partition, batch)| {
            let queued = allowed.clone().and_then(|()| self.enqueue(topic, partition, &batch));
            batches.push(queued.inspect_err(|refusal| shared.refused_unread(topic, refusal, acks != 0)));
            partition
        });
        let is_idempotent = batches.iter().flatten().any(|queued| queued.batch.header.producer.is_some());
        let deadline = deadline(acks, timeout, is_idempotent, arrived);
        let stored = spawn_for_request(async move {
            let store =
                |queued: Result<QueuedBatch, Refusal>| async { shared.store(queued?, deadline, acks != 0).await };
            let outcomes = join_all(batches.into_iter().map(store)).await;
            let error = first_error(outcomes.iter().map(ErrorCode::of));
            shared.port.kafka.metrics.answered(header.api, error);
            let is_last = lock_unpoisoned(&shared.order).end_request(arrived, is_in_order);
            let mut outcomes = outcomes.into_iter();
            let topics =
                map_topics(topics, |_, partition| (partition, outcomes.next().expect("each batch has an outcome")));
            let frame = (acks != 0).then(|| header.respond(|writer, version| write_produced(writer, version, &topics)));
            Reply { frame: frame.unwrap_or_default(), is_last }
        });
        stored.map(|reply| reply.unwrap_or(Reply { frame: Vec::new(), is_last: true })).boxed()
    }

    fn enqueue(&mut self, topic: &str, partition: i32, batch: &Bytes) -> Result<QueuedBatch, Refusal> {
        let context = &self.shared.port.kafka.context;
        check_name(topic)?;
        if Feed::version(context.state.cluster().current().catalogue(), &self.shared.tenant, topic) > RaftIndex(0) {
            return Err(ErrorCode::InvalidTopic
                .because(format!("{topic} is a feed, which is read-only; produce to another topic")));
        }
        let shard = u32::try_from(partition).ok().filter(|shard| *shard < context.state.writable_shards()).map(ShardId);
        let shard = shard
            .ok_or_else(|| ErrorCode::UnknownTopicOrPartition.because(format!("there is no partition {partition}")))?;
        if batch.len() > limits::REQUEST_BYTES_MAX {
            let (bytes, max) = (batch.len(), limits::REQUEST_BYTES_MAX);
            return Err(
                ErrorCode::MessageTooLarge.because(format!("a batch has {bytes} bytes, but the limit is {max}"))
            );
        }
        let (header, messages) = BatchHeader::read(batch)?;
        let (format, nonce) = (TopicFormat::Raw, context.env.random.next_u64());
        let batch = KafkaBatch { topic: topic.into(), format, shard, header, nonce, formats_tried: 0 };
        if self.latest.len() >= self.prune_at {
            self.latest.retain(|_, decided| decided.try_recv() == Err(oneshot::error::TryRecvError::Empty));
            self.prune_at = PARTITIONS_KEPT_MIN.max(2 * self.latest.len());
        }
        let (_decided, latest) = oneshot::channel();
        let previous = self.latest.insert((Arc::clone(&batch.topic), shard), latest);
        Ok(QueuedBatch { batch, messages, previous, _decided })
    }
}

impl Shared {
    async fn store(&self, mut queued: QueuedBatch, deadline: Instant, can_retry: bool) -> Result<u64, Refusal> {
        if let Some(previous) = queued.previous.take() {
            drop(previous.await);
        }
        if lock_unpoisoned(&self.order).awaits_retry {
            return Err(ErrorCode::NotEnoughReplicas.because("an earlier batch failed and must be sent first"));
        }
        let format = self.port.kafka.format_for_write(&self.tenant, &queued.batch.topic).await;
        queued.batch.format =
            format.inspect_err(|refusal| self.refused_unread(&queued.batch.topic, refusal, can_retry))?;
        let mut result = IngestResult::empty(IngestStatus::Unavailable(EXPIRED));
        while Instant::now() < deadline || !can_retry {
            result = self.submit(&mut queued).await;
            let Some(delay) = retry_delay(&result.status).filter(|delay| Instant::now() + *delay < deadline) else {
                break;
            };
            sleep(delay).await;
            if can_retry && self.has_left.load(Ordering::Relaxed) {
                break;
            }
        }
        let outcome = outcome_of(&result, self.port.kafka.context.state.cluster().version());
        let status = failure_status(&result.status).map(|(status, _)| status);
        let status = status.unwrap_or(if outcome.is_ok() { StatusCode::OK } else { StatusCode::BAD_REQUEST });
        self.port.service.ingest_handler().record_metrics(PROTOCOL, status, Some(&result));
        if let Err(refusal) = &outcome {
            self.refused(&queued.batch.topic, refusal, can_retry);
            if !can_retry {
                let uncounted = u64::from(queued.batch.header.count).saturating_sub(result.refusals.total() as u64);
                self.port.service.ingest_handler().metrics.refused(PROTOCOL, "unacknowledged_batch", uncounted);
            }
        }
        let base = OffsetBase::of(self.port.kafka.context.state.cluster().current().catalogue());
        outcome.map(|first| base.unwrap_or_default().of_message(first))
    }

    /// A conflict means that the topic had another format at the batch's first attempt. The retry finds that, and completes the batch in it.
    async fn submit(&self, queued: &mut QueuedBatch) -> IngestResult {
        loop {
            let result = self.submit_once(queued).await;
            let is_unreadable = matches!(&result.status, IngestStatus::Malformed(it) if it.class() == ErrorClass::Refuse)
                || !result.refusals.is_empty() && queued.batch.header.count > 1;
            let is_wrong =
                matches!(result.status, IngestStatus::Conflict) || queued.batch.formats_tried > 0 && is_unreadable;
            queued.batch.formats_tried += usize::from(is_wrong);
            if !is_wrong || queued.batch.formats_tried >= FORMATS.len() {
                return result;
            }
            queued.batch.format = FORMATS[(queued.batch.format as usize + 1) % FORMATS.len()];
        }
    }

    async fn submit_once(&self, QueuedBatch { batch, messages, .. }: &QueuedBatch) -> IngestResult {
        let admission = &self.port.service.ingest_handler().admission;
        let content = SubmissionContent::Kafka { tenant: Arc::clone(&self.tenant), batch: batch.clone() };
        // The frame holds the memory of the messages.
        match admission.admit(Some(&self.tenant), 0) {
            Ok(reservation) => admission.submit(content, messages.clone(), reservation).await,
            Err(why) => IngestResult::empty(IngestStatus::Unavailable(why)),
        }
    }

    fn refused_unread(&self, topic: &str, refusal: &Refusal, can_retry: bool) {
        self.port.service.ingest_handler().record_metrics(PROTOCOL, StatusCode::BAD_REQUEST, None);
        self.refused(topic, refusal, can_retry);
    }

    /// Logs the cause, because most clients show only the name of the code, and one with `acks=0` nothing.
    fn refused(&self, topic: &str, refusal: &Refusal, can_retry: bool) {
        lock_unpoisoned(&self.order).awaits_retry |= can_retry && refusal.code.is_retriable();
        let topic = if check_name(topic).is_ok() { topic } else { "with an invalid name" };
        self.port.warn(&format_args!("refused a batch for the topic {topic} of the tenant {}: {refusal}", self.tenant));
    }
}

/// Returns the time until which the batches of a request are retried.
fn deadline(acks: i16, timeout: Duration, is_idempotent: bool, arrived: Instant) -> Instant {
    let (sarama_timeout, sarama_patience) = limits::KAFKA_SARAMA_TIMEOUT;
    let (kafka_go_timeouts, kafka_go_patience) = limits::KAFKA_GO_TIMEOUT;
    if acks == 0 {
        Instant::now() + limits::KAFKA_UNACKNOWLEDGED_PATIENCE
    } else if timeout == sarama_timeout {
        arrived + if is_idempotent { limits::KAFKA_FRANZ_GO_PATIENCE } else { sarama_patience }
    } else if kafka_go_timeouts.contains(&timeout) {
        arrived + kafka_go_patience
    } else {
        // The margin is for storing the batch, and for the way back.
        let expires = arrived + (timeout * 4 / 5).max(limits::KAFKA_PRODUCE_TIME_MIN);
        expires.min(Instant::now() + limits::KAFKA_PRODUCE_PATIENCE)
    }
}

/// Returns how long to wait before submitting a batch again, if that may succeed.
fn retry_delay(status: &IngestStatus) -> Option<Duration> {
    match status {
        IngestStatus::Malformed(ProtocolError::RateLimited { .. }) => Some(Duration::from_secs(1)),
        IngestStatus::Malformed(error) => (error.class() == ErrorClass::Retry).then_some(limits::KAFKA_RETRY),
        IngestStatus::Unavailable(_) | IngestStatus::TimedOut => Some(limits::KAFKA_RETRY),
        IngestStatus::Stored | IngestStatus::Conflict | IngestStatus::OutOfOrder | IngestStatus::TooManyStreams => None,
    }
}

fn outcome_of(result: &IngestResult, version: ClusterVersion) -> Result<u64, Refusal> {
    Err(match (&result.status, result.first_offset, result.refusals.listed.first()) {
        (IngestStatus::Stored, _, Some(rejection)) if rejection.reason == RejectionReason::LineTooLong => {
            let advice =
                if version < ClusterVersion::RECOVERY { "; `millpond upgrade finish` raises that" } else { "" };
            let (at, max) = (rejection.at, line_bytes_max(version));
            ErrorCode::MessageTooLarge
                .because(format!("{at}: the value has more than {max} bytes, or half of that if it is binary{advice}"))
        }
        (IngestStatus::Stored, _, Some(rejection)) => {
            let is_large = rejection.reason == RejectionReason::MetadataTooLarge;
            let code = if is_large { ErrorCode::MessageTooLarge } else { ErrorCode::InvalidRecord };
            code.because(format!("{rejection}; the value is stored as the line, and the key and headers as metadata"))
        }
        (IngestStatus::Stored, Some(first), None) if result.is_complete() => return Ok(first.0),
        (IngestStatus::TooManyStreams, None, _) => {
            ErrorCode::PolicyViolation.because(format!("{TOO_MANY_STREAMS}; nothing of the batch is stored"))
        }
        (IngestStatus::Stored | IngestStatus::TooManyStreams, ..) => ErrorCode::PolicyViolation
            .because(format!("{TOO_MANY_STREAMS}; records of other streams may be stored, and a resend repeats them")),
        (IngestStatus::OutOfOrder | IngestStatus::Conflict, ..) => {
            ErrorCode::OutOfOrderSequenceNumber.because("the producer's preceding batch is not stored")
        }
        (IngestStatus::Malformed(error @ ProtocolError::TooLarge { .. }), ..) => {
            ErrorCode::MessageTooLarge.because(error)
        }
        (IngestStatus::Malformed(error), ..) if error.class() == ErrorClass::Refuse => {
            ErrorCode::InvalidRecord.because(error)
        }
        (IngestStatus::Malformed(error), ..) => ErrorCode::RequestTimedOut.because(error),
        // An earlier attempt may have stored the batch, which only this code tells a producer.
        (IngestStatus::Unavailable(why), ..) => ErrorCode::RequestTimedOut.because(why),
        (IngestStatus::TimedOut, ..) => {
            ErrorCode::RequestTimedOut.because("timed out, so the batch may or may not be stored")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_almost_as_long_as_a_go_client_listens() {
        let now = Instant::now();
        for (millis, is_idempotent, seconds) in
            [(10_000, false, 29), (10_000, true, 18), (4_999, false, 9), (5_000, false, 4)]
        {
            assert_eq!(
                deadline(-1, Duration::from_millis(millis), is_idempotent, now),
                now + Duration::from_secs(seconds)
            );
        }
    }
}
