//! Runs the pipeline of a metric query, and aggregates unwrapped values per series and point range.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use millpond_base::id::ShardId;
use millpond_base::label::Labels;
use millpond_base::limits::{QUERY_BYTES_MAX, QUERY_NUMBERS_MAX};
use millpond_block::picked::Picked;
use millpond_block::rows::{Projection, Rows, Summary};

use super::chunk::Chunk;
use super::count::{keeps, labels_bytes};
use super::{Pace, Paced, Taken};
use crate::ast::{Grouping, LabelSource, Stage};
use crate::error::QueryError;
use crate::partial::{FoldSeries, pairs};
use crate::pipeline::{Failure, Fields, Pipeline, Processed, Record, Unwrapped};
use crate::plan::{NumberQuery, Points};
use crate::range::{Fold, Folds, Keep, Run, Sample, run};

/// Returns true if any stage needs the line.
pub(super) fn read_lines(stages: &[Stage]) -> bool {
    stages.iter().any(|stage| match stage {
        Stage::Filter(_)
        | Stage::Json(_)
        | Stage::Logfmt { .. }
        | Stage::Pattern(_)
        | Stage::Regexp(_)
        | Stage::Unpack
        | Stage::LineFormat(_) => true,
        Stage::LabelFormat(formats) => formats.iter().any(|format| matches!(format.source, LabelSource::Template(_))),
        Stage::Labels(_) | Stage::Drop(_) | Stage::Keep(_) | Stage::Decolorize => false,
    })
}

