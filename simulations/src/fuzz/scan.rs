//! Fuzzes the batch search operations of sealed blocks and unsealed batches, by comparing them with filtering each record.

use std::fmt::Debug;

use bytes::Bytes;
use memchr::memmem::Finder;
use millpond::block::ids::Ids;
use millpond::block::l0::{self, L0};
use millpond::block::l1::L1;
use millpond::block::picked::Picked;
use millpond::block::records::Records;
use millpond::block::rows::{Projection, Stream};
use millpond::block::{BlockError, Sorter};
use millpond::label::Labels;
use millpond::query::ast::{FilterOp, LineFilter, Needle, Stage};
use millpond::query::pattern::LineFilters;

use super::blocks::Elsewhere;
use super::lines::{self, Row};
use super::pen::Pen;
use super::{Note, Outcome};

/// A grouping key: stream labels and metadata fields.
pub(super) type Class = (Labels, Vec<(String, String)>);

/// Number of searches per generated data set.
const QUESTIONS: usize = 4;

/// The same records as a sealed block and as a batch, each with its rows in stored order.
struct Stored {
    sealed: (Records, Vec<Row>),
    batch: (Records, Vec<Row>),
    block: Bytes,
}

impl Stored {
    fn new(pen: &mut Pen) -> Result<Self, BlockError> {
        let sent = lines::sent(pen);
        let rows = lines::rows(&sent);
        let batch = L0::open(l0::Encoder::new().encode(lines::TENANT, &sent))?.records(0)?;
        let mut sealed = rows.clone();
        let block = lines::seal(&mut sealed);
        Ok(Self { sealed: (L1::open(block.clone())?.records()?, sealed), batch: (batch, rows), block })
    }

    fn of(&self, sealed: bool) -> &(Records, Vec<Row>) {
        if sealed { &self.sealed } else { &self.batch }
    }

    /// Returns whether the id filter of the block or batch may contain these ids.
    fn may_hold(&self, ids: &Ids, sealed: bool) -> Result<bool, String> {
        let found = if sealed {
            ids.may_be_in(&Elsewhere(self.block.clone()), self.block.len())
        } else {
            self.batch.0.ids().and_then(|filter| ids.may_be_in(&filter, filter.len()))
        };
        found.map_err(|error| error.to_string())
    }
}

/// Selects all rows, about half of them, or a few.
fn picked(pen: &mut Pen, rows: usize) -> Picked {
    let every = [1, 1, 2, 9][pen.below(4)];
    let mut picked = Picked::all(rows as u32);
    picked.retain(|_| pen.one_in(every));
    picked
}

/// Returns a regular expression that usually matches `text`, with some characters replaced by classes or repetitions.
fn expression(pen: &mut Pen, text: &str) -> String {
    let mut out = pen.pick(&["", "", "", "", "\\b", "\\B", "(?i)", "^", "(x|y)?", ".*"]).to_owned();
    for letter in text.chars() {
        let same = regex::escape(&letter.to_string());
        match pen.below(24) {
            0 => out.push('.'),
            1 if letter.is_ascii_digit() => out.push_str("\\d+"),
            1 => out.push_str(&format!("[^{}]", if letter == 'q' { 'z' } else { 'q' })),
            2 => out.push_str(&format!("{same}{}", pen.pick(&["*", "+", "?", "{1,2}"]))),
            3 => out.push_str(&format!("({same}|1|ab)")),
            4 => out.push_str(&format!("{same}{}", pen.pick(&["\\b", "\\B", "$"]))),
            _ => out.push_str(&same),
        }
    }
    out.push_str(pen.pick(&["", "", "", "", "\\b", "\\B", "$", "\\d", "[^1]", "[a-z]", ".{0,3}", "\\w+ "]));
    out
}

fn filter(pen: &mut Pen, rows: &[Row]) -> LineFilter {
    let op = FilterOp::ALL[pen.below(FilterOp::ALL.len())];
    let alternatives = if pen.one_in(4) { 2 } else { 1 };
    let needle = |_| {
        let text = lines::cut(pen, rows);
        Needle::Text(match op {
            FilterOp::Contains | FilterOp::NotContains => text,
            FilterOp::Matches | FilterOp::NotMatches => expression(pen, &text),
            FilterOp::Pattern | FilterOp::NotPattern => format!("<_>{text}<_>"),
        })
    };
    LineFilter { op, alternatives: (0..alternatives).map(needle).collect() }
}

/// Checks that a search kept exactly the input rows for which `stays` is true.
fn hold(
    what: &dyn Debug,
    (asked, kept): (&Picked, Result<Picked, BlockError>),
    rows: &[Row],
    stays: impl Fn(&Row) -> bool,
) -> Outcome {
    let kept = kept.map_err(|error| format!("{what:?} failed: {error}"))?;
    let mut expected = asked.clone();
    expected.retain(|row| stays(&rows[row]));
    if kept == expected {
        return Ok(!kept.is_empty());
    }
    let differ = asked.iter().find(|row| kept.iter().any(|kept| kept == *row) != stays(&rows[*row]));
    let line = differ.map(|row| rows[row].2.line.as_str());
    Err(format!("{what:?} kept {} of {} rows, expected {}: {line:?}", kept.len(), asked.len(), expected.len()))
}

fn by_text(pen: &mut Pen, (records, rows): &(Records, Vec<Row>), note: &mut Note) -> Outcome {
    let (text, holds, asked) = (lines::cut(pen, rows), !pen.one_in(3), picked(pen, rows.len()));
    note.input("text", text.as_bytes());
    let mut kept = asked.clone();
    let kept = records.retain(&Finder::new(&text), holds, &mut kept).map(|()| kept);
    hold(&(&text, holds), (&asked, kept), rows, |row| row.2.line.as_str().contains(&text) == holds)
}

