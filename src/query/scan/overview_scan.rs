//! Scans for volume, patterns and field counts, which summarize records instead of returning them.

use std::borrow::Cow;

use millpond_base::label::Labels;
use millpond_block::rows::{ColumnProjection, DecodedRows, RecordsSummary, Stream};

use super::chunk::OpenChunk;
use super::field_scan::FieldScanner;
use super::pattern_scan::PatternScanner;
use super::{IsCancelledFn, check_memory};
use crate::error::QueryError;
use crate::overview::PartialOverview;
use crate::overview::patterns::PatternWord;
use crate::overview::volume::{VolumeAccumulator, VolumeAmount, VolumeGrouping, VolumeQuery};
use crate::pipeline::LogPipeline;

pub(super) enum OverviewScanner {
    Volume {
        query: VolumeQuery,
        tenant_label: bool,
        volume: VolumeAccumulator,
    },
    /// Patterns for Loki's route.
    Patterns(Box<PatternScanner>),
    Trends(Box<PatternScanner>),
    Fields(Box<FieldScanner>),
}

impl OverviewScanner {
    pub(super) fn for_volume(query: &VolumeQuery, tenant_label: bool) -> Self {
        Self::Volume { query: query.clone(), tenant_label, volume: VolumeAccumulator::default() }
    }

    /// Returns the inclusive start and exclusive end of the time range.
    fn time(&self) -> (i64, i64) {
        match self {
            Self::Volume { query, .. } => (query.start, query.end),
            Self::Patterns(scanner) | Self::Trends(scanner) => (scanner.query.start, scanner.query.end),
            Self::Fields(scanner) => (scanner.query.start, scanner.query.end),
        }
    }

    pub(super) fn pipeline(&self) -> Option<&LogPipeline> {
        match self {
            Self::Volume { .. } => None,
            Self::Patterns(scanner) | Self::Trends(scanner) => Some(&scanner.pipeline),
            Self::Fields(scanner) => Some(&scanner.pipeline),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Volume { volume, .. } => volume.bytes(),
            Self::Patterns(scanner) | Self::Trends(scanner) => scanner.bytes(),
            Self::Fields(scanner) => scanner.bytes(),
        }
    }

    pub(super) fn may_hold(&self, span: &RecordsSummary) -> bool {
        let (start, end) = self.time();
        span.max_timestamp >= start && span.min_timestamp < end
    }

    /// Counts the volume of a batch or block from its summary without reading it, and returns true on success. This requires that all of
    /// its records match and fall in the same time bucket and series. `streams` gives each stream with the earliest timestamp that
    /// retention does not hide.
    pub(super) fn add_from_summary<'a>(
        &mut self,
        span: &RecordsSummary,
        streams: impl Iterator<Item = (Cow<'a, Stream>, Option<i64>)>,
    ) -> bool {
        let (start, end) = self.time();
        let Self::Volume { query, tenant_label, volume } = self else { return false };
        let inside = span.min_timestamp >= start && span.max_timestamp < end;
        if !inside || query.buckets.bucket(span.min_timestamp) != query.buckets.bucket(span.max_timestamp) {
            return false;
        }
        let mut held: Vec<Cow<'a, Stream>> = Vec::new();
        let mut same: Option<Vec<Labels>> = None;
        for (stream, shown) in streams {
            let series = query.series_of(&stream.labels, *tenant_label);
            let whole = shown.is_some_and(|from| span.min_timestamp >= from);
            if !whole || same.get_or_insert_with(|| series.clone()) != &series {
                return false;
            }
            held.push(stream);
        }
        let Some(series) = same else { return false };
        let amount = VolumeAmount { bytes: span.raw_bytes, entries: span.rows };
        series.iter().for_each(|series| volume.add(series, query.buckets.bucket(span.min_timestamp), amount));
        if !series.is_empty() {
            volume.count_chunk();
        }
        if query.by == VolumeGrouping::Whole {
            held.iter().for_each(|stream| volume.add_stream(&stream.labels));
        }
        true
    }

    /// Processes the matching records of a chunk and returns their number.
    pub(super) fn read(&mut self, chunk: &OpenChunk<'_>, stopped: IsCancelledFn<'_>) -> Result<u64, QueryError> {
        let (start, end) = self.time();
        let picked = chunk.select_rows(&(start..=end - 1))?;
        let seen = picked.len() as u64;
        match self {
            Self::Volume { query, tenant_label, volume } => {
                add_volume(query, *tenant_label, volume, &chunk.decode_rows(&picked, ColumnProjection::ALL)?);
            }
            Self::Patterns(scanner) | Self::Trends(scanner) => scanner.read(chunk, picked, stopped)?,
            Self::Fields(scanner) => scanner.read(chunk, picked, stopped)?,
        }
        check_memory(self.bytes()).map(|()| seen)
    }

    pub(super) fn finish(self) -> PartialOverview {
        match self {
            Self::Volume { volume, .. } => PartialOverview::Volume(volume.into_partial()),
            Self::Patterns(scanner) => {
                let mut patterns = scanner.finish().patterns;
                patterns.iter_mut().flat_map(|pattern| &mut pattern.words).for_each(PatternWord::use_logql_syntax);
                PartialOverview::Patterns(patterns)
            }
            Self::Trends(scanner) => PartialOverview::Trends(scanner.finish()),
            Self::Fields(scanner) => PartialOverview::FieldCounts(scanner.finish()),
        }
    }
}

fn add_volume(query: &VolumeQuery, tenant_label: bool, volume: &mut VolumeAccumulator, rows: &DecodedRows) {
    let series: Vec<Vec<Labels>> =
        rows.streams().iter().map(|stream| query.series_of(&stream.labels, tenant_label)).collect();
    let mut met = vec![false; series.len()];
    for row in 0..rows.len() {
        let stream = rows.stream_indexes()[row] as usize;
        let metadata: usize = rows.metadata(row).map(|(name, value)| name.len() + value.len()).sum();
        let amount = VolumeAmount { bytes: (rows.line(row).len() + metadata) as u64, entries: 1 };
        let bucket = query.buckets.bucket(rows.timestamp(row));
        series[stream].iter().for_each(|series| volume.add(series, bucket, amount));
        met[stream] = true;
    }
    let counted = |stream: usize| met[stream] && !series[stream].is_empty();
    if (0..met.len()).any(counted) {
        volume.count_chunk();
    }
    if query.by == VolumeGrouping::Whole {
        let streams = rows.streams().iter().zip(&met).filter(|(_, met)| **met);
        streams.for_each(|(stream, _)| volume.add_stream(&stream.labels));
    }
}
