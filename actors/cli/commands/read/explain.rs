//! Formats the `explain` section of a query response as text.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::Deserialize;

use crate::commands::{TextStyle, human_bytes, pluralize};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct QueryExplanation {
    query: String,
    requests: Vec<ExplainedScanRequest>,
    total: ScanTotals,
    shards: Vec<ExplainedShardScan>,
    time: QueryPhaseTimings,
}

#[derive(Deserialize)]
struct ExplainedScanRequest {
    want: String,
    of: String,
}

#[derive(Deserialize)]
struct ScanTotals {
    parts: u64,
    considered: ConsideredDataCounts,
    skipped: BTreeMap<String, u64>,
    /// Older nodes have no result cache.
    #[serde(default)]
    cache: CachedSegmentCounts,
    read: ScannedDataCounts,
    /// Older nodes have no tier.
    #[serde(default)]
    tier: TierReadCounts,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TierReadCounts {
    requests: u64,
    bytes: u64,
    cached_bytes: u64,
}

#[derive(Default, Deserialize)]
struct CachedSegmentCounts {
    hits: u64,
    misses: u64,
}

#[derive(Deserialize)]
struct ConsideredDataCounts {
    segments: u64,
    blocks: u64,
    batches: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ScannedDataCounts {
    blocks: u64,
    batches: u64,
    records: u64,
    bytes: u64,
    compressed_bytes: u64,
}

#[derive(Deserialize)]
struct ExplainedShardScan {
    shard: String,
    request: usize,
    replicas: Vec<ExplainedReplica>,
    #[serde(default)]
    ranges: Vec<ExplainedRange>,
    #[serde(flatten)]
    sum: ScanTotals,
    time: ShardScanTimings,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExplainedRange {
    start: u64,
    end: u64,
    node: u64,
    blocks: u64,
    cache_hits: u64,
    asked_seconds: f64,
}

#[derive(Deserialize)]
struct ExplainedReplica {
    node: Option<u64>,
    role: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ShardScanTimings {
    asked_seconds: f64,
    view_seconds: f64,
    wait_seconds: f64,
    scan_seconds: f64,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueryPhaseTimings {
    queue_seconds: f64,
    gather_seconds: f64,
    merge_seconds: f64,
    total_seconds: f64,
}

/// The reasons why a query skips segments, blocks or batches: each is a JSON key suffix and its description.
const REASONS: [(&str, &str); 5] = [
    ("OutOfRange", "out of the time range"),
    ("OfOtherStreams", "of other streams"),
    ("HiddenByRetention", "hidden by retention"),
    ("WithoutIds", "without the searched ID or field value"),
    ("BeyondLimit", "beyond the limit"),
];

fn milliseconds(seconds: f64) -> String {
    format!("{:.1} ms", seconds * 1e3)
}

impl ScanTotals {
    /// Writes how much data the query considered, skipped and read. Each line is prefixed with `indent`.
    fn write(&self, out: &mut impl Write, indent: &str) -> io::Result<()> {
        let ConsideredDataCounts { segments, blocks, batches } = self.considered;
        let (segments, blocks) = (pluralize(segments, "segments"), pluralize(blocks, "blocks"));
        writeln!(out, "{indent}considered {segments} with {blocks}, {} in the head", pluralize(batches, "batches"))?;
        for kind in ["segments", "blocks", "batches"] {
            for (key, why) in REASONS {
                if let Some(count) = self.skipped.get(&format!("{kind}{key}")) {
                    writeln!(out, "{indent}  skipped {} {why}", pluralize(*count, kind))?;
                }
            }
        }
        let CachedSegmentCounts { hits, misses } = self.cache;
        if hits > 0 || misses > 0 {
            writeln!(out, "{indent}found {hits} of {} in the result cache", pluralize(hits + misses, "segments"))?;
        }
        let TierReadCounts { requests, bytes, cached_bytes } = self.tier;
        if requests > 0 || cached_bytes > 0 {
            let (requests, [bytes, cached]) = (pluralize(requests, "requests"), [bytes, cached_bytes].map(human_bytes));
            writeln!(out, "{indent}downloaded {bytes} from the tier in {requests}, and found {cached} in its cache")?;
        }
        let ScannedDataCounts { blocks, batches, records, bytes, compressed_bytes } = self.read;
        let (blocks, batches) = (pluralize(blocks, "blocks"), pluralize(batches, "batches"));
        let (bytes, stored) = (human_bytes(bytes), human_bytes(compressed_bytes));
        writeln!(
            out,
            "{indent}read {blocks} ({stored} on disk) and {batches}: {}, {bytes}",
            pluralize(records, "records")
        )
    }
}

impl QueryExplanation {
    /// Writes the explanation as an indented outline. Empty shards are summarized in one line.
    pub(crate) fn write(&self, out: &mut impl Write, paint: TextStyle) -> io::Result<()> {
        writeln!(out, "{}", paint.bold(&self.query))?;
        let QueryPhaseTimings { queue_seconds, gather_seconds, merge_seconds, total_seconds } = self.time;
        let [total, queue] = [total_seconds, queue_seconds].map(milliseconds);
        let [gather, merge] = [gather_seconds, merge_seconds].map(milliseconds);
        writeln!(
            out,
            "answered in {total} after {queue} in the queue; {gather} to gather, {merge} to merge the parts"
        )?;
        self.total.write(out, "")?;
        for (number, ExplainedScanRequest { want, of }) in self.requests.iter().enumerate() {
            let parts = self.shards.iter().filter(|shard| shard.request == number).map(|shard| shard.sum.parts);
            writeln!(out, "{}", paint.bold(&format!("{want} of {of}: {}", pluralize(parts.sum(), "parts"))))?;
            let (idle, busy): (Vec<&ExplainedShardScan>, Vec<&ExplainedShardScan>) =
                self.shards.iter().filter(|shard| shard.request == number).partition(|shard| shard.is_idle());
            busy.iter().try_for_each(|shard| shard.write(out))?;
            if !idle.is_empty() {
                let slowest = idle.iter().map(|shard| shard.time.asked_seconds).fold(0.0, f64::max);
                let shards = pluralize(idle.len() as u64, "shards");
                writeln!(out, "  {shards} with nothing stored, answered within {}", milliseconds(slowest))?;
            }
        }
        Ok(())
    }
}

impl ExplainedShardScan {
    fn is_idle(&self) -> bool {
        let ConsideredDataCounts { segments, batches, .. } = self.sum.considered;
        segments == 0 && batches == 0
    }

    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let replica = |ExplainedReplica { node, role }: &ExplainedReplica| match node {
            Some(node) => format!("{role} on node {node}"),
            None => role.clone(),
        };
        let replicas: Vec<String> = self.replicas.iter().map(replica).collect();
        let ShardScanTimings { asked_seconds, view_seconds, wait_seconds, scan_seconds } = self.time;
        let [request, view] = [asked_seconds, view_seconds].map(milliseconds);
        let [wait, scan] = [wait_seconds, scan_seconds].map(milliseconds);
        let parts = if self.sum.parts > 1 { format!(", {} parts", self.sum.parts) } else { String::new() };
        writeln!(out, "  {}, {}{parts}", self.shard, replicas.join(", "))?;
        writeln!(out, "    answered in {request}: view {view}, wait {wait}, scan {scan}")?;
        self.sum.write(out, "    ")?;
        for ExplainedRange { start, end, node, blocks, cache_hits, asked_seconds } in &self.ranges {
            let (last, took) = (end.saturating_sub(1), milliseconds(*asked_seconds));
            let (blocks, cached) = (pluralize(*blocks, "blocks"), pluralize(*cache_hits, "segments"));
            writeln!(out, "    offsets {start} to {last} on node {node}: {blocks} read, {cached} cached, {took}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn shard(shard: &str, segments: u64, skipped: &serde_json::Value) -> serde_json::Value {
        json!({
            "shard": shard, "request": 0, "parts": 1, "replicas": [{ "node": 2, "role": "leader" }],
            "considered": { "segments": segments, "blocks": 9, "batches": 0 },
            "skipped": skipped,
            "read": { "blocks": 1, "batches": 0, "records": 70, "bytes": 2_000_000, "compressedBytes": 1_000 },
            "time": { "askedSeconds": 0.004, "viewSeconds": 0.001, "waitSeconds": 0.0, "scanSeconds": 0.0021 },
        })
    }

    #[test]
    fn a_split_shard_lists_its_ranges_cache_hits_and_tier_reads() {
        let mut split = shard("shard-3", 2, &json!({}));
        split["cache"] = json!({ "hits": 7, "misses": 1 });
        split["tier"] = json!({ "requests": 3, "bytes": 2_000, "cachedBytes": 10 });
        split["ranges"] =
            json!([{ "start": 0, "end": 50, "node": 3, "blocks": 1, "cacheHits": 7, "askedSeconds": 0.002 }]);
        let mut out = Vec::new();
        serde_json::from_value::<ExplainedShardScan>(split).unwrap().write(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(text.contains("    found 7 of 8 segments in the result cache\n"), "{text}");
        assert!(
            text.contains("    downloaded 2.00 kB from the tier in 3 requests, and found 10 B in its cache\n"),
            "{text}"
        );
        assert!(text.ends_with("    offsets 0 to 49 on node 3: 1 block read, 7 segments cached, 2.0 ms\n"), "{text}");
    }

    #[test]
    fn an_explanation_lists_what_was_skipped_and_why() {
        let skipped = json!({ "blocksOutOfRange": 8, "segmentsOutOfRange": 1 });
        let explained = json!({
            "query": "{a=\"b\"}",
            "requests": [{ "want": "records", "of": "{a=\"b\"}" }],
            "total": {
                "parts": 2, "considered": { "segments": 2, "blocks": 9, "batches": 1 }, "skipped": skipped,
                "read": { "blocks": 1, "batches": 1, "records": 71, "bytes": 10, "compressedBytes": 0 },
            },
            "shards": [shard("shard-3", 2, &skipped), shard("shard-4", 0, &json!({}))],
            "time": { "queueSeconds": 0.0, "gatherSeconds": 0.0001, "mergeSeconds": 0.0002, "totalSeconds": 0.0101 },
        });
        let explained: QueryExplanation = serde_json::from_value(explained).unwrap();
        let mut out = Vec::new();
        explained.write(&mut out, TextStyle::plain()).unwrap();
        let expected = "\
{a=\"b\"}
answered in 10.1 ms after 0.0 ms in the queue; 0.1 ms to gather, 0.2 ms to merge the parts
considered 2 segments with 9 blocks, 1 batch in the head
  skipped 1 segment out of the time range
  skipped 8 blocks out of the time range
read 1 block (0 B on disk) and 1 batch: 71 records, 10 B
records of {a=\"b\"}: 2 parts
  shard-3, leader on node 2
    answered in 4.0 ms: view 1.0 ms, wait 0.0 ms, scan 2.1 ms
    considered 2 segments with 9 blocks, 0 batches in the head
      skipped 1 segment out of the time range
      skipped 8 blocks out of the time range
    read 1 block (1.00 kB on disk) and 0 batches: 70 records, 2.00 MB
  1 shard with nothing stored, answered within 4.0 ms
";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
