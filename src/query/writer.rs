//! Incremental JSON encoding of query responses. Chunks are encoded as the client reads them and encoded items are freed, so a response
//! uses less memory as it is sent.
//!
//! All user data is JSON-escaped and never interpreted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::vec::IntoIter;

use millpond_base::label::{Labels, Spelling, sent_name};
use serde::Serialize;
use serde::ser::{SerializeStruct as _, Serializer};

use super::evaluate::Series;
use super::merge::{ResultRecord, record_bytes};
use super::partial::ITEM_BYTES;
use super::pipeline::visible_name;
use super::plan::EvalPoints;
use super::responses::LabelEncoding;
use super::search::page::RecordFormat;

/// Encodes a response chunk by chunk.
#[derive(Debug)]
pub struct ResponseWriter {
    /// The text to write before the next item.
    pending_text: String,
    items: ResponseItems,
    /// The text to write after the last item. `None` once it has been written.
    end: Option<String>,
    remaining_bytes: usize,
}

/// The items that remain to be encoded.
#[derive(Debug)]
pub(super) enum ResponseItems {
    /// No items, for a short response that is encoded up front.
    Nothing,
    /// Records grouped by stream, each with a flag that marks the first of its stream.
    Records(LabelEncoding, IntoIter<(bool, ResultRecord)>),
    Matrix(EvalPoints, IntoIter<Series>),
    Vector(i64, IntoIter<(Labels, f64)>),
    Texts(IntoIter<String>),
    Sets(IntoIter<Labels>),
    /// Records read by offset, as a JSON array.
    Offsets(IntoIter<ResultRecord>),
    /// Records read by offset, as newline-delimited JSON.
    Lines(IntoIter<ResultRecord>),
    /// The records of a page.
    Page(RecordFormat, IntoIter<ResultRecord>),
}

/// Encodes a value as a JSON string.
pub(super) fn text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("encoding JSON to memory cannot fail")
}

pub(super) fn write(value: &impl Serialize, into: &mut Vec<u8>) {
    serde_json::to_writer(into, value).expect("encoding JSON to memory cannot fail");
}

fn series_bytes(series: &Series) -> usize {
    series.points.capacity() * size_of::<(u32, f64)>() + ITEM_BYTES
}

fn set_bytes(labels: &Labels) -> usize {
    labels.raw_bytes() + ITEM_BYTES
}

impl ResponseWriter {
    pub(super) fn new(prefix: String, items: ResponseItems, end: String) -> Self {
        let remaining_bytes = items.bytes();
        Self { pending_text: prefix, items, end: Some(end), remaining_bytes }
    }

    pub(super) fn from_text(text: String) -> Self {
        Self { remaining_bytes: text.len(), ..Self::new(text, ResponseItems::Nothing, String::new()) }
    }

    /// Estimates the memory used by the remaining items.
    pub fn bytes(&self) -> usize {
        self.remaining_bytes
    }

    /// Returns true if the whole response has been encoded.
    pub fn is_done(&self) -> bool {
        self.end.is_none()
    }

    /// Encodes whole items until the chunk has at least `bytes` bytes or the response ends.
    pub fn next_chunk(&mut self, bytes: usize) -> Vec<u8> {
        let mut piece = Vec::new();
        while piece.len() < bytes {
            piece.extend_from_slice(std::mem::take(&mut self.pending_text).as_bytes());
            match self.items.write_next(&mut piece) {
                Some((freed, between)) => {
                    self.remaining_bytes = self.remaining_bytes.saturating_sub(freed);
                    if !self.items.is_empty() {
                        self.pending_text.push_str(between);
                    }
                }
                None => {
                    piece.extend_from_slice(self.end.take().unwrap_or_default().as_bytes());
                    self.remaining_bytes = 0;
                    break;
                }
            }
        }
        // Release the spare capacity, because the chunk may wait a long time for a slow client.
        piece.shrink_to_fit();
        piece
    }

