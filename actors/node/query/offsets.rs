//! What tails, match rules and Kafka's consumers share when they read a shard by offset.

use std::sync::Arc;

use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::partial::{PartialData, PartialRecords, PartialResult};
use millpond_core::query::plan::{OffsetQuery, ShardOperation, ShardRequest};
use tokio::time::{Instant, timeout_at};

use super::QueryScope;
use super::reader::{ShardReader, ShardReaderFactory};

/// Returns a read from `from` that matches no record.
pub(super) fn nothing_from(from: u64) -> OffsetQuery {
    // Match rules ask for the end before the cluster version allows `since`.
    OffsetQuery { logs: None, from: Some(from), limit: 1, since: (from < u64::MAX).then_some(i64::MAX) }
}

impl ShardReaderFactory {
    /// Returns the request for the records that a reader in `scope` may see.
    pub(super) fn offset_request(&self, scope: &QueryScope, query: OffsetQuery) -> ShardRequest {
        scope.request(ShardOperation::Offsets(query), self.skipped(scope))
    }
}

impl ShardReader {
    /// Asks the leader for the offset after the last acknowledged record. Fails with `Removed` if retention has removed `from`.
    pub(super) async fn probe(&self, shard: ShardId, from: u64) -> Result<u64, QueryError> {
        // A read of all tenants would wait for their delete requests to compile, and fail with any of them. No tenant has this name.
        let scope = QueryScope { tenant: Some("".into()), ..QueryScope::default() };
        let request = Arc::new(scope.request(ShardOperation::Offsets(nothing_from(from)), Vec::new()));
        let deadline = Instant::now() + 2 * limits::UNAVAILABLE_AFTER;
        let silent = |_| QueryError::Unavailable { shard, why: "its leader did not respond".to_owned() };
        Ok(timeout_at(deadline, self.read(shard, &request, deadline)).await.map_err(silent)??.partial.end)
    }

    /// Waits until the local replica has applied a record at `offset`. Returns false if this node does not know the shard.
    pub(super) async fn wait_for_record(&self, shard: ShardId, offset: u64) -> bool {
        let Some(status) = self.context().state.shards().watch(shard) else { return false };
        status.subscribe().wait_for(|status| status.report.next_offset.0 > offset).await.is_ok()
    }
}

pub(super) fn found(partial: PartialResult) -> Result<PartialRecords, QueryError> {
    let PartialData::Records(found) = partial.found else {
        let why = "the result type does not match the request".to_owned();
        return Err(QueryError::Codec { what: "partial result".to_owned(), version: None, why });
    };
    Ok(found)
}
