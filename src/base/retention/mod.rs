//! The retention policy: which segments to drop from the start of a shard, how old an incoming record may be, and which records to hide
//! from queries.
//!
//! These are pure functions. The leader evaluates them, and the Raft log replicates a decision to drop segments.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::entry::SegmentMeta;
use crate::id::Offset;
use crate::limits;
use crate::matcher::Matcher;
use crate::time::nanos;

/// How long records are kept. The default is forever.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// Older records are hidden, and a segment is dropped once it has no others.
    pub age: Option<Duration>,
    /// The oldest segments are dropped once one replica of a shard exceeds this many bytes.
    pub shard_bytes: Option<u64>,
    /// Shorter retention for some streams, enforced by hiding records from queries.
    pub rules: Vec<RetentionRule>,
}

/// The limits by which a cluster drops whole segments. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionLimits {
    pub age: Option<Duration>,
    /// For all shards together.
    pub bytes: Option<u64>,
}

impl RetentionLimits {
    /// Returns the limits that drop only what both would drop.
    #[must_use]
    pub fn loosest(self, other: Self) -> Self {
        Self {
            age: self.age.zip(other.age).map(|(own, other)| own.max(other)),
            bytes: self.bytes.zip(other.bytes).map(|(own, other)| own.max(other)),
        }
    }

    /// Returns the pause between two searches that move consumer groups past other topics' records.
    pub fn group_search_pause(self) -> Duration {
        let (shortest, longest) = limits::GROUP_QUIET_EVERY.into_inner();
        // A limit on the size does not tell how long a record stays.
        let age = self.age.into_iter().chain(self.bytes.map(|_| longest)).min();
        age.map_or(longest, |age| (age / limits::GROUP_SEARCHES_PER_RETENTION).clamp(shortest, longest))
    }

    /// Returns the policy of one of this many shards.
    pub fn policy(self, shards: u32) -> RetentionPolicy {
        let shard_bytes = self.bytes.map(|bytes| bytes / u64::from(shards.max(1)));
        RetentionPolicy { age: self.age, shard_bytes, rules: Vec::new() }
    }
}

/// The limits that the cluster has accepted. Stricter settings wait, so that a mistake can be undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedRetention {
    pub in_force: RetentionLimits,
    /// The stricter limits that wait, and when they were first seen, in nanoseconds since the Unix epoch.
    pub pending: Option<(RetentionLimits, i64)>,
    #[serde(default)]
    pub clock: Option<WatchedClock>,
    #[serde(default)]
    pub delay: AcceptedDelay,
    /// Whether the record was first made before cluster version 11.
    #[serde(default)]
    pub is_inherited: bool,
}

/// The length of the wait. A shorter one may come with the mistake, as in the settings of another cluster, so it waits too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedDelay {
    pub in_force: Duration,
    /// Another length, and when it takes over, in nanoseconds since the Unix epoch.
    pub pending: Option<(Duration, i64)>,
}

impl Default for AcceptedDelay {
    fn default() -> Self {
        Self::at_once(limits::RETENTION_FREE_AFTER)
    }
}

impl AcceptedDelay {
    /// No wait is upheld for longer than the default against the settings.
    pub fn at_once(wanted: Duration) -> Self {
        Self { in_force: wanted.min(limits::RETENTION_FREE_AFTER), pending: None }
    }

    /// Returns the record for settings that say `wanted`. A longer wait is not recorded at once either, so that it can be undone. It
    /// begins at `now`, and ends by the [`AcceptedRetention::removal_time`].
    #[must_use]
    pub fn advance(self, wanted: Duration, now: i64, removal_time: i64) -> Self {
        let (settled, latest) = (Self::at_once(wanted), now.saturating_add(nanos(limits::RETENTION_FREE_AFTER)));
        let known = self.pending.filter(|(pending, at)| *pending == settled.in_force && *at <= latest);
        let at = known.map_or(now.saturating_add(nanos(self.in_force.max(settled.in_force))), |(_, at)| at);
        if settled.in_force == self.in_force || at <= removal_time {
            return settled;
        }
        Self { pending: Some((settled.in_force, at)), ..self }
    }
}

