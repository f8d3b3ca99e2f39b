use bytes::Bytes;
use millpond_base::label::Labels;
use millpond_base::record::{Record, SharedText, StreamRecords, put_text};
use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_128;

use super::l0::{self, EncodedBatch};
use super::l1::{self, SealedBlockReader};
use super::rows::{ColumnProjection, DecodedRows, Stream};
use super::selection::RowSelection;

fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        Just(String::new()),
        "[a-z0-9 =]{1,40}",
        "\\PC{0,20}",
        Just("x".repeat(5_000)),
        // Generate lines with only a few distinct templates, so that many rows share one.
        "took [0-9]{1,3} at 0[0-9]{2}: \"[a-c/ \0\u{1}]{0,3}\" x[0-9a-f]{1,8}\\.",
        "at [0-9]{18} [a-c]1",
    ]
}

fn record() -> impl Strategy<Value = Record> {
    let time = prop_oneof![Just(7_i64), any::<i64>(), 1_700_000_000_000_000_000..1_700_000_001_000_000_000_i64];
    let metadata = prop::collection::vec(("[a-c]{1,2}", text()), 0..3);
    (time, text(), metadata).prop_map(|(timestamp, line, metadata)| Record {
        timestamp,
        line: line.into(),
        metadata: metadata.into_iter().map(|(name, value)| (SharedText::from(name), SharedText::from(value))).collect(),
    })
}

fn streams() -> impl Strategy<Value = Vec<StreamRecords>> {
    let labels = prop::collection::vec(("[a-d]", "[x-z]{0,2}"), 0..3).prop_map(Labels::new);
    let stream = (labels, prop::collection::vec(record(), 0..12))
        .prop_map(|(labels, records)| StreamRecords { labels, records });
    prop::collection::vec(stream, 1..5).prop_filter("a batch has at least one record", |streams| {
        streams.iter().any(|stream| !stream.records.is_empty())
    })
}

type FlatRecord = (String, Labels, u64, Record);

fn flat(streams: &[StreamRecords], base: u64) -> Vec<FlatRecord> {
    let records = streams.iter().flat_map(|s| s.records.iter().map(|record| (s.labels.clone(), record.clone())));
    records.zip(base..).map(|((labels, record), offset)| ("acme".to_owned(), labels, offset, record)).collect()
}

fn read(rows: &DecodedRows) -> Vec<FlatRecord> {
    let record = |row| Record {
        timestamp: rows.timestamp(row),
        line: rows.line(row).into(),
        metadata: rows.metadata(row).map(|(name, value)| (name.into(), value.into())).collect(),
    };
    (0..rows.len())
        .map(|row| (rows.tenant(row).to_owned(), rows.stream(row).clone(), rows.offset(row), record(row)))
        .collect()
}

fn seal(mut records: Vec<FlatRecord>) -> (Vec<FlatRecord>, Bytes) {
    records.sort_by(|a, b| (&a.0, &a.1, a.3.timestamp, a.2).cmp(&(&b.0, &b.1, b.3.timestamp, b.2)));
    let mut encoder = l1::BlockEncoder::new(crate::BlockFormat::NEWEST);
    for (tenant, labels, offset, record) in &records {
        let stream = Stream { tenant: tenant.as_str().into(), labels: labels.clone() };
        let metadata = record.metadata.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        encoder.push(&stream, *offset, record.timestamp, record.line.as_bytes(), metadata);
    }
    (records, encoder.finish())
}

fn read_l0(bytes: Bytes) -> Result<Vec<FlatRecord>, super::BlockError> {
    Ok(read(&EncodedBatch::open(bytes)?.rows(9, ColumnProjection::ALL)?))
}

fn read_l1(bytes: Bytes) -> Result<Vec<FlatRecord>, super::BlockError> {
    Ok(read(&SealedBlockReader::open(bytes)?.rows(ColumnProjection::ALL)?))
}

/// Compacts a single block into a new one.
fn compacted(bytes: Bytes) -> Result<Bytes, super::BlockError> {
    let (cut, mut encoder) =
        (SealedBlockReader::open(bytes)?.tokenized_rows()?, l1::BlockEncoder::new(crate::BlockFormat::NEWEST));
    for (row, stream) in cut.rows().stream_indexes().iter().enumerate() {
        encoder.push_tokenized(&cut.rows().streams()[*stream as usize], &cut, row);
    }
    Ok(encoder.finish())
}

