//! Converts a raw request into per-shard parts: decompresses, decodes, validates, splits and encodes it.
//!
//! This runs on a worker thread, or inline for small requests, and keeps no state except the encoder's buffers. Splitting is deterministic,
//! so a retry with the same idempotency key and records is split into the same parts. Encoding is a separate step, because after shards were
//! added it must wait for the initial shards to decide how their records are divided (see [`ShardFamily`]).
//!
//! A tenant's pipeline runs on each finished part, so it never changes which records a part stands for. A part that it empties is still
//! sent, because the shard accepts the parts of a key only in order.
//!
//! An import differs from other requests in two ways:
//!
//! - A part whose records are all older than `STREAM_TTL` is marked like one from a backup, so its streams do not count as active. They would
//!   be idle by now if they had been written live. The mark is in the Raft entry, so replicas agree, and every release knows it.
//! - Its idempotency key does not depend on which timestamps were rejected, because an import often starts where retention ends, and may be
//!   resumed hours later. That is safe only if the request fits in one part: otherwise a retry with fewer records would be cut elsewhere.

mod kafka;
mod pipeline;

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_core::backup::{BackupError, replay};
use millpond_core::block::l0::BatchEncoder;
use millpond_core::deletion::newest_timestamp;
use millpond_core::id::{ClusterVersion, IdempotencyKey, ShardId};
use millpond_core::label::Labels;
use millpond_core::limits::{
    PIPELINE_TIME_PER_MIB, RECORD_OVERHEAD_BYTES, REQUEST_OVERHEAD_BYTES, STREAM_TTL, STREAMS_PER_TENANT_RAISED_MAX,
};
use millpond_core::normalize::take_message_key;
use millpond_core::pipelines::{Pace, Pipeline, PipelineCounts};
use millpond_core::protocol::kafka::{TOPIC_LABEL, line_bytes_max};
use millpond_core::protocol::{
    BulkItem, DECODING_VERSION, DecodeOptions, DecodedRequest, ProtocolError, RecordRejections, RecordWithDedupKey,
    RequestBodyFormat, TimestampBounds, decode, decompress_body,
};
use millpond_core::record::{Record, SharedText, StreamRecords};
use millpond_core::routing::{
    IdempotencyKeyInputs, RequestIdempotencyKey, RequestPart, ShardFamily, ShardRoutingStrategy, may_be_split,
    record_cost, split, split_for_shard,
};
use millpond_core::shard::{SubBatch, SubBatchSequence};
use millpond_core::time::nanos;
use xxhash_rust::xxh3::xxh3_64;

use self::pipeline::PipelineInput;
use crate::context::memory::MemoryReservation;
use crate::ingest::{IngestSubmission, SubmissionContent};

/// An ingest request that has been decoded, validated and split into encoded per-shard batches (parts).
#[derive(Debug)]
pub struct EncodedIngestRequest {
    /// The encoded batches to store, each with its shard. Batches with the same idempotency key are in order. Empty if there is nothing to
    /// store.
    pub parts: Vec<(ShardId, SubBatch)>,
    /// The number of records that passed validation.
    pub accepted: usize,
    /// The size of the accepted lines and the metadata sent with them.
    pub raw_bytes: usize,
    /// The rejected records. Unless partial storage is allowed, any rejection leaves `parts` empty.
    pub refusals: RecordRejections,
    /// Memory reserved for the request's encoded batches.
    pub reservation: MemoryReservation,
    pub items: BulkItemOutcomes,
    /// Whether the client sent no idempotency key and one was derived from the body, so that an identical request counts as a retry.
    pub is_keyed_by_body: bool,
    /// Whether one stream over the limit refuses all records, because their sender repeats them as a new request. The request then has
    /// one shard, and its first part is an admission.
    pub is_whole: bool,
    /// `None` unless a pipeline ran.
    pub piped: Option<Box<PipelineCounts>>,
}

/// The family size that each initial shard has decided on for an idempotency key.
pub type FamilySizes = BTreeMap<(ShardId, IdempotencyKey), u32>;

/// An ingest request that has been decoded, validated and split among the initial shards.
#[derive(Debug)]
pub struct SplitIngestRequest {
    /// The result so far, which has no parts yet.
    request: EncodedIngestRequest,
    tenant: Arc<str>,
    rules: ShardSplitOptions,
    groups: Vec<FamilyParts>,
    /// For an import, the timestamp before which records bypass the stream limit.
    historic_before: Option<i64>,
    pipeline: Option<(Arc<Pipeline>, TimestampBounds)>,
    pipeline_input: PipelineInput,
    /// The place of the whole request among those of its producer.
    sequence: Option<SubBatchSequence>,
}

