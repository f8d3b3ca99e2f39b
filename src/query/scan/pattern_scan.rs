//! Mines the line patterns of the records that pass a pipeline.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use millpond_base::label::{Labels, SERVICE_LABEL, Spelling};
use millpond_base::level::LEVEL_FIELD;
use millpond_block::records::RecordReader;
use millpond_block::selection::RowSelection;
use millpond_block::{BlockError, SearchStrings, SimilarLines, SimilarLinesVisitor};

use super::IsCancelledFn;
use super::chunk::OpenChunk;
use super::distinct_values::DistinctValues;
use crate::error::QueryError;
use crate::overview::patterns::PatternMiner;
use crate::overview::trends::{PartialTrends, TrendsQuery, group_name};
use crate::overview::word_pattern::WIDE_LEAD_BYTES;
use crate::pipeline::{ColumnarPlan, LogPipeline, PipelineInput};

static WIDE_CHARACTERS: LazyLock<SearchStrings> = LazyLock::new(|| {
    SearchStrings::new(WIDE_LEAD_BYTES.map(|byte| vec![byte]).into()).expect("the search strings are not empty")
});

pub(super) struct PatternScanner {
    pub(super) query: TrendsQuery,
    pub(super) pipeline: LogPipeline,
    plan: ColumnarPlan,
    miner: PatternMiner,
    /// The number of records from `query.current` on.
    records: u64,
}

impl PatternScanner {
    pub(super) fn new(query: TrendsQuery) -> Result<Self, QueryError> {
        let pipeline = LogPipeline::new(&query.logs.stages)?;
        let (plan, mut miner) = (ColumnarPlan::for_logs(&pipeline), PatternMiner::new(query.buckets));
        miner.spelling = pipeline.spelling();
        Ok(Self { query, pipeline, plan, miner, records: 0 })
    }

    pub(super) fn bytes(&self) -> usize {
        self.miner.bytes() + self.plan.bytes()
    }

    /// Mines the rows that pass the pipeline.
    pub(super) fn read(
        &mut self,
        chunk: &OpenChunk<'_>,
        mut rows: RowSelection,
        stopped: IsCancelledFn<'_>,
    ) -> Result<(), QueryError> {
        chunk.apply_leading_filters(&self.pipeline, &mut self.plan, &mut rows)?;
        if !rows.is_empty() && !self.pipeline.has_only_leading_filters() {
            let mut columns = chunk.with_location(self.plan.run(&self.pipeline, &chunk.records, &rows))?;
            rows = RowSelection::of_rows(columns.rows());
            chunk.visit_records(&columns.deferred(), stopped, |record| self.mine_line(record))?;
        }
        if rows.is_empty() {
            return Ok(());
        }
        if !chunk.with_location(mine_templates(
            &mut self.miner,
            &chunk.records,
            &rows,
            self.query.by_service,
            stopped,
        ))? {
            return chunk.visit_records(&rows, stopped, |record| self.mine_line(record));
        }
        let times = chunk.with_location(chunk.records.timestamps())?;
        self.records += rows.iter().filter(|row| times[*row] >= self.query.current).count() as u64;
        // If the scan was cancelled, the counts are incomplete.
        if stopped() { Err(QueryError::Cancelled) } else { Ok(()) }
    }

    /// Runs the pipeline on a record, and mines the line that comes out.
    fn mine_line(&mut self, record: &PipelineInput<'_>) {
        let line = if self.pipeline.has_only_leading_filters() {
            Some(record.line.into())
        } else {
            self.pipeline.run(record).map(|processed| processed.line)
        };
        let Some(line) = line else { return };
        let level = record.metadata.iter().rfind(|(name, _)| *name == LEVEL_FIELD).map_or("", |(_, level)| level);
        self.miner.count(&group_name(level, service(record.labels, self.query.by_service)), &line, record.timestamp);
        self.records += u64::from(record.timestamp >= self.query.current);
    }

    pub(super) fn finish(self) -> PartialTrends {
        PartialTrends { records: self.records, patterns: self.miner.into_partial() }
    }
}

fn service(labels: &Labels, by_service: bool) -> Option<&str> {
    by_service.then(|| labels.get(SERVICE_LABEL).unwrap_or(""))
}

