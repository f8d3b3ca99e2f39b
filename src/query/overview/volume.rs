//! Log volume: bytes and records per series, in total or per time step. If a block falls in one step and one series, the shard uses its
//! summary. Otherwise it counts the block's records.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::label::Labels;
use serde::{Deserialize, Serialize};

use super::{ITEM_BYTES, OverviewResult};
use crate::ast::Matcher;
use crate::evaluate::Series;
use crate::partial::{NameValuePairs, pairs};
use crate::plan::EvalPoints;
use crate::scan::is_internal_label;

/// How a volume query groups streams into series.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeGrouping {
    /// All streams count toward a single series, as for index stats. Their label sets are returned separately so that they can be counted.
    Whole,
    /// By the values of the named labels, or of all labels if none are named.
    Series {
        names: Vec<String>,
        /// Whether to exclude streams that lack one of the labels.
        required: bool,
    },
    /// By label name, for the named labels or for all if none are named. A stream counts toward each label that it has.
    Labels(Vec<String>),
}

impl VolumeGrouping {
    /// Returns true if series are grouped by label name.
    pub(super) fn is_names(&self) -> bool {
        matches!(self, Self::Labels(_))
    }
}

/// A request for the volume in [start, end).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeQuery {
    pub matchers: Vec<Matcher>,
    pub start: i64,
    pub end: i64,
    /// The time buckets. The first starts at `start`.
    pub buckets: EvalPoints,
    pub by: VolumeGrouping,
}

/// The bytes and records of one series in one time bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeAmount {
    /// The size of the lines and metadata as they were sent.
    pub bytes: u64,
    /// The number of records.
    pub entries: u64,
}

impl VolumeAmount {
    fn add(&mut self, more: Self) {
        self.bytes = self.bytes.saturating_add(more.bytes);
        self.entries = self.entries.saturating_add(more.entries);
    }
}

/// One shard's partial result for a volume query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialVolume {
    /// The matching label sets, if requested.
    pub streams: BTreeSet<NameValuePairs>,
    /// The number of batches and blocks with a matching record.
    pub chunks: u64,
    /// For each series, bucket indexes and amounts in ascending order.
    pub series: Vec<(NameValuePairs, Vec<(u32, VolumeAmount)>)>,
}

impl VolumeQuery {
    /// Returns the labels of each series that a stream's volume counts toward. When grouping by label name, there is one series
    /// `name="name"` per label. `tenant_label` is true if the scan added `__tenant_id__` to the streams.
    pub fn series_of(&self, stream: &Labels, tenant_label: bool) -> Vec<Labels> {
        let held = |names: &[String]| -> Vec<(String, String)> {
            let wanted = |name: &str| {
                !is_internal_label(name, tenant_label) && (names.is_empty() || names.iter().any(|named| named == name))
            };
            pairs(stream).into_iter().filter(|(name, _)| wanted(name)).collect()
        };
        match &self.by {
            VolumeGrouping::Whole => vec![Labels::new::<&str, &str>([])],
            VolumeGrouping::Series { names, required } => {
                let held = held(names);
                if *required && held.len() < names.len() { Vec::new() } else { vec![Labels::new(held)] }
            }
            VolumeGrouping::Labels(names) => {
                held(names).into_iter().map(|(name, _)| Labels::new([(name.as_str(), name.as_str())])).collect()
            }
        }
    }
}

/// Accumulates amounts per series and bucket. The result does not depend on the order of the inputs.
#[derive(Debug, Default)]
pub struct VolumeAccumulator {
    streams: BTreeSet<NameValuePairs>,
    chunks: u64,
    series: BTreeMap<Labels, BTreeMap<u32, VolumeAmount>>,
    bytes: usize,
}

fn text_bytes<'a>(texts: impl Iterator<Item = (&'a str, &'a str)>) -> usize {
    ITEM_BYTES + texts.map(|(name, value)| name.len() + value.len() + 48).sum::<usize>()
}

impl VolumeAccumulator {
    /// Counts one more segment block or in-memory record batch that has a matching record.
    pub fn count_chunk(&mut self) {
        self.chunks += 1;
    }

    /// Records a stream, ignoring duplicates.
    pub fn add_stream(&mut self, stream: &Labels) {
        let set = pairs(stream);
        let size = text_bytes(stream.iter());
        if self.streams.insert(set) {
            self.bytes += size;
        }
    }

    /// Adds bytes and records to one time bucket of a series.
    pub fn add(&mut self, series: &Labels, bucket: u32, amount: VolumeAmount) {
        if !self.series.contains_key(series) {
            self.bytes += text_bytes(series.iter());
            self.series.insert(series.clone(), BTreeMap::new());
        }
        let held = self.series.get_mut(series).expect("the series was inserted above");
        if let Some(sum) = held.get_mut(&bucket) {
            return sum.add(amount);
        }
        self.bytes += size_of::<(u32, VolumeAmount)>() * 2;
        held.insert(bucket, amount);
    }

    /// Estimates the memory used.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the accumulated volume as this shard's partial result.
    pub fn into_partial(self) -> PartialVolume {
        let series = self.series.into_iter().map(|(labels, points)| (pairs(&labels), points.into_iter().collect()));
        PartialVolume { streams: self.streams, chunks: self.chunks, series: series.collect() }
    }

