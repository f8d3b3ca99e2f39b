//! Table tests for metric expressions, mostly examples from the Loki and Prometheus documentation.

use super::*;
use crate::ast::LogQlExpr;
use crate::parser;

/// A test series: labels as `a=1,b=2`, and values by point. NaN marks a missing value.
type TestSeries = (&'static str, &'static [f64]);

const NONE: f64 = f64::NAN;
const INF: f64 = f64::INFINITY;

fn series((labels, values): &TestSeries) -> Series {
    let labels = labels.split(',').filter_map(|pair| pair.split_once('='));
    let points = (0..).zip(values.iter().copied()).filter(|(_, value)| !value.is_nan());
    Series { labels: Labels::new(labels), points: points.collect() }
}

fn evaluated(text: &str, instant: bool, ranges: &[&[TestSeries]]) -> Result<MetricValue, QueryError> {
    let count = ranges.iter().flat_map(|range| range.iter()).map(|(_, values)| values.len()).max().unwrap_or(1);
    let points = EvalPoints { start: 0, step: 1, count: count as u32 };
    // `X` and `Y` are placeholders for range aggregations.
    let text = text.replace('X', "count_over_time({x=\"x\"}[1s])").replace('Y', "count_over_time({y=\"y\"}[1s])");
    let LogQlExpr::Metric(expr) = parser::parse(&text).unwrap() else { panic!("{text} is not a metric query") };
    let mut ranges = ranges.iter().map(|range| range.iter().map(series).collect::<Vec<_>>());
    MetricEvaluator { points, instant }.evaluate(&expr, &mut ranges)
}

#[track_caller]
fn assert_evaluates_to(text: &str, ranges: &[&[TestSeries]], expected: &[TestSeries]) {
    let mut expected: Vec<Series> = expected.iter().map(series).collect();
    expected.sort_by(|a, b| a.labels.cmp(&b.labels));
    assert_eq!(evaluated(text, false, ranges), Ok(MetricValue::Vector(expected)), "{text}");
}

#[track_caller]
fn evaluation_error(text: &str, ranges: &[&[TestSeries]]) -> String {
    evaluated(text, false, ranges).expect_err(text).to_string()
}

fn scalar(text: &str) -> f64 {
    let Ok(MetricValue::Scalar(value)) = evaluated(text, true, &[]) else { panic!("{text} is not a scalar") };
    value
}

const ERRORS: &[TestSeries] = &[
    ("method=get,code=404", &[30.0]),
    ("method=get,code=500", &[24.0]),
    ("method=post,code=404", &[21.0]),
    ("method=post,code=500", &[6.0]),
    ("method=put,code=501", &[3.0]),
];
const REQUESTS: &[TestSeries] = &[("method=del", &[34.0]), ("method=get", &[600.0]), ("method=post", &[120.0])];

#[test]
fn evaluates_scalar_expressions() {
    for (text, expected) in [
        ("1 + 1", 2.0),
        ("1 + 2 / 4", 1.5),
        ("2 * 3 % 4", 2.0),
        ("2 ^ 3 ^ 2", 512.0),
        ("-7 % 3", -1.0),
        ("1 >= 1", 1.0),
        ("1 == 2", 0.0),
        ("3 != 2", 1.0),
    ] {
        assert_eq!(scalar(text), expected, "{text}");
    }
    assert!(scalar("1 / 0").is_nan() && scalar("0 / 0").is_nan() && scalar("1 % 0").is_nan());
}

#[test]
fn a_scalar_is_applied_to_every_point() {
    let given: &[TestSeries] = &[("a=1", &[1.0, NONE, 3.0]), ("a=2", &[4.0, 5.0, 6.0])];
    assert_evaluates_to("X * 2", &[given], &[("a=1", &[2.0, NONE, 6.0]), ("a=2", &[8.0, 10.0, 12.0])]);
    assert_evaluates_to("12 / X", &[given], &[("a=1", &[12.0, NONE, 4.0]), ("a=2", &[3.0, 2.4, 2.0])]);
    assert_evaluates_to("vector(1) + vector(1)", &[], &[("", &[2.0])]);
    assert_evaluates_to("X - X", &[given, given], &[("a=1", &[0.0, NONE, 0.0]), ("a=2", &[0.0, 0.0, 0.0])]);
}

