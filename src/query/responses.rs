//! JSON response formats: Loki's envelope, tail frames, and records by offset. All user data is JSON-escaped and never interpreted.

use std::time::Duration;

use millpond_base::id::ShardId;
use serde_json::{Value, json};

use super::ast::LogExpr;
use super::merge::{QueryResult, ResultData, ResultRecord};
use super::overview::OverviewResult;
use super::search::highlights;
use super::search::page::{PageRequest, PageSummary, RecordFormat};
use super::writer::{ResponseItems, ResponseWriter, SampleJson, runs, text};

/// Where metadata and parsed labels appear in a response. Clients choose with the header `X-Loki-Response-Encoding-Flags:
/// categorize-labels`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LabelEncoding {
    /// Metadata and parsed labels are merged into the stream's labels.
    #[default]
    Folded,
    /// Metadata and parsed labels follow the timestamp and the line, as a third element of each entry.
    Categorized,
}

/// The timings of a query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueryTimings {
    /// Time spent waiting for the query scheduler to admit the query.
    pub queued: Duration,
    /// Total execution time.
    pub execution: Duration,
    /// The part of `execution` spent adding the shards' partial results.
    pub gather: Duration,
    /// The part of `execution` spent computing the final result.
    pub merge: Duration,
}

fn store_stats(matched: u64, read: u64, chunk: &Value) -> Value {
    json!({ "totalChunksRef": matched, "totalChunksDownloaded": read, "chunk": chunk })
}

/// Builds Loki's `stats` object. Head records are reported under `ingester`, and segments under `querier.store`.
fn stats(answer: &QueryResult, returned: usize, timings: QueryTimings) -> Value {
    let QueryResult { stats: seen, parts, .. } = answer;
    let time = timings.execution.as_secs_f64();
    let per_second = |amount: u64| if time > 0.0 { (amount as f64 / time) as u64 } else { 0 };
    let prefix = json!({ "headChunkBytes": seen.head_bytes, "headChunkLines": seen.head_records });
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
            "queueTime": timings.queued.as_secs_f64(),
            "subqueries": parts,
            "splits": 0,
            "shards": parts,
        },
        "querier": {
            "store": store_stats(seen.blocks_matched, seen.chunks.saturating_sub(seen.head_chunks), &sealed),
        },
        "ingester": {
            "totalChunksMatched": seen.batches_matched,
            "totalBatches": seen.head_chunks,
            "totalLinesSent": seen.head_records,
            "store": store_stats(0, 0, &prefix),
        },
    })
}

impl QueryResult {
    /// Returns an incremental JSON writer for the response, in Loki's format where Loki defines one.
    pub fn into_writer(mut self, encoding: LabelEncoding, timings: QueryTimings) -> ResponseWriter {
        let end = self.trailer();
        let data = |items, end| ResponseWriter::new("{\"data\":[".to_owned(), items, format!("]{end}"));
        let found = std::mem::replace(&mut self.data, ResultData::Texts(Vec::new()));
        let list = |kind, returned, items| {
            let (prefix, end) = self.result_envelope(kind, returned, encoding, timings);
            ResponseWriter::new(prefix + "[", items, format!("]{end}"))
        };
        match found {
            ResultData::Texts(texts) => data(ResponseItems::Texts(texts.into_iter()), end),
            ResultData::Series(series) => data(ResponseItems::Sets(series.into_iter()), end),
            ResultData::Overview(overviewed) => ResponseWriter::from_text(self.overview(&overviewed)),
            ResultData::Records(records) => list("streams", records.len(), ResponseItems::records(records, encoding)),
            ResultData::Matrix(points, series) => list("matrix", 0, ResponseItems::Matrix(points, series.into_iter())),
            ResultData::Vector(time, values) => list("vector", 0, ResponseItems::Vector(time, values.into_iter())),
            ResultData::Scalar(time, value) => {
                let (prefix, end) = self.result_envelope("scalar", 0, encoding, timings);
                ResponseWriter::from_text(prefix + &text(&SampleJson(time, value)) + &end)
            }
        }
    }

