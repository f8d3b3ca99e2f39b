//! The write path between listeners and shards: request and result types, and memory-based admission control.
//!
//! The `ingest` supervisor runs the ingesters. Mailboxes are unbounded, so a request's memory is reserved from the node's request pool
//! until a majority has stored the request.

mod backlog;
mod dispatch;
pub mod handler;
pub mod ingester;
pub mod metrics;
pub mod pipelines;
pub mod prepare;
pub mod routes;
pub mod service;
mod shard_queue;
pub mod streams;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::id::{IdempotencyKey, Offset, ShardId};
use millpond_core::label::Labels;
use millpond_core::limits;
use millpond_core::pipelines::Pipeline;
use millpond_core::protocol::kafka::{BatchHeader, Compression, TopicFormat};
use millpond_core::protocol::{
    BulkItem, ContentEncoding, DecodeOptions, ProtocolError, RecordRejections, RejectionReason, RequestBodyFormat,
};
use ractor::concurrency::oneshot;

pub use self::backlog::{IngestBacklog, IngestQueueTicket};
use self::dispatch::DISKS_FULL;
pub use self::dispatch::NOT_FORMED;
use crate::context::NodeContext;
use crate::context::memory::MemoryReservation;
use crate::ingest::ingester::IngesterMessage;
use crate::ingest::pipelines::TenantPipelines;
use crate::runtime::supervision::ActorAddress;

/// An ingest request, before decoding.
#[derive(Debug)]
pub struct IngestSubmission {
    pub content: SubmissionContent,
    /// The body as received, possibly compressed.
    pub body: Bytes,
    /// Memory reserved for the request until its outcome is known.
    pub reservation: MemoryReservation,
    /// Measures how long the request waits for a worker.
    pub ticket: IngestQueueTicket,
    pub pipeline: Option<Arc<Pipeline>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImportOptions {
    /// Whether the records are documents that the importer has split into their message and fields.
    pub is_split: bool,
}

impl IngestSubmission {
    /// Returns true if valid records are stored even when other records are rejected.
    pub fn allows_partial(&self) -> bool {
        match &self.content {
            // The Collector drops a refused batch, which has the records of many services. Beats send theirs again.
            SubmissionContent::Kafka { batch, .. } => batch.format == TopicFormat::Otlp,
            SubmissionContent::Client { partial, .. } => *partial,
            SubmissionContent::Restored { .. } => false,
        }
    }

    /// Returns true if preparing the request inline is faster than handing it to a worker thread.
    pub fn is_small(&self) -> bool {
        // Only uncompressed and Snappy bodies are decoded inline: Snappy is fast and cannot expand as much as the other encodings.
        let bytes_max = match &self.content {
            // Loki's protobuf is Snappy whatever the header says.
            SubmissionContent::Client { encoding: ContentEncoding::Identity, kind, .. }
                if *kind != RequestBodyFormat::LokiProtobuf =>
            {
                limits::SMALL_PLAIN_REQUEST_BYTES
            }
            SubmissionContent::Client { encoding: ContentEncoding::Identity | ContentEncoding::Snappy, .. } => {
                limits::SMALL_REQUEST_BYTES
            }
            SubmissionContent::Kafka { batch, .. }
                if matches!(batch.header.compression, Compression::None | Compression::Snappy) =>
            {
                limits::SMALL_REQUEST_BYTES
            }
            SubmissionContent::Client { .. } | SubmissionContent::Kafka { .. } | SubmissionContent::Restored { .. } => {
                return false;
            }
        };
        self.body.len() <= bytes_max
    }
}

/// The source and format of a request body.
#[derive(Debug, PartialEq, Eq)]
pub enum SubmissionContent {
    /// Records from a client, which must be validated.
    Client {
        tenant: Arc<str>,
        kind: RequestBodyFormat,
        encoding: ContentEncoding,
        retries: RetryDetection,
        /// Whether valid lines are stored even when other lines are rejected.
        partial: bool,
        /// Decoding options that apply to all records of the request and are given outside its body.
        preset: DecodeOptions,
        /// Whether an admin is importing history from another log store. Old records then bypass the stream limit.
        import: Option<ImportOptions>,
    },
    /// Records from a backup (see `millpond_core::backup::replay`). They were validated when they were first stored.
    Restored {
        key: IdempotencyKey,
        /// The shard for the Kafka messages among them, if they keep their partition.
        shard: Option<ShardId>,
    },
    /// The messages of a Kafka producer's batch. They are stored or rejected together, unless they are OTLP and some exceed the
    /// stream limit.
    Kafka { tenant: Arc<str>, batch: KafkaBatch },
}

impl SubmissionContent {
    /// Returns the tenant whose limits and pipeline apply. Restored records have passed those before.
    pub fn tenant(&self) -> Option<&Arc<str>> {
        match self {
            Self::Client { tenant, .. } | Self::Kafka { tenant, .. } => Some(tenant),
            Self::Restored { .. } => None,
        }
    }
}

/// What a Kafka producer has sent besides the messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KafkaBatch {
    pub topic: Arc<str>,
    pub format: TopicFormat,
    pub shard: ShardId,
    pub header: BatchHeader,
    /// Random bits for the idempotency key if the producer is not idempotent, so that the listener can resubmit the batch.
    pub nonce: u64,
    /// The number of formats that its first attempt has turned out not to have had. Only the first counts against the rate limit.
    pub formats_tried: usize,
}

