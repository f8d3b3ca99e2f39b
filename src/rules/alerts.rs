//! The state machine of a metric rule's alerts, which follows Prometheus.
//!
//! An alert is pending when its series first appears, and fires once the series has been present for `for`. It differs in one point: a rule
//! that exceeds its `limit` keeps its alerts, as after any other failed evaluation, where Prometheus forgets them.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::label::Labels;
use millpond_base::limits;
use millpond_base::time::nanos;
use serde::{Deserialize, Serialize};

use crate::LabelMap;
use crate::matches::{MatchedRecords, OVERFLOW_LABEL};
use crate::rule::{ALERT_NAME_LABEL, External, Rule, Sample};

/// The name of the alert of a rule that keeps failing.
pub const FAILURE_NAME: &str = "MillpondRuleFailing";
pub(crate) const FAILING_RULE_LABEL: &str = "millpond_rule";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    pub labels: LabelMap,
    /// The labels of the series, before the rule's were added.
    pub series: LabelMap,
    pub value: f64,
    pub active_at: i64,
    /// `None` while it is pending.
    pub fired_at: Option<i64>,
    /// The first evaluation without its series, while `keep_firing_for` holds it.
    pub keep_firing_since: Option<i64>,
    /// The records of a match rule's alert.
    pub matched: Option<MatchedRecords>,
}

impl Alert {
    /// Returns true for the alert of a rule that keeps failing.
    pub fn is_failure(&self) -> bool {
        self.labels.get(ALERT_NAME_LABEL).is_some_and(|name| name == FAILURE_NAME)
            && self.labels.contains_key(FAILING_RULE_LABEL)
    }
}

/// Replaces the series beyond `max` by one that counts them. Those with an alert stay, so that none resolves, and then the largest.
/// An alert without a series counts while `keep_firing_for` holds it.
pub fn with_overflow(mut samples: Vec<Sample>, alerts: &[Alert], max: usize) -> Vec<Sample> {
    let is_held = |alert: &&Alert| alert.keep_firing_since.is_some() && !alert.series.contains_key(OVERFLOW_LABEL);
    let mut held = BTreeSet::from_iter(alerts.iter().filter(is_held).map(|alert| &alert.series));
    for sample in &samples {
        held.remove(&sample.labels);
    }
    if samples.len() + held.len() > max {
        let active = BTreeSet::from_iter(alerts.iter().map(|alert| &alert.series));
        let (mut kept, mut new): (Vec<_>, Vec<_>) = samples.into_iter().partition(|it| active.contains(&it.labels));
        let room = max.saturating_sub(held.len()).max(kept.len());
        new.sort_by(|one, other| other.value.total_cmp(&one.value).then_with(|| one.labels.cmp(&other.labels)));
        kept.append(&mut new);
        let (value, labels) =
            (kept.drain(room.min(kept.len())..).len() as f64, [(OVERFLOW_LABEL.to_owned(), "true".to_owned())]);
        kept.extend((value > 0.0).then(|| Sample { labels: labels.into(), value }));
        samples = kept;
    }
    samples
}

/// Returns a hash of a label set.
pub fn fingerprint(labels: &LabelMap) -> u64 {
    Labels::new(labels.clone()).hash()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    Pending,
    Firing,
    Resolved,
    /// A pending alert ended without firing.
    Cancelled,
    /// A match rule found records.
    Matched,
}

impl Change {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Firing => "firing",
            Self::Resolved => "resolved",
            Self::Cancelled => "cancelled",
            Self::Matched => "matched",
        }
    }

    /// Returns true if receivers are told of the change.
    pub fn is_notified(self) -> bool {
        matches!(self, Self::Firing | Self::Resolved | Self::Matched)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Transition {
    pub at: i64,
    pub change: Change,
    pub alert: Alert,
}

impl Transition {
    /// Returns the transition that ends an alert.
    pub fn end(alert: Alert, at: i64) -> Self {
        Self { at, change: if alert.fired_at.is_some() { Change::Resolved } else { Change::Cancelled }, alert }
    }
}

/// A result that a rule cannot use. The rule's alerts stay as they were.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    #[error("two series have the labels {0} after the rule's labels were applied")]
    SameLabels(String),
    #[error("exceeded the group's limit of {limit} with {count} alerts or series")]
    OverLimit { count: usize, limit: usize },
    #[error(
        "a series has more than {} bytes of labels; aggregate it, for example with `sum by (service_name)`",
        limits::ALERT_LABELS_BYTES_MAX
    )]
    LabelsTooLarge,
}

