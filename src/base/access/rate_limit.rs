//! A token bucket that enforces a tenant's cluster-wide ingest rate on one node.
//!
//! Every node accepts records, but the rate applies to the whole cluster. A node counts the bytes that it admits, and every few seconds
//! learns the counts of the other nodes, including those it is not directly connected to. No node admits more than the burst before the
//! others learn of it. The cluster therefore never exceeds the rate by more than the burst times the number of nodes, however the load is
//! spread.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::id::{BootId, NodeId};
use crate::limits::{ALLOWANCE_WINDOW, USAGE_REPORT_TTL};

const SECOND: i128 = 1_000_000_000;

/// An ingest rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// The sustained rate in bytes per second. Greater than zero.
    pub bytes: u64,
    /// The maximum burst in bytes.
    pub burst: u64,
}

/// The total bytes that another node has admitted for a tenant since its process started, and when that was reported.
#[derive(Clone, Copy, Debug)]
struct PeerIngestUsage {
    boot: BootId,
    spent: u64,
    at: Duration,
}

/// One node's token bucket for a tenant. Times are relative to any fixed origin.
#[derive(Clone, Debug)]
pub struct TenantRateLimiter {
    /// The bytes left in the token bucket. Negative if other nodes admitted more than this node knew of.
    left: i128,
    at: Duration,
    admitted_bytes: u64,
    others: BTreeMap<NodeId, PeerIngestUsage>,
    /// The bytes that this node admitted for the tenant in the current and the previous `ALLOWANCE_WINDOW`. The current one started at
    /// `window_at`.
    windows: [u64; 2],
    window_at: Duration,
}