    pub(super) fn merge(&mut self, found: PartialVolume) {
        self.chunks = self.chunks.saturating_add(found.chunks);
        found.streams.into_iter().for_each(|stream| self.add_stream(&Labels::new(stream)));
        for (series, points) in found.series {
            let series = Labels::new(series);
            points.into_iter().for_each(|(bucket, amount)| self.add(&series, bucket, amount));
        }
    }

    pub(super) fn stats(&self) -> OverviewResult {
        let mut all = VolumeAmount::default();
        self.series.values().flat_map(BTreeMap::values).for_each(|amount| all.add(*amount));
        let VolumeAmount { bytes, entries } = all;
        OverviewResult::Stats { streams: self.streams.len(), chunks: self.chunks, entries, bytes }
    }

    /// Returns the bytes per series, sorted by descending total and then by labels. Set `names` if the series are grouped by label name:
    /// their labels then get empty values.
    pub(super) fn series(self, limit: usize, names: bool) -> Vec<Series> {
        let mut series: Vec<(u64, Series)> = Vec::with_capacity(self.series.len());
        for (labels, points) in self.series {
            let sum = points.values().fold(0_u64, |sum, amount| sum.saturating_add(amount.bytes));
            let points = points.into_iter().map(|(bucket, amount)| (bucket, amount.bytes as f64)).collect();
            let name = labels.iter().next().filter(|_| names).map(|(name, _)| Labels::name_only(name));
            let labels = name.unwrap_or(labels);
            series.push((sum, Series { labels, points }));
        }
        series.sort_by(|(a, left), (b, right)| b.cmp(a).then_with(|| left.labels.cmp(&right.labels)));
        series.truncate(limit);
        series.into_iter().map(|(_, series)| series).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(by: VolumeGrouping) -> VolumeQuery {
        let buckets = EvalPoints { start: 100, step: 10, count: 3 };
        VolumeQuery { matchers: Vec::new(), start: 100, end: 125, buckets, by }
    }

    #[test]
    fn a_stream_counts_toward_the_series_of_its_labels() {
        let stream = Labels::new([("app", "a"), ("env", "x"), ("team", "t")]);
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let series = |by| query(by).series_of(&stream, false);
        let by = |listed: &[&str], required| series(VolumeGrouping::Series { names: names(listed), required });
        assert_eq!(by(&["app", "env"], true), [Labels::new([("app", "a"), ("env", "x")])]);
        assert_eq!(by(&["app", "none"], false), [Labels::new([("app", "a")])]);
        assert_eq!(by(&["app", "none"], true), []);
        let listed = series(VolumeGrouping::Labels(names(&["app", "none", "team"])));
        assert_eq!(listed, [Labels::new([("app", "app")]), Labels::new([("team", "team")])]);
        assert_eq!(by(&[], false), std::slice::from_ref(&stream));
        assert_eq!(series(VolumeGrouping::Labels(Vec::new())).len(), 3);
        let mut volume = VolumeAccumulator::default();
        volume.add(&listed[0], 0, VolumeAmount { bytes: 1, entries: 1 });
        assert_eq!(volume.series(1, true)[0].labels.iter().collect::<Vec<_>>(), [("app", "")]);
    }

    #[test]
    fn timestamps_map_to_their_bucket() {
        let query = query(VolumeGrouping::Whole);
        assert_eq!([100, 109, 110, 124].map(|time| query.buckets.bucket(time)), [0, 0, 1, 2]);
    }

    #[test]
    fn amounts_from_other_nodes_saturate() {
        let amount = VolumeAmount { bytes: u64::MAX, entries: u64::MAX };
        let series = vec![(vec![("app".to_owned(), "a".to_owned())], vec![(0, amount), (1, amount)])];
        let found = PartialVolume { streams: BTreeSet::new(), chunks: u64::MAX, series };
        let mut all = VolumeAccumulator::default();
        all.merge(found.clone());
        all.merge(found);
        let expected = OverviewResult::Stats { streams: 0, chunks: u64::MAX, entries: u64::MAX, bytes: u64::MAX };
        assert_eq!(all.stats(), expected);
        assert_eq!(all.series(1, false)[0].points.len(), 2);
    }

    #[test]
    fn partial_results_merge_in_any_order() {
        let part = |stream: &str, bucket, bytes| {
            let mut volume = VolumeAccumulator::default();
            volume.count_chunk();
            volume.add_stream(&Labels::new([("app", stream)]));
            volume.add(&Labels::new([("app", stream)]), bucket, VolumeAmount { bytes, entries: 1 });
            volume.into_partial()
        };
        let parts = [part("a", 0, 5), part("b", 1, 9), part("a", 0, 7), part("a", 2, 1)];
        let sum = |order: [usize; 4]| {
            let mut all = VolumeAccumulator::default();
            order.into_iter().for_each(|at| all.merge(parts[at].clone()));
            all
        };
        let (one, other) = (sum([0, 1, 2, 3]), sum([3, 2, 0, 1]));
        assert_eq!(one.stats(), OverviewResult::Stats { streams: 2, chunks: 4, entries: 4, bytes: 22 });
        let (one, other) = (one.series(1, false), other.series(1, false));
        assert_eq!(one, other);
        assert_eq!(one[0].points, [(0, 12.0), (2, 1.0)]);
    }
}
