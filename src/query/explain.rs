//! The `explain` section of a response: what each shard considered, skipped and read, which replica served it, and how long each stage
//! took. The callers measure the times, and this module only sums them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use millpond_base::id::{NodeId, ShardId};
use serde_json::{Map, Value, json};

use super::partial::{PruningStats, ResultCacheCounts, ScanStats, ShardReadInfo, SkipCounts, TierReadCounts};
use super::plan::{Query, ShardOperation, ShardRequest};
use super::responses::QueryTimings;
use super::split::OffsetRange;

/// The scan statistics and timings that one shard reported with one partial result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardExplainStats {
    pub shard: ShardId,
    /// Which of the query's shard requests this result answers, as an index. A metric query sends one request per range aggregation.
    pub request: usize,
    pub scanned: ScanStats,
    pub pruning: PruningStats,
    pub read_info: ShardReadInfo,
    pub cache: ResultCacheCounts,
    pub tier: TierReadCounts,
}

/// The execution details of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryExplanation {
    query: String,
    /// For each request sent to the shards, its kind (such as "records") and its selector and pipeline as LogQL.
    requests: Vec<(&'static str, String)>,
    parts: Vec<ShardExplainStats>,
}

/// Scan statistics and timings, summed over the shards' partial results.
#[derive(Clone, Default)]
struct StatsTotals {
    parts: u64,
    /// The nodes that were read, and whether each was read as the leader.
    replicas: BTreeSet<(Option<NodeId>, bool)>,
    scanned: ScanStats,
    pruning: PruningStats,
    times: ShardReadInfo,
    cache: ResultCacheCounts,
    tier: TierReadCounts,
    /// The results that cover a range of offsets.
    ranges: Vec<ShardExplainStats>,
}

impl StatsTotals {
    fn add(&mut self, part: &ShardExplainStats) {
        self.parts += 1;
        self.scanned.add(&part.scanned);
        self.pruning.add(&part.pruning);
        self.times.add_times(&part.read_info);
        self.cache.add(&part.cache);
        self.tier.add(&part.tier);
        self.ranges.extend(part.read_info.offsets.map(|_| *part));
        self.replicas.insert((part.read_info.node, part.read_info.leads));
    }

    fn fields(&self) -> Map<String, Value> {
        let PruningStats { segments, blocks, batches } = &self.pruning;
        let ScanStats { records, bytes, chunks, head_chunks, compressed, .. } = self.scanned;
        let mut skipped = Map::new();
        for (kind, SkipCounts { out_of_range, of_other_streams, hidden, beyond_limit, without_ids, .. }) in
            [("segments", segments), ("blocks", blocks), ("batches", batches)]
        {
            for (why, count) in [
                ("OutOfRange", *out_of_range),
                ("OfOtherStreams", *of_other_streams),
                ("HiddenByRetention", *hidden),
                ("BeyondLimit", *beyond_limit),
                ("WithoutIds", *without_ids),
            ] {
                if count > 0 {
                    skipped.insert(format!("{kind}{why}"), count.into());
                }
            }
        }
        let considered = json!({ "segments": segments.all, "blocks": blocks.all, "batches": batches.all });
        let read = json!({
            "blocks": chunks.saturating_sub(head_chunks),
            "batches": head_chunks,
            "records": records,
            "bytes": bytes,
            "compressedBytes": compressed,
        });
        let fields = [
            ("parts", self.parts.into()),
            ("considered", considered),
            ("skipped", skipped.into()),
            ("cache", json!({ "hits": self.cache.hits, "misses": self.cache.misses })),
            ("read", read),
            (
                "tier",
                json!({ "requests": self.tier.requests, "bytes": self.tier.bytes, "cachedBytes": self.tier.cached_bytes }),
            ),
        ];
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }

