//! Prepares a Kafka producer's batch. The producer has chosen the shard, and a pipeline may only redact, unless the messages are decoded.
//!
//! An idempotent producer's batch is keyed by its sequence number and its content. The content is needed because some producers reuse a
//! sequence number for other messages after a failure. Other batches get a random key, because equal batches may be different messages.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::id::IdempotencyKey;
use millpond_core::protocol::kafka::{
    DecodedBatch, Producer, TopicFormat, decode, line_bytes_max, reveal_text, stable_cost,
};
use millpond_core::protocol::{DecodedRequest, ProtocolError, TimestampBounds};
use millpond_core::routing::{RequestPart, ShardFamily, split_for_shard};
use millpond_core::shard::SubBatchSequence;
use xxhash_rust::xxh3::xxh3_128;

use super::{BatchDedupInfo, EncodedIngestRequest, FamilyParts, PipelineInput, ShardSplitOptions, SplitIngestRequest};
use crate::context::memory::MemoryReservation;
use crate::ingest::KafkaBatch;

/// Sequence numbers wrap around after this one.
const SEQUENCE_MAX: u32 = i32::MAX.cast_unsigned();

pub(super) fn prepare(
    tenant: Arc<str>,
    KafkaBatch { topic, format, shard, header, nonce, .. }: &KafkaBatch,
    messages: Bytes,
    acceptance: &TimestampBounds,
    rules: &ShardSplitOptions,
    mut reservation: MemoryReservation,
) -> Result<SplitIngestRequest, ProtocolError> {
    let DecodedBatch { request: DecodedRequest { streams, refusals, accepted, bytes_accepted, .. }, content_hash } =
        decode((topic, *format), header, messages, acceptance, rules.version, &mut |more| {
            reservation.grow(more as u64)
        })?;
    // Some producers continue with the next sequence number after a rejection, so an empty part takes the message's place. That would let
    // later batches overtake a batch of several messages, which other producers split and send again.
    let is_rejected = !refusals.is_empty();
    if is_rejected && (header.producer.is_none() || header.count > 1) {
        let request = EncodedIngestRequest { refusals, ..EncodedIngestRequest::new(reservation, 0, 0) };
        return Ok(SplitIngestRequest::new(request, tenant, rules, Vec::new()));
    }
    let mut parts = if is_rejected || streams.is_empty() {
        vec![RequestPart { shard: *shard, part: 0, streams: Vec::new() }]
    } else {
        split_for_shard(streams, *shard, rules.part_bytes_max, stable_cost)
    };
    if *format == TopicFormat::Raw {
        let streams = parts.iter_mut().flat_map(|part| &mut part.streams);
        streams.flat_map(|stream| &mut stream.records).for_each(|record| reveal_text(record, rules.version));
    }
    let hash = |rest: &[&[u8]]| {
        let topic = [tenant.as_bytes(), b"\xffq", topic.as_bytes(), b"\xff"];
        IdempotencyKey(xxh3_128(&[&topic, rest].concat().concat()))
    };
    let (key, sequence) = match header.producer {
        Some(Producer { id, epoch, sequence }) => {
            let producer = hash(&[&id.to_le_bytes(), &epoch.to_le_bytes()]);
            let key = hash(&[&producer.0.to_le_bytes(), &sequence.to_le_bytes(), &content_hash.to_le_bytes()]);
            let (requires, reaches) =
                ((sequence > 0).then_some(sequence), Some((sequence + header.count) & SEQUENCE_MAX));
            (key, Some(SubBatchSequence { producer, requires, reaches }))
        }
        None => (hash(&[&nonce.to_le_bytes()]), None),
    };
    // Another format gives other parts, so a retry must use that of the first attempt.
    let body = content_hash ^ *format as u64;
    let group = FamilyParts {
        origin: BatchDedupInfo { key, body, restored: false, may_recur: true },
        family: ShardFamily { first: *shard, stride: rules.shards, size: 1 },
        parts,
    };
    let is_whole = *format == TopicFormat::Beats;
    let request =
        EncodedIngestRequest { refusals, is_whole, ..EncodedIngestRequest::new(reservation, accepted, bytes_accepted) };
    let split = SplitIngestRequest::new(request, tenant, rules, vec![group]);
    let messages = PipelineInput::Messages { line_max: line_bytes_max(rules.version) };
    let pipeline_input = if *format == TopicFormat::Raw { messages } else { PipelineInput::Payloads };
    Ok(SplitIngestRequest { pipeline_input, sequence, ..split })
}