    /// Returns an incremental writer for a page of the records that `logs` found.
    pub fn into_page_writer(
        mut self,
        logs: &LogExpr,
        PageRequest { after, format }: PageRequest,
        timings: QueryTimings,
    ) -> (ResponseWriter, PageSummary) {
        let found = std::mem::replace(&mut self.data, ResultData::Texts(Vec::new()));
        let records = if let ResultData::Records(records) = found { records } else { Vec::new() };
        let summary = PageSummary { records: records.len(), next: self.next };
        let (prefix, end) = if format == RecordFormat::Json {
            let mut rest = json!({
                "next": self.next.map(|next| next.to_string()),
                "logql": logs.to_string(),
                "highlight": highlights(logs),
                "stats": stats(&self, records.len(), timings),
            });
            self.explanation.iter().for_each(|explanation| rest["explain"] = explanation.json(timings));
            self.add_warnings(&mut rest);
            ("{\"records\":[".to_owned(), text(&rest).replacen('{', "],", 1))
        } else {
            (if after.is_none() { format.header() } else { String::new() }, String::new())
        };
        (ResponseWriter::new(prefix, ResponseItems::Page(format, records.into_iter()), end), summary)
    }

    /// Encodes the whole response at once.
    pub fn to_json(&self, encoding: LabelEncoding, timings: QueryTimings) -> Vec<u8> {
        self.clone().into_writer(encoding, timings).finish()
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let missing = self.missing.iter().map(|(shard, why)| format!("partial result: {shard} is missing: {why}"));
        self.notices.iter().cloned().chain(missing).collect()
    }

    fn add_warnings(&self, body: &mut Value) {
        if !self.missing.is_empty() {
            body["partial"] = true.into();
        }
        if !self.missing.is_empty() || !self.notices.is_empty() {
            body["warnings"] = self.warnings().into();
        }
    }

    fn overview(&self, overviewed: &OverviewResult) -> String {
        let mut whole = overviewed.json();
        self.add_warnings(&mut whole);
        text(&whole)
    }

    /// Returns the response JSON before and after the value of `result`, with the keys in sorted order.
    fn result_envelope(
        &self,
        kind: &str,
        returned: usize,
        encoding: LabelEncoding,
        timings: QueryTimings,
    ) -> (String, String) {
        let categorized = encoding == LabelEncoding::Categorized && kind == "streams";
        let flags = if categorized { "\"encodingFlags\":[\"categorize-labels\"]," } else { "" };
        let explained = self.explanation.as_ref();
        let explain =
            explained.map_or_else(String::new, |explained| format!("\"explain\":{},", explained.json(timings)));
        let (stats, end) = (stats(self, returned, timings), self.trailer());
        let after = format!(",\"resultType\":\"{kind}\",\"stats\":{stats}}}{end}");
        (format!("{{\"data\":{{{flags}{explain}\"result\":"), after)
    }

    /// Returns the JSON that follows the `data` value.
    fn trailer(&self) -> String {
        if self.missing.is_empty() && self.notices.is_empty() {
            return ",\"status\":\"success\"}".to_owned();
        }
        let partial = if self.missing.is_empty() { "" } else { ",\"partial\":true" };
        format!("{partial},\"status\":\"success\",\"warnings\":{}}}", text(&self.warnings()))
    }
}

/// Encodes one tail frame, preserving the order of the records.
pub fn tail_frame(records: &[ResultRecord], encoding: LabelEncoding) -> String {
    let flags = if encoding == LabelEncoding::Categorized { "\"encodingFlags\":[\"categorize-labels\"]," } else { "" };
    format!("{{\"dropped_entries\":[],{flags}\"streams\":[{}]}}", runs(records, encoding))
}

