//! JSON response formats: Loki's envelope, tail frames, and records by offset. All user data is JSON-escaped and never interpreted.

use std::time::Duration;

use millpond_base::id::ShardId;
use serde_json::{Value, json};

use super::merge::{Answer, AnswerRecord, Outcome};
use super::overview::Overviewed;
use super::written::{Items, Sample, Written, runs, text};

/// Where metadata and parsed labels appear in a response. Clients choose with the header `X-Loki-Response-Encoding-Flags:
/// categorize-labels`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// Merged into the stream's labels.
    #[default]
    Folded,
    /// In a third element of each value, after the timestamp and the line.
    Categorized,
}

/// The timings of a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Took {
    /// Time spent waiting for admission.
    pub queued: Duration,
    /// Total execution time.
    pub ran: Duration,
    /// The part of `ran` spent adding the shards' partial results.
    pub gathered: Duration,
    /// The part of `ran` spent computing the final result.
    pub merged: Duration,
}

fn store(matched: u64, read: u64, chunk: &Value) -> Value {
    json!({ "totalChunksRef": matched, "totalChunksDownloaded": read, "chunk": chunk })
}

/// Builds Loki's `stats` object. Head records are reported under `ingester`, and segments under `querier.store`.
fn stats(answer: &Answer, returned: usize, took: Took) -> Value {
    let Answer { seen, parts, .. } = answer;
    let time = took.ran.as_secs_f64();
    let per_second = |amount: u64| if time > 0.0 { (amount as f64 / time) as u64 } else { 0 };
    let head = json!({ "headChunkBytes": seen.head_bytes, "headChunkLines": seen.head_records });
    let sealed = json!({
        "compressedBytes": seen.compressed,
        "decompressedBytes": seen.bytes.saturating_sub(seen.head_bytes),
        "decompressedLines": seen.records.saturating_sub(seen.head_records),
    });
    json!({
        "summary": {
            "bytesProcessedPerSecond": per_second(seen.bytes),
            "linesProcessedPerSecond": per_second(seen.records),
            "totalBytesProcessed": seen.bytes,
            "totalLinesProcessed": seen.records,
            "totalEntriesReturned": returned,
            "execTime": time,
            "queueTime": took.queued.as_secs_f64(),
            "subqueries": parts,
            "splits": 0,
            "shards": parts,
        },
        "querier": {
            "store": store(seen.blocks_matched, seen.chunks.saturating_sub(seen.head_chunks), &sealed),
        },
        "ingester": {
            "totalChunksMatched": seen.batches_matched,
            "totalBatches": seen.head_chunks,
            "totalLinesSent": seen.head_records,
            "store": store(0, 0, &head),
        },
    })
}

impl Answer {
    /// Returns an incremental JSON writer for the response, in Loki's format where Loki defines one.
    pub fn written(mut self, encoding: Encoding, took: Took) -> Written {
        let end = self.end();
        let data = |items, end| Written::new("{\"data\":[".to_owned(), items, format!("]{end}"));
        match std::mem::replace(&mut self.outcome, Outcome::Texts(Vec::new())) {
            Outcome::Texts(texts) => data(Items::Texts(texts.into_iter()), end),
            Outcome::Series(series) => data(Items::Sets(series.into_iter()), end),
            Outcome::Overview(overviewed) => Written::whole(self.overview(&overviewed)),
            Outcome::Records(records) => {
                let (head, end) = self.result("streams", records.len(), encoding, took);
                Written::new(head + "[", Items::records(records, encoding), format!("]{end}"))
            }
            Outcome::Matrix(points, series) => {
                let (head, end) = self.result("matrix", 0, encoding, took);
                Written::new(head + "[", Items::Matrix(points, series.into_iter()), format!("]{end}"))
            }
            Outcome::Vector(time, values) => {
                let (head, end) = self.result("vector", 0, encoding, took);
                Written::new(head + "[", Items::Vector(time, values.into_iter()), format!("]{end}"))
            }
            Outcome::Scalar(time, value) => {
                let (head, end) = self.result("scalar", 0, encoding, took);
                Written::whole(head + &text(&Sample(time, value)) + &end)
            }
        }
    }

    /// Encodes the whole response at once.
    pub fn to_json(&self, encoding: Encoding, took: Took) -> Vec<u8> {
        self.clone().written(encoding, took).rest()
    }

    fn warnings(&self) -> Vec<String> {
        self.missing.iter().map(|(shard, why)| format!("partial result: {shard} is missing: {why}")).collect()
    }

    fn overview(&self, overviewed: &Overviewed) -> String {
        let mut whole = overviewed.json();
        if !self.missing.is_empty() {
            whole["partial"] = true.into();
            whole["warnings"] = self.warnings().into();
        }
        text(&whole)
    }

