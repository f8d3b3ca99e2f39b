//! Backpressure for heads: decides which heads to seal and how long to delay writes, so that a node stays within its memory.
//!
//! A head holds the records of a shard that are not in a segment yet. Records are *unsealed* until a seal starts, and then *sealing* until
//! a durable snapshot lists their segment. Each of the two has a limit:
//! - Above the limit for unsealed bytes, the largest heads are sealed.
//! - Above the limit for sealing bytes, memory pressure starts no further seal, because it would only queue.
//! - Above both, sealing is slower than ingest. Writes are delayed in proportion to the excess.
//!
//! A shard's leader throttles writes on behalf of the replica node with the most pressure. A follower cannot do so: it could only refuse
//! writes to the shards it leads, while other leaders keep sending it more.
//!
//! Idempotency keys have a separate limit. This module is pure: it uses no actors and reads no clock.

use std::cmp::Reverse;
use std::time::Duration;

use millpond_api::replicas::ReplicaStatus;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::memory::NodeMemoryLimits;
use millpond_core::shard::HeadSize;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The size limits for all heads (records in memory) of a node, in uncompressed bytes: `unsealed` for records that wait, and `sealing` for
/// those being written to segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadLimits {
    unsealed: u64,
    sealing: u64,
    /// The hard limit on the memory of all heads.
    memory: u64,
    /// The memory limit for the idempotency keys of all replicas.
    keys: u64,
}

/// The size of one local replica's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadUsage {
    pub shard: ShardId,
    /// Whether this node leads the shard. Only the leader can start a seal.
    pub led: bool,
    /// The size of the head's records that are not being written to a segment yet, as computed by [`HeadLimits::weighted_size`].
    pub unsealed: u64,
    /// The size of the head's records that are being written to a segment that is not durable yet.
    pub sealing: u64,
    /// Whether another node with a replica of the shard has requested seals.
    pub seal_requested: bool,
}

/// The total size of all heads on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeadTotals {
    /// The number of local shard replicas.
    pub replicas: u64,
    /// The size of all records in the heads, including those being written to segments, as computed by [`HeadLimits::weighted_size`].
    pub bytes: u64,
    /// The part of `bytes` that is not being written to a segment yet.
    pub unsealed: u64,
    /// The highest [`MemoryPressure::excess`] among the other nodes with a replica of the shard being written.
    pub peer_excess: u64,
}

/// A node's memory pressure, as announced to the leaders of the shards it follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryPressure {
    /// How far the node's in-memory records exceed their size limits: 0 within the limits, 1,000,000 at the hard limit.
    pub excess: u64,
    /// Whether the node asks the leaders of the shards it follows to write their in-memory records to segments, because it holds too many.
    /// Only a leader can start that.
    pub asks: bool,
}

/// Whether a write is accepted now, delayed or refused, given the memory that heads use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleDecision {
    Now,
    /// The write is accepted after this delay.
    After(Duration),
    /// The write is refused and nothing of it is stored.
    Refused,
}

impl HeadLimits {
    /// Creates the head size limits. `sealing` is capped at `unsealed`. The memory limits come from `plan`.
    pub fn new(unsealed: u64, sealing: u64, plan: &NodeMemoryLimits) -> Self {
        Self { unsealed, sealing: sealing.min(unsealed), memory: plan.heads, keys: plan.keys }
    }

    /// Returns how many idempotency keys a replica should keep, or `None` if they fit its equal share of the node's limit. It has `keys`
    /// keys in `memory` bytes, and the node has `replicas` replicas. The result is a quarter below the share, so that the next trim is not
    /// due at once.
    pub fn keys_to_keep(&self, replicas: u64, keys: u64, memory: u64) -> Option<u64> {
        let part = self.keys / replicas.max(1);
        (memory > part).then(|| scale(keys, part, memory) / 4 * 3)
    }

    /// Returns the size of a shard's in-memory records that counts against the size limits: their uncompressed bytes or, if larger, their
    /// memory use scaled from the memory limit to the size limits.
    pub fn weighted_size(&self, taken: HeadSize) -> u64 {
        taken.raw.max(scale(self.unsealed + 2 * self.sealing, taken.memory, self.memory))
    }