/// The parts that one idempotency key has for one initial shard.
#[derive(Debug)]
struct FamilyParts {
    origin: BatchDedupInfo,
    /// The shard's family, as far as this node knows it.
    family: ShardFamily,
    parts: Vec<RequestPart>,
}

impl SplitIngestRequest {
    fn new(
        request: EncodedIngestRequest,
        tenant: Arc<str>,
        rules: &ShardSplitOptions,
        groups: Vec<FamilyParts>,
    ) -> Self {
        Self {
            request,
            tenant,
            rules: *rules,
            groups,
            historic_before: None,
            pipeline: None,
            pipeline_input: PipelineInput::Lines { may_be_split: false },
            sequence: None,
        }
    }

    /// Returns the size of the records to store.
    pub fn raw_bytes(&self) -> u64 {
        if self.groups.is_empty() { 0 } else { self.request.raw_bytes as u64 }
    }

    /// Returns the CPU time that the pipeline may take.
    pub fn time_budget(&self) -> Duration {
        let bytes = self.request.raw_bytes + self.request.accepted * RECORD_OVERHEAD_BYTES;
        PIPELINE_TIME_PER_MIB * u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX)
    }

    /// Applies an upper bound on the current time that decoding did not have. Returns false if a record is too far ahead of it.
    pub fn limit_time(&mut self, latest: i64) -> bool {
        self.pipeline.iter_mut().for_each(|(_, bounds)| bounds.latest = latest);
        let streams = self.groups.iter().flat_map(|group| &group.parts).flat_map(|part| &part.streams);
        streams.flat_map(|stream| &stream.records).all(|record| record.timestamp <= newest_timestamp(latest))
    }

    /// Returns the claims that initial shards must answer before the request is encoded.
    pub fn claims(&self) -> Vec<(ShardId, SubBatch)> {
        let needs_claim = |group: &&FamilyParts| {
            group.family.size > 1 && group.origin.may_recur && !millpond_core::mutant!(AddedShardsUnclaimed)
        };
        let claim = |group: &FamilyParts| (group.family.first, SubBatch::claim(group.origin.key, group.family.size));
        self.groups.iter().filter(needs_claim).map(claim).collect()
    }

    /// Divides the records among the shard families and encodes them. `sizes` has the answers to [`Self::claims`].
    ///
    /// # Errors
    /// If the tenant's pipeline makes a part too large or is stopped, or there is not enough memory for its output.
    pub fn encode(self, sizes: &FamilySizes, pace: &Pace<'_>) -> Result<EncodedIngestRequest, ProtocolError> {
        let Self { mut request, tenant, rules, groups, historic_before, pipeline, pipeline_input, sequence } = self;
        for FamilyParts { origin: BatchDedupInfo { key, body, restored, .. }, family, parts } in groups {
            let family =
                ShardFamily { size: sizes.get(&(family.first, key)).copied().unwrap_or(family.size), ..family };
            let (key, parts) = family.divide(parts, &tenant, key, rules.strategy, rules.part_bytes_max);
            let (count, mut labels) = (parts.len(), BTreeSet::new());
            for RequestPart { shard, part, mut streams } in parts {
                let (streams, batch) = match &pipeline {
                    Some((pipeline, bounds)) => {
                        let ((output, counts), batch) =
                            pipeline_input.run(pipeline, &tenant, &streams, bounds, pace)?;
                        request.add_piped(key, &streams, counts, &batch)?;
                        (output, batch)
                    }
                    None => {
                        let records = streams.iter_mut().flat_map(|stream| &mut stream.records);
                        records.for_each(|record| drop(take_message_key(record)));
                        let batch = encode_batch(&tenant, &streams);
                        (streams, batch)
                    }
                };
                let restored = restored || historic_before.is_some_and(|time| is_before(&streams, time));
                // The shard accepts parts only in order, so the first can stand for the start of the request, and the last for its end.
                let sequence = sequence.map(|whole| SubBatchSequence {
                    requires: whole.requires.filter(|_| part == 0),
                    reaches: whole.reaches.filter(|_| part as usize + 1 == count),
                    ..whole
                });
                // The admission decides for all parts, even if a new pipeline gives their retry other streams.
                let (part, streams_max) = if request.is_whole {
                    (part + 1, Some(STREAMS_PER_TENANT_RAISED_MAX))
                } else {
                    (part, rules.streams_max)
                };
                request.parts.push((shard, SubBatch { key, body, part, restored, streams_max, batch, sequence }));
                if request.is_whole {
                    labels.extend(streams.into_iter().map(|stream| stream.labels));
                }
            }
            if request.is_whole {
                let (batch, streams_max) =
                    (encode_admission(&tenant, labels, rules.part_bytes_max)?, rules.streams_max);
                let admission = SubBatch { key, body, part: 0, restored, streams_max, batch, sequence: None };
                request.parts.insert(0, (family.first, admission));
            }
        }
        Ok(request.shrink_reservation())
    }
}

