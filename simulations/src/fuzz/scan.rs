//! Fuzzes the searches that filter a whole sealed block or unsealed batch at once, by comparing them with filtering each record.

use std::fmt::Debug;

use bytes::Bytes;
use memchr::memmem::Finder;
use millpond_core::block::bloom::TenantSalt;
use millpond_core::block::ids::IdBloomKeys;
use millpond_core::block::l0::{self, EncodedBatch};
use millpond_core::block::l1::SealedBlockReader;
use millpond_core::block::records::RecordReader;
use millpond_core::block::rows::ColumnProjection;
use millpond_core::block::selection::RowSelection;
use millpond_core::block::value_keys::ValueKey;
use millpond_core::block::{BlockError, ValueMapper};
use millpond_core::query::ast::{FilterOperand, LineFilter, LineFilterOp, PipelineStage};
use millpond_core::query::filters::LineFilters;

use super::blocks::RangeReadBlock;
use super::lines::{self, PositionedRecord};
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult};

/// Number of searches per generated data set.
const SEARCHES: usize = 4;

/// The same records as a sealed block and as a batch, each with its rows in stored order.
struct BlockAndBatchFixture {
    sealed: (RecordReader, Vec<PositionedRecord>),
    batch: (RecordReader, Vec<PositionedRecord>),
    block: Bytes,
}

impl BlockAndBatchFixture {
    fn new(mutator: &mut Mutator) -> Result<Self, BlockError> {
        let sent = lines::sent(mutator);
        let rows = lines::rows(&sent);
        let batch = EncodedBatch::open(l0::BatchEncoder::new().encode(lines::TENANT, &sent))?.records(0)?;
        let mut sealed = rows.clone();
        let block = lines::seal(&mut sealed);
        Ok(Self { sealed: (SealedBlockReader::open(block.clone())?.records()?, sealed), batch: (batch, rows), block })
    }

    fn of(&self, sealed: bool) -> &(RecordReader, Vec<PositionedRecord>) {
        if sealed { &self.sealed } else { &self.batch }
    }

    /// Returns whether the index of id-like tokens (such as trace ids) in the block or batch may contain `ids`.
    fn may_hold(&self, ids: &IdBloomKeys, sealed: bool) -> Result<bool, String> {
        let found = if sealed {
            ids.may_be_in(&RangeReadBlock(self.block.clone()), self.block.len(), TenantSalt::of(lines::TENANT))
        } else {
            self.batch.0.ids().and_then(|filter| ids.may_be_in(&filter, filter.end(), TenantSalt::of(lines::TENANT)))
        };
        found.map_err(|error| error.to_string())
    }

    /// Returns whether the value filter of the block or batch may contain `value`.
    fn may_hold_value(&self, value: ValueKey, sealed: bool) -> Result<bool, BlockError> {
        if sealed {
            value.may_be_in(&RangeReadBlock(self.block.clone()), self.block.len(), TenantSalt::of(lines::TENANT))
        } else {
            self.batch
                .0
                .value_filter()
                .and_then(|filter| value.may_be_in(&filter, filter.end(), TenantSalt::of(lines::TENANT)))
        }
    }
}

/// Selects all rows, about half of them, or a few.
fn random_selection(mutator: &mut Mutator, rows: usize) -> RowSelection {
    let every = [1, 1, 2, 9][mutator.below(4)];
    let mut random_selection = RowSelection::all(rows as u32);
    random_selection.retain(|_| mutator.one_in(every));
    random_selection
}

/// Returns a regular expression that usually matches `text`, with some characters replaced by classes or repetitions.
fn expression(mutator: &mut Mutator, text: &str) -> String {
    let mut out = mutator.pick(&["", "", "", "", "\\b", "\\B", "(?i)", "^", "(x|y)?", ".*"]).to_owned();
    for character in text.chars() {
        let same = regex::escape(&character.to_string());
        match mutator.below(24) {
            0 => out.push('.'),
            1 if character.is_ascii_digit() => out.push_str("\\d+"),
            1 => out.push_str(&format!("[^{}]", if character == 'q' { 'z' } else { 'q' })),
            2 => out.push_str(&format!("{same}{}", mutator.pick(&["*", "+", "?", "{1,2}"]))),
            3 => out.push_str(&format!("({same}|1|ab)")),
            4 => out.push_str(&format!("{same}{}", mutator.pick(&["\\b", "\\B", "$"]))),
            _ => out.push_str(&same),
        }
    }
    out.push_str(mutator.pick(&["", "", "", "", "\\b", "\\B", "$", "\\d", "[^1]", "[a-z]", ".{0,3}", "\\w+ "]));
    out
}

