//! Lets a metric rule go on from the last time that it has queried when its `query_offset` changes, so that it neither skips nor repeats any.
//!
//! A rule's progress is a time of evaluation, and never goes back. After a shorter offset, the rule makes up for evaluations before its
//! progress. After a longer one, it passes those that would query the past again.

use serde::{Deserialize, Serialize};

use crate::alerts::Transition;
use crate::rule::Rule;
use crate::state::{Evaluated, RuleState};

/// Keeps the transitions of two evaluations apart, also for receivers that round times.
const MILLISECOND: i64 = 1_000_000;

/// Relates a rule's progress to the times that it has queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queried {
    /// The `query_offset` of the last evaluation.
    pub offset: i64,
    /// The last time that was queried, until that is `offset` before the progress again.
    pub through: Option<i64>,
}

impl Queried {
    pub fn with_offset(offset: i64) -> Self {
        Self { offset, through: None }
    }

    pub fn of(rule: &Rule, state: Option<&RuleState>) -> Self {
        state.and_then(|state| state.queried).or(rule.origin.queried).unwrap_or(Self::with_offset(rule.query_offset))
    }
}

impl RuleState {
    /// Returns the time after which the evaluations of a rule go on, if its progress is `through`.
    pub fn continues_after(&self, rule: &Rule, through: i64) -> i64 {
        let queried = Queried::of(rule, Some(self));
        if queried == Queried::with_offset(rule.query_offset) {
            return through;
        }
        let last = rule.schedule.at_or_before(through).max(self.resumes_at(&rule.origin));
        queried.through.unwrap_or(last - queried.offset) + rule.query_offset
    }

    /// Returns an outcome without any evaluation. `for` and `keep_firing_for` keep counting the time that was queried.
    pub fn unchanged(&self, rule: &Rule) -> Evaluated {
        let (shift, mut alerts) = (rule.query_offset - Queried::of(rule, Some(self)).offset, self.alerts.clone());
        for alert in &mut alerts {
            alert.active_at += if alert.fired_at.is_none() { shift } else { 0 };
            alert.keep_firing_since = alert.keep_firing_since.map(|since| since + shift);
        }
        Evaluated { alerts, ..Evaluated::default() }
    }

    /// Completes the outcome of the evaluations through `last`, which bring the rule's progress to `through`.
    pub fn complete(&self, rule: &Rule, mut evaluated: Evaluated, (last, through): (i64, i64)) -> Evaluated {
        let (old, steady) = (Queried::of(rule, Some(self)), Queried::with_offset(rule.query_offset));
        if old != steady {
            date_after(&mut evaluated.transitions, self.evaluated_at.max(self.notified_at));
        }
        let new = Queried { through: (last != through).then(|| last - rule.query_offset), ..steady };
        Evaluated { at: through, queried: (new != old).then_some(new), ..evaluated }
    }
}

/// Keeps the history in order, and an alert from ending before it began.
fn date_after(transitions: &mut [Transition], mut previous: i64) {
    for of_evaluation in transitions.chunk_by_mut(|one, next| one.at == next.at) {
        previous = of_evaluation[0].at.max(previous + MILLISECOND);
        of_evaluation.iter_mut().for_each(|transition| transition.at = previous);
    }
}
