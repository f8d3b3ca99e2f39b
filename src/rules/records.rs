//! The records that rules store in their tenant: the history of alerts, and the samples of recording rules. Bodies are in Loki's push format.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use millpond_base::access::{
    HISTORY_FIELDS, HISTORY_SERVICE, METRIC_LABEL, SAMPLES_SERVICE, SELECTOR_LABEL, StreamScope,
};
use millpond_base::label::{Labels, SERVICE_LABEL};
use millpond_base::level::LEVEL_FIELD;
use millpond_base::limits::METADATA_FIELDS_MAX;
use millpond_base::matcher::{LabelMatchOp, Matcher};
use millpond_base::retention::HiddenRecordsFilter;
use millpond_query::ast::{LabelFilter, LogExpr, PipelineStage};
use millpond_query::deletion::{Deletion, covers_derived};
use millpond_query::merge::ResultRecord;
use millpond_query::plan::{LogQuery, SortDirection};
use serde_json::{Value, json};

use crate::LabelMap;
use crate::alerts::{Alert, EvaluationError, Transition, by_labels};
use crate::rule::{Rule, RuleIdentity, RuleQuery, Sample};

/// More than a rule can record in one evaluation.
const SAMPLES_READ_MAX: u32 = 200_000;
/// The field that the history is read from. The others are for queries.
const ALERT_FIELD: &str = HISTORY_FIELDS[HISTORY_FIELDS.len() - 1];

fn matcher(name: &str, op: LabelMatchOp, value: &str) -> Matcher {
    Matcher { name: name.to_owned(), op, value: value.to_owned() }
}

fn hidden(matchers: Vec<Matcher>) -> HiddenRecordsFilter {
    HiddenRecordsFilter { tenant: None, matchers, before: i64::MAX }
}

/// Returns the records that a rule does not read. It would otherwise alert on its own history.
pub fn hidden_from_rule(rule: &Rule) -> Vec<HiddenRecordsFilter> {
    let services = [HISTORY_SERVICE].into_iter().chain(rule.is_match_rule().then_some(SAMPLES_SERVICE));
    let own = services.map(|service| hidden(vec![matcher(SERVICE_LABEL, LabelMatchOp::Equal, service)]));
    StreamScope(&rule.identity.selector).hidden().into_iter().chain(own).collect()
}

/// The recorded metrics that a rule asks for, so that it must wait for the rules that record them. `None` stands for any. Each has the
/// `offset` of its range.
#[derive(Debug)]
pub struct SamplesRead<'a>(Vec<(Option<&'a str>, i64)>);

impl<'a> SamplesRead<'a> {
    pub fn of(rule: &'a Rule) -> Option<Self> {
        let RuleQuery::Metric(expr) = &rule.query else { return None };
        let metrics = expr.ranges().into_iter().filter_map(|range| {
            let matchers = &range.logs.matchers;
            let named = matchers.iter().find(|it| it.name == METRIC_LABEL && it.op == LabelMatchOp::Equal);
            let is_read = matchers.iter().any(|it| it.name == METRIC_LABEL || it.value.contains(SAMPLES_SERVICE));
            is_read.then(|| (named.map(|it| it.value.as_str()), range.offset))
        });
        Some(Self(metrics.collect())).filter(|read| !read.0.is_empty())
    }

    pub fn includes(&self, metric: &str) -> bool {
        self.0.iter().any(|(read, _)| read.is_none_or(|read| read == metric))
    }
}

