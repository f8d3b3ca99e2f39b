//! A rate limiter for a node's transfers and scrubbing. It applies either always, or only while the node is storing records, so that ingest
//! never waits for transfers. [`TransferBandwidth`] raises the rate of transfers while the WAL's latency shows that the disk can bear it.
//!
//! The caller passes in the time and gets back a delay. The limiter never rejects a request, so callers must bound how many wait.

use std::time::Duration;

use millpond_base::limits::{
    TRANSFER_ADJUST_INTERVAL, TRANSFER_BURST_BYTES, TRANSFER_NORMAL_INTERVALS, TRANSFER_SYNC_LATENCY_MAX,
    TRANSFER_SYNC_SLACK, TRANSFER_UNTHROTTLED_AFTER,
};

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
    fn during_ingest(bytes_per_second: u64, burst_bytes: u64) -> Self {
        Self { active_until: Some(Duration::ZERO), ..Self::new(bytes_per_second, burst_bytes) }
    }

    /// Notes that a record was stored, which keeps the limit active.
    fn on_ingest(&mut self, now: Duration) {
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

/// Whether a node requests bytes from a peer or reads them for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferDirection {
    Fetch,
    Serve,
}

/// The rate limits of a node's transfers, one per direction, with a rate that follows the WAL's sync latency.
///
/// The rate starts at the floor. After each interval it grows by half the floor if it delayed a transfer, and is halved if the slowest sync
/// was well above normal. Normal is learned from intervals without transfers, so a transfer cannot make its own cost look normal.
#[derive(Clone, Copy, Debug)]
pub struct TransferBandwidth {
    floor: u64,
    ceiling: u64,
    fetching: TransferRateLimiter,
    serving: TransferRateLimiter,
    /// The moving average of the slowest sync per interval. `None` until the first interval has ended.
    normal: Option<Duration>,
    interval: ObservedInterval,
}

/// What happened since the rate was last adjusted.
#[derive(Clone, Copy, Debug, Default)]
struct ObservedInterval {
    /// The time of the first sync.
    began: Option<Duration>,
    slowest_sync: Duration,
    transferred: bool,
    /// Whether the limit delayed a transfer. If not, a higher rate would be untested.
    delayed: bool,
}

impl TransferBandwidth {
    /// Creates limits that stay between `floor` and `ceiling` bytes per second while records are being stored.
    ///
    /// # Panics
    /// Panics if `floor` is zero.
    #[must_use]
    pub fn new(floor: u64, ceiling: u64) -> Self {
        let limiter = TransferRateLimiter::during_ingest(floor, TRANSFER_BURST_BYTES);
        let (ceiling, interval) = (ceiling.max(floor), ObservedInterval::default());
        Self { floor, ceiling, fetching: limiter, serving: limiter, normal: None, interval }
    }

