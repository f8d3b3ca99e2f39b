//! Decides which reads of one query run when and where. It does no I/O and has no clock.
//!
//! Every shard is first read through its leader. The ranges that leaders return then run on their replicas, as many at once as a node has
//! worker threads and the query has memory. Those of a log query run in result order, and are dropped once they lie beyond its limit.
//!
//! A range that fails moves to the next replica, and finally to whichever node leads the shard. A slow range also starts on a second
//! replica. The first result of a range ends all of its attempts, so no record counts twice.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use millpond_base::id::{NodeId, ShardId};
use millpond_base::limits::{
    PARTIAL_BYTES, QUERY_FANOUT_MAX, SPLIT_FANOUT_MAX, SPLIT_LOOKAHEAD, SPLIT_RESULT_BYTES_MIN, SPLIT_SLOW_FACTOR,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::PlannedRange;
use crate::error::QueryError;
use crate::merge::ResultMerger;
use crate::plan::{ShardOperation, ShardRequest, SortDirection};

/// One request to one shard, or to a range of it.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardRead {
    pub shard: ShardId,
    /// The index of the request among the query's shard requests.
    pub number: usize,
    pub request: Arc<ShardRequest>,
    pub range: Option<PlannedRange>,
}

/// Identifies one attempt at a read within a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(u64);

/// Why a range is read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryReason {
    Failed,
    Slow,
}

/// A read that the caller must start.
#[derive(Clone, Debug, PartialEq)]
pub struct StartedRead {
    pub id: ReadId,
    pub read: ShardRead,
    /// The replica to read, or `None` for the leader.
    pub replica: Option<NodeId>,
    pub retry: Option<RetryReason>,
}

/// What a failed attempt means for the query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureOutcome {
    /// Another attempt takes its place.
    Retried,
    /// No replica could be read. The shard's other ranges for this request are dropped.
    ShardMissing(ShardId),
    /// The query itself is at fault.
    QueryFailed,
}

/// The resources of one query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleLimits {
    /// The number of ranges that run at once on one node.
    pub ranges_per_node: usize,
    /// The query's memory limit.
    pub bytes: usize,
    /// The minimum time after which a range counts as slow.
    pub slow_after: Duration,
}

/// Orders the ranges of a query. The second part makes it unique.
type RangeKey = (i64, u64);

/// A range without a result.
#[derive(Debug)]
struct OpenRange {
    read: ShardRead,
    /// The replicas that have not been tried, most preferred first.
    untried: Vec<NodeId>,
    /// The number of running attempts.
    attempts: usize,
    has_failed: bool,
}

#[derive(Debug)]
struct Attempt {
    read: ShardRead,
    range: Option<RangeKey>,
    replica: Option<NodeId>,
    began: Duration,
    /// The slow node that this attempt competes with.
    rival: Option<NodeId>,
    /// Whether no other read of the query runs beside it.
    is_alone: bool,
}

/// The waiting and running reads of one query. Times count from its start.
#[derive(Debug)]
pub struct ReadSchedule {
    limits: ScheduleLimits,
    shards: VecDeque<ShardRead>,
    ranges: BTreeMap<RangeKey, OpenRange>,
    running: BTreeMap<ReadId, Attempt>,
    /// The nodes that are disconnected or have been overtaken, and the replicas that have failed. They are tried last.
    slow_nodes: BTreeSet<NodeId>,
    failed_replicas: BTreeSet<(ShardId, NodeId)>,
    /// The longest time that a range has taken, once one has completed.
    longest: Option<Duration>,
    largest_result: usize,
    /// Set once concurrent reads have exceeded the query's memory limit. Reads then run one at a time.
    is_serial: bool,
    last_id: u64,
}

impl ReadSchedule {
    /// Schedules each of `requests` on each of the first `shards` shards.
    pub fn new(shards: u32, requests: Vec<ShardRequest>, limits: ScheduleLimits) -> Self {
        let requests: Vec<Arc<ShardRequest>> = requests.into_iter().map(Arc::new).collect();
        let reads_of = |shard| {
            let numbered = requests.iter().cloned().enumerate();
            numbered.map(move |(number, request)| ShardRead { shard, number, request, range: None })
        };
        Self {
            limits,
            shards: (0..shards).map(ShardId).flat_map(reads_of).collect(),
            ranges: BTreeMap::new(),
            running: BTreeMap::new(),
            slow_nodes: BTreeSet::new(),
            failed_replicas: BTreeSet::new(),
            longest: None,
            largest_result: 0,
            is_serial: false,
            last_id: 0,
        }
    }

    /// Returns true once every read has a result or is no longer needed.
    pub fn is_done(&self) -> bool {
        self.shards.is_empty() && self.ranges.is_empty() && self.running.is_empty()
    }

    /// Returns false for an attempt that has ended or that the caller should cancel.
    pub fn is_running(&self, id: ReadId) -> bool {
        self.running.contains_key(&id)
    }