    /// Encodes the rest of the response.
    pub fn finish(mut self) -> Vec<u8> {
        self.next_chunk(usize::MAX)
    }
}

impl ResponseItems {
    /// Groups records by stream, with streams sorted by labels.
    pub(super) fn records(records: Vec<ResultRecord>, encoding: LabelEncoding) -> Self {
        let mut order: Vec<(ResponseLabels<'_>, usize)> =
            records.iter().enumerate().map(|(at, record)| (stream(record, encoding), at)).collect();
        order.sort_unstable();
        let first = |at: usize| at == 0 || order[at - 1].0 != order[at].0;
        let order: Vec<(bool, usize)> = (0..order.len()).map(|at| (first(at), order[at].1)).collect();
        let mut records: Vec<Option<ResultRecord>> = records.into_iter().map(Some).collect();
        let take = |(first, at): (bool, usize)| (first, records[at].take().expect("each index appears once"));
        Self::Records(encoding, order.into_iter().map(take).collect::<Vec<_>>().into_iter())
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Nothing => 0,
            Self::Records(_, records) => records.as_slice().iter().map(|(_, record)| record_bytes(record)).sum(),
            Self::Matrix(_, series) => series.as_slice().iter().map(series_bytes).sum(),
            Self::Vector(_, values) => values.as_slice().iter().map(|(labels, _)| set_bytes(labels)).sum(),
            Self::Texts(texts) => texts.as_slice().iter().map(|text| text.len() + ITEM_BYTES).sum(),
            Self::Sets(sets) => sets.as_slice().iter().map(set_bytes).sum(),
            Self::Offsets(records) | Self::Lines(records) | Self::Page(_, records) => {
                records.as_slice().iter().map(record_bytes).sum()
            }
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Nothing => true,
            Self::Records(_, records) => records.len() == 0,
            Self::Matrix(_, series) => series.len() == 0,
            Self::Vector(_, values) => values.len() == 0,
            Self::Texts(texts) => texts.len() == 0,
            Self::Sets(sets) => sets.len() == 0,
            Self::Offsets(records) | Self::Lines(records) | Self::Page(_, records) => records.len() == 0,
        }
    }

    /// Encodes one item. Returns the memory it freed and the separator to write before the next item.
    fn write_next(&mut self, into: &mut Vec<u8>) -> Option<(usize, &'static str)> {
        let bytes = match self {
            Self::Nothing => return None,
            Self::Records(encoding, records) => {
                let (first, record) = records.next()?;
                if first {
                    open_stream(&stream(&record, *encoding), into);
                }
                write_value(&record, *encoding, into);
                // Close the stream's JSON object if this was its last record.
                let ends = records.as_slice().first().is_none_or(|(first, _)| *first);
                if ends {
                    into.extend_from_slice(b"]}");
                }
                record_bytes(&record)
            }
            Self::Matrix(points, series) => {
                let series = series.next()?;
                write(&MatrixSeriesJson(*points, &series), into);
                series_bytes(&series)
            }
            Self::Vector(time, values) => {
                let (labels, value) = values.next()?;
                write(&VectorSeriesJson { metric: PairsJson(labels.iter()), value: SampleJson(*time, value) }, into);
                set_bytes(&labels)
            }
            Self::Texts(texts) => {
                let text = texts.next()?;
                write(&text, into);
                text.len() + ITEM_BYTES
            }
            Self::Sets(sets) => {
                let labels = sets.next()?;
                write(&PairsJson(labels.iter()), into);
                set_bytes(&labels)
            }
            Self::Offsets(records) => {
                let record = records.next()?;
                write(&RecordWithOffsetJson(&record), into);
                record_bytes(&record)
            }
            Self::Lines(records) => {
                let record = records.next()?;
                write(&RecordWithOffsetJson(&record), into);
                into.push(b'\n');
                return Some((record_bytes(&record), ""));
            }
            Self::Page(format, records) => {
                let record = records.next()?;
                return Some((record_bytes(&record), format.write(&record, into)));
            }
        };
        Some((bytes, ","))
    }
}

