//! Answers ListOffsets: where a partition starts, where it ends, and where it reaches a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};
use millpond_core::id::ShardId;
use millpond_core::kafka::api::fetch::{FoundOffset, LookupTarget, OffsetLookup};
use millpond_core::kafka::api::groups::CommittedOffset;
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::groups::{GroupId, GroupOffsets};
use millpond_core::kafka::topic::Topic;
use millpond_core::kafka::wire::{Topics, map_topics};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::partial::PartialRecords;
use millpond_core::query::plan::OffsetQuery;

use super::fetch::Consumer;
use crate::query::ConsumerReader;

type Found = Result<FoundOffset, ErrorCode>;

pub(super) async fn list(
    consumer: Result<&mut Consumer, ErrorCode>,
    lookups: Topics<OffsetLookup>,
) -> Topics<(i32, Found)> {
    let consumer = match consumer {
        Ok(consumer) => consumer,
        Err(error) => return map_topics(lookups, |_, lookup| (lookup.partition, Err(error))),
    };
    let (catalogue, mut searches) = (consumer.catalogue().await, Vec::new());
    let consumer = &*consumer;
    for (name, lookups) in &lookups {
        let topic = consumer.topic(&catalogue, name).await;
        searches.extend(lookups.iter().map(|lookup| answer(consumer, topic.clone(), *lookup)));
    }
    let mut found = stream::iter(searches).buffered(limits::QUERY_FANOUT_MAX).collect::<Vec<_>>().await.into_iter();
    map_topics(lookups, |_, lookup| (lookup.partition, found.next().expect("each lookup has an answer")))
}

/// Raises committed offsets past their quiet ranges, and those that stand for the start of their partition to it. Some clients compare
/// the two themselves, and skip to the end without a fetch.
pub(super) async fn renew(
    consumer: &mut Consumer,
    group: &GroupId,
    topics: &mut Topics<(i32, Option<CommittedOffset>)>,
) -> Result<(), ErrorCode> {
    let catalogue = consumer.catalogue().await?;
    let stored = catalogue.get::<GroupOffsets>(&group.object_name()).map_err(|_| ErrorCode::KafkaStorageError)?;
    if let Some(stored) = stored {
        stored.value.pass_quiet_ranges(&catalogue, topics);
    }
    let mut starts = BTreeMap::new();
    for (partition, committed) in topics.iter_mut().flat_map(|(_, partitions)| partitions) {
        let (Some(CommittedOffset(offset, _)), Ok(shard)) = (committed, consumer.shard(*partition)) else { continue };
        if u64::try_from(*offset).is_ok_and(|offset| consumer.is_repeating(shard, offset)) {
            let start = match starts.get(&shard) {
                Some(start) => *start,
                None => consumer.reader.start(shard).await.map_err(|error| consumer.code_of(&error))?,
            };
            starts.insert(shard, start);
            *offset = consumer.base.of_message(start).cast_signed().max(*offset);
        }
    }
    Ok(())
}

async fn answer(consumer: &Consumer, topic: Result<Arc<Topic>, ErrorCode>, lookup: OffsetLookup) -> Found {
    let (topic, shard) = (topic?, consumer.shard(lookup.partition)?);
    let found = look_up(&consumer.reader, &topic, shard, lookup.target.ok_or(ErrorCode::UnsupportedVersion)?).await;
    let found = found.map_err(|error| consumer.code_of(&error))?;
    Ok(FoundOffset { offset: found.offset.map(|offset| consumer.base.of_message(offset)), ..found })
}

/// Returns the offset of a record, without the base.
pub(in crate::kafka) async fn look_up(
    reader: &ConsumerReader,
    topic: &Topic,
    shard: ShardId,
    target: LookupTarget,
) -> Result<FoundOffset, QueryError> {
    let at = |offset| FoundOffset { offset: Some(offset), time: None };
    match target {
        LookupTarget::Earliest => reader.start(shard).await.map(at),
        LookupTarget::Latest => reader.end(shard).await.map(at),
        LookupTarget::Time(time) => find_time(reader, topic, shard, time).await,
    }
}

async fn find_time(
    reader: &ConsumerReader,
    topic: &Topic,
    shard: ShardId,
    time: i64,
) -> Result<FoundOffset, QueryError> {
    let query = OffsetQuery {
        logs: Some(topic.logs.clone()),
        from: None,
        limit: 1,
        since: Some(time.saturating_mul(1_000_000)),
    };
    let first = |found: &PartialRecords| {
        let first = found.records.first();
        FoundOffset {
            offset: first.map(|record| record.offset),
            time: first.map(|record| record.timestamp / 1_000_000),
        }
    };
    reader.read(shard, query, reader.end(shard).await?, first).await
}