    /// Returns the weighted sizes of a replica's whole head, and of the part that is not being sealed yet.
    pub fn weighted_sizes(&self, status: &ReplicaStatus) -> (u64, u64) {
        let weighted = |raw, memory| self.weighted_size(HeadSize { raw, memory });
        (weighted(status.head_bytes, status.head_memory), weighted(status.unsealed_bytes, status.unsealed_memory))
    }

    /// Returns the shards whose heads should be sealed now, largest first.
    ///
    /// Only shards that this node leads and is not already sealing qualify. They are chosen until the unsealed total is within its limit. A
    /// head above its equal share is also chosen if a peer has requested seals. The choice stops at this node's share of the sealing limit.
    /// Seals of shards led elsewhere do not count against that share, or they could starve this node's own heads.
    pub fn shards_to_seal(&self, heads: &[HeadUsage]) -> Vec<ShardId> {
        let mut unsealed: u64 = heads.iter().map(|head| head.unsealed).sum();
        let mut led: Vec<&HeadUsage> = heads.iter().filter(|head| head.led).collect();
        let mut sealing: u64 = led.iter().map(|head| head.sealing).sum();
        let part = scale(self.sealing, led.len() as u64, heads.len() as u64);
        let full = scale(self.unsealed, 1, heads.len() as u64);
        led.retain(|head| head.sealing == 0 && head.unsealed > 0);
        led.sort_by_key(|head| Reverse(head.unsealed));
        let due = led.into_iter().filter(|head| {
            let wanted = unsealed > self.unsealed || head.seal_requested && head.unsealed > full;
            let due = wanted && (sealing < part || sealing == 0);
            if due {
                (unsealed, sealing) = (unsealed - head.unsealed, sealing + head.unsealed);
            }
            due
        });
        due.map(|head| head.shard).collect()
    }

    /// Returns whether unsealed heads use more than half of their limit. Background work such as compaction then waits.
    pub fn is_filling(&self, heads: HeadTotals) -> bool {
        heads.unsealed > self.unsealed / 2
    }

    /// Returns this node's memory pressure, which it reports to its peers.
    pub fn pressure(&self, heads: HeadTotals) -> MemoryPressure {
        MemoryPressure { excess: self.excess(heads), asks: heads.unsealed > self.unsealed }
    }

    /// Returns how far the node's in-memory records exceed the sum of the `unsealed` and `sealing` limits: 0 within it (writes are not
    /// throttled), 1,000,000 at the hard limit.
    fn excess(&self, heads: HeadTotals) -> u64 {
        let over = heads.bytes.saturating_sub(self.unsealed + self.sealing).min(self.sealing);
        scale(MILLION, over, self.sealing)
    }

    /// Returns whether writes to a shard whose head has `own` bytes are refused. A shard within its equal share is never refused: shards
    /// led by other nodes may be filling the memory, and would otherwise starve it.
    fn refuses(&self, heads: HeadTotals, own: u64) -> bool {
        heads.bytes > self.unsealed + 2 * self.sealing && own > scale(self.unsealed, 1, heads.replicas)
    }
}

const MILLION: u64 = 1_000_000;

/// Returns `whole * of / all`, treating an `all` of 0 as 1.
fn scale(whole: u64, of: u64, all: u64) -> u64 {
    let part = u128::from(whole) * u128::from(of) / u128::from(all.max(1));
    u64::try_from(part).unwrap_or(u64::MAX)
}

/// Throttles the writes to one shard. Raft entries are spaced by a delay that grows with their size and with how far the node's heads
/// exceed their limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteThrottle {
    /// The earliest time at which the next entry is admitted.
    next_admission: Option<Instant>,
}

