//! A naive reference implementation of query evaluation.

use super::*;
use crate::pipeline::visible_name;

pub(super) type QueryTextWithPredicate<T> = (&'static str, fn(&T) -> bool);

pub(super) const FILTERS: [QueryTextWithPredicate<str>; 7] = [
    ("", |_| true),
    ("|= `a`", |line| line.contains('a')),
    ("!= `ab`", |line| !line.contains("ab")),
    ("|~ `a+b`", |line| line.contains("ab")),
    ("!~ `^a`", |line| !line.starts_with('a')),
    ("|= `ab` or `ba` != ` `", |line| (line.contains("ab") || line.contains("ba")) && !line.contains(' ')),
    ("|= `aa` |= `b`", |line| line.contains("aa") && line.contains('b')),
];
pub(super) const SELECTORS: [QueryTextWithPredicate<Labels>; 4] = [
    ("{app=`a`}", |labels| labels.get("app") == Some("a")),
    ("{app=~`a.*`}", |labels| labels.get("app") != Some("b")),
    ("{app=~`.+`, level=``}", |labels| labels.get("level").is_none()),
    ("{app!=`b`, app=~`.+`}", |labels| labels.get("app") != Some("b")),
];

pub(super) fn passing(all: &[ResultRecord], selector: usize, filter: usize) -> Vec<ResultRecord> {
    let passes = |record: &&ResultRecord| SELECTORS[selector].1(&record.labels) && FILTERS[filter].1(&record.line);
    all.iter().filter(passes).cloned().collect()
}

pub(super) fn everything() -> LogExpr {
    match crate::parser::parse("{app=~`.+`}").unwrap() {
        LogQlExpr::Logs(logs) => logs,
        LogQlExpr::Metric(_) => panic!("expected a log query"),
    }
}

pub(super) type StagesBuilder = fn() -> Vec<PipelineStage>;
pub(super) type ExpectedOutputFn = fn(ResultRecord) -> Option<ResultRecord>;

/// Test pipelines, each with a function that computes its expected output.
pub(super) const PIPELINES: [(StagesBuilder, ExpectedOutputFn); 6] = [
    (
        || vec![PipelineStage::Regexp("(?P<app>[ab])".to_owned()), equal("app_extracted", "a")],
        |mut record| {
            let first = record.line.chars().find(|character| *character != ' ')?;
            record.parsed = vec![("app_extracted".to_owned(), first.to_string())];
            (first == 'a').then(|| with_visible_metadata(record))
        },
    ),
    (
        || vec![PipelineStage::Drop(vec![DropKeepSelector::Name("app".to_owned())])],
        |record| Some(without_label(record, "app")),
    ),
    (
        || vec![equal("level", "l1")],
        |record| {
            let level = record.metadata.iter().any(|(name, value)| name == "level" && value == "l1");
            (record.labels.get("level").is_none() && level).then(|| with_visible_metadata(record))
        },
    ),
    (
        || vec![PipelineStage::Keep(vec![DropKeepSelector::Name("k".to_owned())])],
        |mut record| {
            record.labels = Labels::new::<&str, &str>([]);
            record.metadata.retain(|(name, _)| name == "k");
            Some(record)
        },
    ),
    (
        || {
            let source = LabelAssignmentValue::Rename("app".to_owned());
            vec![
                PipelineStage::LabelFormat(vec![LabelFormat { label: "name".to_owned(), source }]),
                PipelineStage::Unpack,
            ]
        },
        |record| {
            let name = record.labels.get("app").unwrap_or("").to_owned();
            let mut record = without_label(record, "app");
            let rest = record.line.trim_start();
            let spaces = record.line.len() - rest.len();
            let found = rest.chars().next().map_or("the end".to_owned(), |first| format!("{first:?}"));
            let details = format!("expected an object, found {found} at byte {spaces}");
            record.parsed = vec![
                ("__error__".to_owned(), "JSONParserErr".to_owned()),
                ("__error_details__".to_owned(), details),
                ("name".to_owned(), name),
            ];
            Some(record)
        },
    ),
    (
        || {
            vec![
                PipelineStage::Decolorize,
                PipelineStage::Filter(LineFilter {
                    op: LineFilterOp::Contains,
                    alternatives: vec![FilterOperand::Text("ab".to_owned())],
                }),
            ]
        },
        |record| record.line.contains("ab").then(|| with_visible_metadata(record)),
    ),
];

pub(super) fn equal(name: &str, value: &str) -> PipelineStage {
    PipelineStage::Labels(LabelFilter::Text(Matcher {
        name: name.to_owned(),
        op: LabelMatchOp::Equal,
        value: value.to_owned(),
    }))
}

/// Sorts the metadata and adds `_extracted` to names that collide with a stream label, as a pipeline does.
pub(super) fn with_visible_metadata(mut record: ResultRecord) -> ResultRecord {
    for (name, _) in &mut record.metadata {
        if record.labels.get(name).is_some() {
            name.push_str("_extracted");
        }
    }
    record.metadata.sort();
    record
}

/// Removes a stream label.
pub(super) fn without_label(record: ResultRecord, unwanted: &str) -> ResultRecord {
    let mut record = with_visible_metadata(record);
    record.labels = Labels::new(record.labels.iter().filter(|(name, _)| *name != unwanted));
    record
}

/// Counts records or bytes per window. `name` returns the series of a record.
pub(super) fn reference_counts(
    records: &[ResultRecord],
    points: &[i64],
    window: i64,
    bytes: bool,
    name: impl Fn(&ResultRecord) -> Labels,
) -> Vec<(Labels, Vec<(u32, f64)>)> {
    let mut names: Vec<Labels> = records.iter().map(&name).collect();
    names.sort();
    names.dedup();
    let value = |labels: &Labels, at: i64| -> Option<usize> {
        let inside = records.iter().filter(|r| name(r) == *labels && r.timestamp > at - window && r.timestamp <= at);
        inside.map(|record| if bytes { record.line.len() } else { 1 }).reduce(|sum, more| sum + more)
    };
    let series = |labels: Labels| {
        let points = (0..).zip(points).filter_map(|(point, at)| Some((point, value(&labels, *at)? as f64)));
        let points: Vec<(u32, f64)> = points.collect();
        (labels, points)
    };
    names.into_iter().map(series).filter(|(_, points)| !points.is_empty()).collect()
}

pub(super) fn matrix(outcome: ResultData) -> Vec<(Labels, Vec<(u32, f64)>)> {
    let ResultData::Matrix(_, series) = outcome else { panic!("expected a matrix") };
    series.into_iter().map(|series| (series.labels, series.points)).collect()
}

pub(super) fn all_labels(record: &ResultRecord) -> Labels {
    let fields = record
        .metadata
        .iter()
        .map(|(name, value)| (visible_name(&record.labels, name, Spelling::Ascii).into(), value.as_str().into()));
    let labels = record.labels.iter().map(|(name, value)| (name.into(), value.into()));
    Labels::new::<Box<str>, Box<str>>(labels.chain(fields))
}

/// Returns the key-value pairs of a logfmt line.
pub(super) fn pairs_of(record: &ResultRecord) -> impl Iterator<Item = (&str, &str)> {
    record.line.split(' ').filter_map(|pair| pair.split_once('='))
}

pub(super) fn number_of(record: &ResultRecord) -> Option<f64> {
    pairs_of(record).find(|(name, _)| *name == "n").and_then(|(_, value)| value.parse().ok())
}

/// Returns a record's labels, including its logfmt fields except `n`.
pub(super) fn parsed(record: &ResultRecord) -> Labels {
    let all_labels = all_labels(record);
    Labels::new(all_labels.iter().chain(pairs_of(record).filter(|(name, _)| *name != "n")))
}

/// Returns the multiples of `step`, from `start` rounded down to the end rounded up.
pub(super) fn points_of(start: i64, length: i64, step: i64) -> Vec<i64> {
    (-80..160).map(|point| point * step).filter(|at| *at > start - step && *at < start + length + step).collect()
}

/// Aggregates the values of one window, which must be sorted by timestamp, shard and offset.
pub(super) fn reference_aggregate(op: &str, window: i64, numbers: &[f64]) -> f64 {
    let (count, sum) = (numbers.len() as f64, numbers.iter().sum::<f64>());
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    match op {
        "rate(" => sum / (window as f64 / 1e9),
        "sum_over_time(" => sum,
        "avg_over_time(" => sum / count,
        "min_over_time(" => sorted[0],
        "max_over_time(" | "quantile_over_time(1, " => sorted[sorted.len() - 1],
        "first_over_time(" => numbers[0],
        "last_over_time(" => numbers[numbers.len() - 1],
        "stdvar_over_time(" => numbers.iter().map(|number| (number - sum / count).powi(2)).sum::<f64>() / count,
        _ => panic!("{op}"),
    }
}