    /// Returns the JSON before and after the `result` value. Keys are sorted, as in all JSON that Millpond writes.
    fn result(&self, kind: &str, returned: usize, encoding: Encoding, took: Took) -> (String, String) {
        let categorized = encoding == Encoding::Categorized && kind == "streams";
        let flags = if categorized { "\"encodingFlags\":[\"categorize-labels\"]," } else { "" };
        let explained = self.explained.as_ref();
        let explain = explained.map_or_else(String::new, |explained| format!("\"explain\":{},", explained.json(took)));
        let (stats, end) = (stats(self, returned, took), self.end());
        let after = format!(",\"resultType\":\"{kind}\",\"stats\":{stats}}}{end}");
        (format!("{{\"data\":{{{flags}{explain}\"result\":"), after)
    }

    /// Returns the JSON that follows the `data` value.
    fn end(&self) -> String {
        if self.missing.is_empty() {
            return ",\"status\":\"success\"}".to_owned();
        }
        format!(",\"partial\":true,\"status\":\"success\",\"warnings\":{}}}", text(&self.warnings()))
    }
}

/// Encodes one tail frame, preserving the order of the records.
pub fn tail_frame(records: &[AnswerRecord], encoding: Encoding) -> String {
    let flags = if encoding == Encoding::Categorized { "\"encodingFlags\":[\"categorize-labels\"]," } else { "" };
    format!("{{\"dropped_entries\":[],{flags}\"streams\":[{}]}}", runs(records, encoding))
}

/// Encodes records read by offset as newline-delimited JSON.
pub fn offsets_ndjson(records: Vec<AnswerRecord>) -> Written {
    Written::new(String::new(), Items::Lines(records.into_iter()), String::new())
}