/// The cluster's time as it was last seen. A jump forward is either an outage or wrong clocks, so it waits like a stricter limit.
///
/// Times are in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedClock {
    pub seen: i64,
    /// The sum of the jumps that still wait, or zero.
    pub skipped: i64,
    /// When the wait began. Later jumps move it along, so that only time that the cluster has watched counts.
    pub since: i64,
}

impl WatchedClock {
    const INTERVAL: i64 = nanos(limits::CLOCK_RECORD_INTERVAL);
    const STEP_MAX: i64 = nanos(limits::CLOCK_STEP_MAX);

    fn steady(seen: i64) -> Self {
        Self { seen, skipped: 0, since: 0 }
    }

    /// Returns how far the clock has jumped in either direction since it was last seen, or zero.
    fn jump(self, now: i64) -> i64 {
        Some(now.saturating_sub(self.seen)).filter(|step| step.saturating_abs() > Self::STEP_MAX).unwrap_or(0)
    }

    fn advance(self, now: i64, delay: Duration) -> Self {
        let jump = self.jump(now);
        let skipped = self.skipped.saturating_add(jump);
        // Only a greater jump restarts the wait, or it would never end on a machine that is off every night.
        let since = if jump > self.skipped { now } else { self.since.saturating_add(jump).min(now) };
        let seen = if now.saturating_sub(self.seen).saturating_abs() < Self::INTERVAL { self.seen } else { now };
        if skipped <= Self::STEP_MAX || since <= before(now, delay) {
            return Self::steady(seen);
        }
        Self { seen, skipped, since }
    }
}

impl AcceptedRetention {
    /// The name of the only object of this kind in the catalogue.
    pub const NAME: &str = "limits";

    pub fn at_once(in_force: RetentionLimits) -> Self {
        Self { in_force, pending: None, clock: None, delay: AcceptedDelay::default(), is_inherited: false }
    }

    /// Returns the time by which data may be removed for good: `now` without the jumps that still wait.
    pub fn removal_time(&self, now: i64) -> i64 {
        self.clock.map_or(now, |clock| now.saturating_sub(clock.skipped.saturating_add(clock.jump(now)).max(0)))
    }

    /// Returns the clock if a jump of it still waits.
    pub fn pending_jump(&self) -> Option<WatchedClock> {
        self.clock.filter(|clock| clock.skipped > 0)
    }

    /// Returns since when exactly these limits have been waiting.
    pub fn pending_since(&self, wanted: RetentionLimits) -> Option<i64> {
        self.pending.filter(|(pending, _)| *pending == wanted).map(|(_, since)| since)
    }

    /// Returns the record for settings that say `wanted`. A limit is loosened at once, and tightened once it has been wanted for `delay`.
    #[must_use]
    pub fn advance(self, wanted: RetentionLimits, now: i64, delay: Duration) -> Self {
        let clock = Some(self.clock.map_or(WatchedClock::steady(now), |clock| clock.advance(now, delay)));
        let (in_force, since) = (self.in_force.loosest(wanted), self.pending_since(wanted).unwrap_or(now).min(now));
        let waiting = Self { in_force, pending: Some((wanted, since)), clock, ..self };
        if in_force == wanted || since <= before(waiting.removal_time(now), delay) || crate::mutant!(RetentionAtOnce) {
            return Self { in_force: wanted, pending: None, ..waiting };
        }
        waiting
    }

    /// Returns the record without the limits that are stricter than `wanted`. The leader still wants those, so they wait again from `now`.
    #[must_use]
    pub fn hold_back(self, wanted: RetentionLimits, now: i64) -> Self {
        let pending = self.pending.or(Some((self.in_force, 0))).filter(|(limits, _)| limits.loosest(wanted) != *limits);
        let pending = pending.map(|(limits, since)| (limits, since.max(now))).or(self.pending);
        Self { in_force: self.in_force.loosest(wanted), pending, ..self }
    }
}