fn filter(mutator: &mut Mutator, rows: &[PositionedRecord]) -> LineFilter {
    let op = LineFilterOp::ALL[mutator.below(LineFilterOp::ALL.len())];
    let alternatives = if mutator.one_in(4) { 2 } else { 1 };
    let needle = |_| {
        let text = lines::random_substring(mutator, rows);
        FilterOperand::Text(match op {
            LineFilterOp::Contains | LineFilterOp::NotContains => text,
            LineFilterOp::Matches | LineFilterOp::NotMatches => expression(mutator, &text),
            LineFilterOp::Pattern | LineFilterOp::NotPattern => format!("<_>{text}<_>"),
        })
    };
    LineFilter { op, alternatives: (0..alternatives).map(needle).collect() }
}

/// Checks that a search kept exactly the input rows for which `stays` is true.
fn check_kept_rows(
    what: &dyn Debug,
    (selection, kept): (&RowSelection, Result<RowSelection, BlockError>),
    rows: &[PositionedRecord],
    stays: impl Fn(&PositionedRecord) -> bool,
) -> FuzzTargetResult {
    let kept = kept.map_err(|error| format!("{what:?} failed: {error}"))?;
    let mut expected = selection.clone();
    expected.retain(|row| stays(&rows[row]));
    if kept == expected {
        return Ok(!kept.is_empty());
    }
    let differ = selection.iter().find(|row| kept.iter().any(|kept| kept == *row) != stays(&rows[*row]));
    let line = differ.map(|row| rows[row].2.line.as_str());
    Err(format!("{what:?} kept {} of {} rows, expected {}: {line:?}", kept.len(), selection.len(), expected.len()))
}

fn by_text(
    mutator: &mut Mutator,
    (records, rows): &(RecordReader, Vec<PositionedRecord>),
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let (text, holds, selection) =
        (lines::random_substring(mutator, rows), !mutator.one_in(3), random_selection(mutator, rows.len()));
    current_input.input("text", text.as_bytes());
    let mut kept = selection.clone();
    let kept = records.retain(&Finder::new(&text), holds, &mut kept).map(|()| kept);
    check_kept_rows(&(&text, holds), (&selection, kept), rows, |row| row.2.line.as_str().contains(&text) == holds)
}

fn by_filters(
    mutator: &mut Mutator,
    stored: &BlockAndBatchFixture,
    sealed: bool,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let (records, rows) = stored.of(sealed);
    let stages: Vec<PipelineStage> =
        (0..1 + mutator.below(2)).map(|_| PipelineStage::Filter(filter(mutator, rows))).collect();
    current_input.input("filters", format!("{stages:?}").as_bytes());
    let Ok(filters) = LineFilters::new(&stages) else { return Ok(false) };
    let selection = random_selection(mutator, rows.len());
    let mut kept = selection.clone();
    let kept = filters.filter_rows(records, &mut kept).map(|()| kept);
    let found =
        check_kept_rows(&stages, (&selection, kept), rows, |row| filters.matches(row.2.line.as_str().as_bytes()))?;
    if found && !stored.may_hold(&filters.ids(), sealed)? {
        return Err(format!("{stages:?} matches rows, but the id filter reports that the ids are absent"));
    }
    Ok(found)
}

/// Maps each value to its index in a list. If it seeks a value, all others map to `None`.
struct ValueRecorder {
    values: Vec<String>,
    sought: Option<[String; 1]>,
}

impl ValueMapper for ValueRecorder {
    type Output = Option<usize>;

    fn text(&mut self, value: &str) -> Option<usize> {
        self.values.push(value.to_owned());
        self.sought.as_ref().is_none_or(|[sought]| sought == value).then_some(self.values.len() - 1)
    }

