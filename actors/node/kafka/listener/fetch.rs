//! Answers the Fetch requests of one connection.
//!
//! A request reads its partitions in turn, and waits for new records if it has too few. The next request starts with the partition after the
//! last one that was read, so that a busy partition cannot starve the others.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use millpond_core::access::Principal;
use millpond_core::class::ErrorClass;
use millpond_core::cluster::Catalogue;
use millpond_core::id::ShardId;
use millpond_core::kafka::api::fetch::{FetchPosition, FetchRequest, Fetched};
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::offset_base::{OffsetBase, RepeatedOffsets};
use millpond_core::kafka::page::{self, Page, PageLimit, Source};
use millpond_core::kafka::topic::{Feed, Topic};
use millpond_core::kafka::wire::{Topics, map_topics};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::plan::OffsetQuery;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::KafkaPort;
use super::read_ahead::{Partition, ReadAhead};
use crate::kafka::scope;
use crate::query::ConsumerReader;

/// The size assumed for a message until the connection has read some.
const MESSAGE_BYTES_GUESS: usize = 256;
/// A read asks for at least this many records, so that one large message does not slow down the following small ones.
const RECORDS_PER_READ_MIN: usize = 16;

pub(super) struct Consumer {
    port: KafkaPort,
    tenant: Arc<str>,
    pub(super) reader: ConsumerReader,
    /// The average size of the last page's messages. Reads are limited by a number of records, but responses by bytes.
    message_bytes: usize,
    /// The position in the request of the partition to read first.
    turn: usize,
    ahead: ReadAhead,
    /// The base of the offsets in `ahead`, and of the current request.
    pub(super) base: OffsetBase,
    repeated: RepeatedOffsets,
    /// For a client that cannot be moved past other topics' records, the offsets after its position that have no message.
    passed: BTreeMap<(ShardId, Arc<str>), Passed>,
}

/// The offsets that had no message of this topic.
type Passed = (Arc<Topic>, Range<u64>);

/// One partition of a request.
struct Cursor {
    partition: Partition,
    /// The offset at which the consumer will be after `batches`.
    sent_through: u64,
    /// The next offset to read. No record between the two matches.
    next: u64,
    /// See [`Consumer::is_repeating`].
    is_repeating: bool,
    /// `None` until the shard was asked.
    end: Option<u64>,
    room: usize,
    batches: Vec<Bytes>,
}

/// The progress of one request.
struct Response {
    cursors: Vec<Result<Cursor, ErrorCode>>,
    bytes: usize,
    bytes_max: usize,
}

pub(super) fn refuse(request: FetchRequest, error: ErrorCode) -> Topics<Fetched> {
    map_topics(request.topics, |_, position| Fetched {
        partition: position.partition,
        end: Err(error),
        batches: Vec::new(),
    })
}

/// Returns the leading pages that fit in this much memory.
fn within(bytes: usize, pages: impl Iterator<Item = Page>) -> Vec<Page> {
    let mut used = 0;
    let fits = |page: &Page| {
        used += page.batches.capacity();
        used <= bytes
    };
    pages.take_while(fits).collect()
}

impl Consumer {
    pub(super) fn new(port: KafkaPort, principal: &Principal, tenant: Arc<str>) -> Self {
        let reader = port.kafka.queries.consumer(scope(principal, &tenant));
        let (ahead, base, repeated, passed) = Default::default();
        Self { port, tenant, reader, message_bytes: MESSAGE_BYTES_GUESS, turn: 0, ahead, base, repeated, passed }
    }

    /// Returns the feeds. A node that had missed one would serve it as an empty topic, and move its consumers past their records.
    pub(super) async fn catalogue(&mut self) -> Result<Catalogue, ErrorCode> {
        let state = &self.port.kafka.context.state;
        if !state.freshness().is_fresh() {
            drop(timeout(limits::CATCH_UP_WAIT, state.freshness().catch_up()).await);
        }
        let catalogue = state.freshness().is_fresh().then(|| state.cluster().current().catalogue().clone());
        let catalogue = catalogue.ok_or(ErrorCode::NotLeaderOrFollower)?;
        let base = OffsetBase::of(&catalogue).map_err(|_| ErrorCode::KafkaStorageError)?;
        self.repeated = RepeatedOffsets::of(&catalogue).map_err(|_| ErrorCode::KafkaStorageError)?;
        if base != self.base {
            (self.base, self.ahead) = (base, ReadAhead::default());
        }
        Ok(catalogue)
    }

