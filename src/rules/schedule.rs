//! The times at which a group is evaluated. They depend only on the group, so every evaluator uses the same ones.

use std::time::Duration;

use millpond_base::limits;
use millpond_base::time::nanos;
use xxhash_rust::xxh3::xxh3_64;

const MILLISECOND: i64 = 1_000_000;

/// The multiples of an interval, shifted by a hash of the group so that groups do not all run at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub interval: i64,
    shift: i64,
}

impl Schedule {
    pub fn new(group_key: &str, interval: Duration) -> Self {
        let interval = nanos(interval.max(limits::RULE_INTERVAL_MIN));
        let shift = xxh3_64(group_key.as_bytes()) % (interval / MILLISECOND).cast_unsigned();
        Self { interval, shift: shift.cast_signed() * MILLISECOND }
    }

    /// Returns the last evaluation time that is not after `time`.
    pub fn at_or_before(&self, time: i64) -> i64 {
        time.saturating_sub(time.saturating_sub(self.shift).rem_euclid(self.interval))
    }

    /// Returns the first evaluation time after `time`.
    pub fn after(&self, time: i64) -> i64 {
        self.at_or_before(time).saturating_add(self.interval)
    }

    /// Returns the time after which it goes on, in the place of a schedule that had missed nothing by `now` and was `last` evaluated then.
    /// No two evaluations are further apart than the longer interval, and a shorter one makes up for at most one.
    pub fn follow(&self, last: i64, now: i64) -> i64 {
        last.max(now.saturating_sub(self.interval))
    }

    /// Returns the next evaluation of a rule that is done through `through`, and the number that are too old to make up for. The most
    /// recent one is never skipped.
    pub fn next(&self, through: i64, now: i64) -> (i64, u64) {
        let oldest = self.after(now.saturating_sub(nanos(limits::RULE_CATCH_UP_MAX))).min(self.at_or_before(now));
        let next = self.after(through);
        (next.max(oldest), (oldest.saturating_sub(next).max(0) / self.interval).cast_unsigned())
    }
}