pub(crate) fn label_bytes(labels: &LabelMap) -> usize {
    labels.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Keys samples by their final labels, and checks the limits.
pub(crate) fn by_labels(
    samples: Vec<Sample>,
    labels_of: impl Fn(&Sample) -> LabelMap,
) -> Result<BTreeMap<LabelMap, Sample>, EvaluationError> {
    let mut keyed = BTreeMap::new();
    for sample in samples {
        let labels = labels_of(&sample);
        if label_bytes(&labels).max(label_bytes(&sample.labels)) > limits::ALERT_LABELS_BYTES_MAX {
            return Err(EvaluationError::LabelsTooLarge);
        }
        if keyed.contains_key(&labels) {
            return Err(EvaluationError::SameLabels(Labels::new(labels).to_string()));
        }
        keyed.insert(labels, sample);
    }
    Ok(keyed)
}

/// Applies the result of the evaluation at `at` to a rule's alerts, and returns their transitions.
pub fn advance(
    alerts: &mut Vec<Alert>,
    rule: &Rule,
    at: i64,
    samples: Vec<Sample>,
    external: &External,
) -> Result<Vec<Transition>, EvaluationError> {
    let mut present = by_labels(samples, |sample| rule.alert_labels(sample, external))?;
    let is_kept = |alert: &Alert| {
        alert.fired_at.is_some()
            && !alert.is_failure()
            && at - alert.keep_firing_since.unwrap_or(at) < nanos(rule.spec.keep_firing_for)
    };
    let count =
        present.len() + alerts.iter().filter(|alert| !present.contains_key(&alert.labels) && is_kept(alert)).count();
    if count > rule.limit {
        return Err(EvaluationError::OverLimit { count, limit: rule.limit });
    }
    let mut transitions = Vec::new();
    for alert in std::mem::take(alerts) {
        match present.remove(&alert.labels) {
            Some(Sample { labels, value }) => {
                alerts.push(Alert { series: labels, value, keep_firing_since: None, ..alert })
            }
            None if is_kept(&alert) => {
                alerts.push(Alert { keep_firing_since: alert.keep_firing_since.or(Some(at)), ..alert })
            }
            None => transitions.push(Transition::end(alert, at)),
        }
    }
    let known = alerts.len();
    let new =
        |(labels, Sample { labels: series, value })| Alert { labels, series, value, active_at: at, ..Alert::default() };
    alerts.extend(present.into_iter().map(new));
    for (index, alert) in alerts.iter_mut().enumerate().filter(|(_, alert)| alert.fired_at.is_none()) {
        if at - alert.active_at >= nanos(rule.spec.pending_for) {
            alert.fired_at = Some(at);
            transitions.push(Transition { at, change: Change::Firing, alert: alert.clone() });
        } else if index >= known {
            transitions.push(Transition { at, change: Change::Pending, alert: alert.clone() });
        }
    }
    Ok(transitions)
}

/// Returns true if two lists of alerts differ in more than their values, so that the newer one must be stored.
pub fn differ(one: &[Alert], other: &[Alert]) -> bool {
    fn state(alert: &Alert) -> (&LabelMap, i64, Option<i64>, Option<i64>) {
        (&alert.labels, alert.active_at, alert.fired_at, alert.keep_firing_since)
    }
    !one.iter().map(state).eq(other.iter().map(state))
}

/// Formats a value as Prometheus's API does, such as `1.5e+03`.
pub fn value_text(value: f64) -> String {
    match format!("{value:e}").split_once('e') {
        Some((digits, exponent)) => {
            format!("{digits}e{:+03}", exponent.parse::<i32>().expect("Rust writes a decimal exponent"))
        }
        None if value.is_nan() => "NaN".to_owned(),
        None => if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
    }
}