#[test]
fn a_comparison_filters_and_with_bool_returns_zero_or_one() {
    let given: &[TestSeries] = &[("a=1", &[1.0, NONE, 3.0]), ("a=2", &[4.0, 5.0, 6.0])];
    assert_evaluates_to("X > 3", &[given], &[("a=2", &[4.0, 5.0, 6.0])]);
    assert_evaluates_to("X >= 3", &[given], &[("a=1", &[NONE, NONE, 3.0]), ("a=2", &[4.0, 5.0, 6.0])]);
    assert_evaluates_to("4 < X", &[given], &[("a=2", &[NONE, 5.0, 6.0])]);
    assert_evaluates_to("X > bool 3", &[given], &[("a=1", &[0.0, NONE, 0.0]), ("a=2", &[1.0, 1.0, 1.0])]);
    assert_evaluates_to("3 == bool X", &[given], &[("a=1", &[0.0, NONE, 1.0]), ("a=2", &[0.0, 0.0, 0.0])]);
    let other: &[TestSeries] = &[("a=1", &[0.0, 9.0, 9.0]), ("a=3", &[0.0, 0.0, 0.0])];
    assert_evaluates_to("X > Y", &[given, other], &[("a=1", &[1.0])]);
    assert_evaluates_to("X > bool Y", &[given, other], &[("a=1", &[1.0, NONE, 0.0])]);
}

#[test]
fn vectors_are_matched_by_labels() {
    assert_evaluates_to("X / Y", &[ERRORS, REQUESTS], &[]);
    let of_500: &[TestSeries] = &[ERRORS[1], ERRORS[3]];
    assert_evaluates_to(
        "X / ignoring(code) Y",
        &[of_500, REQUESTS],
        &[("method=get", &[0.04]), ("method=post", &[0.05])],
    );
    assert_evaluates_to("X / on(method) Y", &[of_500, REQUESTS], &[("method=get", &[0.04]), ("method=post", &[0.05])]);
    let shares: &[TestSeries] = &[
        ("method=get,code=404", &[0.05]),
        ("method=get,code=500", &[0.04]),
        ("method=post,code=404", &[0.175]),
        ("method=post,code=500", &[0.05]),
    ];
    assert_evaluates_to("X / ignoring(code) group_left Y", &[ERRORS, REQUESTS], shares);
    let reverse: &[TestSeries] = &[
        ("method=get,code=404", &[20.0]),
        ("method=get,code=500", &[25.0]),
        ("method=post,code=404", &[120.0 / 21.0]),
        ("method=post,code=500", &[20.0]),
    ];
    assert_evaluates_to("X / on(method) group_right Y", &[REQUESTS, ERRORS], reverse);
    assert_evaluates_to("X / on() Y", &[&[("a=1", &[3.0])], &[("", &[4.0])]], &[("", &[0.75])]);
}

#[test]
fn group_left_and_group_right_take_labels_from_the_one_side() {
    let costs: &[TestSeries] = &[("user=bar,org=big", &[70.0]), ("user=foo,org=little", &[10.0])];
    let events: &[TestSeries] =
        &[("user=bar,namespace=dev", &[1.0]), ("user=foo,namespace=dev", &[1.0]), ("user=foo,namespace=prod", &[5.0])];
    let expected: &[TestSeries] = &[
        ("user=bar,namespace=dev,org=big", &[70.0]),
        ("user=foo,namespace=dev,org=little", &[10.0]),
        ("user=foo,namespace=prod,org=little", &[50.0]),
    ];
    assert_evaluates_to("X * on(user) group_left(org) Y", &[events, costs], expected);
    assert_evaluates_to("X * on(user) group_right(org) Y", &[costs, events], expected);
    // With `group_left`, a different right-hand series matches at each time. A label to be copied is removed if that series lacks it.
    let one: &[TestSeries] = &[("a=1,o=x", &[1.0, NONE]), ("a=1", &[NONE, 2.0])];
    let many: &[TestSeries] = &[("a=1,b=1,o=old", &[1.0, 1.0])];
    let expected: &[TestSeries] = &[("a=1,b=1", &[NONE, 2.0]), ("a=1,b=1,o=x", &[1.0])];
    assert_evaluates_to("X * on(a) group_left(o) Y", &[many, one], expected);
    // A comparison keeps the left value, even with `group_right`.
    assert_evaluates_to(
        "X < on(a) group_right Y",
        &[&[("a=1", &[1.0])], &[("a=1,b=1", &[2.0])]],
        &[("a=1,b=1", &[1.0])],
    );
}

