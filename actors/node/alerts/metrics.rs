//! Metrics of rules and notifications. Only the evaluator's node reports the gauges.

use prometheus_client::metrics::counter::Counter;

use super::AlertsHandle;
use super::status::RuleStatus;
use crate::runtime::metrics::{CounterFamily, MetricSet, Metrics};

#[derive(Debug)]
pub(super) struct AlertMetrics {
    evaluations: CounterFamily<1>,
    pub(super) matched: Counter,
    notifications: CounterFamily<2>,
}

impl MetricSet for AlertMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self {
            evaluations: metrics.add("rule_evaluations", "Evaluations of metric rules, by outcome"),
            matched: metrics.add("rule_matched_records", "Records that match rules have alerted on"),
            notifications: metrics.add("notifications", "Attempts to notify a receiver, by outcome"),
        }
    }
}

impl AlertMetrics {
    /// Counts evaluations that were `done`, that `failed`, or that were `skipped` for good.
    pub(super) fn evaluated(&self, outcome: &'static str, count: u64) {
        self.evaluations.get_or_create(&[("outcome", outcome.into())]).inc_by(count);
    }

    /// Counts notifications that were `sent`, `silenced` or `repeated`, that `failed` and will be retried, or that were `dropped`.
    pub(super) fn notified(&self, receiver: &str, outcome: &'static str, count: u64) {
        self.notifications
            .get_or_create(&[("receiver", receiver.to_owned().into()), ("outcome", outcome.into())])
            .inc_by(count);
    }
}

pub fn register(alerts: &AlertsHandle) {
    let metrics = &alerts.context.metrics;
    metrics.register::<AlertMetrics>();
    let sum = |name, help, count: fn(&RuleStatus) -> u64| {
        let statuses = alerts.statuses.clone();
        metrics.gauge(name, help, move || Some(statuses.lock().as_ref()?.values().map(count).sum()));
    };
    sum("rules_failing", "Rules whose last evaluation failed", |status| status.error.is_some().into());
    sum("alerts_pending", "Pending alerts of metric rules", |status| status.counts.pending);
    sum("alerts_firing", "Firing alerts of metric rules", |status| status.counts.firing);
    sum("notifications_waiting", "Notifications that a receiver or the history still lacks", |status| {
        status.counts.waiting
    });
    let (statuses, clock) = (alerts.statuses.clone(), alerts.context.env.clock.clone());
    metrics.gauge("rule_evaluation_lag_seconds", "Age of the oldest evaluation that is due, or 0", move || {
        let oldest = statuses.lock().as_ref()?.values().filter_map(|status| Some(status.progress?.1)).min();
        Some(oldest.and_then(|due| u64::try_from(clock.now().saturating_sub(due) / 1_000_000_000).ok()).unwrap_or(0))
    });
}