/// A retention age for the streams that match a selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRule {
    /// The tenant that the rule applies to, or `None` for all tenants.
    pub tenant: Option<String>,
    pub matchers: Vec<Matcher>,
    /// Matching records older than this are hidden from queries.
    pub age: Duration,
}

impl RetentionRule {
    /// Returns a hash that changes with any part of the rule.
    pub fn fingerprint(&self) -> u64 {
        xxh3_64(&rmp_serde::to_vec(self).expect("serializing plain data cannot fail"))
    }

    /// Returns rules for the records that both this rule and one of `others` hide.
    pub fn overlap<'a>(&self, others: impl Iterator<Item = &'a Self>) -> Vec<Self> {
        let both = |other: &Self| {
            let tenant = self.tenant.clone().or_else(|| other.tenant.clone());
            let added = other.matchers.iter().filter(|matcher| !self.matchers.contains(matcher));
            let (matchers, age) = (self.matchers.iter().chain(added).cloned().collect(), self.age.max(other.age));
            (other.tenant.is_none() || other.tenant == tenant).then_some(Self { tenant, matchers, age })
        };
        let mut all: Vec<_> = others.filter_map(both).collect();
        all.sort_by_key(|rule| (rule.matchers.len(), rule.tenant.is_some(), rule.age));
        let mut needed: Vec<Self> = Vec::new();
        for rule in all {
            if !needed.iter().any(|wider| wider.includes(&rule)) {
                needed.push(rule);
            }
        }
        needed
    }

    fn includes(&self, other: &Self) -> bool {
        self.age <= other.age
            && (self.tenant.is_none() || self.tenant == other.tenant)
            && self.matchers.iter().all(|matcher| other.matchers.contains(matcher))
    }

    /// Returns the timestamp before which matching records have expired at `now`.
    pub fn cutoff(&self, now: i64) -> i64 {
        before(now, self.age)
    }
}

/// A rule or tenant limit, and whether its cluster had it for long enough that consumers skip what it hides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleWait {
    pub rule: RetentionRule,
    /// While it waits: the part of it that earlier rules had hidden for long enough.
    pub inherited: Option<Vec<RetentionRule>>,
}

/// A filter for records that are still stored but hidden from queries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HiddenRecordsFilter {
    /// The tenant whose records are hidden, or `None` for all tenants.
    pub tenant: Option<String>,
    pub matchers: Vec<Matcher>,
    /// Records with an earlier timestamp are hidden.
    pub before: i64,
}

impl HiddenRecordsFilter {
    /// Returns filters that hide every stream except those that match all `matchers`.
    pub fn all_except(matchers: &[Matcher]) -> Vec<Self> {
        let hidden = |matcher: &Matcher| Self {
            tenant: None,
            matchers: vec![Matcher { op: matcher.op.negated(), ..matcher.clone() }],
            before: i64::MAX,
        };
        matchers.iter().map(hidden).collect()
    }
}

impl RetentionPolicy {
    /// Returns true if the policy ever drops segments.
    pub fn drops(&self) -> bool {
        self.age.is_some() || self.shard_bytes.is_some()
    }

