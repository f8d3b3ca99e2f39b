//! Fuzzes sealed blocks. Most corrupted blocks get valid checksums, as if a bug had written them. Every read or search must return a result
//! or an error, and a block that decodes must round-trip through the encoder.

use std::sync::Arc;

use bytes::Bytes;
use memchr::memmem::Finder;
use millpond::block::ids::Ids;
use millpond::block::l1::{CutRows, Encoder, L1};
use millpond::block::picked::Picked;
use millpond::block::records::Records;
use millpond::block::rows::{Projection, Rows};
use millpond::block::{BlockBytes, BlockError};
use millpond::limits::BLOCK_RAW_BYTES;
use millpond::query::ast::{FilterOp, LineFilter, Needle, Stage};
use millpond::query::pattern::LineFilters;

use super::pen::{Pen, varint};
use super::scan::ByFields;
use super::{Note, Outcome, lines, sums};

/// Number of column ids to choose from, including one that does not exist.
const COLUMNS: usize = 41;
/// The ids of the shape columns: for fields, lines and texts.
const SHAPES: [u8; 3] = [13, 24, 33];

/// A block that is accessed through ranged reads, like one in a file.
#[derive(Debug)]
pub(super) struct Elsewhere(pub(super) Bytes);

impl BlockBytes for Elsewhere {
    fn read_at(&self, at: usize, into: &mut [u8]) -> Result<(), BlockError> {
        let cut = BlockError::Cut { have: self.0.len(), need: at + into.len() };
        into.copy_from_slice(self.0.get(at..at + into.len()).ok_or(cut)?);
        Ok(())
    }
}

/// Returns template variables that have the same long value in every row, so that a few bytes expand to many.
fn long_values(pen: &mut Pen) -> Vec<u8> {
    let len = 1 << pen.below(20);
    [vec![0], varint(len as u64), vec![b'7'; len]].concat().repeat(1 + pen.below(2))
}

/// Replaces, adds, removes or mutates columns.
fn damage_columns(pen: &mut Pen, columns: &mut Vec<sums::Column>, others: Vec<sums::Column>) {
    for _ in 0..1 + pen.below(2) {
        if columns.is_empty() {
            return;
        }
        let at = pen.below(columns.len());
        match pen.below(8) {
            0 => {
                columns.swap_remove(at);
            }
            1 => columns[at].1 = (0..pen.below(60)).map(|_| pen.number().to_le_bytes()[0]).collect(),
            2 => columns.push((pen.below(COLUMNS + 1) as u8, vec![pen.below(3) as u8; pen.below(300)])),
            3 => columns[at].1 = columns[pen.below(columns.len())].1.clone(),
            4 => {
                let same = others.iter().find(|other| other.0 == columns[at].0);
                columns[at].1 = same.map_or_else(Vec::new, |other| other.1.clone());
            }
            _ if SHAPES.contains(&columns[at].0) && pen.one_in(3) => columns[at].1 = long_values(pen),
            _ => pen.damage(&mut columns[at].1, &[], &[]),
        }
    }
}

fn damaged(pen: &mut Pen, good: &Bytes) -> (&'static str, Vec<u8>) {
    let mut bytes = good.to_vec();
    match pen.below(8) {
        0 => ("good", bytes),
        1 => {
            pen.damage(&mut bytes, &[], &[good]);
            ("bytes", bytes)
        }
        2 => {
            pen.damage(&mut bytes, &[], &[good]);
            sums::block(&mut bytes);
            ("bytes, valid checksums", bytes)
        }
        3 => {
            let (at, number) = (8 + 4 * pen.below(12), pen.number().to_le_bytes());
            bytes[at..at + 4].copy_from_slice(&number[..4]);
            sums::block(&mut bytes);
            ("header", bytes)
        }
        _ => {
            let mut columns = sums::columns(good);
            let other = lines::seal(&mut lines::rows(&lines::sent(pen)));
            damage_columns(pen, &mut columns, sums::columns(&other));
            ("columns", sums::with_columns(good, &columns))
        }
    }
}