    /// Describes the ranges of a split read, in offset order.
    fn ranges(&self) -> Value {
        let mut ranges: Vec<_> = self.ranges.iter().filter_map(|part| Some((part.read_info.offsets?, part))).collect();
        ranges.sort_by_key(|(offsets, _)| offsets.start);
        let describe = |(offsets, part): (OffsetRange, &ShardExplainStats)| {
            json!({
                "start": offsets.start,
                "end": offsets.end,
                "node": part.read_info.node.map(|node| node.0),
                "blocks": part.scanned.chunks.saturating_sub(part.scanned.head_chunks),
                "cacheHits": part.cache.hits,
                "askedSeconds": micros_as_seconds(part.read_info.asked),
            })
        };
        ranges.into_iter().map(describe).collect()
    }
}

fn micros_as_seconds(microseconds: u64) -> Value {
    (microseconds as f64 / 1e6).into()
}

fn seconds(duration: Duration) -> Value {
    duration.as_secs_f64().into()
}

/// Returns the kind and log expression of a request.
fn describe_request(request: &ShardRequest) -> (&'static str, String) {
    match &request.want {
        ShardOperation::Records(query) => ("records", query.logs.to_string()),
        ShardOperation::Counts(query) => (if query.bytes { "bytes" } else { "counts" }, query.logs.to_string()),
        ShardOperation::Numbers(query) => ("numbers", query.logs.to_string()),
        ShardOperation::Streams(_) => ("streams", String::new()),
        ShardOperation::Offsets(query) => {
            ("offsets", query.logs.as_ref().map_or_else(String::new, ToString::to_string))
        }
        ShardOperation::Overview(_) => ("overview", String::new()),
    }
}

impl QueryExplanation {
    pub(super) fn new(query: &Query, requests: &[ShardRequest], parts: Vec<ShardExplainStats>) -> Self {
        let query = match query {
            Query::Logs(query) => query.logs.to_string(),
            Query::Metric(query) => query.expr.to_string(),
            Query::Streams(_) | Query::Overview(_) => String::new(),
        };
        Self { query, requests: requests.iter().map(describe_request).collect(), parts }
    }

    /// Returns the `explain` JSON object. Times are in seconds, summed over each shard's partial results.
    pub(super) fn json(&self, took: QueryTimings) -> Value {
        let mut total = StatsTotals::default();
        let mut shards: BTreeMap<(usize, ShardId), StatsTotals> = BTreeMap::new();
        for part in &self.parts {
            total.add(part);
            shards.entry((part.request, part.shard)).or_default().add(part);
        }
        let shard = |((request, shard), sum): (&(usize, ShardId), &StatsTotals)| {
            let role = |(node, leads): &(Option<NodeId>, bool)| json!({ "node": node.map(|node| node.0), "role": if *leads { "leader" } else { "replica" } });
            let ShardReadInfo { asked, view, waited, scanned, .. } = sum.times;
            let mut fields = sum.fields();
            fields.insert("shard".to_owned(), shard.to_string().into());
            fields.insert("request".to_owned(), (*request).into());
            fields.insert("replicas".to_owned(), sum.replicas.iter().map(role).collect());
            fields.insert("ranges".to_owned(), sum.ranges());
            let time = json!({
                "askedSeconds": micros_as_seconds(asked),
                "viewSeconds": micros_as_seconds(view),
                "waitSeconds": micros_as_seconds(waited),
                "scanSeconds": micros_as_seconds(scanned),
            });
            fields.insert("time".to_owned(), time);
            Value::Object(fields)
        };
        let request = |(want, records): &(&str, String)| json!({ "want": want, "of": records });
        json!({
            "query": self.query,
            "requests": self.requests.iter().map(request).collect::<Value>(),
            "total": total.fields(),
            "shards": shards.iter().map(shard).collect::<Value>(),
            "time": {
                "queueSeconds": seconds(took.queued),
                "gatherSeconds": seconds(took.gather),
                "mergeSeconds": seconds(took.merge),
                "totalSeconds": seconds(took.execution),
            },
        })
    }
}
