//! The write path between listeners and shards: request and result types, and memory-based admission control.
//!
//! The `ingest` supervisor runs the ingesters. Mailboxes are unbounded, so a request's memory is reserved from the node's request pool
//! until a majority has stored the request.

mod backlog;
mod dispatch;
pub mod ingester;
mod lane;
pub mod prepare;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use millpond::id::{Key, ShardId};
use millpond::label::Labels;
use millpond::limits;
use millpond::protocol::{BodyKind, Encoding, Item, Preset, ProtocolError, RefusalReason, Refusals};
use ractor::concurrency::oneshot;

pub use self::backlog::{Backlog, Turn};
pub use self::dispatch::NOT_FORMED;
use crate::board::Board;
use crate::ingest::ingester::IngesterMessage;
use crate::site::memory::{Account, Charge};
use crate::supervision::Address;

/// An ingest request, before decoding.
#[derive(Debug)]
pub struct Submission {
    pub content: Content,
    /// The body as received, possibly compressed.
    pub body: Bytes,
    /// Memory reserved for the request until its outcome is known.
    pub charge: Charge,
    /// Measures how long the request waits for a worker.
    pub turn: Turn,
}

impl Submission {
    /// Returns true if valid records are stored even when other records are rejected.
    pub fn may_be_stored_in_part(&self) -> bool {
        matches!(self.content, Content::Sent { partial: true, .. })
    }

    /// Returns true if preparing the request inline is faster than handing it to a worker thread.
    pub fn is_small(&self) -> bool {
        // Snappy is fast and has a lower maximum compression ratio than the other encodings.
        let is_cheap = matches!(self.content, Content::Sent { encoding: Encoding::Identity | Encoding::Snappy, .. });
        is_cheap && self.body.len() <= limits::SMALL_REQUEST_BYTES
    }
}

/// The source and format of a request body.
#[derive(Debug, PartialEq, Eq)]
pub enum Content {
    /// Records from a client, which must be validated.
    Sent {
        tenant: Arc<str>,
        kind: BodyKind,
        encoding: Encoding,
        retries: Retries,
        /// Whether valid lines are stored even when other lines are rejected.
        partial: bool,
        /// Settings that apply to all records, given outside the body.
        preset: Preset,
    },
    /// Records from a backup (see `millpond::backup::replay`). They were validated when they were first stored.
    Restored {
        /// The idempotency key.
        key: Key,
    },
}

/// How retries of a request are detected. By default, an identical body counts as a retry if all of its records have timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retries {
    /// The client's idempotency key, if any.
    pub key: Option<String>,
    /// Whether an identical body without a key counts as a new request.
    pub equal_is_new: bool,
    /// Distinguishes identical chunks of one upload. 0 if the request is not chunked.
    pub position: u64,
    /// Random bits for the key of a request that has no other key. Set by callers that resubmit the request themselves.
    pub draw: Option<u64>,
}

impl Retries {
    /// Detects retries by the given idempotency key.
    pub fn by_key(key: String) -> Self {
        Self { key: Some(key), ..Self::default() }
    }
}

/// The result of an ingest request.
#[derive(Debug)]
pub struct Landing {
    /// The combined outcome of the request's parts. It is a failure if any part failed.
    pub verdict: Verdict,
    /// The number of records stored, including those already stored under the same key.
    pub accepted: usize,
    /// The size of the accepted lines and the metadata sent with them.
    pub raw_bytes: usize,
    /// Lines that were rejected individually.
    pub refusals: Refusals,
    /// Records rejected because of the tenant's stream limit.
    pub beyond: Beyond,
    /// The shards that the request was routed to, in ascending order.
    pub shards: Vec<ShardId>,
    /// The outcome of each record, for protocols that respond per item.
    pub items: Vec<Item>,
    /// Whether the request had no key and was treated as a retry because an identical body was already stored.
    pub is_equal_body: bool,
}

impl Landing {
    /// Creates a result with no records.
    pub fn of(verdict: Verdict) -> Self {
        let (refusals, beyond, shards, items) = Default::default();
        Self { verdict, accepted: 0, raw_bytes: 0, refusals, beyond, shards, items, is_equal_body: false }
    }

    /// Returns true if every record was stored, except those already past retention.
    pub fn is_complete(&self) -> bool {
        self.beyond.is_empty() && self.refusals.counts.keys().all(|reason| *reason == RefusalReason::TimestampTooOld)
    }

    /// Adds the result of the next chunk of the same request.
    pub fn add(&mut self, piece: Self) {
        self.refusals.append(piece.refusals, self.accepted + self.refusals.total() + self.beyond.records);
        self.accepted += piece.accepted;
        self.raw_bytes += piece.raw_bytes;
        self.beyond.records += piece.beyond.records;
        self.beyond.streams += piece.beyond.streams;
    }

    /// Describes the rejected records of a partially stored request. Returns `None` if no record was rejected.
    pub fn refused(&self) -> Option<String> {
        let refusals = if self.refusals.is_empty() { String::new() } else { self.refusals.to_string() };
        let words = || format!("{} records stored, {refusals}{}", self.accepted, self.beyond).trim_end().to_owned();
        (!self.refusals.is_empty() || !self.beyond.is_empty()).then(words)
    }
}

