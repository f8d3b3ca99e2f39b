//! The reads of one Kafka consumer. Like a tail, it reads by offset, waits for new records, and does not queue behind client queries.
//!
//! A shard's leader reads its applied state without confirming its leadership. That state has only committed records, and a consumer asks
//! again for those that it lacks.

use std::sync::Arc;

use bytes::Bytes;
use millpond_api::replicas::ReplicaPhase;
use millpond_core::id::{RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::ast::PipelineStage;
use millpond_core::query::partial::PartialRecords;
use millpond_core::query::plan::{OffsetQuery, ShardOperation};
use millpond_core::query::scheduler::QueryOrigin;
use millpond_core::query::split::{OffsetRange, ReadExtent, ReadOptions};
use tokio::time::{Instant, sleep, timeout_at};

use super::offsets::{found, nothing_from};
use super::reader::{ShardQueryResult, ShardReader, run_in_slice};
use super::time_slices::track_buffer;
use super::{QueryAdmission, QueryScope, choose_spelling};

#[derive(Debug)]
pub struct ConsumerReader {
    /// Holds the memory of encoded messages. It reads nothing, because the scheduler would make it wait for that very memory.
    reader: ShardReader,
    scope: QueryScope,
    extent: fn(OffsetRange) -> ReadExtent,
}

/// What a read has cost, and for how long its result holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsumerReadInfo {
    /// Changes whenever the delete requests do.
    pub fence: RaftIndex,
    /// The uncompressed size of the sealed blocks that were opened.
    pub sealed_bytes: u64,
    /// The memory of the records before they were encoded.
    pub held_bytes: usize,
}

impl QueryAdmission {
    pub fn consumer(&self, scope: QueryScope) -> ConsumerReader {
        let reader = self.readers.reader(self.readers.scheduler().open(QueryOrigin::Tail));
        ConsumerReader { reader, scope, extent: ReadExtent::Range }
    }
}

impl ConsumerReader {
    /// Also reads the records that a cancelled delete request would bring back. Only their offsets may be used.
    #[must_use]
    pub fn with_hidden_records(self) -> Self {
        Self { extent: ReadExtent::RangeWithHidden, ..self }
    }

    /// Returns a reader for one read. Unlike the consumer, a read finishes, so it may use the scheduler's reserve of memory.
    fn new_reader(&self) -> ShardReader {
        self.reader.readers.reader(self.reader.readers.scheduler().open(QueryOrigin::Peer))
    }

    /// Returns the shard's end if this node leads it.
    fn local_end(&self, shard: ShardId) -> Option<u64> {
        let context = self.reader.context();
        let status = context.state.shards().watch(shard)?.borrow();
        let is_serving = status.report.phase == ReplicaPhase::Serving;
        (is_serving && status.report.leader == Some(context.env.node)).then_some(status.report.next_offset.0)
    }

    /// Returns the first offset that retention has kept.
    pub async fn start(&self, shard: ShardId) -> Result<u64, QueryError> {
        match self.new_reader().probe(shard, 0).await {
            Err(QueryError::Removed { first, .. }) => Ok(first),
            read => read.map(|_| 0),
        }
    }

    /// Returns the offset after the last acknowledged record.
    pub async fn end(&self, shard: ShardId) -> Result<u64, QueryError> {
        self.new_reader().probe(shard, u64::MAX).await
    }

    /// Like [`Self::end`], but it may be slightly behind, as long as it is not below `at_least`.
    pub async fn recent_end(&self, shard: ShardId, at_least: u64) -> Result<u64, QueryError> {
        match self.local_end(shard).filter(|end| *end >= at_least) {
            Some(end) => Ok(end),
            None => self.end(shard).await,
        }
    }

    /// Waits until the shard may have a record at `offset`.
    pub async fn wait_for(&self, shard: ShardId, offset: u64) {
        if !(self.reader.is_following(shard) && self.reader.wait_for_record(shard, offset).await) {
            sleep(limits::KAFKA_FETCH_POLL).await;
        }
    }

    /// Returns the query memory that is free for reading ahead.
    pub fn spare_bytes(&self) -> usize {
        self.reader.readers.scheduler().spare_bytes()
    }

    /// Returns the fence that a read from this offset would have now. Fails if retention has removed the offset.
    pub async fn fence(&self, shard: ShardId, from: u64) -> Result<RaftIndex, QueryError> {
        Ok(self.read_up_to(0, shard, nothing_from(from), from, |_, _| ()).await?.1.fence)
    }

    /// Reads the matching records below `before`, which must not exceed the shard's end. Passes them to `encode` on a query thread.
    pub async fn read<T: Send + 'static>(
        &self,
        shard: ShardId,
        query: OffsetQuery,
        before: u64,
        encode: impl FnOnce(&PartialRecords) -> T + Send + 'static,
    ) -> Result<T, QueryError> {
        Ok(self.read_up_to(0, shard, query, before, |found, _| encode(found)).await?.0)
    }

    /// Like [`Self::read`], but if this node leads the shard, the records may take `bytes` even if that exceeds `PARTIAL_BYTES`.
    /// `encode` also gets the stages that the shard has run.
    pub async fn read_up_to<T: Send + 'static>(
        &self,
        bytes: usize,
        shard: ShardId,
        mut query: OffsetQuery,
        before: u64,
        encode: impl FnOnce(&PartialRecords, &[PipelineStage]) -> T + Send + 'static,
    ) -> Result<(T, ConsumerReadInfo), QueryError> {
        let deadline = Instant::now() + limits::QUERY_DEADLINE;
        choose_spelling(self.reader.context(), &mut query.logs, true)?;
        let stages = query.logs.as_ref().map(|logs| logs.stages.clone()).unwrap_or_default();
        let extent = (self.extent)(OffsetRange { start: query.from.unwrap_or(0), end: before });
        let reader =
            self.new_reader().with_options(ReadOptions { extent, ..ReadOptions::default() }).with_result_bytes(bytes);
        let skipped = self.reader.readers.skipped_by_consumers(&self.scope);
        let request = Arc::new(self.scope.request(ShardOperation::Offsets(query), skipped));
        let read = async {
            let local = match self.local_end(shard) {
                Some(_) => reader.read_applied(shard, &request, before).await.ok(),
                None => None,
            };
            // The leader's read also falls back to other replicas, and reports the cause of a failure.
            let ShardQueryResult { partial, held } = match local {
                Some(result) => result,
                None => reader.read(shard, &request, deadline).await?,
            };
            let sealed_bytes = partial.seen.bytes.saturating_sub(partial.seen.head_bytes);
            let info =
                ConsumerReadInfo { fence: partial.outcome.storage.fence, sealed_bytes, held_bytes: held.bytes() };
            let mut records = found(partial)?;
            records.next = records.next.min(before);
            if records.records.is_empty() {
                return Ok((encode(&records, &stages), info));
            }
            // Encoding frees the records, so it must not wait for memory on their account.
            let slice = self.new_reader().cost().acquire_slice(false).await?;
            let encoded = run_in_slice(reader.context(), slice, move |_, _| encode(&records, &stages)).await;
            encoded.map(|(encoded, ..)| (encoded, info)).ok_or(QueryError::Cancelled)
        };
        timeout_at(deadline, read).await.unwrap_or(Err(QueryError::Deadline))
    }

    /// Counts a buffer as query memory until it has been sent.
    pub fn track(&self, buffer: Vec<u8>) -> Bytes {
        track_buffer(buffer, self.reader.cost())
    }
}
