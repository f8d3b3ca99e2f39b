//! Generates wide records, which have many fields, and queries that filter, unwrap and group by those fields.
//!
//! Each seed defines a set of columns: names with a distribution of values. Records use them as fields and as keys in their lines, so the
//! same name may be a stream label, a field and a parsed label.

mod columns;
mod lines;
mod queries;

use super::super::{LabelMap, ReferenceRecord};
use super::data::{ReferenceRecordBatch, timestamp};
use super::pick_str;
use crate::generator::SimRng;
use columns::ValueColumn;
use lines::{LineFormat, LineShape};

pub(super) use queries::query;

/// The number of streams per seed. Some may have the same labels.
const STREAMS: usize = 4;

/// The records of a seed, and what queries need to know about them.
pub(super) struct WideRecords {
    pub(super) batches: Vec<ReferenceRecordBatch>,
    streams: Vec<StreamDefinition>,
}

/// The labels of a stream, and the forms that its records take.
struct StreamDefinition {
    labels: LabelMap,
    /// The index of the schema (list of fields) that most of the stream's records have.
    schema: usize,
    format: LineFormat,
    shapes: Vec<LineShape>,
}

/// Generates the records in arrival order. Most are sealed, in blocks of up to several hundred rows.
pub(super) fn records(rng: &mut SimRng) -> WideRecords {
    // Only the large size gives a dictionary more than 256 entries, which need two-byte codes.
    let count = if rng.one_in(20) { 1_400 } else { rng.between(200, 400) };
    let columns = columns::all(rng, count);
    let schemas = schemas(rng, &columns);
    let streams = streams(rng, &columns, &schemas);
    let shards = if rng.one_in(4) { 2 } else { 1 };
    let (mut offsets, mut is_mostly_sealed) = ([0_u64; 2], [false; 2]);
    let mut batches: Vec<ReferenceRecordBatch> = Vec::new();
    for row in 0..count {
        let progress = row as f64 / count as f64;
        if row == 0 || rng.one_in(15) {
            let shard = rng.below(shards) as u32;
            let is_due = progress > 0.8 && !std::mem::replace(&mut is_mostly_sealed[shard as usize], true);
            batches.push(ReferenceRecordBatch { shard, records: Vec::new(), seal: is_due || rng.one_in(count / 15) });
        }
        let batch = batches.last_mut().expect("the first record starts a batch");
        let stream = rng.pick(&streams);
        let schema = if rng.one_in(5) { rng.pick(&schemas) } else { &schemas[stream.schema] };
        let field = |column: &&ValueColumn| (column.name.to_owned(), column.value(rng, row));
        let mut metadata: Vec<(String, String)> = schema.iter().map(field).collect();
        if !metadata.is_empty() && rng.one_in(60) {
            metadata.remove(rng.below(metadata.len() as u64) as usize);
        }
        let line = rng.pick(&stream.shapes).line(rng, &columns, row);
        let offset = &mut offsets[batch.shard as usize];
        let (timestamp, position) = (timestamp(rng, progress), (batch.shard, *offset));
        *offset += 1;
        batch.records.push(ReferenceRecord { timestamp, position, labels: stream.labels.clone(), metadata, line });
    }
    WideRecords { batches, streams }
}

/// Generates the main schema, followed by variations of it.
fn schemas<'a>(rng: &mut SimRng, columns: &'a [ValueColumn]) -> Vec<Vec<&'a ValueColumn>> {
    let (error, ordinary) = columns.split_last().expect("the last column is `__error__`");
    let mut main = rng.shuffled(ordinary.iter().collect());
    main.truncate(rng.between(6, 13) as usize);
    let mut schemas = vec![main.clone()];
    for _ in 0..rng.below(5) {
        let mut schema = main.clone();
        match rng.below(10) {
            0 => schema.clear(),
            1 => schema.push(error),
            2 | 3 => schema = rng.shuffled(schema),
            4 | 5 => schema.push(*rng.pick(&main)),
            6 | 7 => schema.retain(|_| !rng.one_in(3)),
            _ => schema[0] = rng.pick(ordinary),
        }
        schemas.push(schema);
    }
    schemas
}

/// Generates streams that mostly share a line format and its shapes, so that a template has rows of several streams.
fn streams(rng: &mut SimRng, columns: &[ValueColumn], schemas: &[Vec<&ValueColumn>]) -> Vec<StreamDefinition> {
    let kind = |rng: &mut SimRng| {
        let format = LineFormat::random(rng);
        let shapes: Vec<LineShape> =
            (0..rng.between(1, 2)).map(|_| LineShape::random(rng, format, columns, &schemas[0])).collect();
        (format, shapes)
    };
    let usual = kind(rng);
    let stream = |_| {
        let (format, shapes) = if rng.one_in(4) { kind(rng) } else { usual.clone() };
        let labels = [
            ("format", format.name()),
            ("app", pick_str(rng, &["api", "web", "Auth"])),
            ("region", pick_str(rng, &["eu", "US", "", ""])),
            ("replica", pick_str(rng, &["1", "2.5", "", ""])),
        ];
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let schema = if rng.one_in(4) { rng.below(schemas.len() as u64) as usize } else { 0 };
        StreamDefinition { labels, schema, format, shapes }
    };
    (0..STREAMS).map(stream).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn most_seeds_seal_a_hundred_wide_records_of_several_streams_together() {
        let has_large_segment = |seed: &u64| {
            let batches = records(&mut SimRng::new(*seed, "test")).batches;
            let batches: Vec<_> = batches.iter().filter(|batch| batch.shard == 0).collect();
            let mut segments = batches.split_inclusive(|batch| batch.seal);
            segments.any(|segment| {
                let rows =
                    || segment.iter().flat_map(|batch| &batch.records).filter(|record| record.metadata.len() > 5);
                let streams: BTreeSet<&LabelMap> = rows().map(|record| &record.labels).collect();
                segment.last().is_some_and(|batch| batch.seal) && rows().count() >= 100 && streams.len() > 1
            })
        };
        assert!((0..40).filter(has_large_segment).count() > 20);
    }
}
