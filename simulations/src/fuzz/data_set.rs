//! Generates the data sets that fuzzed queries run on: the most unusual records that ingest accepts. Each data set is stored twice, once
//! partly sealed and once unsealed.

use std::sync::Arc;

use millpond_core::block::BlockFormat;
use millpond_core::block::l0;
use millpond_core::id::{IdempotencyKey, RaftIndex, ShardId, Term};
use millpond_core::label::Labels;
use millpond_core::limits::LINE_BYTES_MAX;
use millpond_core::query::ShardView;
use millpond_core::record::{Record, StreamRecords};
use millpond_core::shard::{Command, SealJob, Shard, ShardApplyResult, ShardError, ShardOptions, SubBatch};
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::segment::{Segment, SegmentWriter};

use super::mutator::Mutator;
use crate::generator::{SimRng, stream};
use crate::reference::generate::data;

/// Number of consecutive fuzz inputs that query the same generated records.
pub(super) const INPUTS_PER_DATA_SET: u64 = 32;
pub(super) const TENANT: &str = "t";
pub(super) const SECOND: i64 = 1_000_000_000;
/// The start of the time range that contains most records.
pub(super) const START: i64 = 1_700_000_000 * SECOND;
/// The length of the time range that contains most records.
pub(super) const LENGTH: i64 = 600 * SECOND;

const NUMBERS: &[&str] = &[
    "1",
    "2",
    "3",
    "0.5",
    "-2",
    "1e2",
    "0",
    "-0",
    "1e308",
    "-1e308",
    "1e309",
    "1e-320",
    "NaN",
    "Inf",
    "-Inf",
    "0x10",
    "9007199254740993",
    "9223372036854775807",
    "9223372036854775808",
    "-9223372036854775808",
    "1_000",
    "1.",
    "",
    "\u{663}",
];
const SPANS: &[&str] = &[
    "250ms",
    "1.5s",
    "2s",
    "1h2m3s",
    "1m0.5s",
    "292y",
    "300y",
    "9223372036854775807ns",
    "-1s",
    "1h1h",
    "1",
    "soon",
    "",
    "1\u{b5}s",
];
const SIZES: &[&str] =
    &["512B", "20KB", "1.5KiB", "2 MiB", "700", "1kb", "16EiB", "18446744073709551616B", "-1B", "1.5", "big", "1e3KB"];
const ADDRESSES: &[&str] =
    &["10.0.0.1", "10.0.7.255", "192.168.4.7", "2001:db8::5", "::1", "256.1.1.1", "::ffff:10.0.0.1", "10.0.0.1:80"];
const WORDS: &[&str] = &[
    "GET",
    "POST",
    "alice",
    "caf\u{e9}",
    "",
    "a b",
    "\"",
    "\\",
    "=",
    "{{.x}}",
    "\u{202e}x",
    "\u{0}",
    "\u{10ffff}",
    "e",
    "\u{1b}[31mred\u{1b}[0m",
    "error: no route to 10.1.2.3",
];

/// Generated records for fuzzed queries, stored twice: partly in segments, and entirely in memory.
pub(super) struct FuzzDataSet {
    /// The records, partly in memory and partly in sealed segments.
    pub(super) sealed: Vec<ShardView>,
    /// The same records as `sealed`, all in memory.
    pub(super) unsealed: Vec<ShardView>,
}

/// The most recently used data set.
pub(super) struct CachedDataSet {
    number: u64,
    data_set: FuzzDataSet,
}

impl std::fmt::Debug for CachedDataSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Worlds").field("number", &self.number).finish_non_exhaustive()
    }
}

/// Returns the data set for an input, generating it if it is not cached.
pub(super) fn data_set_for(cache: &mut Option<CachedDataSet>, input: u64) -> &FuzzDataSet {
    let number = input / INPUTS_PER_DATA_SET;
    if cache.as_ref().is_none_or(|cache| cache.number != number) {
        *cache = Some(CachedDataSet { number, data_set: FuzzDataSet::new(&mut Mutator::new(stream(number, "world"))) });
    }
    &cache.as_ref().expect("the cache was filled above").data_set
}

struct GeneratedShardBatch {
    shard: u32,
    seal: bool,
    streams: Vec<StreamRecords>,
}

impl FuzzDataSet {
    pub(super) fn new(mutator: &mut Mutator) -> Self {
        let batches = batches(mutator);
        let disk = LossyDisk::new(1);
        let views = |seals: bool| {
            let view =
                |shard: u32| view(&disk, ShardId(shard), batches.iter().filter(|batch| batch.shard == shard), seals);
            (0..3).map(view).collect()
        };
        Self { sealed: views(true), unsealed: views(false) }
    }
}