fn encode_batch(tenant: &str, streams: &[StreamRecords]) -> Bytes {
    if streams.is_empty() { Bytes::new() } else { ENCODER.with_borrow_mut(|encoder| encoder.encode(tenant, streams)) }
}

/// Returns a batch with these streams.
fn encode_admission(tenant: &str, labels: BTreeSet<Labels>, bytes_max: usize) -> Result<Bytes, ProtocolError> {
    let record = Record { timestamp: 0, line: SharedText::from_static(""), metadata: Vec::new() };
    let streams = labels.into_iter().map(|labels| StreamRecords { labels, records: vec![record.clone()] });
    match &split_for_shard(streams.collect(), ShardId(0), bytes_max, record_cost)[..] {
        [] => Ok(Bytes::new()),
        [part] => Ok(encode_batch(tenant, &part.streams)),
        _ => Err(ProtocolError::TooLarge { what: "bytes of different labels", bound: bytes_max }),
    }
}

fn is_before(streams: &[StreamRecords], time: i64) -> bool {
    streams.iter().flat_map(|stream| &stream.records).all(|record| record.timestamp < time)
}

/// The per-item outcomes of a request, for protocols such as Elasticsearch bulk that respond per item.
#[derive(Debug, Default)]
pub struct BulkItemOutcomes {
    /// The items in request order.
    pub list: Vec<BulkItem>,
    /// Maps a batch's `body` hash to an index in `list`, for bulk items that have their own idempotency key and are therefore stored as a
    /// separate batch.
    pub keyed: BTreeMap<u64, usize>,
    /// The stream as it was sent, by its idempotency key. A pipeline may store its records under other labels than the items name.
    pub sent_streams: BTreeMap<IdempotencyKey, Labels>,
}

thread_local! {
    /// Reused across requests to keep its buffers and zstd context.
    static ENCODER: RefCell<BatchEncoder> = RefCell::new(BatchEncoder::new());
}

/// Settings for splitting a request's records into per-shard batches (parts).
#[derive(Clone, Copy, Debug)]
pub struct ShardSplitOptions {
    /// The number of shards that the cluster was formed with.
    pub shards: u32,
    /// The number of shards that take records, including added ones.
    pub writable_shards: u32,
    /// How streams are routed to shards.
    pub strategy: ShardRoutingStrategy,
    /// The uncompressed size at which a shard's records are split into another batch (part).
    pub part_bytes_max: usize,
    /// The tenant's limit of streams per shard, unless the built-in one applies.
    pub streams_max: Option<u32>,
    pub version: ClusterVersion,
}

