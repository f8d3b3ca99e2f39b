//! Intake: what a listener hands over, what it hears back, and the gate that admits only what fits into memory.
//!
//! `ingest` supervises the ingesters; a request goes to one of them, in turn. Whatever a request takes until a majority has it is
//! charged to the node's account of requests, since mailboxes have no bound of their own.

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

/// One request as it was sent.
#[derive(Debug)]
pub struct Submission {
    /// What the body is.
    pub content: Content,
    /// The body, not inflated.
    pub body: Bytes,
    /// What the request takes until its outcome is known.
    pub charge: Charge,
    /// Its place among those that wait.
    pub turn: Turn,
}

impl Submission {
    /// Whether good records are stored although others are refused.
    pub fn may_be_stored_in_part(&self) -> bool {
        matches!(self.content, Content::Sent { partial: true, .. })
    }

    /// Whether it is prepared in less time than it takes to hand it to another thread.
    pub fn is_small(&self) -> bool {
        // Snappy is fast, and cannot inflate as far as the other encodings.
        let is_cheap = matches!(self.content, Content::Sent { encoding: Encoding::Identity | Encoding::Snappy, .. });
        is_cheap && self.body.len() <= limits::SMALL_REQUEST_BYTES
    }
}

/// What a body is.
#[derive(Debug, PartialEq, Eq)]
pub enum Content {
    /// Records of a client, which are judged.
    Sent {
        /// Who sends.
        tenant: Arc<str>,
        /// Their form.
        kind: BodyKind,
        /// How the body is compressed.
        encoding: Encoding,
        /// How a retry of it is recognized.
        retries: Retries,
        /// Whether good lines are stored although others are refused.
        partial: bool,
        /// What is said of all records beside the body.
        preset: Preset,
    },
    /// Records of a backup, which were judged when they were stored first: `millpond::backup::replay`.
    Restored {
        /// The request's key.
        key: Key,
    },
}

/// How a retry of a request is recognized. By default an equal body is a retry if each of its records has a time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retries {
    /// The client's own key, if it gave one.
    pub key: Option<String>,
    /// Whether an equal body without a key is a new request all the same.
    pub equal_is_new: bool,
    /// Tells equal pieces of one upload apart; 0 for a whole request.
    pub position: u64,
    /// Random bits for the key of a request that has no other, from a caller that submits it again by itself.
    pub draw: Option<u64>,
}

impl Retries {
    /// By this key.
    pub fn by_key(key: String) -> Self {
        Self { key: Some(key), ..Self::default() }
    }
}

/// What became of a request.
#[derive(Debug)]
pub struct Landing {
    /// The worst of its parts' outcomes.
    pub verdict: Verdict,
    /// Records that were stored, or were stored before under the same key.
    pub accepted: usize,
    /// Bytes of their lines and of the metadata they were sent with.
    pub raw_bytes: usize,
    /// Lines that were refused, each by itself.
    pub refusals: Refusals,
    /// Records that were refused for their streams.
    pub beyond: Beyond,
    /// The shards that it touched, ascending.
    pub shards: Vec<ShardId>,
    /// What became of each record, where its protocol answers item by item.
    pub items: Vec<Item>,
    /// Whether it had no key, and was taken for a retry because an equal body was stored.
    pub is_equal_body: bool,
}

impl Landing {
    /// That of a request without records.
    pub fn of(verdict: Verdict) -> Self {
        let (refusals, beyond, shards, items) = Default::default();
        Self { verdict, accepted: 0, raw_bytes: 0, refusals, beyond, shards, items, is_equal_body: false }
    }

    /// Whether every record is stored, apart from those that retention would remove at once.
    pub fn is_complete(&self) -> bool {
        self.beyond.is_empty() && self.refusals.counts.keys().all(|reason| *reason == RefusalReason::TimestampTooOld)
    }

    /// Adds what was stored of the next piece of the same request.
    pub fn add(&mut self, piece: Self) {
        self.refusals.append(piece.refusals, self.accepted + self.refusals.total() + self.beyond.records);
        self.accepted += piece.accepted;
        self.raw_bytes += piece.raw_bytes;
        self.beyond.records += piece.beyond.records;
        self.beyond.streams += piece.beyond.streams;
    }

    /// Which records were refused while the others were stored, in words; `None` where none was.
    pub fn refused(&self) -> Option<String> {
        let refusals = if self.refusals.is_empty() { String::new() } else { self.refusals.to_string() };
        let words = || format!("{} records stored, {refusals}{}", self.accepted, self.beyond).trim_end().to_owned();
        (!self.refusals.is_empty() || !self.beyond.is_empty()).then(words)
    }
}