    /// Returns true if [`ReadSchedule::advance`] should also be called periodically, to notice slow ranges.
    pub fn has_ranges(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Makes a node the last choice for all ranges.
    pub fn avoid(&mut self, node: NodeId) {
        self.slow_nodes.insert(node);
    }

    /// Schedules `request` on ranges of the shard of `read`, which `replicas` hold.
    pub fn add_ranges(&mut self, read: &ShardRead, ranges: &[PlannedRange], replicas: &[NodeId]) {
        for (position, range) in (0..).zip(ranges) {
            let rank = match &read.request.want {
                ShardOperation::Records(query) if query.direction == SortDirection::Forward => range.min_timestamp,
                ShardOperation::Records(_) => !range.max_timestamp,
                ShardOperation::Counts(_)
                | ShardOperation::Numbers(_)
                | ShardOperation::Streams(_)
                | ShardOperation::Offsets(_)
                | ShardOperation::Overview(_) => position,
            };
            // The hash spreads the ranges of an absent replica over the others, and in the same way at each refresh.
            let mut untried: Vec<NodeId> = replicas.iter().copied().filter(|node| *node != range.replica).collect();
            untried.sort_by_key(|node| xxh3_64_with_seed(&range.offsets.start.to_le_bytes(), node.0));
            untried.insert(0, range.replica);
            let (key, read) = ((rank, self.next_id()), ShardRead { range: Some(*range), ..read.clone() });
            self.ranges.insert(key, OpenRange { read, untried, attempts: 0, has_failed: false });
        }
    }

    /// Schedules the request that continues the truncated result of `read`.
    pub fn add_follow_up(&mut self, read: &ShardRead, request: ShardRequest, replicas: &[NodeId]) {
        let read = ShardRead { request: Arc::new(request), ..read.clone() };
        match read.range {
            Some(range) => self.add_ranges(&read, &[range], replicas),
            None => self.shards.push_front(read),
        }
    }

    /// Records that an attempt returned a result of `bytes` bytes. Returns its read, or `None` if the result must be discarded.
    pub fn succeeded(&mut self, id: ReadId, now: Duration, bytes: usize) -> Option<ShardRead> {
        let Attempt { read, range, began, rival, .. } = self.running.remove(&id)?;
        self.largest_result = self.largest_result.max(bytes);
        self.slow_nodes.extend(rival);
        if let Some(key) = range {
            self.longest = self.longest.max(Some(now.saturating_sub(began)));
            self.ranges.remove(&key);
            self.running.retain(|_, other| other.range != range);
        }
        Some(read)
    }

    /// Records that an attempt failed.
    pub fn failed(&mut self, id: ReadId, error: &QueryError) -> FailureOutcome {
        let Some(Attempt { read, range, replica, is_alone, .. }) = self.running.remove(&id) else {
            return FailureOutcome::Retried;
        };
        let open = range.and_then(|key| self.ranges.get_mut(&key));
        if matches!(error, QueryError::Memory { .. }) && !is_alone {
            self.is_serial = true;
            match open {
                Some(open) => {
                    open.attempts -= 1;
                    open.untried.splice(0..0, replica);
                }
                None => self.shards.push_front(read),
            }
            return FailureOutcome::Retried;
        }
        if !is_shard_failure(error) {
            return FailureOutcome::QueryFailed;
        }
        if let Some((open, node)) = open.zip(replica) {
            (open.attempts, open.has_failed) = (open.attempts - 1, true);
            self.failed_replicas.insert((read.shard, node));
            return FailureOutcome::Retried;
        }
        self.drop_ranges(|other| (other.shard, other.number) == (read.shard, read.number));
        FailureOutcome::ShardMissing(read.shard)
    }

    /// Drops the ranges that cannot affect the result in `merger`, and returns the reads to start.
    pub fn advance(&mut self, now: Duration, merger: &ResultMerger) -> Vec<StartedRead> {
        if let Some(times) = merger.times_within_limit() {
            let is_beyond =
                |range: PlannedRange| range.max_timestamp < *times.start() || range.min_timestamp > *times.end();
            self.drop_ranges(|read| read.range.is_some_and(is_beyond));
        }
        let (shards_max, all_max) = self.fan_out(merger.bytes());
        let mut started = Vec::new();
        while self.running.len() < all_max
            && self.running.values().filter(|attempt| attempt.range.is_none()).count() < shards_max
            && let Some(read) = self.shards.pop_front()
        {
            let read = ShardRead { request: merger.for_shard(read.shard, &read.request), ..read };
            started.push(self.start(now, read, None, None, None));
        }
        // A slow read must not block its own replacement, so it does not count towards the limit.
        while !self.is_serial
            && let Some((key, replica, rival)) = self.find_slow_range(now)
        {
            started.extend(self.start_range(now, key, Some(replica), Some(rival), merger));
        }
        let waiting = self.ranges.iter().filter(|(_, open)| open.attempts == 0).map(|(key, _)| *key);
        for key in waiting.take(SPLIT_LOOKAHEAD).collect::<Vec<_>>() {
            if self.running.len() >= all_max {
                break;
            }
            let replica = self.next_replica(&self.ranges[&key]);
            if self.ranges_on(replica) < self.limits.ranges_per_node.max(1) {
                started.extend(self.start_range(now, key, replica, None, merger));
            }
        }
        started
    }

    /// Returns how many reads of whole shards, and how many reads in all, may run while the merged result takes `held` bytes. The numbers
    /// shrink as it grows, so that results in flight do not use up the query's memory.
    fn fan_out(&self, held: usize) -> (usize, usize) {
        // A partial result takes up to twice its encoded size in memory.
        let fitting = |bytes: usize| (self.limits.bytes.saturating_sub(held) / (2 * bytes)).max(1);
        if self.is_serial {
            (1, 1)
        } else if held < self.limits.bytes / 4 {
            let ranges = fitting(self.largest_result.max(SPLIT_RESULT_BYTES_MIN));
            (QUERY_FANOUT_MAX, ranges.clamp(QUERY_FANOUT_MAX, SPLIT_FANOUT_MAX))
        } else {
            let reads = fitting(PARTIAL_BYTES).min(QUERY_FANOUT_MAX);
            (reads, reads)
        }
    }

    fn is_avoided(&self, shard: ShardId, node: NodeId) -> bool {
        self.slow_nodes.contains(&node) || self.failed_replicas.contains(&(shard, node))
    }

    /// Returns the replica for the next attempt at a range, or `None` for the leader.
    fn next_replica(&self, open: &OpenRange) -> Option<NodeId> {
        open.untried.iter().copied().min_by_key(|node| self.is_avoided(open.read.shard, *node))
    }

    fn ranges_on(&self, replica: Option<NodeId>) -> usize {
        self.running.values().filter(|attempt| attempt.range.is_some() && attempt.replica == replica).count()
    }

    /// Returns a range to start on a second replica, that replica, and the slow one.
    ///
    /// Slow means much slower than every completed range, so a query whose ranges are all heavy repeats none. A range may also be heavier
    /// than the others, so each node has only one range repeated at a time until a repeat has won.
    fn find_slow_range(&self, now: Duration) -> Option<(RangeKey, NodeId, NodeId)> {
        let patience = self.limits.slow_after.max(self.longest?.saturating_mul(SPLIT_SLOW_FACTOR));
        self.running.values().find_map(|attempt| {
            let (key, node) = attempt.range.zip(attempt.replica)?;
            let open = self.ranges.get(&key).filter(|open| open.attempts == 1)?;
            let is_overdue = now.saturating_sub(attempt.began) >= patience;
            let is_contested = || self.running.values().any(|other| other.rival == Some(node));
            if !(self.slow_nodes.contains(&node) || is_overdue && !is_contested()) {
                return None;
            }
            let is_usable = |other: &NodeId| {
                let may_try = is_overdue || !self.is_avoided(open.read.shard, *other);
                may_try && self.ranges_on(Some(*other)) <= self.limits.ranges_per_node
            };
            let usable = open.untried.iter().copied().filter(is_usable);
            Some((key, usable.min_by_key(|other| self.is_avoided(open.read.shard, *other))?, node))
        })
    }

    fn start_range(
        &mut self,
        now: Duration,
        key: RangeKey,
        replica: Option<NodeId>,
        rival: Option<NodeId>,
        merger: &ResultMerger,
    ) -> Option<StartedRead> {
        let open = self.ranges.get_mut(&key)?;
        open.untried.retain(|node| Some(*node) != replica);
        open.attempts += 1;
        let retry = rival.map(|_| RetryReason::Slow).or(open.has_failed.then_some(RetryReason::Failed));
        let read = ShardRead { request: merger.narrowed(&open.read.request), ..open.read.clone() };
        Some(StartedRead { retry, ..self.start(now, read, Some(key), replica, rival) })
    }

    fn start(
        &mut self,
        began: Duration,
        read: ShardRead,
        range: Option<RangeKey>,
        replica: Option<NodeId>,
        rival: Option<NodeId>,
    ) -> StartedRead {
        let id = ReadId(self.next_id());
        self.running.insert(id, Attempt { read: read.clone(), range, replica, began, rival, is_alone: self.is_serial });
        StartedRead { id, read, replica, retry: None }
    }

    fn drop_ranges(&mut self, is_dropped: impl Fn(&ShardRead) -> bool) {
        self.ranges.retain(|_, open| !is_dropped(&open.read));
        self.running.retain(|_, attempt| attempt.range.is_none_or(|key| self.ranges.contains_key(&key)));
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

/// Returns true if the error means that a replica could not be read, as opposed to a problem with the query.
fn is_shard_failure(error: &QueryError) -> bool {
    matches!(
        error,
        QueryError::Unavailable { .. }
            | QueryError::Damaged { .. }
            | QueryError::Storage { .. }
            | QueryError::Codec { .. }
    )
}