/// Decodes and validates a request, and splits it among the initial shards. `acceptance` supplies the current time. `nonce` is a
/// random value, used for the idempotency key if retries of the request cannot be detected.
///
/// # Errors
/// If the body cannot be decoded, or there is not enough memory for its records.
pub fn prepare(
    submission: IngestSubmission,
    acceptance: &TimestampBounds,
    rules: &ShardSplitOptions,
    nonce: u64,
) -> Result<SplitIngestRequest, ProtocolError> {
    let IngestSubmission { content, body, mut reservation, ticket, pipeline } = submission;
    drop(ticket);
    let (tenant, kind, encoding, retries, partial, preset, import) = match content {
        SubmissionContent::Client { tenant, kind, encoding, retries, partial, preset, import } => {
            (tenant, kind, encoding, retries, partial, preset, import)
        }
        SubmissionContent::Restored { key, shard } => return prepare_restored(body, key, shard, rules, reservation),
        SubmissionContent::Kafka { tenant, batch } => {
            let split = kafka::prepare(tenant, &batch, body, acceptance, rules, reservation)?;
            return Ok(SplitIngestRequest { pipeline: pipeline.map(|pipeline| (pipeline, *acceptance)), ..split });
        }
    };
    // Also without a pipeline, because the keys count towards the size of a part, and a retry may meet a new pipeline.
    let preset = DecodeOptions { keeps_message_keys: true, ..preset };
    let body = decompress_body(kind, encoding, body, &mut |more| reservation.grow(more as u64))?;
    let DecodedRequest {
        mut streams,
        refusals,
        accepted,
        bytes_accepted,
        every_record_timed,
        decisions_hash,
        keyed,
        items,
    } = decode(kind, &body, acceptance, &preset)?;
    if !partial && !refusals.is_empty() {
        let request = EncodedIngestRequest { refusals, ..EncodedIngestRequest::new(reservation, 0, 0) };
        return Ok(SplitIngestRequest::new(request, tenant, rules, Vec::new()));
    }
    let mut pipeline = pipeline.map(|pipeline| (pipeline, *acceptance));
    if let Some((early, _)) = pipeline.take_if(|_| millpond_core::mutant!(PipelineBeforeRouting)) {
        let outputs = streams.chunks(1).flat_map(|stream| early.apply(stream, acceptance));
        streams = outputs.flat_map(|(output, _)| output).collect();
    }
    if !reservation.grow(((accepted + items.len()) * RECORD_OVERHEAD_BYTES) as u64) {
        return Err(ProtocolError::OutOfMemory);
    }
    let decisions = match (import.is_some(), may_be_split(&streams, rules.part_bytes_max)) {
        (true, true) => return Err(ProtocolError::TooLarge { what: "bytes of records", bound: rules.part_bytes_max }),
        (true, false) => 0,
        (false, true) => decisions_hash ^ DECODING_VERSION,
        (false, false) => decisions_hash,
    };
    let request_key = RequestIdempotencyKey::derive(&IdempotencyKeyInputs {
        tenant: &tenant,
        idempotency_key: retries.key.as_deref(),
        body: &body,
        equal_is_retry: every_record_timed && !retries.equal_is_new,
        decisions,
        position: retries.position,
        preset: preset.hash(),
        random: retries.nonce.unwrap_or(nonce),
    });
    let may_recur = retries.key.is_some() || retries.nonce.is_some() || request_key.is_from_body;
    let origin = BatchDedupInfo { key: request_key.key, body: request_key.body_hash, restored: false, may_recur };
    let mut groups = if has_a_key_per_stream(kind, preset.lenient) {
        let parts = |stream: StreamRecords| {
            BatchDedupInfo { key: request_key.for_stream(&stream.labels), ..origin }.parts(vec![stream], &tenant, rules)
        };
        merge_by_labels(streams).flat_map(parts).collect()
    } else {
        origin.parts(streams, &tenant, rules)
    };
    let items = add_keyed_records(&mut groups, keyed, items, &tenant, rules, nonce);
    let is_keyed_by_body = request_key.is_from_body;
    let request = EncodedIngestRequest {
        refusals,
        items,
        is_keyed_by_body,
        ..EncodedIngestRequest::new(reservation, accepted, bytes_accepted)
    };
    let idle_after = nanos(STREAM_TTL);
    let historic_before = import.map(|_| acceptance.now.saturating_sub(idle_after));
    let split = SplitIngestRequest::new(request, tenant, rules, groups);
    let pipeline_input = PipelineInput::of(kind, import.map_or(preset.lenient, |import| import.is_split));
    Ok(SplitIngestRequest { historic_before, pipeline, pipeline_input, ..split })
}

/// Adds a part for each record that has its own idempotency key, and returns the outcomes that map those parts to their bulk items.
fn add_keyed_records(
    groups: &mut Vec<FamilyParts>,
    keyed: Vec<RecordWithDedupKey>,
    items: Vec<BulkItem>,
    tenant: &str,
    rules: &ShardSplitOptions,
    nonce: u64,
) -> BulkItemOutcomes {
    let mut items = BulkItemOutcomes { list: items, ..BulkItemOutcomes::default() };
    for RecordWithDedupKey { item, key, stream } in keyed {
        // A shard rejects a known idempotency key that comes with a different body hash. With a random body hash, a later request that
        // repeats this bulk item is rejected as a conflict, while a resend of this batch after a failover is recognized as a retry.
        let origin = BatchDedupInfo {
            key: RequestIdempotencyKey::for_record(tenant, &key),
            body: nonce.wrapping_add(item as u64),
            restored: false,
            may_recur: true,
        };
        items.keyed.insert(origin.body, item);
        groups.extend(origin.parts(vec![stream], tenant, rules));
    }
    items
}