/// Encodes records read by offset as one JSON object. `next` is the offset to continue from, and `end` is the shard's end offset
/// (exclusive).
pub fn offsets_json(shard: ShardId, records: Vec<AnswerRecord>, next: u64, end: u64) -> Written {
    let head = format!("{{\"shard\":{},\"next\":{next},\"end\":{end},\"records\":[", shard.0);
    Written::new(head, Items::Offsets(records.into_iter()), "]}".to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::evaluate::Series;
    use super::super::partial::{Pairs, Seen};
    use super::super::plan::Points;
    use super::*;
    use millpond_base::label::Labels;

    fn record(timestamp: i64, line: &str, metadata: &[(&str, &str)]) -> AnswerRecord {
        AnswerRecord {
            shard: ShardId(3),
            offset: 7,
            timestamp,
            tenant: "fake".into(),
            labels: Labels::new([("app", "a\"b")]),
            line: line.to_owned(),
            metadata: pairs(metadata),
            parsed: Vec::new(),
        }
    }

    fn pairs(pairs: &[(&str, &str)]) -> Pairs {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn parsed_labels_are_merged_into_the_stream_or_attached_to_the_line() {
        let with = |level: &str| AnswerRecord {
            parsed: pairs(&[("empty", ""), ("level", level)]),
            ..record(1, "x", &[("app", "m"), ("k", "v")])
        };
        let found = answer(Outcome::Records(vec![with("high"), with("low"), with("high")]));
        let json = parsed(&found.to_json(Encoding::Folded, Took::default()));
        let stream = |level| json!({ "app": "a\"b", "app_extracted": "m", "empty": "", "k": "v", "level": level });
        let expected = json!([
            { "stream": stream("high"), "values": [["1", "x"], ["1", "x"]] },
            { "stream": stream("low"), "values": [["1", "x"]] },
        ]);
        assert_eq!(json["data"]["result"], expected);
        let json = parsed(&found.to_json(Encoding::Categorized, Took::default()));
        let beside = json!({
            "structuredMetadata": { "app_extracted": "m", "k": "v" }, "parsed": { "empty": "", "level": "high" }
        });
        assert_eq!(json["data"]["result"][0]["values"][0], json!(["1", "x", beside]));
        assert_eq!(json["data"]["result"].as_array().map(Vec::len), Some(1));
        let frame = parsed(tail_frame(&[with("high"), with("low")], Encoding::Folded).as_bytes());
        assert_eq!(frame["streams"][1]["stream"]["level"], "low");
    }

    fn parsed(bytes: &[u8]) -> Value {
        serde_json::from_slice(bytes).unwrap()
    }

    fn answer(outcome: Outcome) -> Answer {
        let head = Seen { records: 1, bytes: 20, chunks: 1, ..Seen::default() };
        let seen = Seen { head_records: 1, head_bytes: 20, head_chunks: 1, batches_matched: 2, ..head };
        let mut all = Seen { records: 3, bytes: 80, chunks: 1, blocks_matched: 5, compressed: 9, ..Seen::default() };
        all.add(&seen);
        Answer { outcome, seen: all, parts: 2, missing: Vec::new(), explained: None }
    }

    #[test]
    fn folded_encoding_merges_metadata_into_stream_labels() {
        let found =
            answer(Outcome::Records(vec![record(2, "x\n<b>", &[("app", "m"), ("k", "v")]), record(1, "y", &[])]));
        let json = parsed(&found.to_json(Encoding::Folded, Took::default()));
        assert_eq!(json["status"], "success");
        assert_eq!(json["data"]["resultType"], "streams");
        let expected = json!([
            { "stream": { "app": "a\"b" }, "values": [["1", "y"]] },
            { "stream": { "app": "a\"b", "app_extracted": "m", "k": "v" }, "values": [["2", "x\n<b>"]] },
        ]);
        assert_eq!(json["data"]["result"], expected);
        let stats = &json["data"]["stats"];
        assert_eq!(stats["summary"]["totalLinesProcessed"], 4);
        assert_eq!(stats["querier"]["store"]["totalChunksRef"], 5);
        assert_eq!(stats["querier"]["store"]["chunk"]["decompressedBytes"], 80);
        assert_eq!(stats["ingester"]["totalChunksMatched"], 2);
        assert!(json["data"].get("encodingFlags").is_none() && json.get("partial").is_none());
    }

    #[test]
    fn categorized_encoding_attaches_metadata_to_each_line() {
        let found = answer(Outcome::Records(vec![record(2, "x", &[("k", "v")]), record(1, "y", &[])]));
        let json = parsed(&found.to_json(Encoding::Categorized, Took::default()));
        let expected = json!([{ "stream": { "app": "a\"b" }, "values": [
            ["2", "x", { "structuredMetadata": { "k": "v" } }], ["1", "y", {}],
        ] }]);
        assert_eq!(json["data"]["result"], expected);
        assert_eq!(json["data"]["encodingFlags"], json!(["categorize-labels"]));
    }

    #[test]
    fn sample_values_are_strings_and_timestamps_are_seconds() {
        let points = Points { start: 1_500_000_000, step: 500_000_000, count: 2 };
        let labels = || Labels::new([("a", "b")]);
        let series = Series { labels: labels(), points: vec![(0, 1.0), (1, 0.1)] };
        let json = parsed(&answer(Outcome::Matrix(points, vec![series])).to_json(Encoding::Folded, Took::default()));
        let expected = json!([{ "metric": { "a": "b" }, "values": [[1.5, "1"], [2, "0.1"]] }]);
        assert_eq!(json["data"]["result"], expected);
        let vector = answer(Outcome::Vector(3_000_000_000, vec![(labels(), f64::INFINITY)]));
        let json = parsed(&vector.to_json(Encoding::Folded, Took::default()));
        assert_eq!(json["data"]["result"], json!([{ "metric": { "a": "b" }, "value": [3, "+Inf"] }]));
        let json = parsed(&answer(Outcome::Scalar(0, 2.0)).to_json(Encoding::Folded, Took::default()));
        assert_eq!(json["data"]["result"], json!([0, "2"]));
    }

    #[test]
    fn a_partial_result_has_a_flag_and_a_warning() {
        let mut found = answer(Outcome::Texts(vec!["app".into()]));
        found.missing.push((ShardId(5), "no leader".into()));
        let json = parsed(&found.to_json(Encoding::Folded, Took::default()));
        assert_eq!(json["data"], json!(["app"]));
        assert_eq!(json["partial"], true);
        assert_eq!(json["warnings"], json!(["partial result: shard-5 is missing: no leader"]));
    }

    #[test]
    fn a_tail_frame_keeps_the_order_of_its_records() {
        let level = |level| [("detected_level", level)];
        let records = [record(1, "a", &level("warn")), record(2, "b", &level("error")), record(3, "c", &level("warn"))];
        let frame = parsed(tail_frame(&records, Encoding::Folded).as_bytes());
        let lines: Vec<&Value> = frame["streams"].as_array().unwrap().iter().map(|run| &run["values"][0][1]).collect();
        assert_eq!(lines, ["a", "b", "c"]);
        let frame = parsed(tail_frame(&records, Encoding::Categorized).as_bytes());
        assert_eq!(frame["streams"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn ndjson_has_one_line_per_record() {
        let lines = offsets_ndjson(vec![record(1, "a\nb", &[("k", "v")]), record(2, "c", &[])]).rest();
        assert_eq!(lines.iter().filter(|byte| **byte == b'\n').count(), 2);
        let first = parsed(lines.split(|byte| *byte == b'\n').next().unwrap());
        let expected = json!({ "offset": 7, "timestamp": 1, "tenant": "fake", "labels": { "app": "a\"b" },
            "line": "a\nb", "metadata": { "k": "v" } });
        assert_eq!(first, expected);
        let whole = parsed(&offsets_json(ShardId(3), vec![record(1, "a", &[])], 8, 9).rest());
        assert_eq!((&whole["shard"], &whole["next"], &whole["end"]), (&json!(3), &json!(8), &json!(9)));
    }
}