/// Label names and values as they appear in a response.
pub(super) type ResponseLabels<'a> = BTreeMap<Cow<'a, str>, &'a str>;

/// Returns a record's metadata. A field that collides with a stream label gets the suffix `_extracted`. Empty values are omitted, as for
/// labels.
fn metadata(record: &ResultRecord) -> ResponseLabels<'_> {
    let mut shown = ResponseLabels::new();
    for (name, value) in &record.metadata {
        shown.insert(visible_name(&record.labels, name, Spelling::Unicode), value);
    }
    shown.retain(|_, value| !value.is_empty());
    shown
}

fn parsed(record: &ResultRecord) -> impl Iterator<Item = (Cow<'_, str>, &str)> {
    record.parsed.iter().map(|(name, value)| (Cow::from(name), value.as_str()))
}

/// Returns a record's metadata together with the labels that the pipeline extracted.
pub(super) fn fields_of(record: &ResultRecord) -> ResponseLabels<'_> {
    let mut fields = metadata(record);
    fields.extend(parsed(record));
    fields
}

/// Returns the labels of the response stream that a record belongs to.
fn stream(record: &ResultRecord, encoding: LabelEncoding) -> ResponseLabels<'_> {
    let mut stream: ResponseLabels<'_> = record.labels.iter().map(|(name, value)| (Cow::from(name), value)).collect();
    if encoding == LabelEncoding::Folded {
        stream.extend(fields_of(record));
    }
    stream
}

fn open_stream(stream: &ResponseLabels<'_>, into: &mut Vec<u8>) {
    into.extend_from_slice(b"{\"stream\":");
    write(stream, into);
    into.extend_from_slice(b",\"values\":[");
}

/// Writes a record as an element of its stream's `values`.
fn write_value(record: &ResultRecord, encoding: LabelEncoding, into: &mut Vec<u8>) {
    let time = record.timestamp.to_string();
    match encoding {
        LabelEncoding::Folded => write(&(time, &record.line), into),
        LabelEncoding::Categorized => {
            let parsed = (!record.parsed.is_empty()).then(|| parsed(record).collect());
            let metadata = (!record.metadata.is_empty()).then(|| metadata(record));
            write(&(time, &record.line, CategorizedLabels { parsed, metadata }), into);
        }
    }
}

/// Encodes one stream object per run of consecutive records with the same labels, which preserves the overall order.
pub(super) fn runs(records: &[ResultRecord], encoding: LabelEncoding) -> String {
    let mut runs = Vec::new();
    let mut last: Option<ResponseLabels<'_>> = None;
    for record in records {
        let stream = stream(record, encoding);
        if last.as_ref() == Some(&stream) {
            runs.push(b',');
        } else {
            if last.is_some() {
                runs.extend_from_slice(b"]},");
            }
            open_stream(&stream, &mut runs);
        }
        write_value(record, encoding, &mut runs);
        last = Some(stream);
    }
    if last.is_some() {
        runs.extend_from_slice(b"]}");
    }
    String::from_utf8(runs).expect("encoded JSON is valid UTF-8")
}

/// A record's structured metadata and parsed labels, which follow its timestamp and line if the client requested `categorize-labels`.
#[derive(Serialize)]
struct CategorizedLabels<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    parsed: Option<ResponseLabels<'a>>,
    #[serde(rename = "structuredMetadata", skip_serializing_if = "Option::is_none")]
    metadata: Option<ResponseLabels<'a>>,
}

/// One series of a matrix result.
struct MatrixSeriesJson<'a>(EvalPoints, &'a Series);

/// One series of a vector result.
#[derive(Serialize)]
struct VectorSeriesJson<M> {
    metric: M,
    value: SampleJson,
}

/// A timestamp and a value. The timestamp is encoded in seconds with millisecond precision.
pub(super) struct SampleJson(pub(super) i64, pub(super) f64);