/// Mines patterns once per line template (the text that similar lines of a block share) instead of once per line. Returns false without
/// counting for a head batch, which has no templates.
fn mine_templates(
    miner: &mut PatternMiner,
    records: &RecordReader,
    rows: &RowSelection,
    by_service: bool,
    stopped: IsCancelledFn<'_>,
) -> Result<bool, BlockError> {
    if !records.is_time_sorted() {
        return Ok(false);
    }
    let (mut levels, mut level_of) = (DistinctValues::new(), vec![DistinctValues::EMPTY; rows.len()]);
    records.map_field(&rows.to_vec(), &|name| name == LEVEL_FIELD, &mut levels, &mut level_of)?;
    let (mut groups, mut group_of, mut level_of) = (Vec::new(), vec![0; records.len()], level_of.into_iter());
    let mut numbers: BTreeMap<(Option<&str>, u32), u32> = BTreeMap::new();
    for (stream, run) in records.by_stream(rows) {
        let service = service(&records.streams()[stream as usize].labels, by_service);
        let mut last = None;
        for (row, level) in run.zip(&mut level_of) {
            let (_, group) = *last.insert(last.filter(|(known, _)| *known == level).unwrap_or_else(|| {
                let group = numbers.entry((service, level)).or_insert_with(|| {
                    groups.push(group_name(levels.get(level), service).into_owned());
                    groups.len() as u32 - 1
                });
                (level, *group)
            }));
            group_of[row as usize] = group;
        }
    }
    let times = records.timestamps()?;
    // A template's variable may hold several words of a script without spaces.
    let mut wide = if miner.spelling == Spelling::Unicode { rows.clone() } else { RowSelection::default() };
    if !wide.is_empty() {
        records.retain_any(&WIDE_CHARACTERS, &mut wide)?;
    }
    if !wide.is_empty() {
        records.visit_lines(&wide, &mut |row, line| miner.count(&groups[group_of[row] as usize], line, times[row]))?;
    }
    records.group_lines(
        &rows.without(&wide),
        &mut TemplatePatternFeeder { miner, groups: &groups, group_of: &group_of, times, stopped },
    )
}

/// Feeds a sealed block's lines to the pattern miner in groups that share a template (their constant text).
struct TemplatePatternFeeder<'a> {
    miner: &'a mut PatternMiner,
    groups: &'a [String],
    /// The index into `groups` for each row.
    group_of: &'a [u32],
    times: &'a [i64],
    stopped: IsCancelledFn<'a>,
}

impl SimilarLinesVisitor for TemplatePatternFeeder<'_> {
    fn visit(&mut self, alike: &SimilarLines<'_, '_>) -> Result<(), BlockError> {
        if (self.stopped)() {
            return Ok(());
        }
        let group = |row: &u32| self.group_of[*row as usize];
        let first = group(&alike.rows()[0]);
        if alike.rows().iter().all(|row| group(row) == first) {
            return self.count(alike, first, alike.rows());
        }
        let mut by_group: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        alike.rows().iter().for_each(|row| by_group.entry(group(row)).or_default().push(*row));
        by_group.into_iter().try_for_each(|(group, rows)| self.count(alike, group, &rows))
    }
}

impl TemplatePatternFeeder<'_> {
    /// Counts rows that share a line template and a group under their pattern, per time bucket.
    fn count(&mut self, alike: &SimilarLines<'_, '_>, group: u32, rows: &[u32]) -> Result<(), BlockError> {
        let mut samples: Vec<(u32, u64)> = Vec::new();
        for row in rows {
            let bucket = self.miner.buckets().bucket(self.times[*row as usize]);
            match samples.last_mut() {
                Some((last, count)) if *last == bucket => *count += 1,
                Some(_) | None => samples.push((bucket, 1)),
            }
        }
        let same = |range| alike.common_text(range, rows);
        self.miner.count_template(&self.groups[group as usize], alike.pattern()?, &samples, same)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::plan::EvalPoints;
    use millpond_block::l1;
    use millpond_block::rows::Stream;

    /// Generates lines from a few templates, some with quoted strings that have templates of their own.
    fn line() -> impl Strategy<Value = String> {
        let number = || prop::sample::select(vec!["1", "7", "7a", "12345678", "n1", "3µs", "第1次", "第22次，完"]);
        let text =
            prop::sample::select(vec!["GET /a/1 x", "GET /a/2 x", "GET /b x", "a \\\"b 1\\\" c", "/", "1 /", "2 /"]);
        (0..5, number(), number(), text).prop_map(|(kind, one, other, text)| match kind {
            0 => format!("port {one}:{other} is open"),
            1 => format!("{one} \"{text}\" took={other}"),
            2 => format!("\"{text}\" \"{text}\""),
            3 => format!("a<{one} ms{other}"),
            _ => text.to_owned(),
        })
    }

    proptest! {
        #[test]
        fn mining_by_template_agrees_with_mining_line_by_line(
            mut records in prop::collection::vec((0_i64..40, line(), 0_usize..3), 1..120),
        ) {
            let (mut encoder, buckets) = (l1::BlockEncoder::new(millpond_block::BlockFormat::NEWEST), EvalPoints { start: 0, step: 10, count: 4 });
            let stream = Stream { tenant: "t".into(), labels: Labels::new([("a", "b")]) };
            records.sort_by_key(|(time, ..)| *time);
            let mut one_by_one = PatternMiner::new(buckets);
            for (offset, (time, line, level)) in (0..).zip(&records) {
                let level = ["", "info", "error"][*level];
                let field = (LEVEL_FIELD.as_bytes(), level.as_bytes());
                encoder.push(&stream, offset, *time, line.as_bytes(), std::iter::once(field).filter(|_| !level.is_empty()));
                one_by_one.count(level, line, *time);
            }
            let block = l1::SealedBlockReader::open(encoder.finish()).unwrap().records().unwrap();
            let (mut alike, all) = (PatternMiner::new(buckets), RowSelection::all(records.len() as u32));
            prop_assert!(mine_templates(&mut alike, &block, &all, false, &|| false).unwrap());
            prop_assert_eq!(alike.patterns(), one_by_one.patterns());
        }
    }
}
