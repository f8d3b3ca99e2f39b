//! Fuzzes sealed blocks. Most corrupted blocks get valid checksums, as if a bug had written them. Every read or search must return a result
//! or an error, and a block that decodes must round-trip through the encoder.

use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem::Finder;
use millpond_core::block::bloom::TenantSalt;
use millpond_core::block::ids::IdBloomKeys;
use millpond_core::block::l1::{BlockEncoder, SealedBlockReader, TokenizedRows};
use millpond_core::block::records::RecordReader;
use millpond_core::block::rows::{ColumnProjection, DecodedRows};
use millpond_core::block::selection::RowSelection;
use millpond_core::block::value_keys::ValueKey;
use millpond_core::block::{BlockError, BlockFormat, BlockReadAt};
use millpond_core::limits::BLOCK_RAW_BYTES;
use millpond_core::query::ast::{FilterOperand, LabelGrouping, LineFilter, LineFilterOp, LogQlExpr, PipelineStage};
use millpond_core::query::filters::LineFilters;
use millpond_core::query::pipeline::{ColumnarPlan, LogPipeline};
use millpond_core::query::plan;
use millpond_core::query::series::SeriesIndex;

use super::mutator::{Mutator, varint};
use super::{CurrentFuzzInput, FuzzTargetResult, checksums, lines};

/// The highest column id that an added column can get. Ids are chosen from zero, which is not a valid column.
const COLUMNS: usize = 54;
/// The ids of the block columns that describe how values are encoded: `FieldEncodings`, `Encodings`, `TextEncodings` and
/// `FieldTextEncodings`.
const ENCODING_COLUMNS: [u8; 4] = [13, 24, 33, 47];
/// Pipelines that read columns in different ways. `VALUE` is replaced by a field value of the block.
const PIPELINES: [&str; 6] = [
    "| trace=VALUE",
    "| n=VALUE or level!=VALUE",
    "| n > 5",
    "| logfmt | a!=VALUE | user > 1",
    "| json | status >= 500 or msg=VALUE",
    "| json a=\"msg\" | a!=VALUE",
];

/// A block that is accessed through ranged reads, like one in a file.
#[derive(Debug)]
pub(super) struct RangeReadBlock(pub(super) Bytes);

impl BlockReadAt for RangeReadBlock {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        let cut = BlockError::Truncated { have: self.0.len(), need: at + into.len() };
        into.copy_from_slice(self.0.get(at..at + into.len()).ok_or(cut)?);
        Ok(())
    }
}

/// Returns column data in which a line template's variable has the same long value in every row, so that a few bytes expand to many.
fn long_values(mutator: &mut Mutator) -> Vec<u8> {
    let len = 1 << mutator.below(20);
    [vec![0], varint(len as u64), vec![b'7'; len]].concat().repeat(1 + mutator.below(2))
}

/// Replaces, adds, removes or mutates columns.
fn damage_columns(
    mutator: &mut Mutator,
    columns: &mut Vec<checksums::BlockColumnBytes>,
    others: Vec<checksums::BlockColumnBytes>,
) {
    for _ in 0..1 + mutator.below(2) {
        if columns.is_empty() {
            return;
        }
        let at = mutator.below(columns.len());
        match mutator.below(8) {
            0 => {
                columns.swap_remove(at);
            }
            1 => columns[at].1 = (0..mutator.below(60)).map(|_| mutator.number().to_le_bytes()[0]).collect(),
            2 => columns.push((mutator.below(COLUMNS + 1) as u8, vec![mutator.below(3) as u8; mutator.below(300)])),
            3 => columns[at].1 = columns[mutator.below(columns.len())].1.clone(),
            4 => {
                let same = others.iter().find(|other| other.0 == columns[at].0);
                columns[at].1 = same.map_or_else(Vec::new, |other| other.1.clone());
            }
            _ if ENCODING_COLUMNS.contains(&columns[at].0) && mutator.one_in(3) => columns[at].1 = long_values(mutator),
            _ => mutator.mutate(&mut columns[at].1, &[], &[]),
        }
    }
}

fn damaged(mutator: &mut Mutator, good: &Bytes) -> (&'static str, Vec<u8>) {
    let mut bytes = good.to_vec();
    match mutator.below(8) {
        0 => ("good", bytes),
        1 => {
            mutator.mutate(&mut bytes, &[], &[good]);
            ("bytes", bytes)
        }
        2 => {
            mutator.mutate(&mut bytes, &[], &[good]);
            checksums::block(&mut bytes);
            ("bytes, valid checksums", bytes)
        }
        3 => {
            let (at, number) = (8 + 4 * mutator.below(12), mutator.number().to_le_bytes());
            bytes[at..at + 4].copy_from_slice(&number[..4]);
            checksums::block(&mut bytes);
            ("header", bytes)
        }
        _ => {
            let mut columns = checksums::columns(good);
            let other = lines::seal(&mut lines::rows(&lines::sent(mutator)));
            damage_columns(mutator, &mut columns, checksums::columns(&other));
            ("columns", checksums::with_columns(good, &columns))
        }
    }
}

/// Filters and groups the rows on columns, as a metric query does. Returns `None` on any error.
fn run_on_columns(mutator: &mut Mutator, records: &RecordReader, value: &str) -> Option<()> {
    let stages = PIPELINES[mutator.below(PIPELINES.len())].replace("VALUE", &serde_json::to_string(value).ok()?);
    let LogQlExpr::Logs(logs) = plan::parse(&format!("{{a=\"b\"}} {stages}")).ok()? else { return None };
    let pipeline = LogPipeline::new(&logs.stages).ok()?;
    let grouping = mutator.one_in(2).then(|| LabelGrouping::By(["trace", "n", "msg"].map(str::to_owned).into()));
    let mut plan = ColumnarPlan::for_metric(&pipeline, None, grouping.as_ref());
    let mut columns = plan.run(&pipeline, records, &RowSelection::all(records.len() as u32)).ok()?;
    columns.defer_errors();
    columns
        .series(grouping.as_ref(), None, |keys| SeriesIndex::<()>::default().numbers(keys))
        .ok()
        .map(|series| series.count(0..columns.rows().len(), |_, _| {}))
}