    fn exceptions(&self) -> Option<(&[String], Option<usize>)> {
        self.sought.as_ref().map(|sought| (&sought[..], None))
    }
}

/// Checks that mapping a field sees the right value for every row, that the stored counts agree, and that the value filter has the values.
fn by_field(
    mutator: &mut Mutator,
    stored: &BlockAndBatchFixture,
    sealed: bool,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let ((records, rows), name) = (stored.of(sealed), ["trace", "level", "n", "none"][mutator.below(4)]);
    current_input.input("field", name.as_bytes());
    let value = |row: usize| {
        rows[row].2.metadata.iter().rfind(|(field, _)| field.as_str() == name).map(|(_, value)| value.as_str())
    };
    let sought = value(mutator.below(rows.len())).filter(|value| !value.is_empty() && mutator.one_in(2));
    let fails = |error| format!("{name} = {sought:?} failed: {error}");
    let set = sought.map(|sought| [sought.to_owned()]);
    let (selection, mut mapper) =
        (random_selection(mutator, rows.len()), ValueRecorder { values: Vec::new(), sought: set });
    let mut out = vec![None; selection.len()];
    records.map_field(&selection.to_vec(), &|field| field == name, &mut mapper, &mut out).map_err(fails)?;
    for (row, found) in selection.iter().zip(&out) {
        let (found, expected) = (found.map(|at| mapper.values[at].as_str()), value(row));
        if found != expected.filter(|_| sought.is_none() || sought == expected) {
            return Err(format!("{name} = {sought:?} gave {found:?} for row {row}, which has {expected:?}"));
        }
    }
    if let Some(key) = sought.and_then(ValueKey::of)
        && !stored.may_hold_value(key, sealed).map_err(fails)?
    {
        return Err(format!("a row has {sought:?}, but the value filter reports that it is absent"));
    }
    let mut counted = Vec::new();
    let mut add = |run: usize, field: Option<(&str, &str)>, rows: u32| {
        counted.extend(std::iter::repeat_n((run, field.map(|(_, value)| value.to_owned())), rows as usize));
    };
    if records.value_counts(&|field| field == name, &mut add).map_err(fails)? {
        let of_run =
            |run: usize| records.runs()[run].1.clone().map(move |row| (run, value(row as usize).map(str::to_owned)));
        let mut expected: Vec<_> = (0..records.runs().len()).flat_map(of_run).collect();
        [&mut counted, &mut expected].into_iter().for_each(|all| all.sort());
        if counted != expected {
            return Err(format!("counting by {name} gave {counted:?}, expected {expected:?}"));
        }
    }
    Ok(out.iter().any(Option::is_some))
}

fn by_reading(
    mutator: &mut Mutator,
    (records, rows): &(RecordReader, Vec<PositionedRecord>),
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let selection = random_selection(mutator, rows.len());
    current_input.input("rows", format!("{:?}", selection.runs()).as_bytes());
    let read = records
        .read(&selection, ColumnProjection::ALL)
        .map_err(|error| format!("reading {selection:?} failed: {error}"))?;
    for (at, row) in selection.iter().enumerate() {
        let (stream, offset, record) = &rows[row];
        let fields = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let same = (read.stream(at), read.offset(at), read.timestamp(at), read.line(at))
            == (&stream.labels, *offset, record.timestamp, record.line.as_str());
        if !same || !read.metadata(at).eq(fields) {
            return Err(format!("{record:?} was read as {:?}", read.line(at)));
        }
    }
    Ok(read.len() == selection.len() && !read.is_empty())
}

pub(super) fn run(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let stored = BlockAndBatchFixture::new(mutator)
        .map_err(|error| format!("the encoded records cannot be decoded: {error}"))?;
    let (kind, mut found) = (mutator.below(8), false);
    for _ in 0..SEARCHES {
        let sealed = !mutator.one_in(4);
        found |= match kind {
            0..=2 => by_text(mutator, stored.of(sealed), current_input)?,
            3..=5 => by_filters(mutator, &stored, sealed, current_input)?,
            6 => by_field(mutator, &stored, sealed, current_input)?,
            _ => by_reading(mutator, stored.of(sealed), current_input)?,
        };
    }
    Ok(found)
}