    /// Returns the current limit of each direction, in bytes per second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.fetching.bytes_per_second
    }

    /// Notes that a record was stored, which keeps the limits active.
    pub fn on_ingest(&mut self, now: Duration) {
        self.fetching.on_ingest(now);
        self.serving.on_ingest(now);
    }

    /// Like [`TransferRateLimiter::reserve`].
    pub fn reserve(&mut self, direction: TransferDirection, now: Duration, bytes: u64) -> Duration {
        let wait = match direction {
            TransferDirection::Fetch => self.fetching.reserve(now, bytes),
            TransferDirection::Serve => self.serving.reserve(now, bytes),
        };
        self.interval.transferred = true;
        self.interval.delayed |= !wait.is_zero();
        wait
    }

    /// Notes that a write and sync of the WAL took `latency`, and adjusts the rate if an interval has ended.
    pub fn on_sync(&mut self, now: Duration, latency: Duration) {
        self.interval.slowest_sync = self.interval.slowest_sync.max(latency);
        if now.saturating_sub(*self.interval.began.get_or_insert(now)) < TRANSFER_ADJUST_INTERVAL {
            return;
        }
        let ended = std::mem::replace(&mut self.interval, ObservedInterval { began: Some(now), ..Default::default() });
        let rate = self.next_rate(ended).clamp(self.floor, self.ceiling);
        (self.fetching.bytes_per_second, self.serving.bytes_per_second) = (rate, rate);
        self.learn(ended);
    }

    fn next_rate(&self, ended: ObservedInterval) -> u64 {
        let Some(normal) = self.normal.filter(|_| ended.transferred) else { return self.floor };
        let tolerated = normal.saturating_add((normal / 2).max(TRANSFER_SYNC_SLACK)).min(TRANSFER_SYNC_LATENCY_MAX);
        if ended.slowest_sync > tolerated {
            self.rate() / 2
        } else if ended.delayed {
            self.rate().saturating_add(self.floor / 2)
        } else {
            self.rate()
        }
    }

    /// A node that transfers from its start has no quiet interval. It takes its first one as normal, and faster ones correct that.
    fn learn(&mut self, ObservedInterval { slowest_sync, transferred, .. }: ObservedInterval) {
        let normal = self.normal.get_or_insert(slowest_sync);
        if !transferred || slowest_sync < *normal {
            *normal = *normal - *normal / TRANSFER_NORMAL_INTERVALS + slowest_sync / TRANSFER_NORMAL_INTERVALS;
        }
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

    const FLOOR: u64 = 24 << 20;
    const CHUNK: u64 = 256 << 10;
    const STEP: Duration = Duration::from_millis(10);

    /// A node that stores records and syncs its WAL every `STEP`.
    struct BusyNode {
        bandwidth: TransferBandwidth,
        now: Duration,
        /// When the transfer may request its next chunk.
        next_chunk: Duration,
    }

    impl BusyNode {
        fn new(ceiling: u64) -> Self {
            Self { bandwidth: TransferBandwidth::new(FLOOR, ceiling), now: Duration::ZERO, next_chunk: Duration::ZERO }
        }

        /// Runs for some seconds, with or without a transfer that takes all it can get. `latency` gives the milliseconds of a sync at a
        /// rate. Returns the bytes transferred per second.
        fn run(&mut self, seconds: u64, transfers: bool, latency: impl Fn(u64) -> u64) -> u64 {
            let (until, mut bytes) = (self.now + Duration::from_secs(seconds), 0);
            while self.now < until {
                self.now += STEP;
                self.bandwidth.on_ingest(self.now);
                while transfers && self.next_chunk <= self.now {
                    self.next_chunk = self.now + self.bandwidth.reserve(TransferDirection::Fetch, self.now, CHUNK);
                    bytes += CHUNK;
                }
                self.bandwidth.on_sync(self.now, Duration::from_millis(latency(self.bandwidth.rate())));
            }
            bytes / seconds
        }
    }

    #[test]
    fn a_transfer_speeds_up_to_the_ceiling_while_syncs_stay_fast() {
        let mut node = BusyNode::new(4 * FLOOR);
        node.run(2, false, |_| 2);
        node.run(5, true, |_| 2);
        let rate = node.run(10, true, |_| 2);
        assert!(rate.abs_diff(4 * FLOOR) < FLOOR / 10, "{rate}");
        node.run(2, false, |_| 2);
        assert_eq!(node.bandwidth.rate(), FLOOR, "the next transfer starts at the floor");
    }

    #[test]
    fn a_transfer_stays_near_the_rate_at_which_syncs_become_slow() {
        let mut node = BusyNode::new(100 * FLOOR);
        node.run(2, false, |_| 2);
        let rate = node.run(600, true, |rate| if rate > 6 * FLOOR { 10 } else { 2 });
        assert!((4 * FLOOR..6 * FLOOR).contains(&rate), "{rate}");
    }

    #[test]
    fn lasting_slow_syncs_never_become_normal_and_never_push_a_transfer_below_the_floor() {
        let mut node = BusyNode::new(4 * FLOOR);
        node.run(2, false, |_| 2);
        let rate = node.run(600, true, |_| 10);
        assert!(rate.abs_diff(FLOOR) < FLOOR / 100, "{rate}");
    }

    #[test]
    fn a_node_that_transfers_from_its_start_speeds_up_unless_its_disk_is_slow() {
        for (latency, rate) in [(2, 4 * FLOOR), (80, FLOOR)] {
            let mut node = BusyNode::new(4 * FLOOR);
            node.run(10, true, |_| latency);
            assert_eq!(node.bandwidth.rate(), rate);
        }
    }

    #[test]
    fn the_rate_does_not_grow_while_it_delays_no_transfer() {
        let mut bandwidth = TransferBandwidth::new(FLOOR, 4 * FLOOR);
        for now in (0..1_000).map(|step| STEP * step) {
            bandwidth.on_ingest(now);
            assert_eq!(bandwidth.reserve(TransferDirection::Serve, now, 1_000), Duration::ZERO);
            bandwidth.on_sync(now, Duration::from_millis(2));
        }
        assert_eq!(bandwidth.rate(), FLOOR);
    }
}
