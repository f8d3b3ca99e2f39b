//! Converts a raw request into per-shard parts: decompresses, decodes, validates, splits and encodes it.
//!
//! This runs on a worker thread and keeps no state except the encoder's buffers. The parts depend only on the request, so a retry produces
//! the same parts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use millpond::backup::{BackupError, replay};
use millpond::block::l0::Encoder;
use millpond::id::{Key, ShardId};
use millpond::limits::{RECORD_OVERHEAD_BYTES, REQUEST_OVERHEAD_BYTES};
use millpond::protocol::{
    Acceptance, BodyKind, DECODING_VERSION, Intake, Item, Keyed, ProtocolError, Refusals, decode, inflate,
};
use millpond::record::{Record, StreamRecords};
use millpond::routing::{KeySource, RequestKey, Strategy, may_be_cut, split};
use millpond::shard::{Command, SubBatch};
use xxhash_rust::xxh3::xxh3_64;

use crate::ingest::{Content, Submission};
use crate::site::memory::Charge;

/// A request that has been split into per-shard parts.
#[derive(Debug)]
pub struct Prepared {
    /// The parts to store. Parts with the same key are in order. Empty if there is nothing to store.
    pub parts: Vec<(ShardId, SubBatch)>,
    /// The number of records in the parts.
    pub accepted: usize,
    /// The size of the accepted lines and the metadata sent with them.
    pub raw_bytes: usize,
    /// The rejected records. Unless partial storage is allowed, any rejection leaves `parts` empty.
    pub refusals: Refusals,
    /// Memory reserved for the parts.
    pub charge: Charge,
    pub items: Items,
    /// Whether the idempotency key is derived only from the body.
    pub is_keyed_by_body: bool,
}

/// The items of a request, for protocols that respond per item.
#[derive(Debug, Default)]
pub struct Items {
    /// The items in request order.
    pub list: Vec<Item>,
    /// Maps a part's `body` to an index in `list`, for items that have their own key and therefore their own part.
    pub keyed: BTreeMap<u64, usize>,
}

thread_local! {
    /// Reused across requests to keep its buffers and zstd context.
    static ENCODER: RefCell<Encoder> = RefCell::new(Encoder::new());
}

/// Settings for splitting a request into parts.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// The number of shards.
    pub shards: u32,
    /// How streams are routed to shards.
    pub strategy: Strategy,
    /// The uncompressed size at which a new part is started.
    pub part_bytes_max: usize,
    /// The tenant's own limit of streams per shard, if it has one.
    pub streams_max: Option<u32>,
}

/// Prepares a request. `acceptance` supplies the current time. `draw` is a random value, used for the key if retries of the request cannot
/// be detected.
///
/// # Errors
/// If the body cannot be decoded, or there is not enough memory for its records.
pub fn prepare(
    submission: Submission,
    acceptance: &Acceptance,
    rules: &Rules,
    draw: u64,
) -> Result<Prepared, ProtocolError> {
    let Submission { content, body, mut charge, turn } = submission;
    turn.begins();
    let (tenant, kind, encoding, retries, partial, preset) = match content {
        Content::Sent { tenant, kind, encoding, retries, partial, preset } => {
            (tenant, kind, encoding, retries, partial, preset)
        }
        Content::Restored { key } => return prepare_restored(body, key, rules, charge),
    };
    let body = inflate(kind, encoding, body, &mut |more| charge.grow(more as u64))?;
    let Intake { streams, refusals, accepted, bytes_accepted, every_record_timed, decisions, keyed, items } =
        decode(kind, &body, acceptance, &preset)?;
    if !partial && !refusals.is_empty() {
        return Ok(Prepared {
            parts: Vec::new(),
            accepted: 0,
            raw_bytes: 0,
            refusals,
            charge,
            items: Items::default(),
            is_keyed_by_body: false,
        });
    }
    if !charge.grow(((accepted + items.len()) * RECORD_OVERHEAD_BYTES) as u64) {
        return Err(ProtocolError::NoRoom);
    }
    let identity = RequestKey::derive(&KeySource {
        tenant: &tenant,
        idempotency_key: retries.key.as_deref(),
        body: &body,
        equal_is_retry: every_record_timed && !retries.equal_is_new,
        decisions: if may_be_cut(&streams, rules.part_bytes_max) { decisions ^ DECODING_VERSION } else { decisions },
        position: retries.position,
        preset: preset.hash(),
        draw: retries.draw.unwrap_or(draw),
    });
    let origin = Origin { key: identity.key, body: identity.body_hash, restored: false };
    let mut parts = if has_a_key_per_stream(kind, preset.lenient) {
        let parts = |stream: StreamRecords| {
            Origin { key: identity.of_stream(&stream.labels), ..origin }.parts(vec![stream], &tenant, rules)
        };
        merged(streams).flat_map(parts).collect()
    } else {
        origin.parts(streams, &tenant, rules)
    };
    let mut items = Items { list: items, keyed: BTreeMap::new() };
    for Keyed { item, key, stream } in keyed {
        // A shard rejects a known key with a different `body`. A random `body` makes it reject the same item in a later request, but still
        // recognize this part when it is resent after a failover.
        let origin =
            Origin { key: RequestKey::of_record(&tenant, &key), body: draw.wrapping_add(item as u64), restored: false };
        items.keyed.insert(origin.body, item);
        parts.extend(origin.parts(vec![stream], &tenant, rules));
    }
    let is_keyed_by_body = identity.is_of_body;
    Ok(Prepared { parts, accepted, raw_bytes: bytes_accepted, refusals, charge, items, is_keyed_by_body }.settled())
}

