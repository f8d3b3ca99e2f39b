//! Counts the records that a log query matches in a range of one shard's offsets. All counts of one counter run as one client query.

use std::sync::Arc;

use millpond_core::id::ShardId;
use millpond_core::query::QueryError;
use millpond_core::query::ast::{DropKeepSelector, LabelGrouping, LogExpr, PipelineStage};
use millpond_core::query::partial::PartialData;
use millpond_core::query::pipeline::ERROR;
use millpond_core::query::plan::{CountQuery, EvalPoints, ShardOperation};
use millpond_core::query::split::{OffsetRange, ReadExtent, ReadOptions};
use tokio::time::Instant;

use super::quota::TenantPermit;
use super::reader::ShardReader;
use super::{QueryAdmission, QueryScope};

/// One window, from 1824 to 2116, so that only offsets limit a count.
const ALL_TIME: (EvalPoints, i64) = (EvalPoints { start: i64::MAX / 2, step: 1, count: 1 }, i64::MAX - 1);

#[derive(Debug)]
pub struct RecordCounter {
    reader: ShardReader,
    _permit: TenantPermit,
}

impl QueryAdmission {
    /// Admits a counter like a query with this scope.
    pub async fn counter(&self, scope: &QueryScope) -> Result<RecordCounter, QueryError> {
        let permit = self.query_permit(scope)?;
        let reader = self.readers.reader(self.readers.scheduler().open_client()?);
        reader.cost().wait_until_runnable().await?;
        Ok(RecordCounter { reader, _permit: permit })
    }
}

impl RecordCounter {
    /// Returns the number of records that a read by offset would return. That includes those on which a parser fails.
    pub async fn count(
        &self,
        (shard, offsets): (ShardId, OffsetRange),
        scope: &QueryScope,
        mut logs: LogExpr,
        deadline: Instant,
    ) -> Result<u64, QueryError> {
        super::choose_spelling(self.reader.context(), [&mut logs], true)?;
        // Stages after the last filter cannot change the count.
        logs.stages.truncate(logs.stages.iter().rposition(PipelineStage::is_filter).map_or(0, |last| last + 1));
        let options = ReadOptions { extent: ReadExtent::Range(offsets), ..ReadOptions::default() };
        let reader = &self.reader.clone().with_options(options);
        let count = |logs| async move {
            let ((points, window), grouping) = (ALL_TIME, Some(LabelGrouping::By(Vec::new())));
            let query = CountQuery { logs, bytes: false, window, points, grouping, partition: None };
            let request =
                Arc::new(scope.request(ShardOperation::Counts(query), self.reader.readers.skipped_by_consumers(scope)));
            let PartialData::Counts(table) = reader.read(shard, &request, deadline).await?.partial.found else {
                let why = "the result type does not match the request".to_owned();
                return Err(QueryError::Codec { what: "partial result".to_owned(), version: None, why });
            };
            Ok(table.iter().flat_map(|(_, points)| points).map(|(_, count)| count).sum())
        };
        // A count fails on a record with an error. Dropping the label at once would keep the scan from counting whole blocks unread.
        let counted = count(logs.clone()).await;
        if !matches!(counted, Err(QueryError::Pipeline { .. })) {
            return counted;
        }
        logs.stages.push(PipelineStage::Drop(vec![DropKeepSelector::Name(ERROR.to_owned())]));
        count(logs).await
    }
}
