//! The records that rules store in their tenant: the history of alerts, and the samples of recording rules. Bodies are in Loki's push format.
//!
//! They are derived from other streams, so a caller with a selector may read only those of authors with the same selector.

use millpond_base::label::{Labels, SERVICE_LABEL};
use millpond_base::matcher::{LabelMatchOp, Matcher};
use millpond_base::retention::HiddenRecordsFilter;
use millpond_query::ast::{LabelFilter, LogExpr, PipelineStage};
use millpond_query::merge::ResultRecord;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_128;

use crate::LabelMap;
use crate::alerts::{Alert, EvaluationError, Transition, by_labels};
use crate::rule::{Rule, RuleIdentity, Sample};

pub const HISTORY_SERVICE: &str = "millpond-alerts";
pub const SAMPLES_SERVICE: &str = "millpond-metrics";
const METRIC_LABEL: &str = "metric";
/// The label with a hash of the author's selector, if there is one.
const SELECTOR_LABEL: &str = "millpond_selector";
/// The field that the history is read from. The others are for queries.
const ALERT_FIELD: &str = "alert";

fn matcher(name: &str, op: LabelMatchOp, value: &str) -> Matcher {
    Matcher { name: name.to_owned(), op, value: value.to_owned() }
}

fn hidden(matchers: Vec<Matcher>) -> HiddenRecordsFilter {
    HiddenRecordsFilter { tenant: None, matchers, before: i64::MAX }
}

fn selector_hash(selector: &[Matcher]) -> String {
    let mut matchers: Vec<_> = selector.iter().map(Matcher::to_string).collect();
    matchers.sort();
    format!("{:032x}", xxh3_128(matchers.join(",").as_bytes()))
}

/// Returns the records that a caller with this selector may not read.
pub fn hidden_from(selector: &[Matcher]) -> Vec<HiddenRecordsFilter> {
    let mut filters = HiddenRecordsFilter::all_except(selector);
    if !selector.is_empty() {
        let derived = matcher(SERVICE_LABEL, LabelMatchOp::Matches, &format!("{HISTORY_SERVICE}|{SAMPLES_SERVICE}"));
        let own = selector_hash(selector);
        filters
            .iter_mut()
            .for_each(|filter| filter.matchers.push(matcher(SELECTOR_LABEL, LabelMatchOp::NotEqual, &own)));
        filters.push(hidden(vec![derived, matcher(SELECTOR_LABEL, LabelMatchOp::NotEqual, &own)]));
    }
    filters
}

/// Returns the records that a rule does not read. It would otherwise alert on its own history.
pub fn hidden_from_rule(rule: &Rule) -> Vec<HiddenRecordsFilter> {
    let services = [HISTORY_SERVICE].into_iter().chain(rule.is_match_rule().then_some(SAMPLES_SERVICE));
    let own = services.map(|service| hidden(vec![matcher(SERVICE_LABEL, LabelMatchOp::Equal, service)]));
    hidden_from(&rule.identity.selector).into_iter().chain(own).collect()
}

fn push_body(rule: &RuleIdentity, mut stream: Value, values: &[Value]) -> Vec<u8> {
    if !rule.selector.is_empty() {
        stream[SELECTOR_LABEL] = selector_hash(&rule.selector).into();
    }
    json!({ "streams": [{ "stream": stream, "values": values }] }).to_string().into_bytes()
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
        let is_taken = |name: &str| [SERVICE_LABEL, METRIC_LABEL, SELECTOR_LABEL, "value"].contains(&name);
        let field =
            |(name, value): (String, String)| (if is_taken(&name) { format!("exported_{name}") } else { name }, value);
        let mut fields: LabelMap = labels.into_iter().map(field).collect();
        fields.insert("value".to_owned(), value.to_string());
        json!([timestamp, line, fields])
    };
    let values: Vec<_> = series.into_iter().map(record).collect();
    let stream = json!({ SERVICE_LABEL: SAMPLES_SERVICE, METRIC_LABEL: name });
    Ok((!values.is_empty()).then(|| push_body(&rule.identity, stream, &values)))
}

/// Returns the request that stores transitions as history.
pub fn history_body(rule: &RuleIdentity, transitions: &[Transition]) -> Vec<u8> {
    let record = |Transition { at, change, alert }: &Transition| {
        let line = format!("{} {} {}", rule.name, change.as_str(), Labels::new(alert.labels.clone()));
        // JSON has no infinite numbers, so the value is stored as text.
        let details =
            serde_json::to_string(&Alert { value: 0.0, ..alert.clone() }).expect("plain data serializes to JSON");
        let fields = json!({
            "rule_namespace": rule.namespace,
            "rule_group": rule.group,
            "rule_name": rule.name,
            "rule_id": rule.id,
            "change": change.as_str(),
            "value": alert.value.to_string(),
            "level": "info",
            ALERT_FIELD: details,
        });
        json!([at.to_string(), line, fields])
    };
    push_body(rule, json!({ SERVICE_LABEL: HISTORY_SERVICE }), &transitions.iter().map(record).collect::<Vec<_>>())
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