/// Returns true if each stream of the request gets its own idempotency key.
///
/// A shard that stores a part without its excess streams does not remember which those were. With its own key, each stream is stored or
/// rejected as a whole. A retry then adds exactly the rejected streams, and a bulk response can identify their items. This uses more keys,
/// so it is limited to senders that retry after a rejection or expect per-item responses.
fn has_a_key_per_stream(kind: RequestBodyFormat, is_lenient: bool) -> bool {
    matches!(
        kind,
        RequestBodyFormat::Forward | RequestBodyFormat::Journal | RequestBodyFormat::Bulk | RequestBodyFormat::Document
    ) || is_lenient && matches!(kind, RequestBodyFormat::LokiProtobuf | RequestBodyFormat::LokiJson)
}

/// Merges streams that have the same labels. Otherwise they would share an idempotency key, and the second would be skipped as a duplicate.
fn merge_by_labels(streams: Vec<StreamRecords>) -> impl Iterator<Item = StreamRecords> {
    let mut by_labels: BTreeMap<_, Vec<Record>> = BTreeMap::new();
    for StreamRecords { labels, mut records } in streams {
        match by_labels.entry(labels) {
            Entry::Vacant(entry) => drop(entry.insert(records)),
            Entry::Occupied(entry) => entry.into_mut().append(&mut records),
        }
    }
    by_labels.into_iter().map(|(labels, records)| StreamRecords { labels, records })
}

impl EncodedIngestRequest {
    fn new(reservation: MemoryReservation, accepted: usize, raw_bytes: usize) -> Self {
        let (parts, refusals, items, is_keyed_by_body, is_whole, piped) = Default::default();
        Self { parts, accepted, raw_bytes, refusals, reservation, items, is_keyed_by_body, is_whole, piped }
    }

    /// Accounts for a part that a pipeline has turned from `sent` into `batch`.
    fn add_piped(
        &mut self,
        key: IdempotencyKey,
        sent: &[StreamRecords],
        counts: PipelineCounts,
        batch: &Bytes,
    ) -> Result<(), ProtocolError> {
        **self.piped.get_or_insert_default() += counts;
        if let Some(stream) = sent.first().filter(|_| !self.items.list.is_empty()) {
            self.items.sent_streams.insert(key, stream.labels.clone());
        }
        self.reservation.grow(batch.len() as u64).then_some(()).ok_or(ProtocolError::OutOfMemory)
    }

    /// Shrinks the request's memory reservation to the size of its encoded batches and per-item outcomes.
    fn shrink_reservation(mut self) -> Self {
        let parts: usize = self.parts.iter().map(|(_, part)| part.bytes()).sum();
        self.reservation
            .shrink_to((REQUEST_OVERHEAD_BYTES + parts + self.items.list.len() * RECORD_OVERHEAD_BYTES) as u64);
        self
    }
}

/// Like [`prepare`], but for records from a backup. The body hash is derived from the key, because different encoder versions produce
/// different bytes for the same records.
fn prepare_restored(
    body: Bytes,
    key: IdempotencyKey,
    partition: Option<ShardId>,
    rules: &ShardSplitOptions,
    mut reservation: MemoryReservation,
) -> Result<SplitIngestRequest, ProtocolError> {
    let damaged = |error: BackupError| ProtocolError::Corrupt { encoding: "batch", what: error.to_string() };
    let (tenant, streams) = replay::decode(body).map_err(damaged)?;
    let bound = line_bytes_max(rules.version);
    let records = || streams.iter().flat_map(|stream| &stream.records);
    if records().any(|record| record.line.len() > bound) {
        return Err(ProtocolError::TooLarge { what: "bytes in a line; run `millpond upgrade finish` first", bound });
    }
    let (accepted, raw_bytes) = (records().count(), records().map(Record::raw_bytes).sum());
    if !reservation.grow((raw_bytes + accepted * RECORD_OVERHEAD_BYTES) as u64) {
        return Err(ProtocolError::OutOfMemory);
    }
    let origin = BatchDedupInfo { key, body: xxh3_64(&key.0.to_le_bytes()), restored: true, may_recur: true };
    let are_apart = partition.is_some() || rules.strategy != ShardRoutingStrategy::Hash;
    let is_message = |stream: &StreamRecords| are_apart && stream.labels.get(TOPIC_LABEL).is_some();
    let (messages, others): (Vec<_>, _) = streams.into_iter().partition(is_message);
    let mut groups = origin.parts(others, &tenant, rules);
    // The other records may have parts for the same shard.
    let origin = BatchDedupInfo { key: IdempotencyKey(!key.0), ..origin };
    match partition {
        _ if messages.is_empty() => {}
        Some(shard) if shard.0 >= rules.writable_shards => {
            return Err(ProtocolError::Corrupt { encoding: "batch", what: format!("{shard} takes no records") });
        }
        Some(shard) => {
            let parts = split_for_shard(messages, shard, rules.part_bytes_max, record_cost);
            let family = ShardFamily { first: shard, stride: rules.shards, size: 1 };
            groups.push(FamilyParts { origin, family, parts });
        }
        // Only a hash keeps a topic's messages in one partition, and so in order.
        None => {
            let by_hash = ShardSplitOptions { strategy: ShardRoutingStrategy::Hash, ..*rules };
            groups.extend(origin.parts(messages, &tenant, &by_hash));
        }
    }
    Ok(SplitIngestRequest::new(
        EncodedIngestRequest::new(reservation, accepted, raw_bytes),
        Arc::from(&*tenant),
        rules,
        groups,
    ))
}