fn time_to_refill(bytes: i128, rate: RateLimit) -> Duration {
    let nanos = bytes.max(1) * SECOND / i128::from(rate.bytes.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

impl TenantRateLimiter {
    /// Creates a full bucket.
    pub fn new(now: Duration, rate: RateLimit) -> Self {
        let left = i128::from(rate.burst);
        Self { left, at: now, admitted_bytes: 0, others: BTreeMap::new(), windows: [0; 2], window_at: now }
    }

    fn refill(&mut self, now: Duration, rate: RateLimit) {
        let passed = i128::try_from(now.saturating_sub(self.at).as_nanos()).unwrap_or(i128::MAX / SECOND);
        let gained = passed.saturating_mul(i128::from(rate.bytes)) / SECOND;
        // Only advance the time of the last refill once the bucket gains a whole byte, so that fractions of a byte are not lost.
        if gained > 0 {
            self.left = self.left.saturating_add(gained).min(i128::from(rate.burst));
            self.at = now;
        }
        while now.saturating_sub(self.window_at) >= ALLOWANCE_WINDOW {
            let idle = now.saturating_sub(self.window_at) >= 2 * ALLOWANCE_WINDOW;
            self.windows = if idle { [0; 2] } else { [0, self.windows[0]] };
            self.window_at = if idle { now } else { self.window_at + ALLOWANCE_WINDOW };
        }
    }

    /// Admits `bytes`, or returns the time to wait as the error. A request larger than the burst is admitted once the tenant has been idle
    /// for long enough.
    pub fn take(&mut self, now: Duration, bytes: u64, rate: RateLimit) -> Result<(), Duration> {
        self.refill(now, rate);
        let wanted = i128::from(bytes.min(rate.burst));
        if self.left < wanted {
            return Err(time_to_refill(wanted - self.left, rate));
        }
        let recent = self.windows[0].saturating_add(self.windows[1]);
        if recent > 0 && recent.saturating_add(bytes) > rate.burst {
            return Err((self.window_at + ALLOWANCE_WINDOW).saturating_sub(now));
        }
        self.left -= i128::from(bytes);
        self.admitted_bytes = self.admitted_bytes.saturating_add(bytes);
        self.windows[0] = self.windows[0].saturating_add(bytes);
        Ok(())
    }

    /// Returns the time until the bucket is nonempty, or `None` if it already is.
    pub fn retry_after(&mut self, now: Duration, rate: RateLimit) -> Option<Duration> {
        self.refill(now, rate);
        (self.left <= 0).then(|| time_to_refill(1 - self.left, rate))
    }

    /// Returns the total bytes that this node has admitted.
    pub fn admitted_bytes(&self) -> u64 {
        self.admitted_bytes
    }

    /// Returns each other node's last known boot id and the bytes that it has admitted for this tenant since that boot.
    pub fn peer_usage(&self) -> impl Iterator<Item = (NodeId, BootId, u64)> {
        self.others.iter().map(|(node, received)| (*node, received.boot, received.spent))
    }

    /// Records the total bytes that another node has admitted since its process started, as reported by that node or relayed by a third.
    /// `is_new` means that this is the first report about that process, so it is unknown when the bytes were admitted.
    pub fn record_peer_usage(
        &mut self,
        now: Duration,
        node: NodeId,
        report: (BootId, u64),
        is_new: bool,
        rate: RateLimit,
    ) {
        self.refill(now, rate);
        let (boot, spent) = report;
        let before = self.others.get(&node).copied();
        if before.is_some_and(|before| (before.boot, before.spent) > report) {
            // Ignore an outdated report.
            return;
        }
        self.others.insert(node, PeerIngestUsage { boot, spent, at: now });
        let known = match before {
            Some(before) if now.saturating_sub(before.at) > USAGE_REPORT_TTL => spent,
            Some(before) if before.boot == boot => before.spent,
            _ if is_new => spent,
            _ => 0,
        };
        self.left -= i128::from(spent.saturating_sub(known));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATE: RateLimit = RateLimit { bytes: 1_000, burst: 10_000 };

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_burst_is_admitted_at_once_and_then_the_rate_applies() {
        let mut limiter = TenantRateLimiter::new(at(0), RATE);
        assert_eq!(limiter.take(at(0), 10_000, RATE), Ok(()));
        assert_eq!(limiter.retry_after(at(0), RATE), Some(at(1)));
        assert_eq!(limiter.take(at(0), 500, RATE), Err(at(500)));
        let taken = (1..=60).filter(|second| limiter.take(at(second * 1_000), 1_000, RATE).is_ok()).count();
        assert!((50..=60).contains(&taken), "{taken}");
    }

    #[test]
    fn a_request_larger_than_the_burst_is_admitted_when_idle() {
        let mut limiter = TenantRateLimiter::new(at(0), RATE);
        assert_eq!(limiter.take(at(0), 20_000, RATE), Ok(()));
        assert!(limiter.take(at(10_000), 1_000, RATE).is_err());
        assert_eq!(limiter.take(at(12_000), 1_000, RATE), Ok(()));
    }

    #[test]
    fn bytes_admitted_by_other_nodes_count_once_despite_repeated_reports() {
        let mut limiter = TenantRateLimiter::new(at(0), RATE);
        let mut hear = |boot, spent, is_new| {
            limiter.record_peer_usage(at(0), NodeId(2), (BootId(boot), spent), is_new, RATE);
            limiter.left
        };
        assert_eq!(hear(1, 90_000, true), 10_000, "the first report must not be charged");
        assert_eq!((hear(1, 92_000, false), hear(1, 91_000, false)), (8_000, 8_000));
        assert_eq!(hear(2, 500, false), 7_500, "a restart resets the peer's count");
        limiter.record_peer_usage(2 * USAGE_REPORT_TTL, NodeId(2), (BootId(2), 900_000), false, RATE);
        assert_eq!(limiter.left, 10_000, "a report after a long gap must not be charged");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_cluster_exceeds_the_rate_by_at_most_one_burst_per_node(
            requests in prop::collection::vec((0..3_usize, 0..400_u64, 1..5_000_u64), 1..400),
        ) {
            let mut nodes = [(); 3].map(|()| TenantRateLimiter::new(at(0), RATE));
            let (mut now, mut report, mut all) = (0, 0, 0);
            for (node, later, bytes) in requests {
                now += later;
                // The nodes exchange their counts every two seconds.
                while report + 2_000 <= now {
                    report += 2_000;
                    let spent = nodes.each_ref().map(TenantRateLimiter::admitted_bytes);
                    for (here, limiter) in nodes.iter_mut().enumerate() {
                        for (there, spent) in spent.iter().enumerate().filter(|(there, _)| *there != here) {
                            limiter.record_peer_usage(at(report), NodeId(there as u64), (BootId(1), *spent), false, RATE);
                        }
                    }
                }
                if nodes[node].take(at(now), bytes, RATE).is_ok() {
                    all += bytes;
                }
                let most = now * RATE.bytes / 1_000 + 3 * RATE.burst;
                prop_assert!(all <= most, "{all} bytes in {now} ms, {most} are allowed");
            }
        }
    }
}
