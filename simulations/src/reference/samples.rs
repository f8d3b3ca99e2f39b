//! Extracts samples from records and evaluates range aggregations over them.

use std::collections::BTreeMap;

use millpond_core::query::ast::{LabelGrouping, LabelMatchOp, RangeAggregationExpr, RangeOp};

use super::pipeline::PipelineEntry;
use super::{EvaluationError, LabelMap, ReferenceRecord, sums};

/// One record as input to a range aggregation.
pub(super) struct ReferenceSample {
    timestamp: i64,
    position: (u32, u64),
    series: LabelMap,
    /// The unwrapped value, or 1 without `unwrap`.
    value: f64,
    bytes: f64,
    failed: bool,
}

/// Returns a sample for every matching record, sorted by time. A pipeline error is ignored only if all grouping labels are present and the
/// value was converted successfully.
///
/// `groups` is applied to the samples even if it belongs to the enclosing aggregation, so that a sum of sums is rounded once.
pub(super) fn samples(
    records: &[&ReferenceRecord],
    range: &RangeAggregationExpr,
    groups: Option<&LabelGrouping>,
) -> Vec<ReferenceSample> {
    let request = match groups {
        _ if range.op == RangeOp::AbsentOverTime => Some(Vec::new()),
        Some(LabelGrouping::By(names)) => Some(names.clone()),
        Some(LabelGrouping::Without(_)) | None => None,
    };
    let sample = |record: &ReferenceRecord| {
        let mut entry = PipelineEntry::select(record, &range.logs)?;
        let value = match &range.unwrap {
            Some(unwrap) => {
                entry.unwrap(unwrap, request.as_ref().is_some_and(|names| names.contains(&unwrap.label)))?
            }
            None => 1.0,
        };
        let has_grouping_labels = request.as_ref().is_some_and(|names| names.iter().all(|name| entry.has(name)));
        let series = entry.labels_where(|name| groups.is_none_or(|grouping| keeps(grouping, name)));
        let (timestamp, position, bytes) = (record.timestamp, record.position, entry.line.len() as f64);
        Some(ReferenceSample {
            timestamp,
            position,
            series,
            value,
            bytes,
            failed: entry.has_error() && (!has_grouping_labels || entry.lacks_number()),
        })
    };
    let mut samples: Vec<ReferenceSample> = records.iter().copied().filter_map(sample).collect();
    samples.sort_by_key(|sample| (sample.timestamp, sample.position));
    samples
}

impl ReferenceSample {
    /// Rounds the value to eight significant bits.
    pub(super) fn round(&mut self) {
        if self.value.is_normal() {
            let unit = (self.value.abs().log2().floor() - 7.0).exp2();
            self.value = (self.value / unit).round() * unit;
        }
    }
}

/// Returns the labels that identify a series' group.
pub(super) fn grouped(grouping: &LabelGrouping, labels: &LabelMap) -> LabelMap {
    labels.iter().filter(|(name, _)| keeps(grouping, name)).map(|(name, value)| (name.clone(), value.clone())).collect()
}

fn keeps(grouping: &LabelGrouping, label: &str) -> bool {
    match grouping {
        LabelGrouping::By(names) => names.iter().any(|name| name == label),
        LabelGrouping::Without(names) => names.iter().all(|name| name != label),
    }
}

/// Evaluates a range aggregation at one point in time.
pub(super) fn evaluate_range(
    range: &RangeAggregationExpr,
    samples: &[ReferenceSample],
    time: i64,
) -> Result<Vec<(LabelMap, f64)>, EvaluationError> {
    let end = time - range.offset;
    let window = (end - range.window, end);
    let mut series: BTreeMap<&LabelMap, Vec<&ReferenceSample>> = BTreeMap::new();
    for sample in samples.iter().filter(|sample| sample.timestamp > window.0 && sample.timestamp <= window.1) {
        if sample.failed {
            return Err(EvaluationError::Pipeline);
        }
        series.entry(&sample.series).or_default().push(sample);
    }
    if range.op == RangeOp::AbsentOverTime {
        return Ok(if series.is_empty() { vec![(absent(range), 1.0)] } else { Vec::new() });
    }
    let value =
        |(labels, inside): (&LabelMap, Vec<&ReferenceSample>)| Some((labels.clone(), value(range, &inside, window)?));
    Ok(series.into_iter().filter_map(value).collect())
}