/// How retries of a request are detected. By default, an identical body counts as a retry if all of its records have timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetryDetection {
    /// The client's idempotency key, if any.
    pub key: Option<String>,
    /// Whether a request without an idempotency key counts as new even if an identical body was already stored.
    pub equal_is_new: bool,
    /// The position of this chunk in a chunked upload, which distinguishes identical chunks. 0 if the request is not chunked.
    pub position: u64,
    /// Random bits for the idempotency key of a request that has no other key. Set by callers that resubmit the request themselves.
    pub nonce: Option<u64>,
}

impl RetryDetection {
    /// Detects retries by the given idempotency key.
    pub fn by_key(key: String) -> Self {
        Self { key: Some(key), ..Self::default() }
    }
}

/// The result of an ingest request.
#[derive(Debug)]
pub struct IngestResult {
    /// The combined outcome on all shards that the request was routed to. It is a failure if any of them failed.
    pub status: IngestStatus,
    /// The number of records stored, including those already stored under the same idempotency key.
    pub accepted: usize,
    /// Those among them that the tenant's pipeline has dropped.
    pub dropped: usize,
    /// The size of the accepted lines and the metadata sent with them.
    pub raw_bytes: usize,
    /// Lines that were rejected individually.
    pub refusals: RecordRejections,
    /// Records rejected because of the tenant's stream limit.
    pub over_stream_limit: StreamLimitRejections,
    /// The shards that the request was routed to, in ascending order.
    pub shards: Vec<ShardId>,
    /// The outcome of each record, for protocols that respond per item.
    pub items: Vec<BulkItem>,
    /// Whether the request had no idempotency key and was treated as a retry because an identical body was already stored.
    pub is_duplicate_body: bool,
    /// The offset of the first record, if the request went to one shard under one idempotency key.
    pub first_offset: Option<Offset>,
}

impl IngestResult {
    /// Creates a result with no records.
    pub fn empty(status: IngestStatus) -> Self {
        let (refusals, over_stream_limit, shards, items) = Default::default();
        Self {
            status,
            accepted: 0,
            dropped: 0,
            raw_bytes: 0,
            refusals,
            over_stream_limit,
            shards,
            items,
            is_duplicate_body: false,
            first_offset: None,
        }
    }

    /// Returns true if every record was stored, except those already past retention.
    pub fn is_complete(&self) -> bool {
        self.over_stream_limit.is_empty()
            && self.refusals.counts.keys().all(|reason| *reason == RejectionReason::TimestampTooOld)
    }

    /// Adds the result of the next chunk of the same request.
    pub fn add(&mut self, piece: Self) {
        self.refusals.append(piece.refusals, self.accepted + self.refusals.total() + self.over_stream_limit.records);
        self.accepted += piece.accepted;
        self.raw_bytes += piece.raw_bytes;
        self.over_stream_limit.records += piece.over_stream_limit.records;
        self.over_stream_limit.streams += piece.over_stream_limit.streams;
    }