/// Runs the pipeline on each row that is in a window, and calls `each` for those that pass. Returns the number of rows handled.
///
/// The rows must have passed the leading filters and include all metadata. If `lines` is false, every line is treated as empty.
pub(super) fn process(
    pipeline: &Pipeline,
    rows: &Rows,
    lines: bool,
    run: impl Fn(i64) -> Option<Run>,
    pace: Paced<'_>,
    mut each: impl FnMut(usize, Run, Processed<'_>) -> Result<(), QueryError>,
) -> Result<usize, QueryError> {
    let mut metadata: Vec<(&str, &str)> = Vec::new();
    for row in 0..rows.len() {
        let Some(run) = run(rows.timestamp(row)) else { continue };
        match pace() {
            Pace::GoOn => {}
            Pace::Pause => return Ok(row),
            Pace::Stop => return Err(QueryError::Cancelled),
        }
        metadata.clear();
        metadata.extend(rows.metadata(row));
        let line = if lines { rows.line(row) } else { "" };
        let record = Record { timestamp: rows.timestamp(row), line, labels: rows.stream(row), metadata: &metadata };
        if let Some(processed) = pipeline.run(&record) {
            each(row, run, processed)?;
        }
    }
    Ok(rows.len())
}

/// Removes the first `done` rows.
pub(super) fn behind(mut rows: Picked, done: usize) -> Picked {
    let mut at = 0;
    rows.retain(|_| {
        at += 1;
        at > done
    });
    rows
}

/// Returns the labels of the series that a record belongs to.
///
/// # Errors
/// `QueryError::Pipeline` if the record has a pipeline error. It is tolerated only if it is not an unwrap error and all `by` labels are
/// present, since a failed stage might have extracted a missing label.
pub(super) fn series_of(fields: &Fields<'_>, grouping: Option<&Grouping>) -> Result<Labels, QueryError> {
    let has_all = |names: &[String]| names.iter().all(|name| fields.get(name).is_some());
    let is_told = matches!(grouping, Some(Grouping::By(names)) if has_all(names));
    if let Some(error) = fields.error().filter(|error| !is_told || *error == Failure::Sample.as_str()) {
        return Err(QueryError::Pipeline { error: error.to_owned(), series: fields.folded().to_string() });
    }
    let kept = fields.iter().filter(|(name, ..)| grouping.is_none_or(|grouping| keeps(grouping, name)));
    Ok(Labels::new(kept.map(|(name, value, _)| (name, value))))
}

/// Aggregates unwrapped values.
pub(super) struct Sampler {
    shard: ShardId,
    pipeline: Pipeline,
    unwrapped: Unwrapped,
    lines: bool,
    keep: Keep,
    window: i64,
    points: Points,
    grouping: Option<Grouping>,
    series: BTreeMap<Labels, Folds>,
    bytes: usize,
    numbers: usize,
}

impl Sampler {
    pub(super) fn new(query: &NumberQuery, shard: ShardId) -> Result<Self, QueryError> {
        Ok(Self {
            shard,
            pipeline: Pipeline::new(&query.logs.stages)?,
            unwrapped: Unwrapped::new(&query.unwrap)?,
            lines: read_lines(&query.logs.stages),
            keep: query.keep,
            window: query.window,
            points: query.points,
            grouping: query.grouping.clone(),
            series: BTreeMap::new(),
            bytes: 0,
            numbers: 0,
        })
    }

    pub(super) fn may_hold(&self, chunk: &Summary) -> bool {
        chunk.meets(&self.points.reach(self.window))
    }

    pub(super) fn pipeline(&self) -> &Pipeline {
        &self.pipeline
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Aggregates the matching records of a chunk.
    pub(super) fn read(&mut self, chunk: &Chunk<'_>, pace: Paced<'_>) -> Result<Taken, QueryError> {
        let mut rows = chunk.pick(&self.points.reach(self.window))?;
        let seen = rows.len() as u64;
        chunk.narrow(&self.pipeline, &mut rows)?;
        chunk.judge(&self.pipeline, &mut rows)?;
        Ok(Taken { seen, left: self.work(chunk, rows, pace)? })
    }

    /// Aggregates rows that passed the leading filters. Returns the rows that are still unprocessed.
    pub(super) fn work(&mut self, chunk: &Chunk<'_>, rows: Picked, pace: Paced<'_>) -> Result<Picked, QueryError> {
        if rows.is_empty() {
            return Ok(rows);
        }
        let done = self.fold(&chunk.rows(&rows, Projection { lines: self.lines, metadata: true })?, pace)?;
        Ok(behind(rows, done))
    }

    /// Runs the remaining stages and aggregates the rows that pass. Returns the number of rows handled. `rows` must include all metadata.
    fn fold(&mut self, rows: &Rows, pace: Paced<'_>) -> Result<usize, QueryError> {
        let Self { pipeline, unwrapped, series, bytes, numbers, .. } = self;
        let run = |timestamp| run(self.points, self.window, timestamp);
        let done = process(pipeline, rows, self.lines, run, pace, |row, run, Processed { mut fields, .. }| {
            let Some(value) = unwrapped.read(&mut fields, self.grouping.as_ref()) else { return Ok(()) };
            let labels = series_of(&fields, self.grouping.as_ref())?;
            let (timestamp, offset) = (rows.timestamp(row), rows.offset(row));
            let sample = Sample { timestamp, shard: self.shard.0, offset, value };
            let folds = series.entry(labels).or_insert_with_key(|labels| {
                *bytes += labels_bytes(labels);
                Folds::new()
            });
            match folds.entry(run) {
                Entry::Occupied(mut held) => {
                    let (before, counted) = (held.get().bytes(), held.get().numbers());
                    held.get_mut().add(sample);
                    *bytes += held.get().bytes().saturating_sub(before);
                    *numbers += held.get().numbers() - counted;
                }
                Entry::Vacant(place) => {
                    let fold = place.insert(Fold::new(self.keep, sample));
                    *bytes += fold.bytes();
                    *numbers += fold.numbers();
                }
            }
            Ok(())
        })?;
        if self.numbers > QUERY_NUMBERS_MAX {
            return Err(QueryError::TooManyNumbers { max: QUERY_NUMBERS_MAX });
        }
        if self.bytes > QUERY_BYTES_MAX { Err(QueryError::Memory { max: QUERY_BYTES_MAX }) } else { Ok(done) }
    }

    pub(super) fn finish(self) -> Vec<FoldSeries> {
        let series = |(labels, folds): (Labels, Folds)| FoldSeries {
            labels: pairs(&labels),
            folds: folds.into_iter().collect(),
        };
        self.series.into_iter().map(series).collect()
    }
}