/// Returns true if each stream of the request gets its own idempotency key.
///
/// A shard that stores a part without its excess streams does not remember which those were. With its own key, each stream is stored or
/// rejected as a whole. A retry then adds exactly the rejected streams, and a bulk response can identify their items. This uses more keys,
/// so it is limited to senders that retry after a rejection or expect per-item responses.
fn has_a_key_per_stream(kind: BodyKind, is_lenient: bool) -> bool {
    matches!(kind, BodyKind::Forward | BodyKind::Journal | BodyKind::Bulk | BodyKind::Document)
        || is_lenient && matches!(kind, BodyKind::LokiProtobuf | BodyKind::LokiJson)
}

/// Merges streams that have the same labels. Otherwise they would share a key, and the second would be skipped as a duplicate.
fn merged(streams: Vec<StreamRecords>) -> impl Iterator<Item = StreamRecords> {
    let mut by_labels: BTreeMap<_, Vec<Record>> = BTreeMap::new();
    for StreamRecords { labels, mut records } in streams {
        match by_labels.entry(labels) {
            Entry::Vacant(entry) => drop(entry.insert(records)),
            Entry::Occupied(entry) => entry.into_mut().append(&mut records),
        }
    }
    by_labels.into_iter().map(|(labels, records)| StreamRecords { labels, records })
}

impl Prepared {
    /// Shrinks the memory reservation to the size of the parts and items.
    fn settled(mut self) -> Self {
        let parts: usize = self.parts.iter().map(|(_, part)| part.batch.len() + Command::SUB_BATCH_OVERHEAD).sum();
        self.charge.shrink_to((REQUEST_OVERHEAD_BYTES + parts + self.items.list.len() * RECORD_OVERHEAD_BYTES) as u64);
        self
    }
}

/// Like [`prepare`], but for records from a backup. The body hash is derived from the key, because different encoder versions produce
/// different bytes for the same records.
fn prepare_restored(body: Bytes, key: Key, rules: &Rules, mut charge: Charge) -> Result<Prepared, ProtocolError> {
    let damaged = |error: BackupError| ProtocolError::Damaged { encoding: "batch", what: error.to_string() };
    let (tenant, streams) = replay::decode(body).map_err(damaged)?;
    let records = || streams.iter().flat_map(|stream| &stream.records);
    let (accepted, raw_bytes) = (records().count(), records().map(Record::raw_bytes).sum());
    if !charge.grow((raw_bytes + accepted * RECORD_OVERHEAD_BYTES) as u64) {
        return Err(ProtocolError::NoRoom);
    }
    let origin = Origin { key, body: xxh3_64(&key.0.to_le_bytes()), restored: true };
    let parts = origin.parts(streams, &tenant, rules);
    let (refusals, items) = Default::default();
    Ok(Prepared { parts, accepted, raw_bytes, refusals, charge, items, is_keyed_by_body: false }.settled())
}

/// The fields shared by all parts of a request.
#[derive(Clone, Copy)]
struct Origin {
    key: Key,
    body: u64,
    restored: bool,
}

impl Origin {
    /// Splits `streams` into parts and encodes them.
    fn parts(&self, streams: Vec<StreamRecords>, tenant: &str, rules: &Rules) -> Vec<(ShardId, SubBatch)> {
        let Self { key, body, restored } = *self;
        let parts = split(streams, tenant, key, rules.shards, rules.strategy, rules.part_bytes_max);
        let encoded = parts.into_iter().map(|part| {
            let batch = ENCODER.with_borrow_mut(|encoder| encoder.encode(tenant, &part.streams));
            (part.shard, SubBatch { key, body, part: part.part, restored, streams_max: rules.streams_max, batch })
        });
        encoded.collect()
    }
}

#[cfg(test)]
mod tests {
    use millpond::block::l0::L0;
    use millpond::label::Labels;
    use millpond::limits::{ENTRY_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LINE_BYTES_MAX};
    use millpond::protocol::Encoding;

    use super::*;
    use crate::ingest::{Backlog, Retries};
    use crate::site::memory::Account;

    const RULES: Rules = Rules {
        shards: 4,
        strategy: Strategy::Hash,
        part_bytes_max: millpond::limits::BATCH_RAW_BYTES_MAX,
        streams_max: None,
    };

    fn charge() -> Charge {
        Account::new(1 << 30).charge(0).unwrap()
    }