/// The idempotency key, body hash and restore flag that all per-shard batches of a request share.
#[derive(Clone, Copy, Debug)]
struct BatchDedupInfo {
    key: IdempotencyKey,
    body: u64,
    restored: bool,
    /// False if the key was drawn for this submission, so that no other attempt can have it.
    may_recur: bool,
}

impl BatchDedupInfo {
    /// Splits `streams` among the initial shards.
    fn parts(&self, streams: Vec<StreamRecords>, tenant: &str, rules: &ShardSplitOptions) -> Vec<FamilyParts> {
        let mut groups: Vec<FamilyParts> = Vec::new();
        for part in split(streams, tenant, self.key, rules.shards, rules.strategy, rules.part_bytes_max) {
            match groups.last_mut() {
                Some(group) if group.family.first == part.shard => group.parts.push(part),
                Some(_) | None => {
                    let family = ShardFamily::of(part.shard, rules.shards, rules.writable_shards);
                    groups.push(FamilyParts { origin: *self, family, parts: vec![part] });
                }
            }
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::block::l0::EncodedBatch;
    use millpond_core::label::Labels;
    use millpond_core::limits::{ENTRY_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LINE_BYTES_MAX};
    use millpond_core::protocol::ContentEncoding;

    use super::*;
    use crate::context::memory::MemoryPool;
    use crate::ingest::{IngestBacklog, RetryDetection};

    const RULES: ShardSplitOptions = ShardSplitOptions {
        shards: 4,
        writable_shards: 4,
        strategy: ShardRoutingStrategy::Hash,
        part_bytes_max: millpond_core::limits::BATCH_RAW_BYTES_MAX,
        streams_max: None,
        version: ClusterVersion::NEWEST,
    };

    fn prepare(
        submission: IngestSubmission,
        acceptance: &TimestampBounds,
        rules: &ShardSplitOptions,
        nonce: u64,
    ) -> Result<EncodedIngestRequest, ProtocolError> {
        super::prepare(submission, acceptance, rules, nonce)
            .and_then(|split| split.encode(&FamilySizes::new(), &Pace::unlimited()))
    }

    fn charge() -> MemoryReservation {
        MemoryPool::new(1 << 30).reserve(0).unwrap()
    }

    const NOW: i64 = 1_795_046_400_000_000_000;

    fn submission(body: String, partial: bool, key: Option<&str>) -> IngestSubmission {
        IngestSubmission {
            content: SubmissionContent::Client {
                tenant: "fake".into(),
                kind: RequestBodyFormat::Json,
                preset: Default::default(),
                encoding: ContentEncoding::Identity,
                retries: RetryDetection { key: key.map(str::to_owned), ..RetryDetection::default() },
                partial,
                import: None,
            },
            body: body.into(),
            reservation: charge(),
            ticket: IngestBacklog::default().enqueue(Arc::default(), 0),
            pipeline: None,
        }
    }

    fn prepared(body: &str, partial: bool, key: Option<&str>, nonce: u64) -> EncodedIngestRequest {
        let submission = submission(body.to_owned(), partial, key);
        prepare(submission, &TimestampBounds { now: NOW, latest: NOW, oldest: None }, &RULES, nonce).unwrap()
    }

    fn lines(count: usize) -> String {
        (0..count).map(|n| format!("{{\"ts\":{n},\"msg\":\"{n}\",\"labels\":{{\"app\":\"{}\"}}}}\n", n % 7)).collect()
    }

    /// Generates incompressible text.
    fn random_text(state: &mut u64, bytes: usize) -> String {
        let mut byte = || {
            *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            char::from(b'0' + u8::try_from(*state >> 58).expect("six bits fit in a u8"))
        };
        (0..bytes).map(|_| byte()).map(|byte| if byte == '\\' { '-' } else { byte }).collect()
    }

    #[test]
    fn a_retry_produces_the_same_parts() {
        let (first, again) = (prepared(&lines(100), false, None, 1), prepared(&lines(100), false, None, 2));
        assert_eq!((first.accepted, first.parts.len()), (100, 4));
        assert_eq!(first.parts, again.parts);
        let keyed = prepared(&lines(100), false, Some("k"), 1);
        assert_ne!(keyed.parts[0].1.key, first.parts[0].1.key);
        assert_eq!(keyed.parts[0].1.body, first.parts[0].1.body);
    }

    fn split_among(writable_shards: u32, body: &str) -> SplitIngestRequest {
        let (rules, time) =
            (ShardSplitOptions { writable_shards, ..RULES }, TimestampBounds { now: NOW, latest: NOW, oldest: None });
        super::prepare(submission(body.to_owned(), false, None), &time, &rules, 1).unwrap()
    }

    #[test]
    fn the_parts_depend_on_the_decided_family_sizes_and_not_on_the_shards_that_a_node_knows() {
        for (size, first_attempt) in [(1, 4), (2, 8)] {
            let retry = split_among(12, &lines(100));
            let sizes = retry.claims().iter().map(|(shard, claim)| ((*shard, claim.key), size)).collect();
            let first = split_among(first_attempt, &lines(100)).encode(&FamilySizes::new(), &Pace::unlimited());
            assert_eq!(retry.encode(&sizes, &Pace::unlimited()).unwrap().parts, first.unwrap().parts);
        }
    }

    #[test]
    fn only_a_request_that_may_recur_claims_and_only_in_families_that_grew() {
        let claims = |writable, body: &str| split_among(writable, body).claims().len();
        assert_eq!([4, 6, 8].map(|writable| claims(writable, &lines(100))), [0, 2, 4]);
        assert_eq!(claims(8, "{\"msg\":\"no timestamp\"}"), 0);
    }

    #[test]
    fn lines_without_a_timestamp_are_deduplicated_only_with_an_idempotency_key() {
        let key = |key, nonce| prepared("{\"msg\":\"x\"}", false, key, nonce).parts[0].1.key;
        assert_ne!(key(None, 1), key(None, 2));
        assert_eq!(key(Some("k"), 1), key(Some("k"), 2));
    }

    #[test]
    fn restored_records_skip_validation_and_keep_timestamps_metadata_and_order() {
        let metadata = vec![("detected_level".into(), "none".into()), ("a".into(), String::new().as_str().into())];
        let record = |timestamp| Record { timestamp, line: "".into(), metadata: metadata.clone() };
        let sent: Vec<Record> = [i64::MIN, i64::MAX, 0].map(record).into();
        let streams = [StreamRecords { labels: Labels::new([("app", "x")]), records: sent.clone() }];
        let body = BatchEncoder::new().encode("acme", &streams);
        let restored = |key| {
            let content = SubmissionContent::Restored { key: IdempotencyKey(key), shard: None };
            let submission = IngestSubmission {
                content,
                body: body.clone(),
                reservation: charge(),
                ticket: IngestBacklog::default().enqueue(Arc::default(), 0),
                pipeline: None,
            };
            prepare(submission, &TimestampBounds { now: NOW, latest: NOW, oldest: None }, &RULES, key as u64).unwrap()
        };
        let prepared = restored(7);
        assert_eq!((prepared.parts.len(), prepared.accepted), (1, 3));
        let (_, part) = &prepared.parts[0];
        assert!(part.restored && part.key == IdempotencyKey(7));
        let (tenant, streams) = replay::decode(part.batch.clone()).unwrap();
        assert_eq!((&*tenant, &streams[0].records), ("acme", &sent));
        assert_eq!(restored(7).parts, prepared.parts);
        assert_ne!(restored(8).parts[0].1.body, part.body);
    }

    fn import(body: String, oldest: Option<i64>) -> Result<EncodedIngestRequest, ProtocolError> {
        let mut submission = submission(body, true, Some("k"));
        if let SubmissionContent::Client { import, .. } = &mut submission.content {
            *import = Some(crate::ingest::ImportOptions::default());
        }
        prepare(submission, &TimestampBounds { now: NOW, latest: NOW, oldest }, &RULES, 1)
    }

    fn hours_old(hours: &[i64]) -> String {
        hours.iter().map(|hours| format!("{{\"ts\":{},\"msg\":\"x\"}}\n", NOW - hours * 3_600_000_000_000)).collect()
    }

    #[test]
    fn only_an_imported_part_without_current_records_bypasses_the_stream_limit() {
        let bypasses = |hours| import(hours_old(hours), None).unwrap().parts[0].1.restored;
        assert!(bypasses(&[9_000, 3]) && !bypasses(&[9_000, 1]));
        assert!(!prepared(&hours_old(&[9_000]), true, Some("k"), 1).parts[0].1.restored);
    }

    #[test]
    fn a_retried_import_keeps_its_key_after_some_of_its_records_expired() {
        let first = import(hours_old(&[9_000, 3]), None).unwrap();
        let retry = import(hours_old(&[9_000, 3]), Some(NOW - 86_400_000_000_000)).unwrap();
        assert_eq!((first.accepted, retry.accepted), (2, 1));
        assert_eq!(first.parts[0].1.key, retry.parts[0].1.key);
        let two_parts = import(hours_old(&[3; 40_000]), None);
        assert!(matches!(two_parts, Err(ProtocolError::TooLarge { .. })));
    }

    #[test]
    fn one_invalid_line_rejects_the_request_unless_partial_storage_is_allowed() {
        let body = format!("{}not json\n", lines(10));
        let whole = prepared(&body, false, None, 1);
        assert_eq!((whole.parts.len(), whole.accepted, whole.refusals.total()), (0, 0, 1));
        let partial = prepared(&body, true, None, 1);
        assert_eq!((partial.parts.len(), partial.accepted, partial.refusals.total()), (4, 10, 1));
    }

    #[test]
    fn a_request_reserves_memory_for_its_parts_and_is_rejected_if_there_is_not_enough() {
        let account = MemoryPool::new(1 << 20);
        let prepare = |body: String| {
            let submission =
                IngestSubmission { reservation: account.reserve(0).unwrap(), ..submission(body, false, None) };
            prepare(submission, &TimestampBounds { now: NOW, latest: NOW, oldest: None }, &RULES, 1)
        };
        let prepared = prepare(lines(2_000)).unwrap();
        let parts: usize = prepared.parts.iter().map(|(_, part)| part.batch.len()).sum();
        assert!((parts..parts + 4_096).contains(&usize::try_from(account.used()).unwrap()), "{}", account.used());
        drop(prepared);
        assert_eq!(prepare(lines(10_000)).unwrap_err(), ProtocolError::OutOfMemory);
        assert_eq!(account.used(), 0);
    }

    #[test]
    fn every_part_fits_in_one_entry() {
        let mut state = 7;
        let mut body = String::new();
        for n in 0..12 {
            let labels: Vec<String> =
                (0..15).map(|at| format!("\"l{at}\":\"{}\"", random_text(&mut state, LABEL_VALUE_BYTES_MAX))).collect();
            let (line, field) =
                (random_text(&mut state, LINE_BYTES_MAX), random_text(&mut state, LABEL_VALUE_BYTES_MAX));
            body +=
                &format!("{{\"ts\":{n},\"msg\":\"{line}\",\"f\":\"{field}\",\"labels\":{{{}}}}}\n", labels.join(","));
        }
        for n in 0..40_000 {
            body += &format!("{{\"ts\":{n},\"msg\":\"\",\"{}\":\"\"}}\n", random_text(&mut state, 3).to_lowercase());
        }
        let prepared = prepared(&body, true, None, 1);
        assert!(prepared.parts.len() > 12 && prepared.refusals.is_empty(), "{}", prepared.refusals);
        for (_, part) in &prepared.parts {
            let length = part.batch.len();
            assert!(length <= ENTRY_BYTES_MAX, "{length}");
        }
        let rows: u32 =
            prepared.parts.iter().map(|(_, part)| EncodedBatch::open(part.batch.clone()).unwrap().len()).sum();
        assert_eq!(rows as usize, prepared.accepted);
    }
}
