//! A rate limiter for a node's transfers and scrubbing. It applies either always, or only while the node is storing records, so that ingest
//! never waits for transfers.
//!
//! The caller passes in the time and gets back a delay. The limiter never rejects a request, so callers must bound how many wait.

use std::time::Duration;

use millpond_base::limits::TRANSFER_UNTHROTTLED_AFTER;

/// A token bucket of bytes, shared by all transfers of a node.
#[derive(Clone, Copy, Debug)]
pub struct TransferRateLimiter {
    bytes_per_second: u64,
    /// The bucket's capacity, as the time needed to refill it.
    burst: Duration,
    /// The time at which the rate limit will have caught up with all bytes reserved so far.
    paid_until: Duration,
    /// The limit applies until this time, because records were stored recently. `None` means that it always applies.
    active_until: Option<Duration>,
}

impl TransferRateLimiter {
    /// Creates a limiter that always applies.
    ///
    /// # Panics
    /// Panics if `bytes_per_second` is zero.
    #[must_use]
    pub fn new(bytes_per_second: u64, burst_bytes: u64) -> Self {
        assert!(bytes_per_second > 0, "the rate must be greater than zero");
        let mut limiter =
            Self { bytes_per_second, burst: Duration::ZERO, paid_until: Duration::ZERO, active_until: None };
        limiter.burst = limiter.cost(burst_bytes);
        limiter
    }

    /// Creates a limiter that applies only while records are being stored.
    ///
    /// # Panics
    /// Panics if `bytes_per_second` is zero.
    #[must_use]
    pub fn during_ingest(bytes_per_second: u64, burst_bytes: u64) -> Self {
        Self { active_until: Some(Duration::ZERO), ..Self::new(bytes_per_second, burst_bytes) }
    }

    /// Notes that a record was stored, which keeps the limit active.
    pub fn on_ingest(&mut self, now: Duration) {
        self.active_until = self.active_until.map(|until| until.max(now + TRANSFER_UNTHROTTLED_AFTER));
    }

    /// Reserves `bytes` and returns how long the caller must wait before using them. `now` is the time since any fixed instant. If it goes
    /// backwards, callers only wait longer.
    pub fn reserve(&mut self, now: Duration, bytes: u64) -> Duration {
        if self.active_until.is_some_and(|until| now >= until) {
            return Duration::ZERO;
        }
        let from = self.paid_until.max(now.saturating_sub(self.burst));
        self.paid_until = from + self.cost(bytes);
        from.saturating_sub(now)
    }

    fn cost(&self, bytes: u64) -> Duration {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn no_interval_exceeds_the_rate_plus_the_burst(
            asks in prop::collection::vec((0..500_u64, 1..200_u64), 1..60),
        ) {
            let mut limiter = TransferRateLimiter::new(1_000, 300);
            let mut now = Duration::ZERO;
            let mut passed: Vec<(Duration, u64)> = Vec::new();
            for (pause, bytes) in asks {
                now += Duration::from_millis(pause);
                let at = now + limiter.reserve(now, bytes);
                passed.push((at, bytes));
            }
            for (start, (from, _)) in passed.iter().enumerate() {
                for end in start..passed.len() {
                    let span = passed[end].0 - *from;
                    let bytes: u64 = passed[start..end].iter().map(|(_, bytes)| bytes).sum();
                    prop_assert!(u128::from(bytes) <= 300 + span.as_millis() + 1, "{bytes} in {span:?}");
                }
            }
        }
    }

    #[test]
    fn a_steady_transfer_runs_at_exactly_the_rate() {
        let mut limiter = TransferRateLimiter::new(1_000, 0);
        let mut now = Duration::from_secs(5);
        for _ in 0..100 {
            now += limiter.reserve(now, 50);
        }
        assert_eq!(now, Duration::from_secs(5) + Duration::from_millis(99 * 50));
    }

    #[test]
    fn the_limit_applies_only_while_records_are_being_stored() {
        let (mut limiter, second) = (TransferRateLimiter::during_ingest(1_000, 0), Duration::from_secs(1));
        assert_eq!([limiter.reserve(second, 90_000), limiter.reserve(second, 90_000)], [Duration::ZERO; 2]);
        limiter.on_ingest(second);
        assert_eq!([limiter.reserve(second, 500), limiter.reserve(second, 500)], [Duration::ZERO, second / 2]);
        let later = second + TRANSFER_UNTHROTTLED_AFTER;
        assert_eq!([limiter.reserve(later, 90_000), limiter.reserve(later, 90_000)], [Duration::ZERO; 2]);
    }
}
