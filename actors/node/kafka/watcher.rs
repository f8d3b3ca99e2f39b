//! `kafka/watcher`: follows the shards for all consumer groups, while its node leads the metadata group. It moves each group past the
//! records that are not its messages before retention removes them, and counts the lag for the metrics. On every node, it tells retention
//! where the groups are.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{self, StreamExt as _};
use millpond_api::kafka::Lag;
use millpond_core::cluster::Catalogue;
use millpond_core::id::{Offset, RaftIndex, ShardId};
use millpond_core::kafka::groups::{GroupId, GroupOffsets, GroupPhase};
use millpond_core::kafka::offset_base::OffsetBase;
use millpond_core::kafka::topic::Feed;
use millpond_core::limits;
use millpond_core::retention::RetentionLimits;
use tokio::time::{Instant, sleep};

use super::coordinator::CoordinatorMessage;
use super::lag::CommittedPosition;
use super::metrics::GroupLags;
use super::positions::{Stops, positions};
use super::{KafkaHandle, SUPERVISOR, own_scope};
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::ChildSpec;

/// The tenants whose groups are searched at a time.
const TENANTS_AT_ONCE: usize = 4;

/// The messages of one partition that a group has yet to consume, including those that have expired since they were counted.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    position: u64,
    feed: RaftIndex,
    /// The version of the delete requests. Another may have removed messages, or brought them back.
    deletes: RaftIndex,
    /// The record up to which they are counted. While the group stays, the next count goes on from there.
    until: u64,
    messages: u64,
}

type Backlogs = BTreeMap<GroupId, BTreeMap<String, BTreeMap<ShardId, Backlog>>>;

pub(super) fn spec(kafka: &KafkaHandle) -> ChildSpec {
    let address = kafka.context.tree.register(&format!("{SUPERVISOR}/watcher"), Some(SUPERVISOR));
    let kafka = kafka.clone();
    ChildSpec::task(&address, kafka.context.env.knobs.isolated, move |_| run(kafka.clone()))
}

/// Returns the groups by tenant and the records at which they resume, if there are any.
async fn stored_groups(
    kafka: &KafkaHandle,
    catalogue: Catalogue,
) -> Option<(Vec<GroupOffsets>, BTreeSet<(ShardId, Offset)>)> {
    catalogue.list::<GroupOffsets>("").next()?;
    let base = OffsetBase::of(&catalogue).ok()?;
    let decode = move || {
        let names = catalogue.list::<GroupOffsets>("");
        let groups = Vec::from_iter(names.filter_map(|(name, ..)| Some(catalogue.get(name).ok()??.value)));
        let positions = groups.iter().flat_map(|offsets| positions(&catalogue, offsets));
        let records = positions.map(|(_, shard, position)| (shard, Offset(base.of_record(position)))).collect();
        (groups, records)
    };
    kafka.context.env.compute(ThreadPoolKind::Work, decode).await
}

/// Returns the groups whose members have their assignments, each with its generation.
async fn stable_groups(kafka: &KafkaHandle) -> BTreeSet<(GroupId, i32)> {
    let groups = kafka.call(CoordinatorMessage::Describe).await.into_iter().flatten();
    groups.filter(|(_, it)| it.phase == GroupPhase::Stable).map(|(group, it)| (group, it.generation)).collect()
}