    const NOW: i64 = 1_795_046_400_000_000_000;

    fn submission(body: String, partial: bool, key: Option<&str>) -> Submission {
        Submission {
            content: Content::Sent {
                tenant: "fake".into(),
                kind: BodyKind::Json,
                preset: Default::default(),
                encoding: Encoding::Identity,
                retries: Retries { key: key.map(str::to_owned), ..Retries::default() },
                partial,
            },
            body: body.into(),
            charge: charge(),
            turn: Backlog::default().join(),
        }
    }

    fn prepared(body: &str, partial: bool, key: Option<&str>, draw: u64) -> Prepared {
        let submission = submission(body.to_owned(), partial, key);
        prepare(submission, &Acceptance { now: NOW, latest: NOW, oldest: None }, &RULES, draw).unwrap()
    }

    fn lines(count: usize) -> String {
        (0..count).map(|n| format!("{{\"ts\":{n},\"msg\":\"{n}\",\"labels\":{{\"app\":\"{}\"}}}}\n", n % 7)).collect()
    }

    /// Generates incompressible text.
    fn noise(state: &mut u64, bytes: usize) -> String {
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

    #[test]
    fn lines_without_a_timestamp_are_deduplicated_only_with_an_idempotency_key() {
        let key = |key, draw| prepared("{\"msg\":\"x\"}", false, key, draw).parts[0].1.key;
        assert_ne!(key(None, 1), key(None, 2));
        assert_eq!(key(Some("k"), 1), key(Some("k"), 2));
    }

    #[test]
    fn restored_records_skip_validation_and_keep_timestamps_metadata_and_order() {
        let metadata = vec![("detected_level".into(), "none".into()), ("a".into(), String::new().as_str().into())];
        let record = |timestamp| Record { timestamp, line: "".into(), metadata: metadata.clone() };
        let sent: Vec<Record> = [i64::MIN, i64::MAX, 0].map(record).into();
        let streams = [StreamRecords { labels: Labels::new([("app", "x")]), records: sent.clone() }];
        let body = Encoder::new().encode("acme", &streams);
        let restored = |key| {
            let content = Content::Restored { key: Key(key) };
            let submission =
                Submission { content, body: body.clone(), charge: charge(), turn: Backlog::default().join() };
            prepare(submission, &Acceptance { now: NOW, latest: NOW, oldest: None }, &RULES, key as u64).unwrap()
        };
        let prepared = restored(7);
        assert_eq!((prepared.parts.len(), prepared.accepted), (1, 3));
        let (_, part) = &prepared.parts[0];
        assert!(part.restored && part.key == Key(7));
        let (tenant, streams) = replay::decode(part.batch.clone()).unwrap();
        assert_eq!((&*tenant, &streams[0].records), ("acme", &sent));
        assert_eq!(restored(7).parts, prepared.parts);
        assert_ne!(restored(8).parts[0].1.body, part.body);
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
        let account = Account::new(1 << 20);
        let prepare = |body: String| {
            let submission = Submission { charge: account.charge(0).unwrap(), ..submission(body, false, None) };
            prepare(submission, &Acceptance { now: NOW, latest: NOW, oldest: None }, &RULES, 1)
        };
        let prepared = prepare(lines(2_000)).unwrap();
        let parts: usize = prepared.parts.iter().map(|(_, part)| part.batch.len()).sum();
        assert!((parts..parts + 4_096).contains(&usize::try_from(account.used()).unwrap()), "{}", account.used());
        drop(prepared);
        assert_eq!(prepare(lines(10_000)).unwrap_err(), ProtocolError::NoRoom);
        assert_eq!(account.used(), 0);
    }

    #[test]
    fn every_part_fits_in_one_entry() {
        let mut state = 7;
        let mut body = String::new();
        for n in 0..12 {
            let labels: Vec<String> =
                (0..15).map(|at| format!("\"l{at}\":\"{}\"", noise(&mut state, LABEL_VALUE_BYTES_MAX))).collect();
            let (line, field) = (noise(&mut state, LINE_BYTES_MAX), noise(&mut state, LABEL_VALUE_BYTES_MAX));
            body +=
                &format!("{{\"ts\":{n},\"msg\":\"{line}\",\"f\":\"{field}\",\"labels\":{{{}}}}}\n", labels.join(","));
        }
        for n in 0..40_000 {
            body += &format!("{{\"ts\":{n},\"msg\":\"\",\"{}\":\"\"}}\n", noise(&mut state, 3).to_lowercase());
        }
        let prepared = prepared(&body, true, None, 1);
        assert!(prepared.parts.len() > 12 && prepared.refusals.is_empty(), "{}", prepared.refusals);
        for (_, part) in &prepared.parts {
            let length = part.batch.len();
            assert!(length <= ENTRY_BYTES_MAX, "{length}");
        }
        let rows: u32 = prepared.parts.iter().map(|(_, part)| L0::open(part.batch.clone()).unwrap().len()).sum();
        assert_eq!(rows as usize, prepared.accepted);
    }
}
