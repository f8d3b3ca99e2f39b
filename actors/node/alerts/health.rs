//! Records whether a rule's evaluations succeed, and tells its receivers when they keep failing, because it cannot alert then.

use std::time::Duration;

use millpond_core::limits;
use millpond_core::rules::rule::{Rule, RuleIdentity};
use millpond_core::rules::shortened;
use tokio::time::Instant;

use super::RuleFailure;
use super::term::Term;

impl Term {
    /// Records the outcome of an evaluation. The error may quote records, so it is not logged.
    ///
    /// If that changes the rule's stored state, it returns the generation that it has replaced.
    pub(super) async fn set_health(&self, rule: &Rule, began: Instant, failure: Option<&RuleFailure>) -> Option<u64> {
        let RuleIdentity { id, tenant, namespace, group, name, .. } = &rule.identity;
        let (now, error) =
            (self.alerts.now(), failure.map(|it| shortened(&it.to_string(), limits::RULE_ERROR_BYTES_MAX)));
        let (was_healthy, since, is_reported) = self.alerts.statuses.with(id, |status| {
            (status.last, status.last_began) = (Some((now, began.elapsed())), Some(began));
            status.failing_since = failure.and(status.failing_since.or(Some(began)));
            (std::mem::replace(&mut status.error, error).is_none(), status.failing_since, status.is_failure_reported)
        });
        if was_healthy && failure.is_some() {
            tracing::warn!(name: "rule_failed", tenant, namespace, group, rule = name, "a rule failed; `millpond rules list` shows why");
        }
        // What a retry cannot mend is reported with the third evaluation.
        let twice = 2 * Duration::from_nanos(rule.schedule.interval.cast_unsigned());
        let is_lasting = failure.is_some_and(|failure| !failure.is_transient());
        let patience = limits::RULE_FAILING_AFTER.min(if is_lasting { twice } else { Duration::MAX });
        let is_failing = since.map_or(Some(false), |since| (since.elapsed() >= patience).then_some(true))?;
        (is_reported != Some(is_failing)).then_some(())?;
        let state = self.state(&rule.identity).ok()?;
        let change = state.with_failure(is_failing.then(|| rule.failure_alert(now)), now);
        let replaced = change.is_some().then_some(state.generation);
        if let Some(change) = change {
            // The next evaluation tries again.
            self.record(&rule.identity, state.generation, change).await.ok()?;
        }
        self.alerts.statuses.with(id, |status| status.is_failure_reported = Some(is_failing));
        replaced
    }
}