#[test]
fn ambiguous_vector_matches_are_rejected() {
    let refused = evaluation_error("X / on(method) group_left Y", &[REQUESTS, ERRORS]);
    assert_eq!(
        refused,
        "found duplicate series for the match group {method=\"get\"} on the right hand-side of the operation: \
         [{code=\"500\", method=\"get\"}, {code=\"404\", method=\"get\"}];many-to-many matching not allowed: matching \
         labels must be unique on one side"
    );
    assert!(evaluation_error("X / on(method) group_right Y", &[ERRORS, REQUESTS]).contains("on the left hand-side"));
    let refused = evaluation_error("X / ignoring(code) Y", &[ERRORS, REQUESTS]);
    assert_eq!(refused, "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)");
    let many: &[TestSeries] = &[("a=1,b=1", &[1.0]), ("a=1,b=2", &[1.0])];
    let refused = evaluation_error("X * on(a) group_left(b) Y", &[many, &[("a=1,b=3", &[1.0])]]);
    assert_eq!(refused, "multiple matches for labels: grouping labels must ensure unique matches");
    // Series with the same matching labels do not conflict if they never have a value at the same time.
    let many: &[TestSeries] = &[("a=1,b=1", &[1.0, NONE]), ("a=1,b=2", &[NONE, 2.0])];
    assert_evaluates_to("X * on(a) Y", &[many, &[("a=1", &[3.0, 4.0])]], &[("a=1", &[3.0, 8.0])]);
}

#[test]
fn set_operators_apply_at_each_point() {
    let left: &[TestSeries] = &[("a=1", &[1.0, 1.0, NONE]), ("a=2", &[2.0, 2.0, 2.0])];
    let right: &[TestSeries] = &[("a=1", &[5.0, NONE, 5.0]), ("a=3", &[6.0, 6.0, 6.0])];
    assert_evaluates_to("X and Y", &[left, right], &[("a=1", &[1.0])]);
    assert_evaluates_to("X unless Y", &[left, right], &[("a=1", &[NONE, 1.0]), ("a=2", &[2.0, 2.0, 2.0])]);
    let union: &[TestSeries] = &[("a=1", &[1.0, 1.0, 5.0]), ("a=2", &[2.0, 2.0, 2.0]), ("a=3", &[6.0, 6.0, 6.0])];
    assert_evaluates_to("X or Y", &[left, right], union);
    assert_evaluates_to(
        "X and on() Y",
        &[left, &[("b=1", &[NONE, 0.0, NONE])]],
        &[("a=1", &[NONE, 1.0]), ("a=2", &[NONE, 2.0])],
    );
    let ignoring: &[TestSeries] = &[("a=1,b=2", &[0.0])];
    assert_evaluates_to(
        "X unless ignoring(b) Y",
        &[&[("a=1,b=1", &[1.0]), ("a=2,b=1", &[2.0])], ignoring],
        &[("a=2,b=1", &[2.0])],
    );
    assert_evaluates_to("sum(X) or vector(0)", &[&[("a=1", &[NONE, 3.0])]], &[("", &[0.0, 3.0])]);
    assert_evaluates_to("X or on(z) Y", &[&[], right], right);
}

#[test]
fn aggregations_return_one_series_per_group() {
    let given: &[TestSeries] =
        &[("app=a,pod=1", &[2.0, 1.0]), ("app=a,pod=2", &[4.0, NONE]), ("app=b,pod=3", &[INF, NONE])];
    for (op, a, b) in [
        ("sum", [6.0, 1.0], INF),
        ("avg", [3.0, 1.0], INF),
        ("min", [2.0, 1.0], INF),
        ("max", [4.0, 1.0], INF),
        ("count", [2.0, 1.0], 1.0),
    ] {
        let expected = [("app=a", a.to_vec()), ("app=b", vec![b])].map(|(labels, values)| Series {
            labels: Labels::new(labels.split_once('=')),
            points: (0..).zip(values).collect(),
        });
        for grouping in ["by (app)", "without (pod)"] {
            let found = evaluated(&format!("{op} {grouping} (X)"), false, &[given]);
            assert_eq!(found, Ok(MetricValue::Vector(expected.to_vec())), "{op} {grouping}");
        }
    }
    assert_evaluates_to("sum(X)", &[&given[..2]], &[("", &[6.0, 1.0])]);
    assert_evaluates_to("sum by (nothing) (X)", &[&given[..2]], &[("", &[6.0, 1.0])]);
    assert_evaluates_to("stddev(X)", &[&given[..2]], &[("", &[1.0, 0.0])]);
    assert_evaluates_to("stdvar by () (X)", &[&given[..2]], &[("", &[1.0, 0.0])]);
    assert_evaluates_to("max without () (X)", &[&given[..2]], &given[..2]);
    assert_evaluates_to("sum(X)", &[&[]], &[]);
}