impl WriteThrottle {
    /// Decides whether a write of `bytes` bytes proceeds now, waits or is rejected. `own` is the weighted size of this shard's whole head,
    /// including records that are being sealed.
    pub fn admit(
        &mut self,
        now: Instant,
        bytes: u64,
        own: u64,
        heads: HeadTotals,
        head_limits: HeadLimits,
    ) -> ThrottleDecision {
        if head_limits.refuses(heads, own) {
            return ThrottleDecision::Refused;
        }
        let excess = head_limits.excess(heads).max(heads.peer_excess.min(MILLION));
        if excess == 0 {
            self.next_admission = None;
            return ThrottleDecision::Now;
        }
        let at = self.next_admission.map_or(now, |free| free.max(now));
        let wait = at - now;
        if wait > limits::THROTTLE_DELAY_MAX {
            return ThrottleDecision::Refused;
        }
        // All replicas on the node share its throttled write rate. Shards led by other nodes are throttled by their leaders.
        let of_node = u128::from(bytes) * u128::from(heads.replicas.max(1));
        let nanos = of_node * u128::from(excess) * 1_000 / u128::from(limits::THROTTLED_BYTES_PER_SECOND);
        self.next_admission =
            Some(at + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)).min(limits::THROTTLE_DELAY_MAX));
        if wait.is_zero() { ThrottleDecision::Now } else { ThrottleDecision::After(wait) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const LIMITS: HeadLimits = HeadLimits { unsealed: 128 * MIB, sealing: 64 * MIB, memory: 128 * MIB, keys: 32 * MIB };

    /// Returns a head with sizes in MiB.
    fn head(shard: u32, led: bool, unsealed: u64, sealing: u64) -> HeadUsage {
        HeadUsage {
            shard: ShardId(shard),
            led,
            unsealed: unsealed * MIB,
            sealing: sealing * MIB,
            seal_requested: false,
        }
    }

    fn cut(heads: &[HeadUsage]) -> Vec<u32> {
        LIMITS.shards_to_seal(heads).into_iter().map(|shard| shard.0).collect()
    }

    fn heads(mib: u64) -> HeadTotals {
        HeadTotals { replicas: 4, bytes: mib * MIB, ..HeadTotals::default() }
    }

    #[test]
    fn nothing_is_sealed_within_the_limit_regardless_of_running_seals() {
        assert_eq!(cut(&[]), [0_u32; 0]);
        assert_eq!(cut(&[head(0, true, 64, 0), head(1, true, 64, 0)]), [0_u32; 0]);
        assert_eq!(cut(&[head(0, true, 64, 60), head(1, true, 60, 0), head(2, false, 0, 90)]), [0_u32; 0]);
    }

    #[test]
    fn the_largest_heads_are_sealed_until_the_rest_is_within_the_limit() {
        assert_eq!(cut(&[head(0, true, 20, 0), head(1, true, 70, 0), head(2, true, 40, 0)]), [1]);
        assert_eq!(cut(&[head(0, true, 50, 0), head(1, true, 55, 0), head(2, true, 120, 0)]), [2]);
        let many: Vec<HeadUsage> = (0..10).map(|shard| head(shard, true, 15 + u64::from(shard % 2), 0)).collect();
        assert_eq!(cut(&many), [1, 3]);
    }

    #[test]
    fn a_head_that_is_being_sealed_or_is_led_elsewhere_is_skipped() {
        assert_eq!(cut(&[head(0, true, 90, 1), head(1, false, 95, 0), head(2, true, 10, 0)]), [2]);
        assert_eq!(cut(&[head(0, true, 90, 1), head(1, false, 95, 0), head(2, true, 0, 0)]), [0_u32; 0]);
    }

    #[test]
    fn the_sealing_limit_stops_new_seals_but_always_allows_one() {
        assert_eq!(cut(&[head(0, true, 10, 64), head(1, true, 150, 0)]), [0_u32; 0]);
        assert_eq!(cut(&[head(0, true, 10, 63), head(1, true, 150, 0)]), [1]);
        assert_eq!(cut(&[head(0, true, 200, 0), head(1, true, 199, 0)]), [0]);
        // This node leads one of its four shards, so its own seals may use a quarter of the limit on bytes being sealed.
        let quarter = [head(0, true, 1, 0), head(1, false, 60, 90), head(2, false, 60, 90), head(3, false, 60, 0)];
        assert_eq!(cut(&quarter), [0], "seals of shards led elsewhere do not block this one");
        let two = [head(0, true, 100, 0), head(1, true, 90, 32), head(2, false, 0, 0), head(3, false, 0, 0)];
        assert_eq!(cut(&two), [0_u32; 0]);
    }

    #[test]
    fn a_head_above_its_share_is_sealed_when_a_peer_requests_it() {
        let request =
            |shard, led, unsealed, sealing| HeadUsage { seal_requested: true, ..head(shard, led, unsealed, sealing) };
        assert_eq!(
            cut(&[head(0, true, 40, 0), request(1, true, 35, 0), request(2, true, 30, 0), head(3, true, 1, 0)]),
            [1]
        );
        assert_eq!(
            cut(&[request(0, true, 33, 1), request(1, false, 34, 0), request(2, true, 32, 0), head(3, true, 9, 0)]),
            [0; 0]
        );
        assert_eq!(
            cut(&[request(0, true, 34, 0), request(1, true, 33, 0), head(2, true, 0, 0), head(3, true, 0, 63)]),
            [0]
        );
    }

    #[test]
    fn a_node_requests_seals_above_the_unsealed_limit() {
        let pressure = |unsealed, bytes| LIMITS.pressure(HeadTotals { unsealed: unsealed * MIB, ..heads(bytes) });
        assert_eq!(pressure(128, 192), MemoryPressure::default());
        assert_eq!(pressure(129, 192), MemoryPressure { excess: 0, asks: true });
        assert_eq!(pressure(1, 224), MemoryPressure { excess: MILLION / 2, asks: false });
    }

    #[test]
    fn writes_are_not_throttled_within_both_limits() {
        let (mut throttle, now) = (WriteThrottle::default(), Instant::now());
        for _ in 0..1_000 {
            assert_eq!(throttle.admit(now, 512 << 10, 100 * MIB, heads(192), LIMITS), ThrottleDecision::Now);
        }
    }

    /// Returns the bytes that one shard accepts in ten seconds from clients that saturate it and retry every 10 ms.
    fn taken(heads: HeadTotals, own: u64) -> u64 {
        let (mut throttle, began, mut taken) = (WriteThrottle::default(), Instant::now(), 0);
        for at in 0..1_000 {
            let now = began + Duration::from_millis(10 * at);
            while throttle.admit(now, 64 << 10, own, heads, LIMITS) != ThrottleDecision::Refused {
                taken += 64 << 10;
            }
        }
        taken
    }

    #[test]
    fn throughput_falls_as_the_excess_grows() {
        let at_bound = 10 * limits::THROTTLED_BYTES_PER_SECOND / 4;
        let near = |taken: u64, expected: u64| taken.abs_diff(expected) < expected / 5;
        assert!(near(taken(heads(256), 200 * MIB), at_bound));
        assert!(near(taken(heads(224), 200 * MIB), 2 * at_bound));
        assert!(near(taken(heads(200), 200 * MIB), 8 * at_bound));
    }

    /// Returns the longest write stall of any of 16 shards, each with two writers for a minute, while the largest head is sealed at
    /// `sealed` MiB/s.
    fn longest_pause(sealed: u64) -> Duration {
        const STEP: Duration = Duration::from_millis(10);
        let began = Instant::now();
        let (mut throttles, mut heads, mut taken) = ([WriteThrottle::default(); 16], [0_u64; 16], [began; 16]);
        let (mut writers, mut longest) = ([began; 32], Duration::ZERO);
        for now in (0..6_000).map(|step| began + step * STEP) {
            for (writer, free) in writers.iter_mut().enumerate().filter(|(_, free)| **free <= now) {
                let shard = writer / 2;
                let all = HeadTotals { replicas: 16, bytes: heads.iter().sum(), ..HeadTotals::default() };
                let wait = match throttles[shard].admit(now, 256 << 10, heads[shard], all, LIMITS) {
                    ThrottleDecision::Refused => {
                        *free = now + 10 * STEP;
                        continue;
                    }
                    ThrottleDecision::Now => Duration::ZERO,
                    ThrottleDecision::After(wait) => wait,
                };
                *free = now + wait + STEP;
                heads[shard] += 256 << 10;
                longest = longest.max(now + wait - std::mem::replace(&mut taken[shard], now + wait));
            }
            if heads.iter().sum::<u64>() > 128 * MIB {
                let fullest = heads.iter_mut().max().expect("there are 16 heads");
                *fullest = fullest.saturating_sub(sealed * MIB / 100);
            }
        }
        longest
    }

    #[test]
    fn ingest_settles_at_the_sealing_rate_without_long_stalls() {
        for sealed in [5, 10, 20, 50, 200] {
            let pause = longest_pause(sealed);
            assert!(pause <= 2 * limits::THROTTLE_DELAY_MAX, "{pause:?} where {sealed} MiB/s are sealed");
        }
    }

    #[test]
    fn a_shard_is_throttled_for_the_replica_node_with_the_most_pressure() {
        let at_bound = taken(heads(256), 0);
        let with = |mib, peer_excess| taken(HeadTotals { peer_excess, ..heads(mib) }, 200 * MIB);
        assert_eq!(with(10, MILLION), at_bound);
        assert_eq!(with(10, u64::MAX), at_bound, "a peer's excess is capped");
        assert_eq!((with(224, MILLION), with(256, MILLION / 2)), (at_bound, at_bound));
        assert_eq!(with(10, MILLION / 2), taken(heads(224), 0));
    }

    #[test]
    fn above_the_hard_limit_only_shards_within_their_share_accept_writes() {
        let at_bound = taken(heads(256), 0);
        assert_eq!(taken(heads(257), 33 * MIB), 0);
        assert_eq!(taken(heads(257), 32 * MIB), at_bound);
        assert_eq!(taken(heads(9_999), MIB), at_bound);
    }

    #[test]
    fn throttled_writes_are_admitted_in_order_with_a_bounded_delay() {
        let (mut throttle, now) = (WriteThrottle::default(), Instant::now());
        let mut last = Duration::ZERO;
        assert_eq!(throttle.admit(now, 16 << 10, 0, heads(224), LIMITS), ThrottleDecision::Now);
        loop {
            match throttle.admit(now, 16 << 10, 0, heads(224), LIMITS) {
                ThrottleDecision::Now => panic!("two throttled writes were admitted at the same time"),
                ThrottleDecision::After(wait) => {
                    assert!(wait > last && wait <= limits::THROTTLE_DELAY_MAX, "{wait:?} after {last:?}");
                    last = wait;
                }
                ThrottleDecision::Refused => break,
            }
        }
        assert!(last > limits::THROTTLE_DELAY_MAX / 2);
        assert_eq!(
            throttle.admit(now, 16 << 10, 0, heads(192), LIMITS),
            ThrottleDecision::Now,
            "the heads have shrunk"
        );
        assert_eq!(
            throttle.admit(now, 16 << 10, 0, heads(224), LIMITS),
            ThrottleDecision::Now,
            "the queue of delayed writes was reset"
        );
    }

    #[test]
    fn a_head_counts_as_the_larger_of_its_raw_size_and_scaled_memory() {
        let weigh = |raw, memory| LIMITS.weighted_size(HeadSize { raw: raw * MIB, memory: memory * MIB }) / MIB;
        assert_eq!((weigh(100, 15), weigh(100, 50), weigh(10, 64)), (100, 100, 128));
        assert_eq!(weigh(10, 128), 256, "this is the hard limit");
    }

    #[test]
    fn keys_above_their_share_are_trimmed_to_below_it() {
        assert_eq!(LIMITS.keys_to_keep(16, 40_000, 2 * MIB), None);
        assert_eq!(LIMITS.keys_to_keep(16, 80_000, 4 * MIB), Some(30_000));
        assert_eq!(LIMITS.keys_to_keep(0, 80_000, 4 * MIB), None, "a single replica may use the whole limit");
    }

    #[test]
    fn zero_limits_refuse_writes_without_dividing_by_zero() {
        let head_limits = HeadLimits { unsealed: 0, sealing: 0, memory: 0, keys: 0 };
        let nobody = HeadTotals::default();
        assert_eq!(WriteThrottle::default().admit(Instant::now(), 1, 0, nobody, head_limits), ThrottleDecision::Now);
        assert_eq!(
            WriteThrottle::default().admit(
                Instant::now(),
                1,
                1,
                HeadTotals { replicas: 1, bytes: 1, ..HeadTotals::default() },
                head_limits
            ),
            ThrottleDecision::Refused
        );
    }
}