/// Generates records as the differential LogQL test does (`crate::reference`), and mutates some of their lines.
fn reference_batches(mutator: &mut Mutator) -> Vec<GeneratedShardBatch> {
    let mut batches = Vec::new();
    for generated in data::batches(&mut SimRng::new(mutator.next_u64(), "fuzz")) {
        let stored = |record: &crate::reference::ReferenceRecord| {
            let labels = Labels::new(record.labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
            let metadata = record.metadata.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into()));
            let line = if mutator.one_in(8) { damaged(mutator, &record.line) } else { record.line.clone() };
            let record =
                Record { timestamp: record.timestamp, line: line.as_str().into(), metadata: metadata.collect() };
            StreamRecords { labels, records: vec![record] }
        };
        let streams = generated.records.iter().map(stored).collect();
        batches.push(GeneratedShardBatch { shard: generated.shard, seal: generated.seal, streams });
    }
    batches
}

fn batches(mutator: &mut Mutator) -> Vec<GeneratedShardBatch> {
    if mutator.one_in(3) {
        return reference_batches(mutator);
    }
    let count = 4 + mutator.below(20);
    // Maximum-length lines are slow, so few data sets have one.
    let mut long = mutator.one_in(12);
    (0..count)
        .map(|at| {
            let records = 1 + mutator.below(6);
            let streams = (0..records).map(|_| record(mutator, at as i64 * LENGTH / count as i64, &mut long)).collect();
            GeneratedShardBatch {
                shard: u32::try_from(mutator.below(3)).expect("below three"),
                seal: mutator.one_in(3),
                streams,
            }
        })
        .collect()
}

/// Generates a few records with random timestamps.
pub(super) fn records(mutator: &mut Mutator) -> Vec<StreamRecords> {
    (0..8).map(|at| record(mutator, at * LENGTH / 8, &mut false)).collect()
}

fn record(mutator: &mut Mutator, due: i64, long: &mut bool) -> StreamRecords {
    let jitter = (mutator.below(61) as i64 - 30) * SECOND;
    let timestamp = match mutator.below(60) {
        0 => mutator.signed(),
        1 => START,
        2 | 3 => START + due + mutator.below(3) as i64,
        _ => START + due + jitter,
    };
    let format = mutator.pick(&["json", "logfmt", "plain", "packed", "odd"]);
    let mut labels = vec![("app", mutator.pick(&["api", "web", "caf\u{e9}"])), ("format", format)];
    if mutator.one_in(2) {
        labels.push(("level", mutator.pick(&["info", "error", "\"\\\n", "\u{0}"])));
    }
    let mut metadata = Vec::new();
    let fields = if mutator.one_in(3) { mutator.below(4) } else { 0 };
    for _ in 0..fields {
        let name = mutator.pick(&[
            "trace",
            "app",
            "n",
            "took",
            "__error__",
            "__error_details__",
            "\u{e9}",
            "a b",
            "level",
            "trace",
        ]);
        let value = mutator.pick(&["t1", "t2", "7", "x", "\"", "\u{0}", "5s"]);
        metadata.push((name.into(), value.into()));
    }
    let mut line = line(mutator, format);
    if *long && mutator.one_in(8) {
        *long = false;
        line = line.repeat(LINE_BYTES_MAX / line.len().max(1));
        line.push_str(&"x".repeat(LINE_BYTES_MAX - line.len()));
    }
    let record = Record { timestamp, line: line.as_str().into(), metadata };
    StreamRecords { labels: Labels::new(labels), records: vec![record] }
}

