//! Finds where a group's next message is, so that its offsets stay valid while it has missed nothing, and where a reset moves it.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _};
use millpond_core::cluster::Catalogue;
use millpond_core::deletion::DeleteStage;
use millpond_core::id::{ClusterVersion, RaftIndex, ShardId};
use millpond_core::kafka::api::fetch::LookupTarget;
use millpond_core::kafka::groups::{Event, GroupId, GroupOffsets, QuietRange};
use millpond_core::kafka::offset_base::OffsetBase;
use millpond_core::kafka::topic::{Feed, Topic};
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::partial::PartialRecords;
use millpond_core::query::plan::OffsetQuery;
use tokio::time::{Instant, timeout_at};

use super::coordinator::CoordinatorMessage;
use super::listener::offsets::look_up;
use super::{KafkaHandle, group_scope, own_scope};
use crate::query::ConsumerReader;

/// Returns the topic, the partition and the offset at which the group resumes it. Clients commit a negative one to say that they have none.
pub(super) fn positions<'a>(catalogue: &Catalogue, offsets: &'a GroupOffsets) -> Vec<(&'a str, ShardId, u64)> {
    let of_topics = offsets.topics.iter().flat_map(|(topic, partitions)| {
        let feed = Feed::version(catalogue, &offsets.group.tenant, topic);
        partitions.keys().filter_map(move |partition| {
            let position = u64::try_from(offsets.position(topic, feed, *partition)?).ok()?;
            Some((topic.as_str(), ShardId(u32::try_from(*partition).ok()?), position))
        })
    });
    of_topics.collect()
}

/// Returns true if cancelling a delete request may bring back a record from this offset on, which a read does not see now.
fn may_restore(stage: &DeleteStage, shard: ShardId, offset: u64) -> bool {
    matches!(stage, DeleteStage::Hidden(selection) if selection.ends.get(shard.0 as usize).is_some_and(|end| offset < *end))
}

/// The positions of a group that are known to have a message.
#[derive(Debug)]
pub(super) struct Stops {
    /// The version of the delete requests. Another may have removed the messages.
    deletes: RaftIndex,
    /// The topic, its feed's version, the partition and the offset.
    positions: BTreeSet<(String, RaftIndex, ShardId, u64)>,
}

/// The reads for one group.
struct QuietSearch<'a> {
    catalogue: &'a Catalogue,
    reader: ConsumerReader,
}

impl QuietSearch<'_> {
    /// Moves `next` towards the end, and returns true if it stops at a message. It stays right if this fails or is dropped. Below
    /// `reached`, it passes what retention has removed.
    async fn advance(&self, topic: &Topic, shard: ShardId, next: &mut u64, reached: u64) -> Result<bool, QueryError> {
        let end = self.reader.recent_end(shard, *next).await?;
        while *next < end {
            let from =
                self.catalogue.recoveries().into_iter().flatten().fold(*next, |at, recovery| recovery.skip(shard, at));
            let query = OffsetQuery { logs: Some(topic.logs.clone()), from: Some(from), limit: 1, since: None };
            let first = |found: &PartialRecords| (found.records.first().map(|record| record.offset), found.next);
            let read = self.reader.read(shard, query, end.min(from + limits::KAFKA_FETCH_OFFSETS_MAX), first).await;
            let (message, after) = match read {
                Err(QueryError::Removed { first, .. }) if first <= reached => (None, first),
                read => read?,
            };
            let before = std::mem::replace(next, message.unwrap_or(after).max(*next));
            if message.is_some() || *next == before {
                return Ok(message.is_some());
            }
        }
        Ok(false)
    }
}