    /// Describes the rejected records of a partially stored request. Returns `None` if no record was rejected.
    pub fn rejection_message(&self) -> Option<String> {
        let refusals = if self.refusals.is_empty() { String::new() } else { self.refusals.to_string() };
        let message =
            || format!("{} records stored, {refusals}{}", self.accepted, self.over_stream_limit).trim_end().to_owned();
        (!self.refusals.is_empty() || !self.over_stream_limit.is_empty()).then(message)
    }
}

/// The records of a partially stored request that were rejected because of the tenant's stream limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamLimitRejections {
    pub records: usize,
    pub streams: usize,
    /// The first few rejected streams, in LogQL syntax.
    pub examples: Vec<String>,
    /// Whether an earlier attempt stored this request but rejected some records over the stream limit. Which records those were is unknown.
    pub on_earlier_attempt: bool,
}

impl StreamLimitRejections {
    /// Returns true if nothing was rejected.
    pub fn is_empty(&self) -> bool {
        self.records == 0 && !self.on_earlier_attempt
    }

    /// Adds rejected records and streams. `named` yields the labels of those streams that are known.
    fn add<'l>(&mut self, records: usize, streams: usize, named: impl Iterator<Item = &'l Labels>) {
        self.records += records;
        self.streams += streams;
        let remaining = limits::REFUSALS_LISTED_MAX.saturating_sub(self.examples.len());
        self.examples.extend(named.take(remaining).map(Labels::to_string));
    }
}

impl fmt::Display for StreamLimitRejections {
    /// Writes the reason, then one line per listed stream.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.on_earlier_attempt {
            writeln!(
                f,
                "this request was already stored, except for the records of streams over the tenant's stream limit. The count \
                 includes those, and a retry does not store them: send them in a new request"
            )?;
        }
        if self.records == 0 {
            return Ok(());
        }
        let (records, streams) = (self.records, self.streams);
        writeln!(f, "{records} records of {streams} new streams refused: {TOO_MANY_STREAMS}")?;
        self.examples.iter().try_for_each(|stream| writeln!(f, "{stream}"))?;
        if self.streams > self.examples.len() { writeln!(f, "and others") } else { Ok(()) }
    }
}

/// The outcome of an ingest request.
#[derive(Debug)]
pub enum IngestStatus {
    /// All accepted records are durable on a majority of replicas.
    Stored,
    /// The request was rejected as a whole: its body is invalid or too large, the tenant is over its rate limit, or there is not enough
    /// memory to decode it. Nothing was stored.
    Malformed(ProtocolError),
    /// A shard rejected its records because it has already seen the idempotency key with a different body.
    Conflict,
    /// The shard has not stored the producer's preceding batch. Nothing was stored.
    OutOfOrder,
    /// The tenant has too many streams in a shard.
    TooManyStreams,
    /// There is no quorum, too much data is in flight, or the disk is full. The request may be partially stored, and the client must retry
    /// all of it.
    Unavailable(&'static str),
    /// The deadline passed. The request may have been stored, and the client must retry all of it.
    TimedOut,
}

/// Admits ingest requests and routes them to an ingester. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngestAdmission {
    context: NodeContext,
    ingesters: Arc<[ActorAddress<IngesterMessage>]>,
    next: Arc<AtomicUsize>,
    backlog: IngestBacklog,
    pipelines: TenantPipelines,
}

/// The error message for records that would exceed the stream limit.
pub const TOO_MANY_STREAMS: &str =
    "the tenant would exceed its limit of streams per shard; use fewer label values, or see `millpond tenant list`";

/// The error message for a request that does not fit in the request memory pool.
pub const REQUEST_MEMORY_FULL: &str = "too many bytes are waiting to be replicated; slow down";