/// Like [`tail_frame`], for a tail that can be resumed. `position` has each shard's next offset. Set `truncated` if existing records were
/// left out.
pub fn resumable_tail_frame(
    records: &[ResultRecord],
    encoding: LabelEncoding,
    position: &[u64],
    truncated: bool,
) -> String {
    let position = position.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let truncated = if truncated { "\"truncated\":true," } else { "" };
    tail_frame(records, encoding).replacen('{', &format!("{{\"position\":\"{position}\",{truncated}"), 1)
}

/// Encodes records read by offset as newline-delimited JSON.
pub fn offsets_ndjson(records: Vec<ResultRecord>) -> ResponseWriter {
    ResponseWriter::new(String::new(), ResponseItems::Lines(records.into_iter()), String::new())
}

/// Encodes records read by offset as one JSON object. `next` is the offset to continue from, and `end` is the shard's end offset
/// (exclusive).
pub fn offsets_json(shard: ShardId, records: Vec<ResultRecord>, next: u64, end: u64) -> ResponseWriter {
    let prefix = format!("{{\"shard\":{},\"next\":{next},\"end\":{end},\"records\":[", shard.0);
    ResponseWriter::new(prefix, ResponseItems::Offsets(records.into_iter()), "]}".to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::evaluate::Series;
    use super::super::partial::{NameValuePairs, ScanStats};
    use super::super::plan::EvalPoints;
    use super::*;
    use millpond_base::label::Labels;

    fn record(timestamp: i64, line: &str, metadata: &[(&str, &str)]) -> ResultRecord {
        ResultRecord {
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

    fn pairs(pairs: &[(&str, &str)]) -> NameValuePairs {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn parsed_labels_are_merged_into_the_stream_or_attached_to_the_line() {
        let with = |level: &str| ResultRecord {
            parsed: pairs(&[("empty", ""), ("level", level)]),
            ..record(1, "x", &[("app", "m"), ("k", "v")])
        };
        let found = answer(ResultData::Records(vec![with("high"), with("low"), with("high")]));
        let json = parsed(&found.to_json(LabelEncoding::Folded, QueryTimings::default()));
        let stream = |level| json!({ "app": "a\"b", "app_extracted": "m", "empty": "", "k": "v", "level": level });
        let expected = json!([
            { "stream": stream("high"), "values": [["1", "x"], ["1", "x"]] },
            { "stream": stream("low"), "values": [["1", "x"]] },
        ]);
        assert_eq!(json["data"]["result"], expected);
        let json = parsed(&found.to_json(LabelEncoding::Categorized, QueryTimings::default()));
        let beside = json!({
            "structuredMetadata": { "app_extracted": "m", "k": "v" }, "parsed": { "empty": "", "level": "high" }
        });
        assert_eq!(json["data"]["result"][0]["values"][0], json!(["1", "x", beside]));
        assert_eq!(json["data"]["result"].as_array().map(Vec::len), Some(1));
        let frame = parsed(tail_frame(&[with("high"), with("low")], LabelEncoding::Folded).as_bytes());
        assert_eq!(frame["streams"][1]["stream"]["level"], "low");
    }

    fn parsed(bytes: &[u8]) -> Value {
        serde_json::from_slice(bytes).unwrap()
    }

    fn answer(data: ResultData) -> QueryResult {
        let prefix = ScanStats { records: 1, bytes: 20, chunks: 1, ..ScanStats::default() };
        let seen = ScanStats { head_records: 1, head_bytes: 20, head_chunks: 1, batches_matched: 2, ..prefix };
        let mut all =
            ScanStats { records: 3, bytes: 80, chunks: 1, blocks_matched: 5, compressed: 9, ..ScanStats::default() };
        all.add(&seen);
        QueryResult {
            data,
            stats: all,
            parts: 2,
            missing: Vec::new(),
            notices: Vec::new(),
            explanation: None,
            next: None,
        }
    }

    #[test]
    fn folded_encoding_merges_metadata_into_stream_labels() {
        let found =
            answer(ResultData::Records(vec![record(2, "x\n<b>", &[("app", "m"), ("k", "v")]), record(1, "y", &[])]));
        let json = parsed(&found.to_json(LabelEncoding::Folded, QueryTimings::default()));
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
        let found = answer(ResultData::Records(vec![record(2, "x", &[("k", "v")]), record(1, "y", &[])]));
        let json = parsed(&found.to_json(LabelEncoding::Categorized, QueryTimings::default()));
        let expected = json!([{ "stream": { "app": "a\"b" }, "values": [
            ["2", "x", { "structuredMetadata": { "k": "v" } }], ["1", "y", {}],
        ] }]);
        assert_eq!(json["data"]["result"], expected);
        assert_eq!(json["data"]["encodingFlags"], json!(["categorize-labels"]));
    }

    #[test]
    fn sample_values_are_strings_and_timestamps_are_seconds() {
        let points = EvalPoints { start: 1_500_000_000, step: 500_000_000, count: 2 };
        let labels = || Labels::new([("a", "b")]);
        let series = Series { labels: labels(), points: vec![(0, 1.0), (1, 0.1)] };
        let json = parsed(
            &answer(ResultData::Matrix(points, vec![series])).to_json(LabelEncoding::Folded, QueryTimings::default()),
        );
        let expected = json!([{ "metric": { "a": "b" }, "values": [[1.5, "1"], [2, "0.1"]] }]);
        assert_eq!(json["data"]["result"], expected);
        let vector = answer(ResultData::Vector(3_000_000_000, vec![(labels(), f64::INFINITY)]));
        let json = parsed(&vector.to_json(LabelEncoding::Folded, QueryTimings::default()));
        assert_eq!(json["data"]["result"], json!([{ "metric": { "a": "b" }, "value": [3, "+Inf"] }]));
        let json = parsed(&answer(ResultData::Scalar(0, 2.0)).to_json(LabelEncoding::Folded, QueryTimings::default()));
        assert_eq!(json["data"]["result"], json!([0, "2"]));
    }

    #[test]
    fn a_partial_result_has_a_flag_and_a_warning() {
        let mut found = answer(ResultData::Texts(vec!["app".into()]));
        found.missing.push((ShardId(5), "no leader".into()));
        let json = parsed(&found.to_json(LabelEncoding::Folded, QueryTimings::default()));
        assert_eq!(json["data"], json!(["app"]));
        assert_eq!(json["partial"], true);
        assert_eq!(json["warnings"], json!(["partial result: shard-5 is missing: no leader"]));
    }

    #[test]
    fn a_tail_frame_keeps_the_order_of_its_records() {
        let level = |level| [("detected_level", level)];
        let records = [record(1, "a", &level("warn")), record(2, "b", &level("error")), record(3, "c", &level("warn"))];
        let frame = parsed(tail_frame(&records, LabelEncoding::Folded).as_bytes());
        let lines: Vec<&Value> = frame["streams"].as_array().unwrap().iter().map(|run| &run["values"][0][1]).collect();
        assert_eq!(lines, ["a", "b", "c"]);
        let frame = parsed(tail_frame(&records, LabelEncoding::Categorized).as_bytes());
        assert_eq!(frame["streams"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn ndjson_has_one_line_per_record() {
        let lines = offsets_ndjson(vec![record(1, "a\nb", &[("k", "v")]), record(2, "c", &[])]).finish();
        assert_eq!(lines.iter().filter(|byte| **byte == b'\n').count(), 2);
        let first = parsed(lines.split(|byte| *byte == b'\n').next().unwrap());
        let expected = json!({ "offset": 7, "timestamp": 1, "tenant": "fake", "labels": { "app": "a\"b" },
            "line": "a\nb", "metadata": { "k": "v" } });
        assert_eq!(first, expected);
        let whole = parsed(&offsets_json(ShardId(3), vec![record(1, "a", &[])], 8, 9).finish());
        assert_eq!((&whole["shard"], &whole["next"], &whole["end"]), (&json!(3), &json!(8), &json!(9)));
    }
}
