//! Compiled rules: their queries and templates, and the lines and the link of an alert.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use millpond_base::access::SAMPLES_SERVICE;
use millpond_base::label::{Labels, SERVICE_LABEL, Spelling, field_name};
use millpond_base::limits;
use millpond_base::matcher::{LabelMatchOp, Matcher};
use millpond_base::time::{nanos, to_rfc3339};
use millpond_query::ast::{LabelFilter, LogExpr, LogQlExpr, MetricExpr, PipelineStage, RangeOp};
use millpond_query::merge::ResultData;
use millpond_query::plan::{self, EvalPoints, LogQuery, MetricQuery, Query, SortDirection};
use millpond_query::template::{AlertTemplate, AlertTemplateData};
use millpond_query::{QueryError, budget, parser, search};
use serde::{Deserialize, Serialize};

use crate::alerts::{Alert, FAILING_RULE_LABEL, FAILURE_NAME};
use crate::lineage::Likeness;
use crate::matches::OVERFLOW_LABEL;
use crate::schedule::Schedule;
use crate::silence::Silence;
use crate::spec::RuleSpec;
use crate::stored::{RuleOrigin, StoredGroup, serialize};
use crate::{LabelMap, shortened};

pub const ALERT_NAME_LABEL: &str = "alertname";
/// A rule's text is in its group, in the rule, and in its parsed query and templates.
const TEXT_COPIES: usize = 3;

#[derive(Clone, Debug, PartialEq)]
pub enum RuleQuery {
    Metric(MetricExpr),
    /// The rule alerts on every record, grouped by these labels and fields.
    Match {
        logs: LogExpr,
        by: Vec<String>,
    },
}

impl RuleQuery {
    pub fn parse(spec: &RuleSpec) -> Result<Self, String> {
        budget::discarding(|| Self::parse_and_check(spec))
    }

    fn parse_and_check(spec: &RuleSpec) -> Result<Self, String> {
        if spec.query.trim().is_empty() {
            return Err("is empty".to_owned());
        }
        let parsed =
            if spec.is_search { search::log_query(&spec.query).map(LogQlExpr::Logs) } else { plan::parse(&spec.query) };
        match parsed.map_err(|error| error.to_string())? {
            LogQlExpr::Logs(_) if spec.is_recording => {
                Err("a recording rule needs a metric query, such as count_over_time({...}[5m])".to_owned())
            }
            LogQlExpr::Logs(mut logs) => {
                // A search is not compiled until it is a stage.
                plan::parse(&logs.to_string()).map_err(|error| error.to_string())?;
                if spec.by.iter().flatten().any(|name| !name.is_ascii()) {
                    logs.use_unicode();
                }
                Ok(Self::Match { logs, by: spec.by.clone().unwrap_or_else(|| vec![SERVICE_LABEL.to_owned()]) })
            }
            LogQlExpr::Metric(expr) => {
                expr.check_ranges(limits::QUERY_RANGES_MAX).map_err(|error| error.to_string())?;
                Query::instant(&spec.query, 0).map_err(|error| error.to_string())?;
                Ok(Self::Metric(expr))
            }
        }
    }

    /// Fails if nodes that predate the cluster version `RECOVERY` would refuse or misread the rule, which this was parsed from.
    pub fn check_for_older_nodes(&self, spec: &RuleSpec) -> Result<(), QueryError> {
        match self {
            _ if self.uses_unicode() => Err(QueryError::UnicodeUnavailable),
            Self::Match { logs, .. } if spec.is_search => search::check_for_older_nodes(logs),
            Self::Match { .. } | Self::Metric(_) => budget::discarding(|| parser::check_for_older_nodes(&spec.query)),
        }
    }

    pub fn uses_unicode(&self) -> bool {
        match self {
            Self::Match { logs, .. } => logs.spelling() == Spelling::Unicode,
            Self::Metric(expr) => expr.ranges().iter().any(|range| range.logs.spelling() == Spelling::Unicode),
        }
    }
}

/// What is needed to deliver a rule's notifications, even after the rule was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleIdentity {
    pub id: String,
    pub tenant: String,
    pub namespace: String,
    pub group: String,
    pub name: String,
    pub selector: Vec<Matcher>,
    /// Empty means the default receivers.
    pub receivers: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence: Option<Silence>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recording: bool,
}

/// The operator's settings that templates and notifications use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct External {
    /// The URL of the web page, without a final slash.
    pub url: String,
    pub labels: LabelMap,
}

/// One series of a query's result at one time.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub labels: LabelMap,
    pub value: f64,
}

impl Sample {
    pub fn new(labels: &Labels, value: f64) -> Self {
        Self {
            labels: labels.iter().map(|(name, value)| (field_name(name).into_owned(), value.to_owned())).collect(),
            value,
        }
    }

