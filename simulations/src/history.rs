//! Records the operations of all clients in a run, and checks that the history is linearizable.
//!
//! The workload records the start and the response of each call, and the history numbers these events in one global order. After
//! convergence, the final content of every replica is recorded too. That content gives each record its offset, so the check needs no
//! search: each offset needs a linearization point, the points must increase with the offsets, and each call narrows their possible range
//! (`timeline.rs`). The check is O(n log n) in the number of records sent, stored and returned.
//!
//! | rule | invariant |
//! |---|---|
//! | replicas | A replica's offsets are contiguous from 0. All replicas of a shard have the same content, unless excluded. Every shard that was written or read has the content of at least one replica. |
//! | stored | A record of an acknowledged request is stored exactly once, of a "maybe" request at most once, and of a rejected request never. Every stored record was sent, has the bytes that were sent, and is in the shard that the request named. |
//! | order | Records of the same request, stream and shard are stored in request order. |
//! | linearizable | A request acknowledged before another was sent precedes it in every shard they share, which also preserves each producer's order. A read includes every record acknowledged before it started, and none sent after it returned. Successive reads never go backwards. A record returned to any client, even by a search, local read or tail, is in every later read. |
//! | read | A read returns the shard's content from the requested offset, within the end offset that the read reports. A local read does too, but may be stale. |
//! | search | A search never finds a record twice or one that is not stored, and finds every record acknowledged before it started. It narrows the linearization point of a stored record like a read. |
//! | query | A log query returns only stored records, and every matching record acknowledged before it started, up to its limit. Returned and omitted records narrow their linearization points like a search. |
//! | count | A count of a producer's records includes all that were acknowledged or returned before it started, and none sent after it returned. It is never below a count that returned before it started. |
//! | tail | A tail returns each shard's records contiguously, from its start offset to its final cursor. A filtered tail does the same for the matching records. |
//!
//! Requests are not atomic: each record has its own linearization point between the request and its response. A "maybe" request can take
//! effect at any time after it was sent. The checker uses no clock, and sees a record only as an id and a digest.

mod checker;
mod counts;
mod replicas;
#[cfg(test)]
mod tests;
mod timeline;
mod violations;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use millpond_core::id::{NodeId, Offset, ShardId};

/// The bit set in the id of a record whose write is not recorded in the history, such as one sent over a syslog connection. Such a record
/// occupies an offset, and all replicas and reads must agree on it. Tails do not return it, and `SenderLedger` checks whether it should be
/// stored.
pub const EXTERNAL_ID_BIT: u64 = 1 << 63;

/// A logical timestamp that orders the starts and responses of all client calls, starting at 1. A call is identified by its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryLogicalTime(pub u64);

impl fmt::Display for HistoryLogicalTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {}", self.0)
    }
}

/// The final outcome of an append as the client sees it, over all attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// An attempt returned 204, so all records are stored.
    Stored,
    /// No attempt succeeded, and at least one returned 503 or 504 or got no response.
    Maybe,
    /// Every attempt was rejected, so no record is stored.
    Refused,
}

/// A record in an append request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentRecord {
    /// The record's id, unique within the simulation run.
    pub id: u64,
    /// A digest of the record's bytes.
    pub digest: u64,
    /// Identifies the record's stream (label set) within the simulation run.
    pub stream: u64,
    /// The shard that must store the record, if known.
    pub shard: Option<ShardId>,
}

/// A record stored by a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    pub offset: Offset,
    pub id: u64,
    /// A digest of the record's bytes.
    pub digest: u64,
}

/// All client calls and responses of a run. An append that never ends counts as [`AppendResult::Maybe`]. Other unfinished calls are ignored.
#[derive(Clone, Debug, Default)]
pub struct ClientHistory {
    now: HistoryLogicalTime,
    appends: RecordedCalls<AppendRequest, AppendResult>,
    sent: BTreeSet<u64>,
    reads: RecordedCalls<ReadRequest, ReadResponse>,
    searches: RecordedCalls<u64, u64>,
    queries: RecordedCalls<(), ReturnedAndOmittedRecords>,
    counts: RecordedCalls<u64, u64>,
    local_reads: Vec<LocalRead>,
    tails: BTreeMap<HistoryLogicalTime, RecordedTail>,
    contents: BTreeMap<ShardId, BTreeMap<NodeId, Vec<StoredRecord>>>,
    excluded: BTreeSet<(ShardId, NodeId)>,
}