    pub(super) async fn topic(
        &self,
        catalogue: &Result<Catalogue, ErrorCode>,
        name: &str,
    ) -> Result<Arc<Topic>, ErrorCode> {
        let topic = self.port.kafka.topic(catalogue.as_ref().map_err(|error| *error)?, &self.tenant, name).await;
        topic.inspect_err(|refusal| self.port.warn(refusal)).map_err(|refusal| refusal.code)
    }

    /// Returns true if an offset is that of an earlier cluster or of one of its records, so that it stands for at least the start.
    pub(super) fn is_repeating(&self, shard: ShardId, offset: u64) -> bool {
        offset < self.base.0 || self.repeated.contains(shard, self.base.of_record(offset))
    }

    pub(super) fn shard(&self, partition: i32) -> Result<ShardId, ErrorCode> {
        let count = self.port.kafka.context.state.shards().count();
        u32::try_from(partition)
            .ok()
            .filter(|shard| *shard < count)
            .map(ShardId)
            .ok_or(ErrorCode::UnknownTopicOrPartition)
    }

    /// Returns a code that consumers retry, unless retention has removed the offset. They must never skip what could not be read.
    pub(super) fn code_of(&self, error: &QueryError) -> ErrorCode {
        if matches!(error, QueryError::Removed { .. }) {
            return ErrorCode::OffsetOutOfRange;
        }
        self.port.warn(&format_args!("cannot read for a consumer of the tenant {}: {error}", self.tenant));
        if error.class() == ErrorClass::Retry { ErrorCode::NotLeaderOrFollower } else { ErrorCode::KafkaStorageError }
    }

    /// A client that `shows_markers` would hand control batches to its application, so it gets none.
    pub(super) async fn fetch(&mut self, request: FetchRequest, shows_markers: bool) -> Topics<Fetched> {
        let deadline = Instant::now() + request.wait.min(limits::KAFKA_FETCH_WAIT_MAX);
        let response = loop {
            if let Some(response) = self.collect(&request, deadline).await {
                break response;
            }
        };
        let mut cursors = response.cursors.into_iter();
        map_topics(request.topics, |_, FetchPosition { partition, offset, .. }| {
            let mut cursor = match cursors.next().expect("each partition has a cursor") {
                Ok(cursor) => cursor,
                Err(error) => return Fetched { partition, end: Err(error), batches: Vec::new() },
            };
            let mut end = cursor.end.map(|end| self.base.of_message(end));
            if shows_markers {
                self.note_passed(&cursor);
                // That tells the client that there is nothing to read.
                end = end.map(|end| if cursor.batches.is_empty() { offset.cast_unsigned() } else { end });
            } else if cursor.next > cursor.sent_through {
                cursor
                    .batches
                    .push(page::skip_to(self.base.of_message(cursor.next), self.port.kafka.context.now()).into());
            }
            Fetched { partition, end: end.ok_or(ErrorCode::NotLeaderOrFollower), batches: cursor.batches }
        })
    }

    fn note_passed(&mut self, Cursor { partition, sent_through, next, .. }: &Cursor) {
        self.passed.insert(partition.key(), (Arc::clone(&partition.topic), *sent_through..*next));
        if self.passed.len() > limits::KAFKA_READ_AHEAD_PARTITIONS_MAX {
            self.passed.pop_first();
        }
    }

    /// Returns true if a request's names or offsets mean something else than when it began.
    fn is_outdated(&self, began_with: &Catalogue, request: &FetchRequest) -> bool {
        let cluster = self.port.kafka.context.state.cluster().current();
        let (old, new) = (began_with, cluster.catalogue());
        let is_changed = |name: &str| Feed::version(old, &self.tenant, name) != Feed::version(new, &self.tenant, name);
        old.version::<OffsetBase>() != new.version::<OffsetBase>()
            || old.version::<Feed>() != new.version::<Feed>() && request.topics.iter().any(|(name, _)| is_changed(name))
    }