fn by_filters(pen: &mut Pen, stored: &Stored, sealed: bool, note: &mut Note) -> Outcome {
    let (records, rows) = stored.of(sealed);
    let stages: Vec<Stage> = (0..1 + pen.below(2)).map(|_| Stage::Filter(filter(pen, rows))).collect();
    note.input("filters", format!("{stages:?}").as_bytes());
    let Ok(filters) = LineFilters::new(&stages) else { return Ok(false) };
    let asked = picked(pen, rows.len());
    let mut kept = asked.clone();
    let kept = filters.narrow(records, &mut kept).map(|()| kept);
    let found = hold(&stages, (&asked, kept), rows, |row| filters.matches(row.2.line.as_str().as_bytes()))?;
    if found && !stored.may_hold(&filters.ids(), sealed)? {
        return Err(format!("{stages:?} matches rows, but the id filter reports that the ids are absent"));
    }
    Ok(found)
}

/// Groups rows by stream and selected fields, and skips rows in which a selected field has the value `left_out`.
pub(super) struct ByFields<'a> {
    pub(super) streams: &'a [Stream],
    pub(super) tells: &'a dyn Fn(&str) -> bool,
    pub(super) left_out: &'a str,
    pub(super) classes: Vec<Class>,
}

impl Sorter for ByFields<'_> {
    fn tells(&self, name: &str) -> bool {
        (self.tells)(name)
    }

    fn wants(&self, _: u32, fields: &[(&str, &str)]) -> bool {
        fields.iter().all(|(_, value)| *value != self.left_out)
    }

    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32> {
        let owned = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        self.classes.push((self.streams[stream as usize].labels.clone(), owned));
        self.wants(stream, fields).then(|| self.classes.len() as u32 - 1)
    }
}

/// Checks that grouping sees the right stream and fields for every row, and that counting gives the same totals.
fn by_fields(pen: &mut Pen, (records, rows): &(Records, Vec<Row>), note: &mut Note) -> Outcome {
    let names: &[&str] = [&[][..], &["trace"], &["level"], &["trace", "level"], &["n"], &["none"]][pen.below(6)];
    note.input("fields", names.join(" ").as_bytes());
    let (asked, tells) = (picked(pen, rows.len()), |name: &str| names.contains(&name));
    let left_out = rows[pen.below(rows.len())].2.metadata.first().map_or("", |(_, value)| value.as_str());
    let sorter = || ByFields { streams: records.streams(), tells: &tells, left_out, classes: Vec::new() };
    let mut expected: Vec<(usize, Class)> = Vec::new();
    for row in asked.iter() {
        let (stream, _, record) = &rows[row];
        let telling = record.metadata.iter().filter(|(name, _)| tells(name.as_str()));
        let fields: Vec<_> =
            telling.map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect();
        if fields.iter().all(|(_, value)| value != left_out) {
            expected.push((row, (stream.labels.clone(), fields)));
        }
    }
    let fails = |error| format!("{names:?} failed: {error}");
    let (mut by_row, mut told) = (sorter(), Vec::new());
    let mut each = |run: std::ops::Range<u32>, class: u32| told.extend(run.map(|row| (row as usize, class as usize)));
    records.sort(&asked, &mut by_row, &mut each).map_err(fails)?;
    let told: Vec<_> = told.into_iter().map(|(row, class)| (row, by_row.classes[class].clone())).collect();
    if told != expected {
        return Err(format!("grouping by {names:?} without {left_out:?} gave {told:?}, expected {expected:?}"));
    }
    let (mut by_class, mut counts) = (sorter(), Vec::new());
    records.count(&asked, &mut by_class, &mut |class, rows| counts.push((class as usize, rows))).map_err(fails)?;
    let counted = counts.iter().flat_map(|(class, rows)| std::iter::repeat_n(&by_class.classes[*class], *rows));
    let (mut counted, mut expected): (Vec<&Class>, Vec<&Class>) =
        (counted.collect(), told.iter().map(|of| &of.1).collect());
    counted.sort();
    expected.sort();
    if counted != expected {
        return Err(format!("counting by {names:?} without {left_out:?} gave {counted:?}, expected {expected:?}"));
    }
    Ok(!told.is_empty())
}

fn by_reading(pen: &mut Pen, (records, rows): &(Records, Vec<Row>), note: &mut Note) -> Outcome {
    let asked = picked(pen, rows.len());
    note.input("rows", format!("{:?}", asked.runs()).as_bytes());
    let read = records.read(&asked, Projection::ALL).map_err(|error| format!("reading {asked:?} failed: {error}"))?;
    for (at, row) in asked.iter().enumerate() {
        let (stream, offset, record) = &rows[row];
        let fields = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let same = (read.stream(at), read.offset(at), read.timestamp(at), read.line(at))
            == (&stream.labels, *offset, record.timestamp, record.line.as_str());
        if !same || !read.metadata(at).eq(fields) {
            return Err(format!("{record:?} was read as {:?}", read.line(at)));
        }
    }
    Ok(read.len() == asked.len() && !read.is_empty())
}

pub(super) fn run(pen: &mut Pen, note: &mut Note) -> Outcome {
    let stored = Stored::new(pen).map_err(|error| format!("the encoded records cannot be decoded: {error}"))?;
    let (kind, mut found) = (pen.below(8), false);
    for _ in 0..QUESTIONS {
        let sealed = !pen.one_in(4);
        found |= match kind {
            0..=2 => by_text(pen, stored.of(sealed), note)?,
            3..=5 => by_filters(pen, &stored, sealed, note)?,
            6 => by_fields(pen, stored.of(sealed), note)?,
            _ => by_reading(pen, stored.of(sealed), note)?,
        };
    }
    Ok(found)
}