#[test]
fn topk_and_bottomk_select_at_each_point() {
    let given: &[TestSeries] =
        &[("a=1,g=x", &[1.0, 9.0]), ("a=2,g=x", &[2.0, 2.0]), ("a=3,g=y", &[3.0, NONE]), ("a=4,g=y", &[3.0, 1.0])];
    let expected: &[TestSeries] =
        &[("a=1,g=x", &[NONE, 9.0]), ("a=2,g=x", &[NONE, 2.0]), ("a=3,g=y", &[3.0]), ("a=4,g=y", &[3.0])];
    assert_evaluates_to("topk(2, X)", &[given], expected);
    assert_evaluates_to("approx_topk(2, X)", &[given], expected);
    assert_evaluates_to("bottomk(1, X)", &[given], &[("a=1,g=x", &[1.0]), ("a=4,g=y", &[NONE, 1.0])]);
    assert_evaluates_to(
        "topk by (g) (1, X)",
        &[given],
        &[("a=1,g=x", &[NONE, 9.0]), ("a=2,g=x", &[2.0]), ("a=3,g=y", &[3.0]), ("a=4,g=y", &[NONE, 1.0])],
    );
    assert_evaluates_to("topk(9, X)", &[given], given);
}

#[test]
fn nan_sorts_last_in_both_directions() {
    // 1 / 0 is NaN.
    let given: &[TestSeries] = &[("a=1", &[0.0]), ("a=2", &[1.0]), ("a=3", &[2.0])];
    assert_evaluates_to("topk(2, 1 / X)", &[given], &[("a=2", &[1.0]), ("a=3", &[0.5])]);
    assert_evaluates_to("bottomk(2, 1 / X)", &[given], &[("a=2", &[1.0]), ("a=3", &[0.5])]);
    assert_evaluates_to("min(1 / X)", &[given], &[("", &[0.5])]);
    assert_evaluates_to("max(1 / X)", &[given], &[("", &[1.0])]);
    assert_evaluates_to("count(1 / X)", &[given], &[("", &[3.0])]);
    assert_evaluates_to("1 / X > 0", &[given], &[("a=2", &[1.0]), ("a=3", &[0.5])]);
    let Ok(MetricValue::Vector(found)) = evaluated("sum(1 / X)", false, &[given]) else { panic!("expected a vector") };
    assert!(found[0].points[0].1.is_nan());
    for sort in ["sort", "sort_desc"] {
        let Ok(MetricValue::Vector(found)) = evaluated(&format!("{sort}(1 / X)"), true, &[given]) else {
            panic!("expected a vector")
        };
        assert_eq!(found[2].labels, series(&given[0]).labels, "{sort}");
    }
}

#[test]
fn sorting_applies_only_to_instant_queries() {
    let given: &[TestSeries] = &[("a=1", &[2.0]), ("a=2", &[3.0]), ("a=3", &[1.0]), ("a=4", &[2.0])];
    let order = |text: &str, instant| match evaluated(text, instant, &[given]) {
        Ok(MetricValue::Vector(series)) => {
            series.iter().map(|series| series.labels.get("a").unwrap().to_owned()).collect()
        }
        Ok(MetricValue::Scalar(_)) | Err(_) => String::new(),
    };
    assert_eq!(order("sort(X)", true), "3142");
    assert_eq!(order("sort_desc(X)", true), "2143");
    assert_eq!(order("sort_desc(X) * 2", true), "2143");
    assert_eq!(order("sort(X)", false), "1234");
}

#[test]
fn label_replace_changes_only_series_that_match() {
    let given: &[TestSeries] = &[("job=api,service=a:c", &[1.0]), ("job=api,service=none", &[2.0])];
    let expected: &[TestSeries] = &[("job=api,service=a:c,foo=a", &[1.0]), ("job=api,service=none", &[2.0])];
    assert_evaluates_to("label_replace(X, \"foo\", \"$1\", \"service\", \"(.*):.*\")", &[given], expected);
    let refused = evaluation_error("label_replace(X, \"service\", \"\", \"job\", \".*\")", &[given]);
    assert_eq!(refused, "vector cannot contain metrics with the same labelset: {job=\"api\"}");
    // Series that end up with the same labels are merged if they never have a value at the same time.
    let apart: &[TestSeries] = &[("a=1", &[1.0, NONE]), ("a=2", &[NONE, 2.0])];
    assert_evaluates_to("label_replace(X, \"a\", \"\", \"a\", \".*\")", &[apart], &[("", &[1.0, 2.0])]);
}