/// Warns of each rule that is evaluated before the samples exist that it may read. Only a rule that `is_concerned`, as the reader or the
/// recorder, gives a warning.
pub fn early_readers<'a>(
    rules: impl Iterator<Item = &'a Rule> + Clone,
    is_concerned: impl Fn(&Rule) -> bool,
) -> BTreeSet<String> {
    let mut recorders = Vec::from_iter(rules.clone().filter(|rule| rule.spec.is_recording && rule.query_offset > 0));
    recorders.sort_by_key(|rule| rule.query_offset);
    let entries = |it: &'a Rule| [None, Some(&*it.spec.name)].map(|metric| ((&*it.identity.tenant, metric), it));
    let latest = BTreeMap::from_iter(recorders.into_iter().flat_map(entries));
    let mut warnings = BTreeSet::new();
    for reader in rules.take_while(|_| !latest.is_empty()) {
        for (metric, offset) in SamplesRead::of(reader).into_iter().flat_map(|read| read.0) {
            let Some(recorder) = latest.get(&(&*reader.identity.tenant, metric)) else { continue };
            let is_early = reader.query_offset.saturating_add(offset) < recorder.query_offset;
            if is_early && (is_concerned(recorder) || is_concerned(reader)) {
                let (RuleIdentity { name, group, .. }, other) = (&reader.identity, &recorder.identity);
                let misses = if metric.is_some() { "misses" } else { "may miss" };
                warnings.insert(format!(
                    "{name} {misses} the newest samples of {}; give the group {group} at least the `query_offset` of the group {}",
                    other.name, other.group
                ));
            }
        }
    }
    warnings
}

/// Returns the labels of a rule's derived records.
fn stream(rule: &RuleIdentity, labels: &[(&str, &str)]) -> LabelMap {
    let scope = (!rule.selector.is_empty()).then(|| (SELECTOR_LABEL.to_owned(), StreamScope(&rule.selector).hash()));
    labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).chain(scope).collect()
}

fn push_body(stream: &LabelMap, values: &[Value]) -> Vec<u8> {
    json!({ "streams": [{ "stream": stream, "values": values }] }).to_string().into_bytes()
}

/// Turns the labels of a series into fields. Those whose names are `taken` get a prefix.
fn exported(labels: LabelMap, taken: &[&str]) -> impl Iterator<Item = (String, String)> {
    labels.into_iter().map(move |(name, value)| {
        let is_taken = [SERVICE_LABEL, SELECTOR_LABEL].iter().chain(taken).any(|taken| *taken == name);
        (if is_taken { format!("exported_{name}") } else { name }, value)
    })
}

/// Returns the request that stores a recording rule's samples at `at`, or `None` if there are none.
pub fn samples_body(rule: &Rule, at: i64, samples: Vec<Sample>) -> Result<Option<Vec<u8>>, EvaluationError> {
    let series = by_labels(samples, |sample| {
        let labels = sample.labels.clone().into_iter().chain(rule.spec.labels.clone());
        labels.filter(|(_, value)| !value.is_empty()).collect()
    })?;
    if series.len() > rule.limit {
        return Err(EvaluationError::OverLimit { count: series.len(), limit: rule.limit });
    }
    let (name, timestamp) = (&rule.spec.name, (at - rule.query_offset).to_string());
    let record = |(labels, Sample { value, .. }): (LabelMap, Sample)| {
        let line = format!("{name}{} {value}", Labels::new(labels.clone()));
        let mut fields: LabelMap = exported(labels, &[METRIC_LABEL, "value"]).collect();
        fields.insert("value".to_owned(), value.to_string());
        json!([timestamp, line, fields])
    };
    let values: Vec<_> = series.into_iter().map(record).collect();
    let stream = stream(&rule.identity, &[(SERVICE_LABEL, SAMPLES_SERVICE), (METRIC_LABEL, name)]);
    Ok((!values.is_empty()).then(|| push_body(&stream, &values)))
}

/// Returns the idempotency key of an evaluation's samples. Their time decides it, so that another `query_offset` stores none twice.
pub fn samples_key(Rule { origin, query_offset, .. }: &Rule, at: i64) -> String {
    format!("samples-{}-{}", origin.samples_id(), at - query_offset + origin.first_offset.unwrap_or(*query_offset))
}

/// The samples of a tenant's recording rules of one name. A receiver does not know their selectors, so it may take them for one series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordedMetric {
    pub tenant: String,
    pub name: String,
}

impl RecordedMetric {
    pub fn of(rule: &RuleIdentity) -> Self {
        Self { tenant: rule.tenant.clone(), name: rule.name.clone() }
    }

    /// Returns the query for the samples with these times, oldest first.
    pub fn query(&self, times: RangeInclusive<i64>) -> LogQuery {
        let labels = [(SERVICE_LABEL, SAMPLES_SERVICE), (METRIC_LABEL, &self.name)];
        let matchers = labels.map(|(name, value)| matcher(name, LabelMatchOp::Equal, value)).into();
        let (logs, start, end) = (LogExpr { matchers, stages: Vec::new() }, *times.start(), times.end() + 1);
        LogQuery { logs, start, end, limit: SAMPLES_READ_MAX, direction: SortDirection::Forward, after: None }
    }
}