    /// Returns the first offset to keep, or `None` if nothing should be dropped.
    ///
    /// Segments are dropped oldest first while they are expired or the shard exceeds its size limit. The size limit never drops the newest
    /// segment. A segment that is kept also keeps all later ones, whatever their age.
    ///
    /// `segments` are the remaining segments in offset order. `time` is in milliseconds since the Unix epoch.
    pub fn first_to_keep<'s>(
        &self,
        segments: impl Iterator<Item = &'s SegmentMeta> + Clone,
        time: u64,
    ) -> Option<Offset> {
        let now = i64::try_from(u128::from(time) * 1_000_000).unwrap_or(i64::MAX);
        let oldest = self.oldest(now);
        let held: u64 = segments.clone().map(|segment| segment.bytes).sum();
        let newest = segments.clone().last().map(|segment| segment.to);
        let mut excess = self.shard_bytes.map_or(0, |most| held.saturating_sub(most));
        let mut first = None;
        for segment in segments {
            let old = oldest.is_some_and(|oldest| segment.max_timestamp < oldest);
            if !old && (excess == 0 || Some(segment.to) == newest) {
                break;
            }
            excess = excess.saturating_sub(segment.bytes);
            first = Some(Offset(segment.to.0 + 1));
        }
        first
    }

    /// Returns the oldest timestamp that is retained at `now`, or `None` without an age limit. Both are in nanoseconds since the Unix
    /// epoch.
    pub fn oldest(&self, now: i64) -> Option<i64> {
        self.age.map(|age| before(now, age))
    }

    /// Returns filters for the records that have expired at `now`, given in nanoseconds since the Unix epoch.
    pub fn hidden(&self, now: i64) -> Vec<HiddenRecordsFilter> {
        let hidden = |RetentionRule { tenant, matchers, age }: &RetentionRule| HiddenRecordsFilter {
            tenant: tenant.clone(),
            matchers: matchers.clone(),
            before: before(now, *age),
        };
        let expired = self.oldest(now).map(|before| HiddenRecordsFilter { tenant: None, matchers: Vec::new(), before });
        self.rules.iter().map(hidden).chain(expired).collect()
    }
}

/// What a shard retains, as far as the shards that share a size limit with it need to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedData {
    pub bytes: u64,
    /// The newest timestamp of the segment that the size limit would drop next, or `None` if it would drop none.
    pub oldest: Option<i64>,
}

impl RetainedData {
    /// Summarizes a shard's remaining segments, which must be in offset order.
    pub fn of<'s>(segments: impl Iterator<Item = &'s SegmentMeta> + Clone) -> Self {
        let oldest = segments.clone().next().filter(|_| segments.clone().nth(1).is_some());
        Self { bytes: segments.map(|segment| segment.bytes).sum(), oldest: oldest.map(|oldest| oldest.max_timestamp) }
    }
}

/// Returns the size limit of a shard with these remaining segments, which shares `budget` bytes with `others`.
///
/// The shards together drop their oldest segments first, so a stream that moved from one to another loses its oldest records and not those
/// in between. Adding an empty shard deletes nothing.
pub fn shared_limit<'s>(budget: u64, segments: impl Iterator<Item = &'s SegmentMeta>, others: &[RetainedData]) -> u64 {
    let unused = others.iter().fold(budget, |left, other| left.saturating_sub(other.bytes));
    let Some(oldest) = others.iter().filter_map(|other| other.oldest).min() else { return unused };
    let newer = segments.skip_while(|segment| segment.max_timestamp <= oldest);
    unused.max(newer.map(|segment| segment.bytes).sum())
}

/// Returns the sizes at which the shards of a family end up if each keeps to its [`shared_limit`].
pub fn settled_sizes(budget: u64, shards: &[Vec<SegmentMeta>]) -> Vec<u64> {
    let mut sizes: Vec<u64> = shards.iter().map(|segments| segments.iter().map(|it| it.bytes).sum()).collect();
    let mut left: Vec<&[SegmentMeta]> = shards.iter().map(Vec::as_slice).collect();
    while sizes.iter().sum::<u64>() > budget
        && let Some(at) = (0..left.len()).filter(|at| left[*at].len() > 1).min_by_key(|at| left[*at][0].max_timestamp)
    {
        sizes[at] -= left[at][0].bytes;
        left[at] = &left[at][1..];
    }
    sizes
}

fn before(now: i64, age: Duration) -> i64 {
    now.saturating_sub(nanos(age))
}

#[cfg(test)]
mod tests;