/// A sample value, encoded as a string as in Prometheus.
struct SampleValueJson(f64);

impl Serialize for MatrixSeriesJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct Samples<'a>(EvalPoints, &'a [(u32, f64)]);
        impl Serialize for Samples<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self.1.iter().map(|(point, value)| SampleJson(self.0.at(*point), *value)))
            }
        }
        let mut fields = serializer.serialize_struct("series", 2)?;
        fields.serialize_field("metric", &PairsJson(self.1.labels.iter()))?;
        fields.serialize_field("values", &Samples(self.0, &self.1.points))?;
        fields.end()
    }
}

impl Serialize for SampleJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let milliseconds = self.0.div_euclid(1_000_000);
        let value = SampleValueJson(self.1);
        if milliseconds % 1_000 == 0 {
            (milliseconds / 1_000, value).serialize(serializer)
        } else {
            (milliseconds as f64 / 1e3, value).serialize(serializer)
        }
    }
}

impl Serialize for SampleValueJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Format whole values, such as counts, as integers, which is faster than formatting a float.
        let whole = self.0 as i64;
        if self.0 > 0.0 && self.0 < 1e15 && whole as f64 == self.0 {
            serializer.collect_str(&whole)
        } else if self.0.is_infinite() {
            serializer.serialize_str(if self.0 > 0.0 { "+Inf" } else { "-Inf" })
        } else {
            serializer.collect_str(&self.0)
        }
    }
}

/// Encodes pairs as a JSON object, preserving their order.
struct PairsJson<I>(I);

impl<'a, I: Iterator<Item = (&'a str, &'a str)> + Clone> Serialize for PairsJson<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.clone())
    }
}

/// The JSON form of a record in a response that reads a shard by offset.
struct RecordWithOffsetJson<'a>(&'a ResultRecord);