    /// Returns the samples of an instant query.
    pub fn all_of(result: &ResultData) -> Vec<Self> {
        match result {
            ResultData::Vector(_, series) => series.iter().map(|(labels, value)| Self::new(labels, *value)).collect(),
            ResultData::Scalar(_, value) => vec![Self { labels: LabelMap::new(), value: *value }],
            ResultData::Records(_)
            | ResultData::Matrix(..)
            | ResultData::Texts(_)
            | ResultData::Series(_)
            | ResultData::Overview(_) => unreachable!("an instant query returns a vector or a scalar"),
        }
    }
}

type Templates = BTreeMap<String, Arc<AlertTemplate>>;

#[derive(Debug)]
pub struct Rule {
    pub identity: RuleIdentity,
    pub origin: RuleOrigin,
    /// The rule as written, with the labels of its group added.
    pub spec: RuleSpec,
    pub query: RuleQuery,
    pub likeness: Likeness,
    pub schedule: Schedule,
    pub query_offset: i64,
    /// The maximum number of alerts or series.
    pub limit: usize,
    labels: Templates,
    annotations: Templates,
}

fn compile(texts: &LabelMap) -> Result<Templates, String> {
    let template = |text| AlertTemplate::new(text).map(Arc::new).map_err(|error| error.to_string());
    texts.iter().map(|(name, text)| Ok((name.clone(), template(text)?))).collect()
}

/// A template that fails gives its error as the text, as in Prometheus, so that the alert is still sent.
fn expand(template: &AlertTemplate, data: &AlertTemplateData<'_>) -> String {
    template.render(data).unwrap_or_else(|error| format!("<error expanding template: {error}>"))
}

impl Rule {
    /// Compiles the rules of a group, in their order.
    pub fn all_of(StoredGroup { group, origins }: &StoredGroup) -> Result<Vec<Self>, String> {
        let schedule = Schedule::new(&group.key(), group.spec.effective_interval());
        let group_labels = compile(&group.spec.labels)?;
        // Each rule has its own copy of these.
        let shared = serialize(&(&group.spec.labels, &group.spec.receivers, &group.selector)).len();
        let rule = |(spec, origin): (&RuleSpec, &RuleOrigin)| {
            budget::spend(shared + TEXT_COPIES * serialize(spec).len()).map_err(|error| error.to_string())?;
            let receivers = if spec.receivers.is_empty() { &group.spec.receivers } else { &spec.receivers };
            let mut labels = group_labels.clone();
            if !spec.is_recording {
                labels.extend(compile(&spec.labels)?);
            }
            Ok(Self {
                identity: RuleIdentity {
                    id: origin.id.clone(),
                    tenant: group.tenant.clone(),
                    namespace: group.namespace.clone(),
                    group: group.spec.name.clone(),
                    name: spec.name.clone(),
                    selector: group.selector.clone(),
                    receivers: receivers.clone(),
                    silence: origin.silence,
                    is_recording: spec.is_recording,
                },
                origin: origin.clone(),
                spec: RuleSpec {
                    labels: group.spec.labels.clone().into_iter().chain(spec.labels.clone()).collect(),
                    ..spec.clone()
                },
                query: RuleQuery::parse(spec)?,
                likeness: Likeness::of(group, spec),
                schedule,
                query_offset: nanos(group.spec.query_offset),
                limit: if group.spec.limit == 0 { usize::MAX } else { group.spec.limit as usize },
                labels,
                annotations: compile(&spec.annotations)?,
            })
        };
        group.spec.rules.iter().zip(origins).map(rule).collect()
    }

    pub fn is_match_rule(&self) -> bool {
        matches!(self.query, RuleQuery::Match { .. })
    }

    /// Returns the query in LogQL.
    pub fn logql(&self) -> String {
        match &self.query {
            RuleQuery::Match { logs, .. } if self.spec.is_search => logs.to_string(),
            RuleQuery::Match { .. } | RuleQuery::Metric(_) => self.spec.query.clone(),
        }
    }

    /// Returns the query of a metric rule's evaluation at `at`.
    pub fn instant_query(&self, expr: &MetricExpr, at: i64) -> Query {
        let points = EvalPoints { start: at - self.query_offset, step: self.schedule.interval, count: 1 };
        Query::Metric(MetricQuery { expr: expr.clone(), points, instant: true })
    }

    /// Returns the labels of a series' alert, which identify the alert.
    pub fn alert_labels(&self, sample: &Sample, external: &External) -> LabelMap {
        let data = AlertTemplateData {
            labels: &sample.labels,
            value: sample.value,
            external_labels: &external.labels,
            external_url: &external.url,
            lines: &[],
            link: "",
        };
        let mut labels = sample.labels.clone();
        labels.remove("__name__");
        labels.extend(self.labels.iter().map(|(name, template)| (name.clone(), expand(template, &data))));
        labels.insert(ALERT_NAME_LABEL.to_owned(), self.spec.name.clone());
        labels.retain(|_, value| !value.is_empty());
        labels
    }