impl IngestAdmission {
    /// Routes to `ingesters` and reserves memory from the node's request pool.
    pub fn new(context: &NodeContext, ingesters: Vec<ActorAddress<IngesterMessage>>) -> Self {
        assert!(!ingesters.is_empty(), "at least one ingester is required");
        Self {
            context: context.clone(),
            ingesters: ingesters.into(),
            next: Arc::default(),
            backlog: IngestBacklog::default(),
            pipelines: TenantPipelines::new(context),
        }
    }

    /// Returns the addresses of the ingesters, for their supervisor.
    pub fn ingesters(&self) -> &[ActorAddress<IngesterMessage>] {
        &self.ingesters
    }

    /// Admits a request that declares a body of `announced` bytes, or returns the reason for rejecting it.
    ///
    /// Only the fixed overhead is reserved here. Memory for the body is reserved as it arrives, because the client may never send it.
    pub fn admit(&self, tenant: Option<&str>, announced: usize) -> Result<MemoryReservation, &'static str> {
        let (state, memory) = (&self.context.state, &self.context.memory.requests);
        if !(0..state.writable_shards()).any(|shard| state.has_room(ShardId(shard))) {
            return Err(DISKS_FULL);
        }
        if self.backlog.is_overloaded(tenant.unwrap_or_default(), memory.planned() / 2) {
            return Err("this node is overloaded with writes; slow down, or send to another node");
        }
        let fits = memory.available() >= (limits::REQUEST_OVERHEAD_BYTES + announced) as u64;
        let charge = fits.then(|| memory.reserve(limits::REQUEST_OVERHEAD_BYTES as u64)).flatten();
        charge.ok_or(REQUEST_MEMORY_FULL)
    }

    /// Returns an empty reservation, for a streamed body whose memory is reserved as it arrives.
    pub fn empty_reservation(&self) -> MemoryReservation {
        self.context.memory.requests.empty_reservation()
    }

    /// Returns how long the tenant must wait, if it has exceeded its rate limit.
    pub fn rate_limit_delay(&self, tenant: &str) -> Option<Duration> {
        self.context.state.tenants().check_rate(tenant).err()
    }

    /// Stores a request's records after its tenant's pipeline, and waits for the result. Restored records have already passed theirs.
    pub async fn submit(
        &self,
        content: SubmissionContent,
        body: Bytes,
        reservation: MemoryReservation,
    ) -> IngestResult {
        let mut pipeline = match content.tenant() {
            Some(tenant) => self.pipelines.of(tenant).await,
            None => Ok(None),
        };
        if let (SubmissionContent::Kafka { batch, .. }, Ok(pipeline)) = (&content, &mut pipeline) {
            pipeline.take_if(|pipeline| batch.format == TopicFormat::Raw && !pipeline.redacts());
        }
        match pipeline {
            Ok(pipeline) => self.send(content, body, reservation, pipeline).await,
            Err(why) => IngestResult::empty(IngestStatus::Unavailable(why)),
        }
    }

    /// Like [`Self::submit`] for the node's own records, which no pipeline may change.
    pub async fn submit_own(
        &self,
        content: SubmissionContent,
        body: Bytes,
        reservation: MemoryReservation,
    ) -> IngestResult {
        self.send(content, body, reservation, None).await
    }

    /// Small requests all go to the first ingester so that they can share Raft entries. The rest are distributed round-robin.
    async fn send(
        &self,
        content: SubmissionContent,
        body: Bytes,
        reservation: MemoryReservation,
        pipeline: Option<Arc<Pipeline>>,
    ) -> IngestResult {
        let ticket = self.backlog.enqueue(content.tenant().cloned().unwrap_or_default(), body.len());
        let submission = IngestSubmission { content, body, reservation, ticket, pipeline };
        let next = || self.next.fetch_add(1, Ordering::Relaxed) % self.ingesters.len();
        let ingester = if submission.is_small() { 0 } else { next() };
        let (reply, result) = oneshot();
        let sent = self.ingesters[ingester].cast(IngesterMessage::Submit { submission, reply: reply.into() });
        let result = if sent.is_ok() { result.await.ok() } else { None };
        result.unwrap_or_else(|| {
            IngestResult::empty(IngestStatus::Unavailable("the ingester was restarted; retry the whole request"))
        })
    }
}