#[test]
fn compaction_retokenizes_lines_stored_by_an_older_tokenizer() {
    let block_of = |line: &str| {
        let records = vec![Record { timestamp: 1, line: line.into(), metadata: Vec::new() }; 4];
        seal(flat(&[StreamRecords { labels: Labels::new([("a", "b")]), records }], 0)).1
    };
    // An older tokenizer treated the text between two quoted strings as a variable.
    let templates = b"\x04\x04\x07\"a\"\x01\"b\"";
    let column = super::frame::Column::Templates as usize - 1;
    let old = super::frame::replace_column(block_of(r#"xa": "bx"#), 1, column, templates);
    assert_eq!(compacted(old).unwrap(), block_of(r#""a": "b""#));
}

fn flipped(bytes: &Bytes, bit: usize) -> Bytes {
    let mut damaged = bytes.to_vec();
    let bit = bit % (damaged.len() * 8);
    damaged[bit / 8] ^= 1 << (bit % 8);
    damaged.into()
}

/// A reference implementation of the per-record digest in `digest.rs`.
fn reference_digest((tenant, labels, offset, record): &FlatRecord) -> u128 {
    let mut stream = Vec::new();
    Stream { tenant: tenant.as_str().into(), labels: labels.clone() }.encode_to(&mut stream);
    let mut bytes =
        [&xxh3_128(&stream).to_le_bytes()[..], &offset.to_le_bytes(), &record.timestamp.to_le_bytes()].concat();
    let fields = record.metadata.iter().flat_map(|(name, value)| [name, value]);
    [&record.line].into_iter().chain(fields).for_each(|text| put_text(&mut bytes, text.as_str()));
    xxh3_128(&bytes)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn batch_and_sealed_block_digests_match_the_reference(streams in streams()) {
        let records = flat(&streams, 9);
        let plain = records.iter().map(reference_digest).fold(0, u128::wrapping_add);
        let batch = EncodedBatch::open(l0::BatchEncoder::new().encode("acme", &streams)).unwrap();
        prop_assert_eq!(batch.rows(9, ColumnProjection::ALL).unwrap().digest(), plain);
        prop_assert_eq!(SealedBlockReader::open(seal(records).1).unwrap().digest(), Ok(plain));
    }

    #[test]
    fn batch_round_trips_in_order(streams in streams()) {
        let bytes = l0::BatchEncoder::new().encode("acme", &streams);
        let batch = EncodedBatch::open(bytes.clone()).unwrap();
        let expected = flat(&streams, 9);
        let summary = batch.summary(9);
        prop_assert_eq!(summary.rows, expected.len() as u64);
        prop_assert_eq!((summary.first_offset, summary.last_offset), (9, 8 + expected.len() as u64));
        prop_assert_eq!(summary.min_timestamp, expected.iter().map(|r| r.3.timestamp).min().unwrap());
        prop_assert_eq!(summary.max_timestamp, expected.iter().map(|r| r.3.timestamp).max().unwrap());
        prop_assert_eq!(read_l0(bytes).unwrap(), expected);
    }

    #[test]
    fn sealed_block_round_trips_in_sorted_order(streams in streams()) {
        let (sorted, bytes) = seal(flat(&streams, 3));
        let block = SealedBlockReader::open(bytes.clone()).unwrap();
        prop_assert_eq!(block.summary().rows, sorted.len() as u64);
        let times = block.rows(ColumnProjection::default()).unwrap();
        prop_assert_eq!(times.timestamps(), sorted.iter().map(|r| r.3.timestamp).collect::<Vec<_>>());
        prop_assert_eq!(read_l1(bytes).unwrap(), sorted);
    }

    #[test]
    fn compacting_a_single_block_yields_identical_bytes(streams in streams()) {
        let (_, block) = seal(flat(&streams, 3));
        prop_assert_eq!(compacted(block.clone()).unwrap(), block);
    }

    #[test]
    fn flipped_bit_never_yields_wrong_records(streams in streams(), bits in prop::collection::vec(any::<usize>(), 64)) {
        let batch = l0::BatchEncoder::new().encode("acme", &streams);
        let (sorted, block) = seal(flat(&streams, 3));
        for bit in bits {
            prop_assert!(read_l0(flipped(&batch, bit)).is_err());
            // A bit flip in the ID Bloom filter goes unnoticed here, because the filter is only verified when queried.
            prop_assert!(read_l1(flipped(&block, bit)).map_or(true, |read| read == sorted));
        }
    }

    #[test]
    fn truncated_or_extended_batch_is_rejected(streams in streams(), at in any::<prop::sample::Index>()) {
        let batch = l0::BatchEncoder::new().encode("acme", &streams);
        prop_assert!(read_l0(batch.slice(..at.index(batch.len()))).is_err());
        let mut longer = batch.to_vec();
        longer.push(0);
        prop_assert!(read_l0(longer.into()).is_err());
    }

    #[test]
    fn arbitrary_bytes_are_an_error(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        prop_assert!(read_l0(bytes.clone().into()).is_err());
        prop_assert!(read_l1(bytes.into()).is_err());
    }

    #[test]
    fn invalid_columns_with_valid_checksums_do_not_panic(
        streams in streams(),
        column in 0_usize..super::frame::COLUMNS,
        content in prop::collection::vec(prop_oneof![0_u8..4, any::<u8>()], 0..60),
        alike in 0_usize..5,
    ) {
        let streams: Vec<StreamRecords> = (0..=alike).flat_map(|_| streams.clone()).collect();
        let (sorted, block) = seal(flat(&streams, 3));
        // A buggy writer could produce any content, so only check that nothing panics.
        let block = super::frame::replace_column(block, 1, column, &content);
        let _ = (read_l1(block.clone()), compacted(block.clone()));
        if let Ok(records) = SealedBlockReader::open(block).and_then(|block| block.records()) {
            for text in ["", "1", "a1 2", "x=", "\"", "\0"] {
                let mut rows = RowSelection::all(sorted.len() as u32);
                let _ = records.retain(&memchr::memmem::Finder::new(text), true, &mut rows);
            }
            let (all, mut sorter) = (RowSelection::all(sorted.len() as u32), GroupByFieldPrefix::new(records.streams(), ""));
            let _ = records.classify(&all, &mut sorter, &mut |_, _| {});
            let _ = records.count(&all, &mut sorter, &mut |_, _| {});
            let _ = records.minutes(&mut |_, _, _| {});
        }
    }
}

#[test]
fn lines_larger_than_one_frame_round_trip() {
    let records = (0..40_u32).map(|at| Record {
        timestamp: i64::from(at),
        line: format!("{at} é").repeat(20_000).into(),
        metadata: Vec::new(),
    });
    let streams = [StreamRecords { labels: Labels::new([("a", "b")]), records: records.collect() }];
    let bytes = l0::BatchEncoder::new().encode("acme", &streams);
    assert_eq!(read_l0(bytes).unwrap(), flat(&streams, 9));
}

fn small_batch() -> Bytes {
    let streams = [StreamRecords {
        labels: Labels::new([("a", "b")]),
        records: vec![Record { timestamp: 1, line: "x".into(), metadata: Vec::new() }],
    }];
    l0::BatchEncoder::new().encode("acme", &streams)
}

#[test]
fn newer_format_version_is_a_fatal_error() {
    let error = EncodedBatch::open(super::frame::with_header_bytes(small_batch(), 4, &[4])).unwrap_err();
    assert_eq!(error, super::BlockError::Version { found: 4, known: 3 });
    assert_eq!(error.class(), millpond_base::class::ErrorClass::Fatal);
}

#[test]
fn header_with_an_excessive_raw_size_is_rejected() {
    let most = millpond_base::limits::BATCH_RAW_BYTES_MAX as u64;
    let message = |raw: u64| EncodedBatch::open(super::frame::with_header_bytes(small_batch(), 48, &raw.to_le_bytes()));
    assert_eq!(message(most).unwrap().summary(0).raw_bytes, most);
    let malformed = super::BlockError::Malformed { part: "raw bytes" };
    assert_eq!(message(most + 1).unwrap_err(), malformed);
    assert_eq!(
        read_l0(super::frame::with_header_bytes(small_batch(), 48, &2_u64.to_le_bytes())).unwrap_err(),
        malformed
    );
}

/// Returns the bytes of an encodings column that declares one line variable whose value is a 1 MiB constant.
fn constant_mib_encoding() -> Vec<u8> {
    let mut shapes = vec![0];
    super::column::put(&mut shapes, 1 << 20);
    shapes.resize(shapes.len() + (1 << 20), b'7');
    shapes
}

/// Found by fuzzing: a block that declared 138 bytes decoded to a 1 MiB field, and re-encoding it produced an unreadable block.
#[test]
fn records_larger_than_the_declared_size_are_rejected() {
    let record = |at| Record { timestamp: at, line: "x".into(), metadata: vec![("app".into(), "b c".into())] };
    let streams = [StreamRecords { labels: Labels::new([("a", "b")]), records: (0..3).map(record).collect() }];
    let (_, block) = seal(flat(&streams, 3));
    let block = super::frame::replace_column(block, 1, super::frame::FIELD_ENCODINGS_COLUMN, &constant_mib_encoding());
    assert_eq!(read_l1(block).unwrap_err(), super::BlockError::Malformed { part: "raw bytes" });
}

#[test]
fn columns_that_expand_beyond_the_block_limit_are_rejected() {
    let record = |at| Record { timestamp: at, line: "took \"7 s\"".into(), metadata: Vec::new() };
    let streams = [StreamRecords { labels: Labels::new([("a", "b")]), records: (0..1_000).map(record).collect() }];
    let (_, block) = seal(flat(&streams, 3));
    let block = super::frame::replace_column(block, 1, super::frame::ENCODINGS_COLUMN, &constant_mib_encoding());
    let malformed = super::BlockError::Malformed { part: "lines" };
    assert_eq!(read_l1(block.clone()).unwrap_err(), malformed);
    let records = SealedBlockReader::open(block).unwrap().records().unwrap();
    let found = records.retain(&memchr::memmem::Finder::new("s\""), true, &mut RowSelection::all(1_000));
    assert_eq!(found, Err(malformed));
}

#[test]
fn sealed_block_cannot_be_opened_as_a_batch() {
    let error = EncodedBatch::open(super::frame::with_header_bytes(small_batch(), 5, &[1])).unwrap_err();
    assert_eq!(error, super::BlockError::NotABlock { kind: 0 });
}

proptest! {
    #[test]
    fn substring_search_finds_exactly_the_matching_lines(
        kinds in prop::collection::vec("[ab1 .\"/é\u{1}]{0,12}", 1..4),
        chosen in prop::collection::vec((0_usize..4, "[0-9]{1,3}", "[ab12]{1,2}"), 1..160),
        wanted in prop_oneof![
            "[ab1 .\"/]{0,4}",
            "[0-9]{1,3}[. ]?[0-9]{0,2}",
            "a?[0-9] [ab0-9]{1,2}",
            "[ab /\"]{0,3}\"[ab1 /\"]{0,5}",
            "[0-9]{1,3}\" x[.][0-9]",
        ],
        of_one_kind in any::<bool>(),
    ) {
        let line = |(kind, number, word): &(usize, String, String)| {
            let kind = &kinds[kind % kinds.len()];
            format!("{kind} {number} {word} \"{kind} {number}\" x.{number}.{word}")
        };
        let lines: Vec<String> = chosen.iter().map(line).collect();
        let mut encoder = l1::BlockEncoder::new(crate::BlockFormat::NEWEST);
        let stream = Stream { tenant: "t".into(), labels: Labels::new([("a", "b")]) };
        for (offset, line) in (0..).zip(&lines) {
            encoder.push(&stream, offset, 7, line.as_bytes(), std::iter::empty());
        }
        let found = SealedBlockReader::open(encoder.finish()).unwrap().records().unwrap();
        let is_picked = |row: &usize| !of_one_kind || chosen[*row].0 % kinds.len() == 0;
        for holds in [true, false] {
            let picked = (0..lines.len()).filter(is_picked);
            let mut rows: RowSelection = picked.clone().map(|row| row as u32..row as u32 + 1).collect();
            found.retain(&memchr::memmem::Finder::new(&wanted), holds, &mut rows).unwrap();
            let held: Vec<usize> = picked.filter(|row| lines[*row].contains(&wanted) == holds).collect();
            prop_assert_eq!(rows.iter().collect::<Vec<_>>(), held, "{:?}", lines);
        }
    }
}

type StreamAndFields = (Labels, Vec<(String, String)>);

/// Puts each combination of stream and fields whose names start with `prefix` in its own group. Skips rows in which such a field equals
/// `SKIPPED_VALUE`.
struct GroupByFieldPrefix<'a> {
    streams: &'a [Stream],
    prefix: &'static str,
    keys: Vec<StreamAndFields>,
}

impl<'a> GroupByFieldPrefix<'a> {
    fn new(streams: &'a [Stream], prefix: &'static str) -> Self {
        Self { streams, prefix, keys: Vec::new() }
    }
}

const SKIPPED_VALUE: &str = "0";

impl super::GroupByFields for GroupByFieldPrefix<'_> {
    fn uses_field(&self, name: &str) -> bool {
        name.starts_with(self.prefix)
    }

    fn may_match(&self, _: u32, fields: &[(&str, &str)]) -> bool {
        fields.iter().all(|(_, value)| *value != SKIPPED_VALUE)
    }

    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32> {
        let owned = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        self.keys.push((self.streams[stream as usize].labels.clone(), owned));
        self.may_match(stream, fields).then(|| self.keys.len() as u32 - 1)
    }
}

/// Checks grouping and counting by the fields whose names start with `begin` against a naive scan of the records.
fn check_classes(records: &super::records::RecordReader, flat: &[FlatRecord], begin: &'static str) {
    let all = RowSelection::all(flat.len() as u32);
    let message = |record: &Record| -> Vec<(String, String)> {
        let telling = record.metadata.iter().filter(|(name, _)| name.as_str().starts_with(begin));
        telling.map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect()
    };
    let mut expected: std::collections::BTreeMap<StreamAndFields, usize> = std::collections::BTreeMap::new();
    let mut of: Vec<Option<StreamAndFields>> = vec![None; flat.len()];
    for ((_, labels, _, record), of) in flat.iter().zip(&mut of) {
        let fields = message(record);
        if fields.iter().all(|(_, value)| value != SKIPPED_VALUE) {
            *of = Some((labels.clone(), fields));
            *expected.entry((labels.clone(), message(record))).or_default() += 1;
        }
    }
    let (mut kinds, mut sorted) = (GroupByFieldPrefix::new(records.streams(), begin), vec![None; flat.len()]);
    let mut each = |rows: std::ops::Range<u32>, class| rows.for_each(|row| sorted[row as usize] = Some(class));
    records.classify(&all, &mut kinds, &mut each).unwrap();
    let sorted: Vec<Option<StreamAndFields>> =
        sorted.into_iter().map(|class: Option<u32>| class.map(|class| kinds.keys[class as usize].clone())).collect();
    assert_eq!(sorted, of);
    assert_eq!(counted(records, begin), expected);
}

/// Counts the records per stream and values of the fields whose names start with `begin`.
fn counted(
    records: &super::records::RecordReader,
    begin: &'static str,
) -> std::collections::BTreeMap<StreamAndFields, usize> {
    let (mut kinds, mut counts) = (GroupByFieldPrefix::new(records.streams(), begin), Vec::new());
    let all = RowSelection::all(records.len() as u32);
    records.count(&all, &mut kinds, &mut |class, rows| counts.push((class, rows))).unwrap();
    let mut counted = std::collections::BTreeMap::new();
    counts
        .into_iter()
        .for_each(|(class, rows)| *counted.entry(kinds.keys[class as usize].clone()).or_default() += rows);
    counted
}

#[test]
fn low_cardinality_fields_are_counted_without_per_row_columns() {
    let record = |at: i64| {
        let compression_level = ("level".into(), ["info", "error"][(at * at % 3) as usize].into());
        Record {
            timestamp: at,
            line: "x".into(),
            metadata: if at % 5 == 0 { Vec::new() } else { vec![compression_level] },
        }
    };
    let stream = |a| StreamRecords { labels: Labels::new([("a", a)]), records: (0..400).map(record).collect() };
    let (sorted, block) = seal(flat(&["b", "c"].map(stream), 3));
    let records = |block| SealedBlockReader::open(block).unwrap().records().unwrap();
    check_classes(&records(block.clone()), &sorted, "level");
    let unread = super::frame::PER_ROW_FIELD_COLUMNS.into_iter();
    let unread = unread.fold(block.clone(), |block, column| super::frame::replace_column(block, 1, column, &[]));
    assert_eq!(counted(&records(unread), "level"), counted(&records(block), "level"));
}

proptest! {
    #[test]
    fn rows_are_classified_by_stream_and_relevant_fields(streams in streams(), alike in 0_usize..40, few in 1_usize..5) {
        let mut streams: Vec<StreamRecords> = (0..=alike).flat_map(|_| streams.clone()).collect();
        // Use few fields and values, so that many rows share them.
        for (at, record) in streams.iter_mut().flat_map(|stream| &mut stream.records).enumerate() {
            record.metadata.truncate(1);
            for (name, value) in &mut record.metadata {
                *name = name.as_str()[..1].into();
                *value = (at * at % few).to_string().as_str().into();
            }
        }
        let (sorted, block) = seal(flat(&streams, 3));
        let block = SealedBlockReader::open(block).unwrap();
        let batch = EncodedBatch::open(l0::BatchEncoder::new().encode("acme", &streams)).unwrap();
        for begin in ["", "a", "none"] {
            check_classes(&block.records().unwrap(), &sorted, begin);
            check_classes(&batch.records(3).unwrap(), &flat(&streams, 3), begin);
        }
    }
}