/// Runs the operations that queries use, ignoring their results.
fn asked(pen: &mut Pen, records: &Records, texts: &[String]) {
    let all = Picked::all(records.len() as u32);
    for text in texts {
        let mut rows = all.clone();
        let _ = records.retain(&Finder::new(text), pen.one_in(2), &mut rows);
        let (op, needle) = (FilterOp::Matches, Needle::Text(format!("{}.?[0-9]", regex::escape(text))));
        let filter = Stage::Filter(LineFilter { op, alternatives: vec![needle] });
        if let Ok(filters) = LineFilters::new(&[filter]) {
            let _ = filters.narrow(records, &mut all.clone());
        }
        let _ = records.read(&rows, Projection { lines: pen.one_in(2), metadata: true });
    }
    let tells = |name: &str| name.len() != 1;
    let mut sorter = ByFields { streams: records.streams(), tells: &tells, left_out: &texts[0], classes: Vec::new() };
    let _ = records.sort(&all, &mut sorter, &mut |_, _| {});
    let _ = records.count(&all, &mut sorter, &mut |_, _| {});
    let _ = records.minutes(&mut |_, _, _| {});
    let _ = records.ids();
}

/// Checks that the rows round-trip through the encoder.
fn again(rows: &Rows, cut: Option<&CutRows>) -> Result<(), String> {
    let bytes = |row: usize| rows.line(row).len() + rows.metadata(row).map(|(n, v)| n.len() + v.len()).sum::<usize>();
    // The encoder never gets more than this, so larger blocks are only read.
    if (0..rows.len()).map(bytes).sum::<usize>() > BLOCK_RAW_BYTES {
        return Ok(());
    }
    let mut order: Vec<usize> = (0..rows.len()).collect();
    order.sort_by_key(|row| (rows.stream_indexes()[*row], rows.timestamp(*row), rows.offset(*row)));
    let mut encoder = Encoder::new();
    for row in order {
        let stream = &rows.streams()[rows.stream_indexes()[row] as usize];
        let (line, metadata) = (rows.line(row).as_bytes(), rows.metadata_bytes(row));
        match cut {
            Some(cut) => encoder.push_cut(stream, cut, row),
            None => encoder.push(stream, rows.offset(row), rows.timestamp(row), line, metadata),
        }
    }
    let read = L1::open(encoder.finish()).and_then(|block| block.rows(Projection::ALL));
    match read {
        Ok(read) if (read.len(), read.digest()) == (rows.len(), rows.digest()) => Ok(()),
        Ok(_) => Err("the decoded rows changed in a round trip".to_owned()),
        Err(error) => Err(format!("the re-encoded rows cannot be decoded: {error}")),
    }
}

pub(super) fn run(pen: &mut Pen, note: &mut Note) -> Outcome {
    let mut sent = lines::rows(&lines::sent(pen));
    let good = lines::seal(&mut sent);
    let (kind, bytes) = damaged(pen, &good);
    note.input(kind, &bytes);
    let bytes: Bytes = bytes.into();
    let opened = L1::open(bytes.clone());
    // For ranged reads the caller supplies the streams, regardless of the block's own list.
    let streams = opened.clone().or_else(|_| L1::open(good)).map(|block| block.streams().into());
    let place = Arc::new(Elsewhere(bytes.clone()));
    let elsewhere = streams.and_then(|streams| L1::open_at(place, bytes.len(), streams));
    if let (Ok(_), Err(error)) = (&opened, &elsewhere) {
        return Err(format!("the block opens in memory but not with ranged reads: {error}"));
    }
    let texts: Vec<String> = (0..3).map(|_| lines::cut(pen, &sent)).collect();
    let mut ids = Ids::default();
    texts.iter().for_each(|text| ids.add(text.as_bytes()));
    let _ = ids.may_be_in(&Elsewhere(bytes.clone()), bytes.len());
    if let Ok(records) = elsewhere.and_then(|block| block.records()) {
        asked(pen, &records, &texts);
    }
    let Ok(block) = opened else { return Ok(false) };
    let read = block.rows(Projection::ALL);
    if kind == "good" && read.as_ref().map(Rows::len) != Ok(sent.len()) {
        return Err(format!("a valid block of {} records decoded as {read:?}", sent.len()));
    }
    let digest = block.digest();
    if read.as_ref().is_ok_and(|rows| digest != Ok(rows.digest())) {
        return Err(format!("the block's digest {digest:?} does not match its rows"));
    }
    // Re-encode half of the blocks the way compaction does.
    let cut = block.cut_rows().ok().filter(|_| pen.one_in(2));
    read.map_or(Ok(false), |rows| again(&rows, cut.as_ref()).map(|()| true))
}
