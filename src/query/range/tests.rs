//! Tests range aggregations against a naive reference implementation.

use proptest::prelude::*;

use super::*;

const SECOND: i64 = 1_000_000_000;

fn fold_all(
    keep: PartialAggregateKind,
    points: EvalPoints,
    window: i64,
    samples: &[UnwrappedSample],
) -> SeriesAggregates {
    let mut folds = SeriesAggregates::new();
    for sample in samples {
        let Some(run) = points_covering(points, window, sample.timestamp) else { continue };
        folds
            .entry(run)
            .and_modify(|fold| _ = fold.add(*sample))
            .or_insert_with(|| PartialAggregate::new(keep, *sample));
    }
    folds
}

/// Evaluates one window directly. The samples must be sorted by key.
fn reference_value(op: RangeOp, q: f64, window: i64, at: i64, samples: &[UnwrappedSample]) -> Option<f64> {
    let values: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
    let (count, sum) = (values.len() as f64, values.iter().sum::<f64>());
    let variance = values.iter().map(|value| (value - sum / count).powi(2)).sum::<f64>() / count;
    let mut sorted = values.clone();
    sorted.sort_by(f64::total_cmp);
    let (first, last) = (values.first()?, values.last()?);
    Some(match op {
        RangeOp::CountOverTime | RangeOp::BytesOverTime | RangeOp::BytesRate => return None,
        RangeOp::AbsentOverTime => 1.0,
        RangeOp::Rate => sum / (window as f64 / 1e9),
        RangeOp::SumOverTime => sum,
        RangeOp::AvgOverTime => sum / count,
        RangeOp::MinOverTime => sorted[0],
        RangeOp::MaxOverTime => sorted[sorted.len() - 1],
        RangeOp::FirstOverTime => *first,
        RangeOp::LastOverTime => *last,
        RangeOp::StddevOverTime => variance.sqrt(),
        RangeOp::StdvarOverTime => variance,
        RangeOp::QuantileOverTime => {
            let rank = q * (count - 1.0);
            let at = |rank: f64| sorted[rank as usize];
            at(rank.floor()) + (at(rank.ceil()) - at(rank.floor())) * rank.fract()
        }
        RangeOp::RateCounter => {
            let mut spans = samples.iter().map(|sample| CounterRunSummary::new(*sample));
            let mut whole = spans.next()?;
            spans.for_each(|next| whole.append(&next));
            whole.rate(at, window)
        }
    })
}

fn close(found: &[(u32, f64)], expected: &[(u32, f64)]) -> bool {
    let near = |a: f64, b: f64| (a - b).abs() <= 1e-6 * a.abs().max(b.abs()).max(1.0);
    found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| a.0 == b.0 && near(a.1, b.1))
}

fn sample() -> impl Strategy<Value = (i64, u32, f64)> {
    (-20..60_i64, 0_u32..3, -40..40_i32).prop_map(|(at, shard, value)| (at, shard, f64::from(value) / 8.0))
}