/// Returns the labels of an `absent_over_time` result. As in Prometheus, these are the `=` matchers whose name appears only once.
fn absent(range: &RangeAggregationExpr) -> LabelMap {
    let matchers = &range.logs.matchers;
    let once = matchers.iter().filter(|one| matchers.iter().filter(|other| other.name == one.name).count() == 1);
    let equal = once.filter(|matcher| matcher.op == LabelMatchOp::Equal && !matcher.value.is_empty());
    equal.map(|matcher| (matcher.name.clone(), matcher.value.clone())).collect()
}

/// Aggregates the samples of one series. `inside` must not be empty.
fn value(range: &RangeAggregationExpr, inside: &[&ReferenceSample], window: (i64, i64)) -> Option<f64> {
    let seconds = range.window as f64 / 1e9;
    let values: Vec<f64> = inside.iter().map(|sample| sample.value).collect();
    let (count, sum) = (values.len() as f64, sums::sum(values.iter().copied()));
    let bytes: f64 = inside.iter().map(|sample| sample.bytes).sum();
    Some(match range.op {
        RangeOp::CountOverTime => count,
        // Without `unwrap`, each record has the value 1.
        RangeOp::Rate => sum / seconds,
        RangeOp::RateCounter => counter(inside, window) / seconds,
        RangeOp::BytesOverTime => bytes,
        RangeOp::BytesRate => bytes / seconds,
        RangeOp::SumOverTime => sum,
        RangeOp::AvgOverTime => sum / count,
        RangeOp::MinOverTime => sums::min(&values),
        RangeOp::MaxOverTime => sums::max(&values),
        RangeOp::FirstOverTime => values[0],
        RangeOp::LastOverTime => values[values.len() - 1],
        RangeOp::StddevOverTime => sums::variance(&values).sqrt(),
        RangeOp::StdvarOverTime => sums::variance(&values),
        RangeOp::QuantileOverTime => quantile(range.parameter.expect("quantile_over_time has a parameter"), &values),
        RangeOp::AbsentOverTime => return None,
    })
}

/// Returns a quantile, interpolating linearly between the two nearest ranks. Undocumented: NaN sorts first, as in Prometheus.
fn quantile(share: f64, values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(|a, b| b.is_nan().cmp(&a.is_nan()).then(a.total_cmp(b)));
    if !(0.0..=1.0).contains(&share) {
        return if share < 0.0 { f64::NEG_INFINITY } else { f64::INFINITY };
    }
    let rank = share * (sorted.len() - 1) as f64;
    let (below, weight) = (rank.floor() as usize, rank - rank.floor());
    let above = (below + 1).min(sorted.len() - 1);
    sorted[below] * (1.0 - weight) + sorted[above] * weight
}

/// Returns a counter's increase over the window, like Prometheus's `rate`.
///
/// The increase is extrapolated to the window's edges, but only by half a sample interval if an edge is far from the nearest sample, and
/// never below a counter value of zero. A decrease is a counter reset. A single sample gives zero.
fn counter(inside: &[&ReferenceSample], (start, end): (i64, i64)) -> f64 {
    let (first, last) = (inside[0], inside[inside.len() - 1]);
    let seconds = |from: i64, to: i64| (to - from) as f64 / 1e9;
    let sampled = seconds(first.timestamp, last.timestamp);
    if sampled == 0.0 {
        return 0.0;
    }
    let before_resets = inside.windows(2).filter(|pair| pair[1].value < pair[0].value).map(|pair| pair[0].value);
    let increase = sums::sum(before_resets.chain([last.value, -first.value]));
    let between = sampled / (inside.len() - 1) as f64;
    let extrapolated = |distance: f64| if distance >= between * 1.1 { between / 2.0 } else { distance };
    let mut before = extrapolated(seconds(start, first.timestamp));
    if increase > 0.0 && first.value >= 0.0 {
        before = before.min(sampled * (first.value / increase));
    }
    increase * (sampled + before + extrapolated(seconds(last.timestamp, end))) / sampled
}