impl Serialize for RecordWithOffsetJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ResultRecord { offset, timestamp, tenant, labels, line, metadata, .. } = self.0;
        let mut fields = serializer.serialize_struct("record", 6)?;
        fields.serialize_field("offset", offset)?;
        fields.serialize_field("timestamp", timestamp)?;
        fields.serialize_field("tenant", &**tenant)?;
        fields.serialize_field("labels", &PairsJson(labels.iter()))?;
        fields.serialize_field("line", line)?;
        let metadata = metadata.iter().map(|(name, value)| (sent_name(name), value.as_str()));
        fields.serialize_field("metadata", &PairsJson(metadata))?;
        fields.end()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::super::merge::{QueryResult, ResultData};
    use super::super::partial::{NameValuePairs, ScanStats};
    use super::super::responses::QueryTimings;
    use super::*;
    use millpond_base::id::ShardId;

    fn answer(data: ResultData, missing: bool) -> QueryResult {
        let missing = if missing { vec![(ShardId(1), "away".to_owned())] } else { Vec::new() };
        QueryResult {
            data,
            stats: ScanStats::default(),
            parts: 1,
            missing,
            notices: Vec::new(),
            explanation: None,
            next: None,
        }
    }

    fn arb_pairs() -> impl Strategy<Value = NameValuePairs> {
        let name = prop_oneof!["[ab]", "a_extracted"];
        prop::collection::btree_map(name, "[\"\\\\\u{1}x]{0,2}", 0..3).prop_map(|pairs| pairs.into_iter().collect())
    }

    fn arb_record() -> impl Strategy<Value = ResultRecord> {
        let times = (-3_i64..3, 0_u64..9);
        (times, arb_pairs(), arb_pairs(), arb_pairs(), "\\PC{0,9}\n?").prop_map(
            |((timestamp, offset), labels, metadata, parsed, line)| {
                let (shard, tenant, labels) = (ShardId(1), "t".into(), Labels::new(labels));
                ResultRecord { shard, offset, timestamp, tenant, labels, line, metadata, parsed }
            },
        )
    }

    fn object(shown: &BTreeMap<String, String>) -> Value {
        shown.iter().map(|(name, value)| (name.clone(), Value::from(value.as_str()))).collect()
    }

    /// Returns the expected stream and value of a record, according to Loki's documentation.
    fn expected_entry(record: &ResultRecord, encoding: LabelEncoding) -> (BTreeMap<String, String>, Value) {
        let mut stream: BTreeMap<String, String> =
            record.labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let mut metadata = BTreeMap::new();
        for (name, value) in &record.metadata {
            let name = if stream.contains_key(name) { format!("{name}_extracted") } else { name.clone() };
            metadata.insert(name, value.clone());
        }
        metadata.retain(|_, value| !value.is_empty());
        let parsed: BTreeMap<String, String> = record.parsed.iter().cloned().collect();
        let mut value = json!([record.timestamp.to_string(), record.line]);
        if encoding == LabelEncoding::Folded {
            stream.extend(metadata);
            stream.extend(parsed);
            return (stream, value);
        }
        let mut beside = json!({});
        if !record.metadata.is_empty() {
            beside["structuredMetadata"] = object(&metadata);
        }
        if !parsed.is_empty() {
            beside["parsed"] = object(&parsed);
        }
        value.as_array_mut().expect("the value is an array").push(beside);
        (stream, value)
    }

    proptest! {
        #[test]
        fn chunks_of_any_size_concatenate_to_the_whole_response(
            records in prop::collection::vec(arb_record(), 0..9),
            categorized: bool,
            missing: bool,
            size in 1_usize..200,
        ) {
            let encoding = if categorized { LabelEncoding::Categorized } else { LabelEncoding::Folded };
            let mut streams: BTreeMap<BTreeMap<String, String>, Vec<Value>> = BTreeMap::new();
            for (stream, value) in records.iter().map(|record| expected_entry(record, encoding)) {
                streams.entry(stream).or_default().push(value);
            }
            let streams: Value =
                streams.iter().map(|(stream, values)| json!({ "stream": object(stream), "values": values })).collect();
            let answer = answer(ResultData::Records(records), missing);
            let whole = answer.to_json(encoding, QueryTimings::default());
            let read: Value = serde_json::from_slice(&whole).unwrap();
            prop_assert_eq!(&read["data"]["result"], &streams);
            // Keys are sorted and there is no whitespace.
            prop_assert_eq!(String::from_utf8(whole.clone()).unwrap(), read.to_string());
            let (mut written, mut pieces) = (answer.into_writer(encoding, QueryTimings::default()), Vec::new());
            while !written.is_done() {
                let before = written.bytes();
                pieces.extend(written.next_chunk(size));
                prop_assert!(written.bytes() <= before);
            }
            prop_assert_eq!(written.bytes(), 0);
            prop_assert_eq!(pieces, whole);
        }
    }

    #[test]
    fn every_result_type_is_written_with_sorted_keys() {
        let points = EvalPoints { start: 0, step: 1_500_000_000, count: 2 };
        let labels = || Labels::new([("b", "\"2"), ("a", "1")]);
        let series = || Series { labels: labels(), points: vec![(0, 1.0), (1, f64::NEG_INFINITY)] };
        for outcome in [
            ResultData::Matrix(points, vec![series(), series()]),
            ResultData::Matrix(points, Vec::new()),
            ResultData::Vector(5, vec![(labels(), 0.5), (labels(), f64::NAN)]),
            ResultData::Scalar(1_500_000_000, -0.0),
            ResultData::Texts(vec!["x\n".into(), "y".into()]),
            ResultData::Series(vec![labels(), labels()]),
            ResultData::Series(Vec::new()),
        ] {
            for missing in [false, true] {
                let json = answer(outcome.clone(), missing).to_json(LabelEncoding::Folded, QueryTimings::default());
                let read: Value = serde_json::from_slice(&json).unwrap();
                assert_eq!(String::from_utf8(json).unwrap(), read.to_string());
                assert_eq!(read.get("partial").is_some(), missing);
            }
        }
    }
}