type RecordedCalls<Q, A> = BTreeMap<HistoryLogicalTime, RecordedCall<Q, A>>;

#[derive(Clone, Debug)]
struct RecordedCall<Q, A> {
    request: Q,
    response: Option<(HistoryLogicalTime, A)>,
}

#[derive(Clone, Debug)]
struct AppendRequest {
    producer: u64,
    records: Vec<SentRecord>,
}

#[derive(Clone, Copy, Debug)]
struct ReadRequest {
    node: NodeId,
    shard: ShardId,
    from: Offset,
}

#[derive(Clone, Debug)]
struct ReadResponse {
    ids: Vec<u64>,
    end: Offset,
}

/// The ids of the records that match a log query, split into those in its response and those missing from it.
#[derive(Clone, Debug)]
struct ReturnedAndOmittedRecords {
    found: Vec<u64>,
    missed: Vec<u64>,
}

#[derive(Clone, Debug)]
struct LocalRead {
    request: ReadRequest,
    returned: HistoryLogicalTime,
    ids: Vec<u64>,
}

#[derive(Clone, Debug)]
struct RecordedTail {
    start: BTreeMap<ShardId, Offset>,
    /// If the tail has a LogQL filter, the ids of all sent records that match the filter.
    wanted: Option<BTreeSet<u64>>,
    records: Vec<TailRecord>,
    closed: Option<(HistoryLogicalTime, BTreeMap<ShardId, Offset>)>,
}

#[derive(Clone, Copy, Debug)]
struct TailRecord {
    at: HistoryLogicalTime,
    shard: ShardId,
    offset: Offset,
    id: u64,
}

impl RecordedCall<AppendRequest, AppendResult> {
    fn stored(&self) -> Option<HistoryLogicalTime> {
        self.response.as_ref().and_then(|(at, outcome)| (*outcome == AppendResult::Stored).then_some(*at))
    }

    fn refused(&self) -> Option<HistoryLogicalTime> {
        self.response.as_ref().and_then(|(at, outcome)| (*outcome == AppendResult::Refused).then_some(*at))
    }
}

impl ClientHistory {
    /// Records the first attempt of an append. `records` is in request order.
    ///
    /// Panics if an id was already sent, or if final content has been recorded.
    pub fn begin_append(&mut self, producer: u64, records: Vec<SentRecord>) -> HistoryLogicalTime {
        assert!(self.contents.is_empty(), "append started after final content was recorded");
        for record in &records {
            assert!(self.sent.insert(record.id), "id {} was already sent", record.id);
        }
        let at = self.next();
        begin(&mut self.appends, at, AppendRequest { producer, records })
    }

    /// Records the final outcome of an append. Retries are not recorded, because they reuse the idempotency key.
    ///
    /// Panics if `call` is not an append in progress.
    pub fn end_append(&mut self, call: HistoryLogicalTime, outcome: AppendResult) {
        let at = self.next();
        end(&mut self.appends, call, at, outcome);
    }

    /// Records the start of a linearizable read by offset.
    pub fn begin_read(&mut self, node: NodeId, shard: ShardId, from: Offset) -> HistoryLogicalTime {
        let at = self.next();
        begin(&mut self.reads, at, ReadRequest { node, shard, from })
    }

    /// Records a read's response. `ids` starts at the requested offset. `end` is the shard's next offset at the time of the read, even if
    /// fewer records were returned.
    ///
    /// Panics if `call` is not an open read.
    pub fn end_read(&mut self, call: HistoryLogicalTime, ids: Vec<u64>, end: Offset) {
        let at = self.next();
        self::end(&mut self.reads, call, at, ReadResponse { ids, end });
    }

    /// Records a read from a node's local replica, which may be stale.
    pub fn local_read(&mut self, node: NodeId, shard: ShardId, from: Offset, ids: Vec<u64>) {
        let returned = self.next();
        self.local_reads.push(LocalRead { request: ReadRequest { node, shard, from }, returned, ids });
    }

    /// Records the start of a query for one record across all shards.
    pub fn begin_search(&mut self, id: u64) -> HistoryLogicalTime {
        let at = self.next();
        begin(&mut self.searches, at, id)
    }

    /// Records how many times a search found its record. Do not call this if the search failed or was partial.
    ///
    /// Panics if `call` is not a search in progress.
    pub fn end_search(&mut self, call: HistoryLogicalTime, found: u64) {
        let at = self.next();
        end(&mut self.searches, call, at, found);
    }