    /// Reads and waits. Returns `None` if the request must begin again, because it may have passed records that are messages now.
    async fn collect(&mut self, request: &FetchRequest, deadline: Instant) -> Option<Response> {
        let (catalogue, mut cursors) = (self.catalogue().await, Vec::new());
        for (name, positions) in &request.topics {
            let (topic, name) = (self.topic(&catalogue, name).await, Arc::<str>::from(&**name));
            cursors.extend(positions.iter().map(|position| self.cursor(&name, topic.clone()?, position)));
        }
        // Reading through the offsets that a recovery skipped would take a million requests.
        for recovery in catalogue.iter().flat_map(Catalogue::recoveries).flatten() {
            for cursor in cursors.iter_mut().flatten() {
                cursor.next = recovery.skip(cursor.partition.shard, cursor.next);
            }
        }
        let mut response =
            Response { cursors, bytes: 0, bytes_max: request.bytes_max.min(limits::KAFKA_FETCH_BYTES_MAX) };
        loop {
            let is_caught_up = self.read_all(&mut response).await;
            if catalogue.as_ref().is_ok_and(|catalogue| self.is_outdated(catalogue, request)) {
                return None;
            }
            if !is_caught_up || response.bytes >= request.bytes_min || !self.wait(&response, deadline).await {
                return Some(response);
            }
        }
    }

    fn cursor(&self, name: &Arc<str>, topic: Arc<Topic>, position: &FetchPosition) -> Result<Cursor, ErrorCode> {
        let (shard, offset) = (self.shard(position.partition)?, u64::try_from(position.offset));
        let offset = offset.map_err(|_| ErrorCode::OffsetOutOfRange)?;
        let (partition, from) = (Partition { name: Arc::clone(name), topic, shard }, self.base.of_record(offset));
        let passed = self
            .passed
            .get(&partition.key())
            .filter(|(topic, passed)| *topic == partition.topic && passed.start == from);
        Ok(Cursor {
            next: passed.map_or(from, |(_, passed)| passed.end),
            partition,
            sent_through: from,
            is_repeating: self.is_repeating(shard, offset),
            end: None,
            room: position.bytes_max,
            batches: Vec::new(),
        })
    }

    /// Reads each partition once. Returns true if all are at their end, and none has failed.
    async fn read_all(&mut self, response: &mut Response) -> bool {
        let (began, count, first) = (Instant::now(), response.cursors.len(), self.turn);
        let (reader, failed) = (&self.reader, |error: QueryError| self.code_of(&error));
        let (base, port) = (self.base, &self.port);
        let ends = response.cursors.iter_mut().map(|slot| async move {
            let Ok(cursor) = slot else { return };
            match reader.recent_end(cursor.partition.shard, cursor.next).await.map_err(failed) {
                Ok(end) if end >= cursor.next => cursor.end = Some(end),
                // Clients answer `OffsetOutOfRange` by skipping to the end, but show this code to their users.
                Ok(end) if base.is_foreign(cursor.next, end) => {
                    port.warn(
                        &"a consumer has an offset of an earlier cluster; start it at the beginning of the partition",
                    );
                    *slot = Err(ErrorCode::PolicyViolation);
                }
                outcome => *slot = Err(outcome.err().unwrap_or(ErrorCode::OffsetOutOfRange)),
            }
        });
        // Shards without a leader each take seconds to fail, so they are asked together.
        futures_util::stream::iter(ends.collect::<Vec<_>>())
            .for_each_concurrent(limits::SHARDS as usize, |end| end)
            .await;
        self.ahead.begin(response.cursors.iter().flatten().map(|cursor| (&cursor.partition, cursor.next)));
        let mut crowded_out = None;
        for index in (0..count).map(|step| (first + step) % count) {
            let room = response.bytes_max.saturating_sub(response.bytes);
            if response.bytes > 0 && room < self.message_bytes || began.elapsed() >= limits::KAFKA_FETCH_SCAN_TIME {
                break;
            }
            let Ok(cursor) = &mut response.cursors[index] else { continue };
            if Some(cursor.next) < cursor.end && !self.ahead.postpones(&cursor.partition) {
                self.turn = index + 1;
                let limit = PageLimit { bytes: room.min(cursor.room), is_first: response.bytes == 0 };
                let mut read = self.read(cursor, limit).await;
                while let Err(QueryError::Removed { first, .. }) = read
                    && cursor.is_repeating
                    && cursor.next < first
                {
                    (cursor.next, cursor.end) = (first, cursor.end.max(Some(first)));
                    read = self.read(cursor, limit).await;
                }
                match read {
                    Ok(0) if !limit.is_first && Some(cursor.next) < cursor.end => {
                        crowded_out = crowded_out.or(Some(index))
                    }
                    Ok(bytes) => response.bytes += bytes,
                    Err(error) => response.cursors[index] = Err(self.code_of(&error)),
                }
            }
        }
        // Only the first message of a response may exceed its partition's room.
        self.turn = crowded_out.unwrap_or(self.turn);
        response.cursors.iter().all(|cursor| cursor.as_ref().is_ok_and(|cursor| Some(cursor.next) == cursor.end))
    }

