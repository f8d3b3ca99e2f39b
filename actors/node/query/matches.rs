//! The reads of match rules: where each shard ends, and the matching records from an offset on. Both go to the shard's leader.

use futures_util::stream::{self, StreamExt as _};
use millpond_core::id::ShardId;
use millpond_core::label::Spelling;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::merge::{ResultRecord, records};
use millpond_core::query::plan::OffsetQuery;
use millpond_core::query::scheduler::QueryOrigin;

use super::offsets::found;
use super::running::QueryProgress;
use super::{QueryAdmission, QueryScope, ReadSource, RecordPage, choose_spelling};

impl QueryAdmission {
    /// Returns for each shard the offset after its last acknowledged record. That reads none, so it does not wait for clients' queries.
    pub async fn shard_ends(&self) -> Result<Vec<Result<u64, QueryError>>, QueryError> {
        self.check_shards_known().await?;
        let reader = self.readers.reader(self.readers.scheduler().open(QueryOrigin::Peer));
        let shards = stream::iter((0..self.context().state.shards().count()).map(ShardId));
        let ends = shards.map(|shard| reader.probe(shard, u64::MAX)).buffered(limits::SHARDS as usize).collect().await;
        reader.cost().mark_finished();
        Ok(ends)
    }

    /// Reads the records that a query would see, in offset order. Passes them to `read` with the offset to continue from.
    pub async fn matching_records<T>(
        &self,
        shard: ShardId,
        mut query: OffsetQuery,
        scope: &QueryScope,
        read: impl FnOnce(Vec<ResultRecord>, u64) -> T,
    ) -> Result<T, QueryError> {
        choose_spelling(self.context(), &mut query.logs, true)?;
        let request = self.readers.offset_request(scope, query);
        let RecordPage(result) = self.read_page(shard, request, ReadSource::Leader, QueryProgress::default()).await?;
        let page = found(result.partial)?;
        let next = page.next;
        result.held.handle().mark_finished();
        Ok(read(records(shard, page, Spelling::Unicode), next))
    }
}