    /// Records the start of a log query across all shards.
    pub fn begin_query(&mut self) -> HistoryLogicalTime {
        let at = self.next();
        begin(&mut self.queries, at, ())
    }

    /// Records the matching records that a query returned and those it omitted. Records that the limit may have cut off are in neither
    /// list. Do not call this if the query failed or was partial.
    ///
    /// Panics if `call` is not a query in progress.
    pub fn end_query(&mut self, call: HistoryLogicalTime, found: Vec<u64>, missed: Vec<u64>) {
        let at = self.next();
        end(&mut self.queries, call, at, ReturnedAndOmittedRecords { found, missed });
    }

    /// Records the start of a query that counts one writing client's records across all shards.
    pub fn begin_count(&mut self, producer: u64) -> HistoryLogicalTime {
        let at = self.next();
        begin(&mut self.counts, at, producer)
    }

    /// Records the result of a count query. Do not call this if the query failed or was partial.
    ///
    /// Panics if `call` is not a count query in progress.
    pub fn end_count(&mut self, call: HistoryLogicalTime, count: u64) {
        let at = self.next();
        end(&mut self.counts, call, at, count);
    }

    /// Records the start of an unfiltered tail at the given offsets. Shards that are not listed start at 0.
    pub fn open_tail(&mut self, start: BTreeMap<ShardId, Offset>) -> HistoryLogicalTime {
        let at = self.next();
        self.tails.insert(at, RecordedTail { start, wanted: None, records: Vec::new(), closed: None });
        at
    }

    /// Records the next record of a tail. The caller must sort the tail's initial backlog by offset.
    ///
    /// Panics if `tail` is not an open tail.
    pub fn record_tail_output(&mut self, tail: HistoryLogicalTime, shard: ShardId, offset: Offset, id: u64) {
        let at = self.next();
        self.open(tail).records.push(TailRecord { at, shard, offset, id });
    }

    /// Closes a tail, which claims to have returned every record below `cursors`. Unlisted shards and tails that are never closed are not
    /// checked for completeness.
    ///
    /// Panics if `tail` is not an open tail.
    pub fn close_tail(&mut self, tail: HistoryLogicalTime, cursors: BTreeMap<ShardId, Offset>) {
        let at = self.next();
        self.open(tail).closed = Some((at, cursors));
    }

    /// Marks a tail as filtered. `wanted` holds every record sent in the run that matches the filter.
    ///
    /// Panics if `tail` is not a tail.
    pub fn set_tail_matches(&mut self, tail: HistoryLogicalTime, wanted: BTreeSet<u64>) {
        let known = self.tails.get_mut(&tail).unwrap_or_else(|| panic!("the call at {tail} is not a tail"));
        known.wanted = Some(wanted);
    }

    /// Records a replica's records at the end of the run, in stored order.
    ///
    /// Panics if they were already recorded.
    pub fn final_content(&mut self, node: NodeId, shard: ShardId, records: Vec<StoredRecord>) {
        let earlier = self.contents.entry(shard).or_default().insert(node, records);
        assert!(earlier.is_none(), "the content of {shard} on node {node} was already recorded");
    }

    /// Excludes a replica's records at the end of the run from the consistency check, because the replica was lost or is known to be
    /// behind.
    pub fn exclude(&mut self, node: NodeId, shard: ShardId) {
        self.excluded.insert((shard, node));
    }

    fn next(&mut self) -> HistoryLogicalTime {
        self.now.0 += 1;
        self.now
    }

    fn open(&mut self, tail: HistoryLogicalTime) -> &mut RecordedTail {
        let open = self.tails.get_mut(&tail).filter(|tail| tail.closed.is_none());
        open.unwrap_or_else(|| panic!("the call at {tail} is not an open tail"))
    }
}

fn begin<Q, A>(calls: &mut RecordedCalls<Q, A>, at: HistoryLogicalTime, request: Q) -> HistoryLogicalTime {
    calls.insert(at, RecordedCall { request, response: None });
    at
}

fn end<Q, A>(calls: &mut RecordedCalls<Q, A>, call: HistoryLogicalTime, at: HistoryLogicalTime, answer: A) {
    let open = calls.get_mut(&call).filter(|call| call.response.is_none());
    open.unwrap_or_else(|| panic!("the call at {call} is not open")).response = Some((at, answer));
}

/// Checks the recorded client calls against all consistency rules. Each violation message starts with the name of its rule. Only the first
/// few violations per rule are returned, followed by a count of the rest.
pub fn check(history: &ClientHistory) -> Vec<String> {
    checker::check(history)
}