/// The records of a partially stored request that were rejected because of the tenant's stream limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Beyond {
    pub records: usize,
    pub streams: usize,
    /// The first few rejected streams, in LogQL syntax.
    pub named: Vec<String>,
    /// Whether an earlier attempt stored this request and rejected some records. Shards do not remember which.
    pub before: bool,
}

impl Beyond {
    /// Returns true if nothing was rejected.
    pub fn is_empty(&self) -> bool {
        self.records == 0 && !self.before
    }

    /// Adds rejected records and streams. `named` yields the labels of those streams that are known.
    fn add<'l>(&mut self, records: usize, streams: usize, named: impl Iterator<Item = &'l Labels>) {
        self.records += records;
        self.streams += streams;
        let room = limits::REFUSALS_NAMED_MAX.saturating_sub(self.named.len());
        self.named.extend(named.take(room).map(Labels::to_string));
    }
}

impl fmt::Display for Beyond {
    /// Writes the reason, then one line per listed stream.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.before {
            writeln!(
                f,
                "this request was already stored, except for the records of streams over the tenant's stream limit"
            )?;
        }
        if self.records == 0 {
            return Ok(());
        }
        let (records, streams) = (self.records, self.streams);
        writeln!(f, "{records} records of {streams} new streams refused: {TOO_MANY_STREAMS}")?;
        self.named.iter().try_for_each(|stream| writeln!(f, "{stream}"))?;
        if self.streams > self.named.len() { writeln!(f, "and others") } else { Ok(()) }
    }
}

/// The outcome of an ingest request, ordered from best to worst.
#[derive(Debug)]
pub enum Verdict {
    /// All accepted records are durable on a majority of replicas.
    Stored,
    /// The body could not be decoded or had no valid records. Nothing was stored.
    Malformed(ProtocolError),
    /// The idempotency key was already used with a different body. Nothing was stored.
    Conflict,
    /// The tenant has too many streams in a shard.
    TooManyStreams,
    /// There is no quorum, too much data is in flight, or the disk is full. The request may be partially stored, and the client must retry
    /// all of it.
    Unavailable(&'static str),
    /// The deadline passed. The request may have been stored, and the client must retry all of it.
    TimedOut,
}

/// Admits ingest requests and routes them to an ingester. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Gate {
    memory: Account,
    ingesters: Arc<[Address<IngesterMessage>]>,
    next: Arc<AtomicUsize>,
    backlog: Backlog,
    board: Board,
}

/// The error message for records that would exceed the stream limit.
pub const TOO_MANY_STREAMS: &str =
    "the tenant would exceed its limit of streams per shard; use fewer label values, or see `millpond tenant list`";

/// The error message for a request that does not fit in the request memory pool.
pub const NO_ROOM: &str = "too many bytes are waiting to be replicated; slow down";

impl Gate {
    /// Routes to `ingesters` and reserves request memory from `memory`.
    pub fn new(memory: Account, ingesters: Vec<Address<IngesterMessage>>, board: Board) -> Self {
        assert!(!ingesters.is_empty(), "at least one ingester is required");
        Self { memory, ingesters: ingesters.into(), next: Arc::default(), backlog: Backlog::default(), board }
    }

    /// Returns the addresses of the ingesters, for their supervisor.
    pub fn ingesters(&self) -> &[Address<IngesterMessage>] {
        &self.ingesters
    }

    /// Admits a request that declares a body of `announced` bytes, or returns the reason for rejecting it.
    ///
    /// Only the fixed overhead is reserved here. Memory for the body is reserved as it arrives, because the client may never send it.
    pub fn admit(&self, announced: usize) -> Result<Charge, &'static str> {
        self.takes_records()?;
        if self.backlog.is_long() {
            return Err("this node is overloaded with writes; slow down, or send to another node");
        }
        let fits = self.memory.left() >= (limits::REQUEST_OVERHEAD_BYTES + announced) as u64;
        let charge = fits.then(|| self.memory.charge(limits::REQUEST_OVERHEAD_BYTES as u64)).flatten();
        charge.ok_or(NO_ROOM)
    }

    /// Checks that there is enough disk space to accept records.
    pub fn takes_records(&self) -> Result<(), &'static str> {
        self.board.takes_ingest()
    }

    /// Returns an empty reservation, for a streamed body whose memory is reserved as it arrives.
    pub fn empty_charge(&self) -> Charge {
        self.memory.nothing()
    }

    /// Checks that this node is ready to store records.
    pub fn ready(&self) -> Result<(), String> {
        self.board.ready()
    }

    /// Returns how long the tenant must wait, if it has exceeded its rate limit.
    pub fn waits(&self, tenant: &str) -> Option<Duration> {
        self.board.may_send(tenant).err()
    }

    /// Submits a request to an ingester and waits for the result. Small requests all go to the first ingester so that they can share Raft
    /// entries. The rest are distributed round-robin.
    pub async fn submit(&self, content: Content, body: Bytes, charge: Charge) -> Landing {
        let submission = Submission { content, body, charge, turn: self.backlog.join() };
        let next = || self.next.fetch_add(1, Ordering::Relaxed) % self.ingesters.len();
        let ingester = if submission.is_small() { 0 } else { next() };
        let (reply, landing) = oneshot();
        let sent = self.ingesters[ingester].cast(IngesterMessage::Submit { submission, reply: reply.into() });
        let landing = if sent.is_ok() { landing.await.ok() } else { None };
        landing
            .unwrap_or_else(|| Landing::of(Verdict::Unavailable("the ingester was restarted; retry the whole request")))
    }
}
