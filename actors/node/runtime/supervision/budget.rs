//! The restart budget, which decides whether a child is restarted, after what delay, and when its supervisor gives up.
//!
//! It has no access to actors or clocks. The caller passes in the time of each exit.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

/// What a supervisor does when a child actor has been restarted too often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartLimitAction {
    /// The supervisor fails with the child's exit reason, which escalates to its own supervisor.
    StopParent,
    /// The child is marked `down` and retried after this delay. Its siblings keep running.
    DownThenRetry(Duration),
}

/// A restart policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Restarts allowed within `period`.
    pub intensity: u32,
    /// The sliding window in which exits are counted.
    pub period: Duration,
    /// The initial and maximum restart delay. The delay doubles with each restart within `period`.
    pub backoff: (Duration, Duration),
    /// The action to take when the actor fails more than `intensity` times within `period`.
    pub after_budget: RestartLimitAction,
}

impl RestartPolicy {
    /// For actors that the node depends on: a few restarts, then the node exits with an error.
    pub const VITAL: Self = Self {
        intensity: 5,
        period: Duration::from_secs(60),
        backoff: (Duration::from_millis(50), Duration::from_secs(2)),
        after_budget: RestartLimitAction::StopParent,
    };
    /// For actors whose failure must not affect their siblings: a few restarts, then marked down and retried every minute.
    pub const ISOLATED: Self = Self {
        intensity: 5,
        period: Duration::from_secs(60),
        backoff: (Duration::from_millis(50), Duration::from_secs(2)),
        after_budget: RestartLimitAction::DownThenRetry(Duration::from_secs(60)),
    };
    /// For actors that cannot be restarted within the process: the first exit stops the parent.
    pub const NEVER: Self = Self {
        intensity: 0,
        period: Duration::from_secs(60),
        backoff: (Duration::ZERO, Duration::ZERO),
        after_budget: RestartLimitAction::StopParent,
    };
}

impl fmt::Display for RestartPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.intensity == 0 {
            f.write_str("never restarted")?;
        } else {
            let (first, longest) = self.backoff;
            write!(f, "{} restarts in {:?}, backoff {first:?} to {longest:?}", self.intensity, self.period)?;
        }
        match self.after_budget {
            RestartLimitAction::StopParent => f.write_str(", then the parent stops"),
            RestartLimitAction::DownThenRetry(after) => write!(f, ", then down, retry after {after:?}"),
        }
    }
}

/// A supervisor's response to the exit of a child actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the child after this delay.
    RestartAfter(Duration),
    /// The budget is exhausted: apply [`RestartPolicy::after_budget`].
    GiveUp,
}

/// Counts the recent exits of one child actor, to decide whether it may be restarted again. Holds at most `intensity` entries.
#[derive(Clone, Debug)]
pub struct RestartBudget {
    policy: RestartPolicy,
    exits: VecDeque<Instant>,
}

/// An actor's restart limit and how much of it is used, as shown in the live status.
#[derive(Debug, Hash, Serialize)]
pub(super) struct RestartBudgetRow {
    /// The number of restarts allowed within `seconds`.
    allowed: u32,
    seconds: u64,
    /// Restarts within the last `seconds`.
    spent: usize,
    /// How long the actor stays down once the budget is exhausted. `None` means that its parent stops.
    down_seconds: Option<u64>,
}

impl RestartBudget {
    pub fn new(policy: RestartPolicy) -> Self {
        Self { policy, exits: VecDeque::new() }
    }

    pub(super) fn policy(&self) -> RestartPolicy {
        self.policy
    }

    pub(super) fn row(&self, now: Instant) -> RestartBudgetRow {
        let RestartPolicy { intensity, period, after_budget, .. } = self.policy;
        let spent = self.exits.iter().filter(|exit| now.duration_since(**exit) < period).count();
        let down_seconds = match after_budget {
            RestartLimitAction::StopParent => None,
            RestartLimitAction::DownThenRetry(after) => Some(after.as_secs()),
        };
        RestartBudgetRow { allowed: intensity, seconds: period.as_secs(), spent, down_seconds }
    }

    /// Records an exit and decides whether to restart.
    pub fn on_exit(&mut self, now: Instant) -> RestartDecision {
        while self.exits.front().is_some_and(|exit| now.duration_since(*exit) >= self.policy.period) {
            self.exits.pop_front();
        }
        if self.exits.len() >= self.policy.intensity as usize {
            return RestartDecision::GiveUp;
        }
        let (first, longest) = self.policy.backoff;
        let doublings = u32::try_from(self.exits.len()).unwrap_or(u32::MAX).min(31);
        self.exits.push_back(now);
        RestartDecision::RestartAfter(first.saturating_mul(1 << doublings).min(longest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTART: RestartPolicy = RestartPolicy {
        intensity: 3,
        period: Duration::from_secs(10),
        backoff: (Duration::from_millis(100), Duration::from_millis(250)),
        after_budget: RestartLimitAction::StopParent,
    };

    #[test]
    fn the_backoff_doubles_up_to_its_maximum_until_the_budget_is_exhausted() {
        let mut budget = RestartBudget::new(RESTART);
        let now = Instant::now();
        for wait in [100, 200, 250] {
            assert_eq!(budget.on_exit(now), RestartDecision::RestartAfter(Duration::from_millis(wait)));
        }
        assert_eq!(budget.on_exit(now), RestartDecision::GiveUp);
    }

    #[test]
    fn an_exit_older_than_the_period_is_forgotten() {
        let mut budget = RestartBudget::new(RESTART);
        let start = Instant::now();
        for second in [0, 4, 8] {
            budget.on_exit(start + Duration::from_secs(second));
        }
        assert_eq!(budget.on_exit(start + Duration::from_secs(9)), RestartDecision::GiveUp);
        assert_eq!(
            budget.on_exit(start + Duration::from_secs(10)),
            RestartDecision::RestartAfter(Duration::from_millis(250)),
            "the first exit left the window, two are still in it"
        );
    }

    #[test]
    fn zero_intensity_means_no_restart() {
        assert_eq!(RestartBudget::new(RestartPolicy::NEVER).on_exit(Instant::now()), RestartDecision::GiveUp);
    }

    #[test]
    fn a_restart_policy_is_displayed_as_text() {
        assert_eq!(
            RestartPolicy::ISOLATED.to_string(),
            "5 restarts in 60s, backoff 50ms to 2s, then down, retry after 60s"
        );
        assert_eq!(RestartPolicy::NEVER.to_string(), "never restarted, then the parent stops");
    }
}