    /// Returns the alert which says that the rule keeps failing. It has the rule's constant labels, so that it is routed like the rule.
    pub fn failure_alert(&self, at: i64) -> Alert {
        let is_kept =
            |value: &str| !value.is_empty() && !value.contains("{{") && value.len() <= limits::RULE_NAME_BYTES_MAX;
        let mut labels = self.spec.labels.clone();
        labels.retain(|_, value| is_kept(value));
        let RuleIdentity { namespace, group, name, .. } = &self.identity;
        let own = [
            (ALERT_NAME_LABEL, FAILURE_NAME),
            ("rule_namespace", namespace),
            ("rule_group", group),
            (FAILING_RULE_LABEL, name),
        ];
        labels.extend(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        Alert { labels, value: 1.0, active_at: at, fired_at: Some(at), ..Alert::default() }
    }

    /// Expands the rule's own annotations.
    pub fn annotations(&self, alert: &Alert, lines: &[String], external: &External) -> LabelMap {
        if alert.is_failure() {
            let summary = format!("The rule {} keeps failing; `millpond rules list` shows why", self.spec.name);
            return LabelMap::from([("summary".to_owned(), summary)]);
        }
        let link = format!("{}/{}", external.url, self.link(alert));
        let data = AlertTemplateData {
            labels: &alert.series,
            value: alert.value,
            external_labels: &external.labels,
            external_url: &external.url,
            lines,
            link: &link,
        };
        let annotation =
            |template: &AlertTemplate| shortened(&expand(template, &data), limits::ALERT_ANNOTATION_BYTES_MAX);
        self.annotations.iter().map(|(name, template)| (name.clone(), annotation(template))).collect()
    }

    /// Returns the query for the lines behind an alert: the rule's first log query, narrowed to the series and to the window in which the
    /// alert fired. Returns `None` if the rule reads no records.
    pub fn lines_query(&self, alert: &Alert) -> Option<LogQuery> {
        let (mut logs, start, end, rewritten) = match &self.query {
            _ if alert.is_failure() => return None,
            RuleQuery::Match { logs, .. } => {
                let (start, end) = alert.matched.as_ref().map(|matched| (matched.earliest, matched.latest))?;
                (logs.clone(), start, end, Vec::new())
            }
            RuleQuery::Metric(expr) => {
                let ranges = expr.ranges();
                let range = ranges.iter().find(|range| range.op != RangeOp::AbsentOverTime).or(ranges.first())?;
                let end = alert
                    .fired_at
                    .unwrap_or(alert.active_at)
                    .saturating_sub(self.query_offset)
                    .saturating_sub(range.offset);
                (range.logs.clone(), end.saturating_sub(range.window).saturating_add(1), end, rewritten_labels(expr))
            }
        };
        // Recorded samples do not have the labels that the selector matches.
        if !logs.matchers.iter().any(|matcher| matcher.name == SERVICE_LABEL && matcher.value == SAMPLES_SERVICE) {
            logs.matchers.extend(self.identity.selector.iter().cloned());
        }
        for (name, value) in
            alert.series.iter().filter(|(name, _)| *name != OVERFLOW_LABEL && !rewritten.contains(&name.as_str()))
        {
            let matcher = Matcher { name: name.clone(), op: LabelMatchOp::Equal, value: value.clone() };
            if !logs.matchers.contains(&matcher) {
                logs.stages.push(PipelineStage::Labels(LabelFilter::Text(matcher)));
            }
        }
        let limit = limits::ALERT_LINES as u32;
        Some(LogQuery {
            logs,
            start,
            end: end.saturating_add(1),
            limit,
            direction: SortDirection::Backward,
            after: None,
        })
    }

    /// Returns the query string of the search page that shows an alert's lines.
    pub fn link(&self, alert: &Alert) -> String {
        const SECOND: i64 = 1_000_000_000;
        let Some(LogQuery { logs, start, end, .. }) = self.lines_query(alert) else { return "?view=alerts".to_owned() };
        let (start, end) =
            (start.max(0) / SECOND * SECOND, (end.max(0) / SECOND).saturating_add(1).saturating_mul(SECOND));
        let range = format!("{} to {}", to_rfc3339(start), to_rfc3339(end));
        let [query, range, tenant] =
            [&logs.to_string(), &range, &self.identity.tenant].map(|text| percent_encoded(text));
        format!("?q={query}&range={range}&tenant={tenant}")
    }
}

/// Returns the labels that `label_replace` sets, which the records therefore need not have.
fn rewritten_labels(expr: &MetricExpr) -> Vec<&str> {
    match expr {
        MetricExpr::Number(_) | MetricExpr::Vector(_) | MetricExpr::Range(_) => Vec::new(),
        MetricExpr::Aggregate { inner, .. } => rewritten_labels(inner),
        MetricExpr::Binary { left, right, .. } => [rewritten_labels(left), rewritten_labels(right)].concat(),
        MetricExpr::LabelReplace { inner, to, .. } => [rewritten_labels(inner), vec![to.as_str()]].concat(),
    }
}

pub(crate) fn percent_encoded(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    encoded
}