proptest! {
    #[test]
    fn a_point_range_has_exactly_the_windows_that_contain_the_timestamp(
        (start, step, count) in (-50..50_i64, 1..9_i64, 1_u32..12),
        window in 1..40_i64,
        after in 1..200_i64,
    ) {
        let points = EvalPoints { start, step, count };
        let timestamp = start - window + after;
        if timestamp > points.end() {
            return Ok(());
        }
        let holds = |point: &u32| timestamp > points.at(*point) - window && timestamp <= points.at(*point);
        let expected: Vec<u32> = (0..count).filter(holds).collect();
        let found: Vec<u32> = points_covering(points, window, timestamp).map_or(vec![], |(first, past)| (first..past).collect());
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn folds_match_the_reference_for_any_order_and_partitioning(
        numbers in prop::collection::vec(sample(), 0..40),
        order in Just((0..40_usize).collect::<Vec<_>>()).prop_shuffle(),
        parts in prop::collection::vec(0_usize..4, 40),
        part_order in Just((0..4_usize).collect::<Vec<_>>()).prop_shuffle(),
        op in prop::sample::select(RangeOp::ALL.to_vec()),
        q in 0.0..1.0_f64,
        (step, count, window) in (1..9_i64, 1_u32..12, 1..40_i64),
    ) {
        let Some(keep) = PartialAggregateKind::of(op) else { return Ok(()) };
        let points = EvalPoints { start: 0, step, count };
        let inside = |(at, ..): &&(i64, u32, f64)| *at > -window && *at <= points.end();
        let samples: Vec<UnwrappedSample> = numbers
            .iter()
            .filter(inside)
            .zip(0..)
            .map(|(&(timestamp, shard, value), offset)| UnwrappedSample { timestamp, shard, offset, value })
            .collect();
        let windows = RangeEvaluator { op, parameter: Some(q), window, points };
        let whole = windows.evaluate_folds(fold_all(keep, points, window, &samples));
        let shuffled: Vec<UnwrappedSample> = order.iter().filter_map(|at| samples.get(*at)).copied().collect();
        let mut merged = SeriesAggregates::new();
        for part in part_order {
            let own: Vec<UnwrappedSample> =
                shuffled.iter().zip(&parts).filter(|(_, of)| **of == part).map(|(sample, _)| *sample).collect();
            for (run, fold) in fold_all(keep, points, window, &own) {
                merged.entry(run).and_modify(|held| held.merge(&fold)).or_insert(fold);
            }
        }
        prop_assert_eq!(windows.evaluate_folds(merged), whole.clone());
        let mut sorted = samples;
        sorted.sort_by_key(UnwrappedSample::key);
        let mut expected = Vec::new();
        for point in 0..count {
            let at = points.at(point);
            let inside = sorted.iter().filter(|sample| sample.timestamp > at - window && sample.timestamp <= at);
            let inside: Vec<UnwrappedSample> = inside.copied().collect();
            expected.extend(reference_value(op, q, window, at, &inside).map(|value| (point, value)));
        }
        prop_assert!(close(&whole, &expected), "{whole:?} {expected:?}");
    }
}

fn at_one_point(op: RangeOp, parameter: Option<f64>, numbers: &[(i64, f64)]) -> Option<f64> {
    let points = EvalPoints { start: 60 * SECOND, step: SECOND, count: 1 };
    let samples: Vec<UnwrappedSample> = numbers
        .iter()
        .zip(0..)
        .map(|((second, value), offset)| UnwrappedSample {
            timestamp: second * SECOND,
            shard: 0,
            offset,
            value: *value,
        })
        .collect();
    let folds = fold_all(PartialAggregateKind::of(op).unwrap(), points, 60 * SECOND, &samples);
    RangeEvaluator { op, parameter, window: 60 * SECOND, points }.evaluate_folds(folds).first().map(|(_, value)| *value)
}

#[test]
fn each_aggregation_returns_the_expected_value() {
    let numbers = [(10, 2.0), (20, 4.0), (30, 4.0), (35, 4.0), (40, 5.0), (45, 5.0), (50, 7.0), (55, 9.0)];
    for (op, parameter, expected) in [
        (RangeOp::SumOverTime, None, 40.0),
        (RangeOp::AvgOverTime, None, 5.0),
        (RangeOp::MinOverTime, None, 2.0),
        (RangeOp::MaxOverTime, None, 9.0),
        (RangeOp::FirstOverTime, None, 2.0),
        (RangeOp::LastOverTime, None, 9.0),
        (RangeOp::StddevOverTime, None, 2.0),
        (RangeOp::StdvarOverTime, None, 4.0),
        (RangeOp::QuantileOverTime, Some(0.5), 4.5),
        (RangeOp::QuantileOverTime, Some(1.0), 9.0),
        (RangeOp::QuantileOverTime, Some(2.0), f64::INFINITY),
        (RangeOp::Rate, None, 40.0 / 60.0),
        (RangeOp::AbsentOverTime, None, 1.0),
    ] {
        assert_eq!(at_one_point(op, parameter, &numbers), Some(expected), "{op:?}");
        assert_eq!(at_one_point(op, parameter, &[]), None, "{op:?}");
    }
}

#[test]
fn aggregations_handle_nan_and_infinity() {
    let nan = [(10, f64::NAN), (20, 1.0)];
    assert_eq!(at_one_point(RangeOp::MinOverTime, None, &nan), Some(1.0));
    assert_eq!(at_one_point(RangeOp::MaxOverTime, None, &nan), Some(1.0));
    assert!(at_one_point(RangeOp::SumOverTime, None, &nan).unwrap().is_nan());
    assert!(at_one_point(RangeOp::StddevOverTime, None, &nan).unwrap().is_nan());
    assert!(at_one_point(RangeOp::MaxOverTime, None, &nan[..1]).unwrap().is_nan());
    let infinite = [(10, f64::INFINITY), (20, 1.0)];
    assert_eq!(at_one_point(RangeOp::AvgOverTime, None, &infinite), Some(f64::INFINITY));
}

#[test]
fn rate_counter_handles_resets_and_extrapolates_to_the_window_edges() {
    let rate = |numbers: &[(i64, f64)]| at_one_point(RangeOp::RateCounter, None, numbers);
    // Samples every ten seconds, ending ten seconds from each edge.
    assert_eq!(rate(&[(10, 10.0), (20, 20.0), (30, 30.0), (40, 40.0), (50, 50.0)]), Some(1.0));
    // The counter resets after 30, so the increase is 10 + 10 + 5 + 10 + 10.
    let found = rate(&[(10, 10.0), (20, 20.0), (30, 30.0), (40, 5.0), (50, 15.0), (60, 25.0)]).unwrap();
    assert!((found - 45.0 * (50.0 + 10.0) / 50.0 / 60.0).abs() < 1e-12, "{found}");
    // The edges are more than one sample interval away, so half an interval is added on each side.
    assert_eq!(rate(&[(28, 100.0), (32, 104.0)]), Some(8.0 / 60.0));
    // A counter that starts at zero is not extrapolated backwards.
    assert_eq!(rate(&[(28, 0.0), (32, 4.0)]), Some(6.0 / 60.0));
    // Samples with a single timestamp have a rate of zero.
    assert_eq!(rate(&[(28, 1.0)]), Some(0.0));
    assert_eq!(rate(&[(28, 1.0), (28, 7.0)]), Some(0.0));
}

#[test]
fn counts_convert_to_rates_and_absent_fills_the_remaining_points() {
    let points = EvalPoints { start: 0, step: SECOND, count: 4 };
    let windows = |op| RangeEvaluator { op, parameter: None, window: 5 * SECOND, points };
    assert_eq!(windows(RangeOp::CountOverTime).evaluate_counts(vec![(0, 10), (2, 5)]), [(0, 10.0), (2, 5.0)]);
    assert_eq!(windows(RangeOp::Rate).evaluate_counts(vec![(0, 10)]), [(0, 2.0)]);
    assert_eq!(windows(RangeOp::BytesRate).evaluate_counts(vec![(0, 10)]), [(0, 2.0)]);
    assert_eq!(windows(RangeOp::AbsentOverTime).absent([1, 3].into_iter()), [(0, 1.0), (2, 1.0)]);
    assert!(windows(RangeOp::AbsentOverTime).absent(0..4).is_empty());
}
