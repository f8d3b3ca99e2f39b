//! Decides which alerts the next request to a receiver contains.
//!
//! A webhook gets each notification once and in order. Alertmanager keeps its own state, so it gets the sum of what it is owed together with
//! all firing alerts, and gets those again before they expire.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::alerts::{Alert, Change, Transition};
use crate::state::{Destination, RuleState};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReceiverKind {
    Alertmanager,
    Webhook,
    Slack,
    /// It gets the samples of recording rules, and no alerts.
    RemoteWrite,
}

impl ReceiverKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alertmanager => "alertmanager",
            Self::Webhook => "webhook",
            Self::Slack => "slack",
            Self::RemoteWrite => "remote_write",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertStatus {
    /// The alert has started to fire, or a match rule has found records.
    New,
    /// The receiver already knows that it fires.
    Unchanged,
    Resolved {
        at: i64,
    },
    /// It fired and resolved before the receiver could be told.
    Missed {
        resolved_at: i64,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    /// The last notification that the message delivers, or `None` if it only repeats firing alerts.
    pub sequence: Option<u64>,
    /// New alerts come first and then resolved ones, because a short form shows only the start. Empty if there is nothing left to say.
    pub alerts: Vec<(Alert, AlertStatus)>,
    pub is_silenced: bool,
}

/// Reduces transitions to one status per alert.
fn summarize<'a>(transitions: impl Iterator<Item = &'a Transition>) -> Vec<(Alert, AlertStatus)> {
    // The flag is set if the receiver knew of the alert before the first transition.
    let mut latest = BTreeMap::new();
    for transition in transitions.filter(|transition| transition.change.is_notified()) {
        latest.entry(&transition.alert.labels).or_insert((transition, transition.change == Change::Resolved)).0 =
            transition;
    }
    let status = |(Transition { at, change, alert }, was_known): (&Transition, bool)| match change {
        Change::Resolved if was_known => (alert.clone(), AlertStatus::Resolved { at: *at }),
        Change::Resolved => (alert.clone(), AlertStatus::Missed { resolved_at: *at }),
        Change::Firing | Change::Matched | Change::Pending | Change::Cancelled => (alert.clone(), AlertStatus::New),
    };
    latest.into_values().map(status).collect()
}

impl Message {
    /// Returns the next message for a receiver, or `None` if it is owed nothing and, for Alertmanager, nothing fires.
    pub fn next(state: &RuleState, receiver: &Destination, kind: ReceiverKind) -> Option<Self> {
        let mut changes = state.owed_to(receiver).flat_map(|notification| &notification.transitions);
        // Each notification of a match rule stands for other records, so none replaces another.
        let is_cumulative =
            kind == ReceiverKind::Alertmanager && changes.all(|transition| transition.change != Change::Matched);
        let owed: Vec<_> = state.owed_to(receiver).take(if is_cumulative { usize::MAX } else { 1 }).collect();
        let mut alerts = summarize(owed.iter().flat_map(|notification| &notification.transitions));
        let through = if is_cumulative { i64::MAX } else { owed.last()?.at };
        let is_unchanged = |alert: &&Alert| {
            alert.fired_at <= Some(through)
                && alerts.binary_search_by(|(changed, _)| changed.labels.cmp(&alert.labels)).is_err()
        };
        // An alert that has resolved since was firing at the time, and a retry must list the same alerts as the first attempt.
        let later = state.owed_to(receiver).skip(owed.len()).flat_map(|notification| &notification.transitions);
        let resolved_since =
            later.filter(|transition| transition.change == Change::Resolved).map(|transition| &transition.alert);
        let firing = state.firing().chain(resolved_since).filter(is_unchanged);
        let mut unchanged: Vec<_> = firing.map(|alert| (alert.clone(), AlertStatus::Unchanged)).collect();
        unchanged.sort_by(|(one, _), (other, _)| one.labels.cmp(&other.labels));
        alerts.sort_by_key(|(_, status)| matches!(status, AlertStatus::Resolved { .. }));
        alerts.extend(unchanged);
        // Alertmanager would take an alert that is no longer repeated for resolved.
        let silence = state.rule.silence.filter(|it| kind != ReceiverKind::Alertmanager && it.covers(through));
        let last_told =
            state.former.iter().find(|(name, _)| matches!(receiver, Destination::Receiver(it) if it == *name));
        let taken_off = last_told.map(|(_, at)| at + 1).filter(|from| *from <= through);
        if let Some(from) = silence.map(|silence| silence.from).into_iter().chain(taken_off).min() {
            // A receiver would keep an incident open that it had learned of before.
            // It would close one that goes on, unless it also gets the other alerts that it knows.
            alerts.retain(|(alert, status)| {
                matches!(status, AlertStatus::Resolved { .. } | AlertStatus::Unchanged) && alert.fired_at < Some(from)
            });
            if alerts.iter().all(|(_, status)| *status == AlertStatus::Unchanged) {
                alerts.clear();
            }
        }
        let sequence = owed.last().map(|notification| notification.sequence);
        (sequence.is_some() || !alerts.is_empty()).then_some(Self { sequence, alerts, is_silenced: silence.is_some() })
    }
}