impl KafkaHandle {
    /// Tells the coordinator on this node how far a group's partitions have no message. It does not read again at the `known` stops, and
    /// returns the current ones. The members of a group that `is_consuming` have learned of any loss from their own fetches.
    pub(super) async fn note_quiet_ranges(
        &self,
        catalogue: &Catalogue,
        offsets: &GroupOffsets,
        deadline: Instant,
        known: Option<&Stops>,
        is_consuming: bool,
    ) -> Option<Stops> {
        let (group, base) = (&offsets.group, OffsetBase::of(catalogue).ok()?);
        let deletes = self.context.active_deletes().ok()?;
        let reader = self.queries.consumer(group_scope(&group.tenant, &group.selector, &own_scope(None)).ok()?);
        // A group stops at a message that may come back. Older builds cannot look for one, so there it waits for every such request.
        let (reader, hiding) = if self.context.state.cluster().current().version() >= ClusterVersion::RECOVERY {
            (reader.with_hidden_records(), Vec::new())
        } else {
            (reader, deletes.of_tenants(Some(&group.tenant)))
        };
        // Retention may have removed the message at a stop, which only a consuming group may pass.
        let known = known.filter(|_| !is_consuming);
        let search = &QuietSearch { catalogue, reader };
        let (mut reads, mut stops, mut ranges) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (name, shard, position) in positions(catalogue, offsets) {
            let at = (name.to_owned(), Feed::version(catalogue, &group.tenant, name), shard, position);
            if known.is_some_and(|known| known.deletes == deletes.version && known.positions.contains(&at)) {
                stops.insert(at);
                continue;
            }
            let may_return = hiding.iter().any(|it| may_restore(&it.request.stage, shard, base.of_record(position)));
            // An earlier cluster's offset stands for the start, and so is always valid.
            if position >= base.0 && shard.0 < self.context.state.shards().count() && !may_return {
                let reached = offsets.reached(name, shard.0.cast_signed()).and_then(|it| u64::try_from(it).ok());
                let reached = if is_consuming { u64::MAX } else { reached.map_or(0, |it| base.of_record(it)) };
                reads.push(async move {
                    let mut next = base.of_record(position);
                    let read = async {
                        (Instant::now() < deadline).then_some(())?;
                        let topic = self.topic(catalogue, &group.tenant, name).await.ok()?;
                        search.advance(&topic, shard, &mut next, reached).await.ok()
                    };
                    // After a failure, the next search goes on from `next`. If retention has passed that, the consumers are told.
                    let is_stop = timeout_at(deadline, read).await == Ok(Some(true));
                    (at, base.of_message(next), is_stop)
                });
            }
        }
        let found: Vec<_> = stream::iter(reads).buffer_unordered(limits::GROUP_LAG_READS_IN_FLIGHT_MAX).collect().await;
        (self.context.active_deletes().ok()?.version == deletes.version).then_some(())?;
        for ((topic, feed, shard, start), end, is_stop) in found {
            stops.extend(is_stop.then(|| (topic.clone(), feed, shard, end)));
            let (partition, offsets) = (shard.0.cast_signed(), start.cast_signed()..end.cast_signed());
            ranges.extend((start < end).then_some(QuietRange { topic, feed, partition, offsets }));
        }
        if !ranges.is_empty() {
            let event = Event::Quiet { group: group.clone(), ranges };
            self.coordinator.send(CoordinatorMessage::Event(Box::new(event))).await.ok()?;
        }
        Some(Stops { deletes: deletes.version, positions: stops })
    }

    /// Returns the offset of `target` in each partition, for the members of a group. A time after the last message stands for the end.
    pub(super) async fn offsets_at(
        &self,
        catalogue: &Catalogue,
        group: &GroupId,
        name: &str,
        target: LookupTarget,
    ) -> Result<Vec<i64>, String> {
        let reader = self.queries.consumer(group_scope(&group.tenant, &group.selector, &own_scope(None))?);
        // A message that a delete request hides may come back.
        let reader = reader.with_hidden_records();
        let topic = self.topic(catalogue, &group.tenant, name).await.map_err(|refusal| refusal.message)?;
        let (base, mut offsets) = (OffsetBase::of(catalogue).map_err(|error| error.to_string())?, Vec::new());
        for shard in (0..self.context.state.writable_shards()).map(ShardId) {
            let end = reader.end(shard).await.map_err(|error| error.to_string())?;
            let found = look_up(&reader, &topic, shard, target).await.map_err(|error| error.to_string())?;
            offsets.push(base.of_message(found.offset.unwrap_or(end)).cast_signed());
        }
        Ok(offsets)
    }
}