async fn run(kafka: KafkaHandle) {
    let mut stable = BTreeSet::new();
    let (mut stops, mut backlogs, mut next_count) = (BTreeMap::new(), Backlogs::new(), Instant::now());
    loop {
        let retention = kafka.context.config().cluster.retention.limits();
        sleep(retention.group_search_pause()).await;
        let catalogue = kafka.context.state.cluster().current().catalogue().clone();
        let is_needed = kafka.is_coordinator() || retention != RetentionLimits::default();
        let stored = if is_needed { stored_groups(&kafka, catalogue.clone()).await } else { None };
        let (groups, positions) = stored.unzip();
        kafka.context.state.shards().set_group_positions(positions);
        let groups = groups.filter(|_| kafka.is_coordinator()).unwrap_or_default();
        // New members must first have read their offsets.
        let before = std::mem::take(&mut stable);
        if !groups.is_empty() {
            stable = stable_groups(&kafka).await;
        }
        let consuming = stable.intersection(&before).map(|(group, _)| group).collect();
        let tenants = groups.chunk_by(|one, other| one.group.tenant == other.group.tenant);
        let searches = Vec::from_iter(tenants.map(|groups| search(&kafka, &catalogue, groups, &stops, &consuming)));
        let found: Vec<_> = stream::iter(searches).buffer_unordered(TENANTS_AT_ONCE).collect().await;
        stops = found.into_iter().flatten().collect();
        if Instant::now() >= next_count || groups.is_empty() {
            let began = Instant::now();
            let lags = count(&kafka, &catalogue, &groups, &mut backlogs).await;
            kafka.metrics.set_lags(lags.unwrap_or_default());
            let rest = limits::GROUP_LAG_EVERY.max(began.elapsed() * limits::GROUP_LAG_PAUSE_FACTOR);
            next_count = if groups.is_empty() { began } else { began + rest };
        }
    }
}

/// Searches for one tenant's groups. It starts anywhere, so that slow feeds do not always use up the time of the same others.
async fn search(
    kafka: &KafkaHandle,
    catalogue: &Catalogue,
    groups: &[GroupOffsets],
    known: &BTreeMap<GroupId, Stops>,
    consuming: &BTreeSet<&GroupId>,
) -> Vec<(GroupId, Stops)> {
    let (deadline, mut stops) = (Instant::now() + limits::GROUP_QUIET_DEADLINE.0, Vec::new());
    let (earlier, later) = groups.split_at(kafka.context.env.random.next_u64() as usize % groups.len());
    for offsets in later.iter().chain(earlier) {
        let (known, is_consuming) = (known.get(&offsets.group), consuming.contains(&offsets.group));
        let found = kafka.note_quiet_ranges(catalogue, offsets, deadline, known, is_consuming).await;
        stops.extend(found.map(|found| (offsets.group.clone(), found)));
    }
    stops
}

/// Returns the lag of each group's topics, unless that of a partition is unknown.
async fn count(
    kafka: &KafkaHandle,
    catalogue: &Catalogue,
    groups: &[GroupOffsets],
    backlogs: &mut Backlogs,
) -> Option<GroupLags> {
    let (base, earlier, mut counts) = (OffsetBase::of(catalogue).ok()?, std::mem::take(backlogs), Vec::new());
    let deletes = kafka.context.active_deletes().ok()?.version;
    for offsets @ GroupOffsets { group, .. } in groups {
        for (topic, shard, position) in positions(catalogue, offsets) {
            let feed = Feed::version(catalogue, &group.tenant, topic);
            let new = Backlog { position, feed, deletes, until: base.of_record(position), messages: 0 };
            let known = earlier.get(group).and_then(|topics| topics.get(topic)?.get(&shard)).copied();
            counts.push((
                group,
                topic,
                shard,
                known.filter(|it| (it.position, it.feed, it.deletes) == (position, feed, deletes)).unwrap_or(new),
            ));
        }
    }
    (!counts.is_empty()).then_some(())?;
    let rest =
        counts.iter().map(|(group, topic, shard, known)| CommittedPosition::new(group, topic, *shard, known.until));
    let lags = kafka
        .count_lag(catalogue, &own_scope(None), Vec::from_iter(rest).into_iter(), limits::GROUP_LAG_DEADLINE)
        .await;
    let mut totals = BTreeMap::new();
    for (group, topic, shard, mut known) in counts.iter().copied() {
        let total = totals.entry((group.clone(), topic.to_owned())).or_insert(Some(0));
        match (lags.lag(&CommittedPosition::new(group, topic, shard, known.until)), lags.end(shard)) {
            (Lag::Counted { messages, .. }, Some(end)) => {
                (known.until, known.messages) = (end, known.messages + messages);
                *total = total.map(|total| total + known.messages);
            }
            _ => *total = None,
        }
        backlogs.entry(group.clone()).or_default().entry(topic.to_owned()).or_default().insert(shard, known);
    }
    Some(totals.into_iter().filter_map(|(topic, total)| Some((topic, total?))).collect())
}