/// Runs the operations that queries use, ignoring their results.
fn run_query_operations(mutator: &mut Mutator, records: &RecordReader, texts: &[String], value: &str) {
    let all = RowSelection::all(records.len() as u32);
    for text in texts {
        let mut rows = all.clone();
        let _ = records.retain(&Finder::new(text), mutator.one_in(2), &mut rows);
        let (op, needle) = (LineFilterOp::Matches, FilterOperand::Text(format!("{}.?[0-9]", regex::escape(text))));
        let filter = PipelineStage::Filter(LineFilter { op, alternatives: vec![needle] });
        if let Ok(filters) = LineFilters::new(&[filter]) {
            let _ = filters.filter_rows(records, &mut all.clone());
        }
        let _ = records.read(&rows, ColumnProjection { lines: mutator.one_in(2), metadata: true });
    }
    let _ = run_on_columns(mutator, records, value);
    let _ = records.value_counts(&|name| name == "level", &mut |_, _, _| {});
    let _ = records.value_filter();
    let _ = records.minutes(&mut |_, _, _| {});
    let _ = records.ids();
}

/// Checks that the rows round-trip through the encoder.
fn check_round_trip(rows: &DecodedRows, cut: Option<&TokenizedRows>) -> Result<(), String> {
    let bytes = |row: usize| rows.line(row).len() + rows.metadata(row).map(|(n, v)| n.len() + v.len()).sum::<usize>();
    // Sealing aims for blocks of `BLOCK_RAW_BYTES`, so skip the round trip for larger ones.
    if (0..rows.len()).map(bytes).sum::<usize>() > BLOCK_RAW_BYTES {
        return Ok(());
    }
    let mut order: Vec<usize> = (0..rows.len()).collect();
    order.sort_by_key(|row| (rows.stream_indexes()[*row], rows.timestamp(*row), rows.offset(*row)));
    let mut encoder = BlockEncoder::new(BlockFormat::NEWEST);
    for row in order {
        let stream = &rows.streams()[rows.stream_indexes()[row] as usize];
        let (line, metadata) = (rows.line(row).as_bytes(), rows.metadata_bytes(row));
        match cut {
            Some(cut) => encoder.push_tokenized(stream, cut, row),
            None => encoder.push(stream, rows.offset(row), rows.timestamp(row), line, metadata),
        }
    }
    let read = SealedBlockReader::open(encoder.finish()).and_then(|block| block.rows(ColumnProjection::ALL));
    match read {
        Ok(read) if (read.len(), read.digest()) == (rows.len(), rows.digest()) => Ok(()),
        Ok(_) => Err("the decoded rows changed in a round trip".to_owned()),
        Err(error) => Err(format!("the re-encoded rows cannot be decoded: {error}")),
    }
}

pub(super) fn run(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let mut sent = lines::rows(&lines::sent(mutator));
    let good = lines::seal(&mut sent);
    let (kind, bytes) = damaged(mutator, &good);
    current_input.input(kind, &bytes);
    let bytes: Bytes = bytes.into();
    let opened = SealedBlockReader::open(bytes.clone());
    // Opening a block for ranged reads requires its list of streams. If the corrupted block does not open, take the list from the original
    // block.
    let streams = opened.clone().or_else(|_| SealedBlockReader::open(good)).map(|block| block.streams().into());
    let source = Arc::new(RangeReadBlock(bytes.clone()));
    let elsewhere = streams.and_then(|streams| SealedBlockReader::open_at(source, bytes.len(), streams));
    if let (Ok(_), Err(error)) = (&opened, &elsewhere) {
        return Err(format!("the block opens in memory but not with ranged reads: {error}"));
    }
    let texts: Vec<String> = (0..3).map(|_| lines::random_substring(mutator, &sent)).collect();
    let mut ids = IdBloomKeys::default();
    texts.iter().for_each(|text| ids.add(text.as_bytes()));
    let _ = ids.may_be_in(&RangeReadBlock(bytes.clone()), bytes.len(), TenantSalt::of(lines::TENANT));
    let value = sent[mutator.below(sent.len())].2.metadata.last().map_or("1", |(_, value)| value.as_str());
    let _ = ValueKey::of(value)
        .map(|key| key.may_be_in(&RangeReadBlock(bytes.clone()), bytes.len(), TenantSalt::of(lines::TENANT)));
    if let Ok(records) = elsewhere.and_then(|block| block.records()) {
        run_query_operations(mutator, &records, &texts, value);
    }
    let Ok(block) = opened else { return Ok(false) };
    let read = block.rows(ColumnProjection::ALL);
    if kind == "good" && read.as_ref().map(DecodedRows::len) != Ok(sent.len()) {
        return Err(format!("a valid block of {} records decoded as {read:?}", sent.len()));
    }
    let digest = block.digest();
    if read.as_ref().is_ok_and(|rows| digest != Ok(rows.digest())) {
        return Err(format!("the block's digest {digest:?} does not match its rows"));
    }
    // Re-encode half of the blocks the way compaction does.
    let cut = block.tokenized_rows().ok().filter(|_| mutator.one_in(2));
    read.map_or(Ok(false), |rows| check_round_trip(&rows, cut.as_ref()).map(|()| true))
}