fn line(mutator: &mut Mutator, format: &str) -> String {
    let line = match format {
        "json" => json(mutator),
        "logfmt" => logfmt(mutator),
        "plain" => plain(mutator),
        "packed" => {
            let entry = logfmt(mutator).replace('\\', "\\\\").replace('"', "\\\"");
            format!(r#"{{"pod":"p","app":"packed","_entry":"{entry}"}}"#)
        }
        _ => odd(mutator),
    };
    if mutator.one_in(5) { damaged(mutator, &line) } else { line }
}

fn damaged(mutator: &mut Mutator, line: &str) -> String {
    let mut bytes = line.as_bytes().to_vec();
    let words: &[&[u8]] = &[b"{", b"}", b"[", b"]", b"\"", b"\\u", b"\\ud800", b"=", b":", b",", b"null", b"\\"];
    mutator.mutate(&mut bytes, words, &[b"{\"a\":1}", b"a=\"b\" c"]);
    bytes.truncate(LINE_BYTES_MAX / 3);
    String::from_utf8_lossy(&bytes).into_owned()
}

fn json(mutator: &mut Mutator) -> String {
    let number = mutator.pick(NUMBERS);
    let number =
        if number.parse::<f64>().is_err() || mutator.one_in(2) { format!("\"{number}\"") } else { number.to_owned() };
    format!(
        r#"{{"method":"{}","status":{},"took":"{}","size":"{}","n":{number},"ip":"{}","request":{{"path":"/a","head.er":{{"a-b":"deep"}}}},"tags":["a",{{"k":"v"}},3],"user":"{}","app":"line"}}"#,
        mutator.pick(&WORDS[..3]),
        mutator.pick(&["200", "404", "null", "true", "[]", "1e999", "-0.0"]),
        mutator.pick(SPANS),
        mutator.pick(SIZES),
        mutator.pick(ADDRESSES),
        mutator.pick(&WORDS[..4]),
    )
}

fn logfmt(mutator: &mut Mutator) -> String {
    let size = mutator.pick(SIZES);
    format!(
        "method={} status={} took={} size=\"{size}\" n={} ip={} user=\"{}\" level=warn {}",
        mutator.pick(&WORDS[..2]),
        mutator.pick(&["200", "404", "500", ""]),
        mutator.pick(SPANS),
        mutator.pick(NUMBERS),
        mutator.pick(ADDRESSES),
        mutator.pick(WORDS),
        mutator.pick(&[
            "",
            "=nokey",
            "foo=bar=buzz",
            "fo\"o=bar",
            "flag",
            "empty= flag",
            "method=twice",
            "q=\"a \\\"b\\\"\\n\"",
            "q=\"open"
        ]),
    )
}

fn plain(mutator: &mut Mutator) -> String {
    format!(
        "{} - {} \"{} /path HTTP/1.1\" {} {} n={} {}",
        mutator.pick(ADDRESSES),
        mutator.pick(WORDS),
        mutator.pick(WORDS),
        mutator.pick(&["200", "404"]),
        mutator.pick(SPANS),
        mutator.pick(NUMBERS),
        mutator.pick(WORDS),
    )
}

/// Generates a pathological line.
fn odd(mutator: &mut Mutator) -> String {
    let most = if mutator.one_in(6) { 4_000 } else { 60 };
    let times = 1 + mutator.below(most);
    match mutator.below(9) {
        0 => format!("{}1{}", "[".repeat(times), "]".repeat(times)),
        1 => format!("{}1{}", r#"{"a":"#.repeat(times), "}".repeat(times)),
        2 => format!("{{{}\"z\":1}}", (0..times).map(|at| format!("\"k{at}\":{at},")).collect::<String>()),
        3 => (0..times).map(|at| format!("k{at}={at} ")).collect(),
        4 => mutator.pick(WORDS).repeat(times),
        5 => "\\".repeat(times),
        6 => String::new(),
        7 => (0..times.min(300)).map(|_| char::from_u32(mutator.number() as u32).unwrap_or('\u{fffd}')).collect(),
        _ => format!("n={}{}", "9".repeat(times), mutator.pick(&["", ".5", "e9", "ms", "KB"])),
    }
}

fn view<'a>(
    disk: &LossyDisk,
    id: ShardId,
    batches: impl Iterator<Item = &'a GeneratedShardBatch>,
    seals: bool,
) -> ShardView {
    let mut shard = Shard::new(id, ShardOptions::default());
    let (mut index, mut segments) = (0, Vec::new());
    let mut encoder = l0::BatchEncoder::new();
    for batch in batches {
        index += 1;
        let bytes = encoder.encode(TENANT, &batch.streams);
        let sub = SubBatch {
            key: IdempotencyKey(u128::from(index)),
            body: 0,
            part: 0,
            restored: false,
            streams_max: None,
            batch: bytes,
            sequence: None,
        };
        let applied = shard.apply(RaftIndex(index), Term(1), &Command::encode_batch(&[sub]));
        assert!(matches!(applied, Ok(ShardApplyResult::Batch(_))), "a batch was not applied: {applied:?}");
        if seals && batch.seal {
            index += 1;
            let Ok(ShardApplyResult::Seal(job)) =
                shard.apply(RaftIndex(index), Term(1), &Command::encode_seal(RaftIndex(0)))
            else {
                panic!("a seal command did not produce a seal job")
            };
            segments.push(Arc::new(sealed(disk, &job)));
            shard.release_sealed(job.position().index);
        }
    }
    ShardView {
        fence: Default::default(),
        shard: id,
        first: shard.first_offset(),
        end: shard.next_offset(),
        head: shard.view(),
        segments: segments.into_iter().collect(),
    }
}

/// Writes a shard's in-memory records to a segment file and opens it.
pub(super) fn sealed(disk: &LossyDisk, job: &SealJob) -> Segment {
    let (from, _) = job.offsets().expect("the head contains a batch");
    let mut writer = SegmentWriter::create(disk, job.shard(), from).expect("the disk is in memory");
    let proof = job.encode(BlockFormat::NEWEST, |block| {
        writer.push(&block.bytes, block.summary, &block.streams).expect("the disk is in memory");
        Ok::<_, ShardError>(())
    });
    let digest = proof.expect("the batches are valid").expect("the head contains a batch").digest;
    let meta = writer.finish(digest).expect("the disk is in memory");
    Segment::open(disk, job.shard(), &meta).expect("the segment was just written")
}
