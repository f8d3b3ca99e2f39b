//! Keeps a shard's time running after clocks that were far ahead have been corrected.
//!
//! Shard time never decreases. If it stood still until the clocks caught up, no stream would become idle, and every tenant would reach
//! its stream limit. So it runs on at half speed, which also lets the clocks catch up.

use millpond_core::time::nanos;
use tokio::time::Instant;

use crate::context::state::ClusterTime;

#[derive(Debug, Default)]
pub(super) struct ShardClock {
    /// The shard time in nanoseconds when it was first seen to be far ahead.
    ahead: Option<(i64, Instant)>,
}

impl ShardClock {
    /// Takes note of the applied shard time, in milliseconds. `now` is this node's clock.
    pub(super) fn observe(&mut self, shard_time: u64, time: &ClusterTime, now: i64) {
        let nanoseconds = i64::try_from(shard_time).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        time.record_committed(nanoseconds);
        let is_ahead = time.is_from_wrong_clock(nanoseconds, now);
        self.ahead = is_ahead.then(|| self.ahead.unwrap_or((nanoseconds, Instant::now())));
    }

    /// Returns the time to stamp on an entry if the leader's time is `now`.
    pub(super) fn stamp(&self, now: i64) -> i64 {
        let Some((time, since)) = self.ahead else { return now };
        time.saturating_add(nanos(since.elapsed() / 2))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::context::state::tests::node_state;

    const HOUR: i64 = 3_600_000_000_000;

    #[tokio::test(start_paused = true)]
    async fn a_shard_time_that_is_far_ahead_runs_on_until_the_clocks_catch_up() {
        let (node_state, mut clock) = (node_state(), ShardClock::default());
        clock.observe(10 * 3_600_000, node_state.time(), HOUR);
        tokio::time::advance(Duration::from_secs(4 * 3_600)).await;
        clock.observe(10 * 3_600_000, node_state.time(), 5 * HOUR);
        assert_eq!(clock.stamp(5 * HOUR), 12 * HOUR);
        clock.observe(12 * 3_600_000, node_state.time(), 13 * HOUR);
        assert_eq!(clock.stamp(13 * HOUR), 13 * HOUR);
    }
}