/// Records that were refused because their streams are beyond the tenant's bound, while others of the request were stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Beyond {
    /// How many.
    pub records: usize,
    /// Of how many streams.
    pub streams: usize,
    /// The first of those, as LogQL writes them.
    pub named: Vec<String>,
    /// The request was stored before, and some of its records were refused then; which is not remembered.
    pub before: bool,
}

impl Beyond {
    /// Whether nothing was refused.
    pub fn is_empty(&self) -> bool {
        self.records == 0 && !self.before
    }

    /// Adds so many records of so many streams, of which these are known by name.
    fn add<'l>(&mut self, records: usize, streams: usize, named: impl Iterator<Item = &'l Labels>) {
        self.records += records;
        self.streams += streams;
        let room = limits::REFUSALS_NAMED_MAX.saturating_sub(self.named.len());
        self.named.extend(named.take(room).map(Labels::to_string));
    }
}

impl fmt::Display for Beyond {
    /// What is wrong, and a line for each stream that is named.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.before {
            writeln!(f, "this request was stored before, without the records of streams beyond the tenant's limit")?;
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

/// The outcome of a request, the worst last.
#[derive(Debug)]
pub enum Verdict {
    /// Everything that was accepted is on the disks of a majority.
    Stored,
    /// The body cannot be read, or nothing in it was valid; nothing was stored.
    Malformed(ProtocolError),
    /// The key was used before with another body; nothing was stored.
    Conflict,
    /// The tenant has too many streams in a shard.
    TooManyStreams,
    /// No quorum, too much in flight or no room on the disk: maybe stored in part, send it again, whole.
    Unavailable(&'static str),
    /// No outcome within the deadline: maybe stored, send it again, whole.
    TimedOut,
}

/// Admission, and the way to an ingester. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Gate {
    memory: Account,
    ingesters: Arc<[Address<IngesterMessage>]>,
    next: Arc<AtomicUsize>,
    backlog: Backlog,
    board: Board,
}

/// Why records of new streams are refused.
pub const TOO_MANY_STREAMS: &str = "the tenant would have more than its limit of streams in a shard; use fewer label values, or see `millpond tenant list`";

/// Why a request is refused that there is no memory for.
pub const NO_ROOM: &str = "too many bytes are waiting for a majority; slow down";

impl Gate {
    /// A gate to so many ingesters. What requests take is charged to an account.
    pub fn new(memory: Account, ingesters: Vec<Address<IngesterMessage>>, board: Board) -> Self {
        assert!(!ingesters.is_empty(), "somebody must take requests in");
        Self { memory, ingesters: ingesters.into(), next: Arc::default(), backlog: Backlog::default(), board }
    }

    /// Where the ingesters are reached, for their supervisor.
    pub fn ingesters(&self) -> &[Address<IngesterMessage>] {
        &self.ingesters
    }

    /// Lets a request in that says how many bytes it has, or says why not. Only the request itself is charged: its body is as it
    /// comes, since who announces it may never send it.
    pub fn admit(&self, announced: usize) -> Result<Charge, &'static str> {
        self.takes_records()?;
        if self.backlog.is_long() {
            return Err("more is sent than this node can take; slow down, or send to another node");
        }
        let fits = self.memory.left() >= (limits::REQUEST_OVERHEAD_BYTES + announced) as u64;
        let charge = fits.then(|| self.memory.charge(limits::REQUEST_OVERHEAD_BYTES as u64)).flatten();
        charge.ok_or(NO_ROOM)
    }

    /// Whether the disk has room for records; otherwise why not.
    pub fn takes_records(&self) -> Result<(), &'static str> {
        self.board.takes_ingest()
    }

    /// A charge of nothing, for a stream whose bytes are charged as they come.
    pub fn empty_charge(&self) -> Charge {
        self.memory.nothing()
    }

    /// Whether this node stores records; otherwise why not.
    pub fn ready(&self) -> Result<(), String> {
        self.board.ready()
    }

    /// How long a tenant has to wait that has sent too much.
    pub fn waits(&self, tenant: &str) -> Option<Duration> {
        self.board.may_send(tenant).err()
    }

    /// Hands a request to an ingester and waits for its outcome. Small ones go to the same, so that they share entries.
    pub async fn submit(&self, content: Content, body: Bytes, charge: Charge) -> Landing {
        let submission = Submission { content, body, charge, turn: self.backlog.join() };
        let next = || self.next.fetch_add(1, Ordering::Relaxed) % self.ingesters.len();
        let ingester = if submission.is_small() { 0 } else { next() };
        let (reply, landing) = oneshot();
        let sent = self.ingesters[ingester].cast(IngesterMessage::Submit { submission, reply: reply.into() });
        let landing = if sent.is_ok() { landing.await.ok() } else { None };
        landing.unwrap_or_else(|| {
            Landing::of(Verdict::Unavailable("the ingester was restarted; send the request again, whole"))
        })
    }
}