/// Returns the fields by which a delete request finds the history of a series.
fn series_fields(alert: &Alert) -> Vec<(String, String)> {
    let taken = [&HISTORY_FIELDS[..], &[LEVEL_FIELD]].concat();
    exported(alert.series.clone(), &taken).take(METADATA_FIELDS_MAX - taken.len()).collect()
}

/// Returns the line and the fields of a transition in the history.
fn history_record(rule: &RuleIdentity, Transition { change, alert, .. }: &Transition) -> (String, LabelMap) {
    let line = format!("{} {} {}", rule.name, change.as_str(), Labels::new(alert.labels.clone()));
    // JSON has no infinite numbers, so the value is stored as text.
    let details = serde_json::to_string(&Alert { value: 0.0, ..alert.clone() }).expect("plain data serializes to JSON");
    let values = [
        &rule.namespace,
        &rule.group,
        &rule.name,
        &rule.id,
        change.as_str(),
        &alert.value.to_string(),
        "info",
        &details,
    ];
    let own = HISTORY_FIELDS.into_iter().zip(values).map(|(name, value)| (name.to_owned(), value.to_owned()));
    (line, own.chain(series_fields(alert)).collect())
}

/// Returns true if one of the delete requests of the rule's tenant covers what a transition has from records: the labels of its series.
pub fn is_deleted(rule: &RuleIdentity, Transition { at, alert, .. }: &Transition, deletions: &[Arc<Deletion>]) -> bool {
    if deletions.is_empty() {
        return false;
    }
    let labels = Labels::new(stream(rule, &[(SERVICE_LABEL, HISTORY_SERVICE)]));
    covers_derived(deletions, (&labels, *at), (&series_fields(alert), ALERT_FIELD), alert.active_at)
}

/// Returns the request that stores transitions as history, or `None` if all are deleted.
pub fn history_body(rule: &RuleIdentity, transitions: &[Transition], deletions: &[Arc<Deletion>]) -> Option<Vec<u8>> {
    let record = |transition: &Transition| {
        let (line, fields) = history_record(rule, transition);
        json!([transition.at.to_string(), line, fields])
    };
    let values: Vec<_> = transitions.iter().filter(|it| !is_deleted(rule, it, deletions)).map(record).collect();
    (!values.is_empty()).then(|| push_body(&stream(rule, &[(SERVICE_LABEL, HISTORY_SERVICE)]), &values))
}

/// Returns the query for the history of the rules with this namespace, group and name.
pub fn history_query(namespace: Option<&str>, group: Option<&str>, rule: Option<&str>) -> LogExpr {
    let filters = [("rule_namespace", namespace), ("rule_group", group), ("rule_name", rule)].into_iter();
    let stage = |(name, value): (&str, Option<&str>)| {
        Some(PipelineStage::Labels(LabelFilter::Text(matcher(name, LabelMatchOp::Equal, value?))))
    };
    let matchers = vec![matcher(SERVICE_LABEL, LabelMatchOp::Equal, HISTORY_SERVICE)];
    LogExpr { matchers, stages: filters.filter_map(stage).collect() }
}

/// A record of the history.
#[derive(Clone, Debug, PartialEq)]
pub struct HistoryEntry<'a> {
    pub rule_id: &'a str,
    pub namespace: &'a str,
    pub group: &'a str,
    pub rule: &'a str,
    pub change: &'a str,
    pub alert: Alert,
}

impl<'a> HistoryEntry<'a> {
    /// Returns `None` for a record that a client wrote to the history's stream.
    pub fn of(record: &'a ResultRecord) -> Option<Self> {
        let field = |name: &str| record.metadata.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
        Some(Self {
            rule_id: field("rule_id")?,
            namespace: field("rule_namespace")?,
            group: field("rule_group")?,
            rule: field("rule_name")?,
            change: field("change")?,
            alert: Alert { value: field("value")?.parse().ok()?, ..serde_json::from_str(field(ALERT_FIELD)?).ok()? },
        })
    }
}