    /// Appends one page to a partition, and returns its size.
    async fn read(&mut self, cursor: &mut Cursor, limit: PageLimit) -> Result<usize, QueryError> {
        if self.ahead.has(&cursor.partition) {
            self.ahead.validate(self.reader.fence(cursor.partition.shard, cursor.next).await?, cursor.next, limit);
        }
        let page = if self.ahead.has(&cursor.partition) {
            self.ahead.take(limit)
        } else {
            Some(self.scan(cursor, limit).await.inspect_err(|_| self.ahead.forget(&cursor.partition))?)
        };
        let Some(page) = page else { return Ok(0) };
        let bytes = page.batches.len();
        cursor.next = page.next;
        if let Some(sent_through) = page.sent_through {
            self.message_bytes = bytes / page.messages;
            self.port.kafka.metrics.fetched(page.messages, bytes);
            (cursor.sent_through, cursor.room) = (sent_through, cursor.room.saturating_sub(bytes));
            cursor.batches.push(page.batches);
        }
        Ok(bytes)
    }

    /// Reads one page from the shard. If that is costly, also reads the following ones and keeps them.
    async fn scan(&mut self, cursor: &Cursor, limit: PageLimit) -> Result<Page<Bytes>, QueryError> {
        let Cursor { partition, next: from, .. } = cursor;
        let (page_bytes, is_feed) = (cursor.room.min(limits::KAFKA_FETCH_BYTES_MAX), partition.topic.is_feed);
        let records = (limit.bytes / self.message_bytes).clamp(RECORDS_PER_READ_MIN, limits::RECORDS_BY_OFFSET_MAX);
        let plan = self.ahead.plan(partition, records, page_bytes, self.reader.spare_bytes());
        let logs = Some(partition.topic.logs.clone());
        let since = OffsetQuery::FOR_FEED.filter(|_| is_feed);
        let query = OffsetQuery { logs, from: Some(*from), limit: plan.records as u32, since };
        let (before, base) = (cursor.end.unwrap_or(0).min(from + plan.offsets), self.base);
        let read = self.reader.read_up_to(plan.bytes, partition.shard, query, before, move |found, stages| {
            let source = &if is_feed { Source::feed(found, stages)? } else { Source::Topic };
            let first = page::encode(found, source, base, limit);
            let rest = (plan.bytes > 0).then(|| page::encode_rest(found, source, base, &first, page_bytes));
            let rest = within(plan.bytes, rest.into_iter().flatten());
            Ok::<_, QueryError>((first, rest, found.records.len(), found.next))
        });
        let (encoded, info) = read.await?;
        let (first, rest, messages, next) = encoded?;
        if Some(next) == cursor.end {
            self.ahead.forget(partition);
        } else {
            let encoded = rest.iter().chain([&first]).map(|page| page.batches.len()).sum();
            self.ahead.learn(partition, (next.saturating_sub(*from), messages), encoded, info);
        }
        let track = |Page { batches, messages, sent_through, next }| Page {
            batches: self.reader.track(batches),
            messages,
            sent_through,
            next,
        };
        // Other consumers may have taken the memory in the meantime.
        let rest = if rest.is_empty() { rest } else { within(self.reader.spare_bytes(), rest.into_iter()) };
        self.ahead.keep(partition, first.next, info.fence, rest.into_iter().map(track).collect());
        Ok(track(first))
    }

    /// Waits until a partition may have a new record. Returns false at the deadline.
    async fn wait(&self, response: &Response, deadline: Instant) -> bool {
        let cursors = || response.cursors.iter().flatten();
        let has_skipped = cursors().any(|cursor| cursor.next > cursor.sent_through);
        if Instant::now() >= deadline {
            return false;
        }
        if has_skipped || response.bytes > 0 {
            sleep_until(deadline.min(Instant::now() + limits::KAFKA_FETCH_PAUSE)).await;
        }
        let mut grown: FuturesUnordered<_> =
            cursors().map(|cursor| self.reader.wait_for(cursor.partition.shard, cursor.next)).collect();
        timeout_at(deadline, grown.next()).await.is_ok_and(|grown| grown.is_some())
    }
}
