//! Field detection. Samples records for structured metadata and for the fields that `| json` extracts, or `| logfmt` if the line is not
//! JSON. Reports each field's type, cardinality and parser.
//!
//! Cardinality is counted with hashes, so shard results can be merged without sending the values. The values are kept only if those of one
//! field are requested. A field that collides with a label gets the suffix `_extracted`.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::label::{Labels, Spelling};
use millpond_base::limits::{FIELD_VALUES_HELD_MAX, FIELDS_HELD_MAX};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::DetectedField;
use crate::ast::{LogExpr, PipelineStage};
use crate::pipeline::{ERROR, ERROR_DETAILS, LabelOrigin, LogPipeline, PipelineInput, json_paths};
use crate::time::duration;

/// A request for the fields of the newest records in [start, end).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FieldsQuery {
    pub logs: LogExpr,
    pub start: i64,
    pub end: i64,
    /// The maximum number of records to sample per shard.
    pub line_limit: u32,
    /// The maximum number of fields or values in the response.
    pub limit: u32,
    /// The field whose values are requested. If `None`, all fields are returned without values.
    pub field: Option<String>,
}

/// The data type inferred for a detected field from its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DetectedFieldType {
    /// An integer, such as `12`.
    Int,
    /// A number such as `1.5`.
    Float,
    /// `true` or `false`.
    Boolean,
    /// A duration such as `1m30s`.
    Duration,
    /// A size such as `20KB`.
    Bytes,
    /// Text that fits no other type.
    String,
}

/// A field detected by one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialField {
    pub label: String,
    pub kind: DetectedFieldType,
    /// Whether the field was seen in JSON lines.
    pub json: bool,
    /// Whether the field was seen in logfmt lines.
    pub logfmt: bool,
    /// The keys that lead to the field in JSON lines.
    pub path: Vec<String>,
    /// The xxh3 hash of each distinct value.
    pub hashes: BTreeSet<u64>,
    /// The distinct values, if requested.
    pub values: BTreeSet<String>,
}

/// Recognized size units, in lower case.
const BYTE_UNITS: [&str; 16] =
    ["b", "kb", "mb", "gb", "tb", "pb", "eb", "kib", "mib", "gib", "tib", "pib", "eib", "k", "ki", "mi"];

impl DetectedFieldType {
    /// Returns the type name used by Loki's API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Int => "int",
            Self::Float => "float",
            Self::Boolean => "boolean",
            Self::Duration => "duration",
            Self::Bytes => "bytes",
            Self::String => "string",
        }
    }

    /// Returns the narrowest type of a value.
    pub fn of(value: &str) -> Self {
        let number = |text: &str| text.bytes().any(|byte| byte.is_ascii_digit()) && text.parse::<f64>().is_ok();
        let digits = value.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = value[digits.len()..].to_ascii_lowercase();
        if value.parse::<i64>().is_ok() {
            Self::Int
        } else if number(value) {
            Self::Float
        } else if value == "true" || value == "false" {
            Self::Boolean
        } else if duration(value.strip_prefix('-').unwrap_or(value)).is_some() {
            Self::Duration
        } else if number(digits.trim_end()) && BYTE_UNITS.contains(&unit.as_str()) {
            Self::Bytes
        } else {
            Self::String
        }
    }

    /// Returns the narrowest field type that can hold values of both `self` and `other`.
    fn widen(self, other: Self) -> Self {
        let number = |kind| matches!(kind, Self::Int | Self::Float);
        if self == other {
            self
        } else if number(self) && number(other) {
            Self::Float
        } else {
            Self::String
        }
    }
}

/// Where a field value was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FieldSource {
    Metadata,
    Json,
    Logfmt,
    Stage,
}

/// The compiled `json` and `logfmt` parsers that are run on sampled lines to detect their fields.
pub struct DetectionParsers {
    json: LogPipeline,
    logfmt: LogPipeline,
}

impl DetectionParsers {
    pub fn new(spelling: Spelling) -> Self {
        let one = |stage: PipelineStage| {
            let stages = Vec::from_iter(
                (spelling == Spelling::Unicode).then_some(PipelineStage::Unicode).into_iter().chain([stage]),
            );
            LogPipeline::new(&stages).expect("a parser without arguments always compiles")
        };
        let logfmt = PipelineStage::Logfmt { strict: false, keep_empty: false, fields: Vec::new() };
        Self { json: one(PipelineStage::Json(Vec::new())), logfmt: one(logfmt) }
    }
}

/// Accumulates detected fields from records or from partial results.
#[derive(Debug)]
pub struct DetectedFieldAccumulator {
    limit: u32,
    field: Option<String>,
    fields: BTreeMap<String, PartialField>,
    hashes: usize,
    bytes: usize,
}

impl DetectedFieldAccumulator {
    pub fn new(query: &FieldsQuery) -> Self {
        let (limit, field) = (query.limit, query.field.clone());
        Self { limit, field, fields: BTreeMap::new(), hashes: 0, bytes: 0 }
    }

    /// Returns the maximum number of fields or values in the response.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// Estimates the memory used.
    pub fn bytes(&self) -> usize {
        self.bytes + self.hashes * 32
    }

    /// Detects the fields of one record.
    pub fn read(&mut self, parsers: &DetectionParsers, stream: &Labels, metadata: &[(&str, &str)], line: &str) {
        let record = PipelineInput { timestamp: 0, line, labels: stream, metadata };
        let json = line.trim_start().starts_with('{').then(|| parsers.json.run(&record)).flatten();
        let json = json.filter(|processed| processed.fields.error().is_none());
        let source = if json.is_some() { FieldSource::Json } else { FieldSource::Logfmt };
        let Some(processed) = json.or_else(|| parsers.logfmt.run(&record)) else { return };
        for (name, value) in processed.fields.with_origin(LabelOrigin::Metadata) {
            self.observe(name, value, line, FieldSource::Metadata);
        }
        let found = processed
            .fields
            .with_origin(LabelOrigin::Parsed)
            .filter(|(name, _)| ![ERROR, ERROR_DETAILS].contains(name));
        for (name, value) in found {
            self.observe(name, value, line, source);
        }
    }

    /// Adds the labels that the query's own pipeline extracted from a line.
    pub fn read_parsed(&mut self, found: &[(String, String)], line: &str) {
        let found = found.iter().filter(|(name, _)| ![ERROR, ERROR_DETAILS].contains(&name.as_str()));
        found.for_each(|(name, value)| self.observe(name, value, line, FieldSource::Stage));
    }

    fn observe(&mut self, label: &str, value: &str, line: &str, source: FieldSource) {
        if self.field.as_ref().is_some_and(|field| *field != label) || value.is_empty() {
            return;
        }
        let (json, logfmt) = (source == FieldSource::Json, source == FieldSource::Logfmt);
        let has_path = self.fields.get(label).is_some_and(|field| !field.path.is_empty());
        let path = if json && !has_path { path_of(label, line) } else { Vec::new() };
        let (label, kind) = (label.to_owned(), DetectedFieldType::of(value));
        let hashes = BTreeSet::from([xxh3_64(value.as_bytes())]);
        let values = if self.field.is_some() { BTreeSet::from([value.to_owned()]) } else { BTreeSet::new() };
        self.merge_field(PartialField { label, kind, json, logfmt, path, hashes, values });
    }

    fn merge_field(&mut self, found: PartialField) {
        let texts =
            |field: &PartialField| field.label.len() + field.path.iter().map(|part| part.len() + 24).sum::<usize>();
        if !self.fields.contains_key(&found.label) {
            if self.fields.len() < FIELDS_HELD_MAX {
                self.bytes += texts(&found) + 256 + found.values.iter().map(|value| value.len() + 64).sum::<usize>();
                self.hashes += found.hashes.len();
                self.fields.insert(found.label.clone(), found);
            }
            return;
        }
        let held = self.fields.get_mut(&found.label).expect("the key was checked above");
        held.kind = held.kind.widen(found.kind);
        held.json |= found.json;
        held.logfmt |= found.logfmt;
        // Different JSON paths can give the same label name, as `a.b` and `a_b` do. Keep the path that sorts first, so that the result does
        // not depend on record order.
        if held.path.is_empty() || (!found.path.is_empty() && found.path < held.path) {
            held.path = found.path;
        }
        for hash in found.hashes {
            if self.hashes < FIELD_VALUES_HELD_MAX && held.hashes.insert(hash) {
                self.hashes += 1;
            }
        }
        for value in found.values {
            let size = value.len() + 64;
            if held.values.len() < FIELD_VALUES_HELD_MAX && held.values.insert(value) {
                self.bytes += size;
            }
        }
    }

    pub(super) fn merge(&mut self, found: Vec<PartialField>) {
        found.into_iter().for_each(|field| self.merge_field(field));
    }

    /// Returns the detected fields as this shard's partial result.
    pub fn into_partial(self) -> Vec<PartialField> {
        self.fields.into_values().collect()
    }

    pub(super) fn fields(self) -> Vec<DetectedField> {
        let describe = |found: PartialField| {
            let parsers = [("json", found.json), ("logfmt", found.logfmt)];
            let parsers = parsers.into_iter().filter(|(_, met)| *met).map(|(name, _)| name).collect();
            let PartialField { label, kind, path, hashes, .. } = found;
            DetectedField { label, kind, cardinality: hashes.len(), parsers, path }
        };
        self.fields.into_values().take(self.limit as usize).map(describe).collect()
    }

    pub(super) fn values(self) -> Vec<String> {
        self.fields.into_values().flat_map(|field| field.values).take(self.limit as usize).collect()
    }
}

/// Returns the JSON path in `line` that produces `label`.
fn path_of(label: &str, line: &str) -> Vec<String> {
    let mut paths = json_paths(line, if label.is_ascii() { Spelling::Ascii } else { Spelling::Unicode });
    let name = label.strip_suffix("_extracted").filter(|_| !paths.contains_key(label)).unwrap_or(label);
    paths.remove(name).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn query(field: Option<&str>) -> FieldsQuery {
        let field = field.map(str::to_owned);
        FieldsQuery { logs: LogExpr::default(), start: 0, end: 1, line_limit: 100, limit: 1_000, field }
    }

    fn detect(field: Option<&str>, lines: &[&str]) -> DetectedFieldAccumulator {
        let mut set = DetectedFieldAccumulator::new(&query(field));
        let stream = Labels::new([("app", "a")]);
        let metadata = [("detected_level", "info")];
        lines.iter().for_each(|line| set.read(&DetectionParsers::new(Spelling::Ascii), &stream, &metadata, line));
        set
    }

    fn describe(set: DetectedFieldAccumulator) -> Vec<String> {
        let show = |field: DetectedField| {
            let (kind, count) = (field.kind.as_str(), field.cardinality);
            format!("{} {kind} {count} {} {}", field.label, field.parsers.join("+"), field.path.join("/"))
        };
        set.fields().into_iter().map(show).collect()
    }

    #[test]
    fn detects_the_narrowest_type_of_a_value() {
        let kinds: [(&str, DetectedFieldType); 12] = [
            ("12", DetectedFieldType::Int),
            ("-3", DetectedFieldType::Int),
            ("1.5", DetectedFieldType::Float),
            ("1e3", DetectedFieldType::Float),
            ("true", DetectedFieldType::Boolean),
            ("1m30s", DetectedFieldType::Duration),
            ("-250ms", DetectedFieldType::Duration),
            ("20KB", DetectedFieldType::Bytes),
            ("1.5 GiB", DetectedFieldType::Bytes),
            ("inf", DetectedFieldType::String),
            ("10.0.0.1", DetectedFieldType::String),
            ("KB", DetectedFieldType::String),
        ];
        for (value, kind) in kinds {
            assert_eq!(DetectedFieldType::of(value), kind, "{value}");
        }
        assert_eq!(DetectedFieldType::Int.widen(DetectedFieldType::Float), DetectedFieldType::Float);
        assert_eq!(DetectedFieldType::Int.widen(DetectedFieldType::Boolean), DetectedFieldType::String);
    }

    #[test]
    fn detects_json_logfmt_and_metadata_fields() {
        let json = detect(
            None,
            &[r#"{"status": 200, "app": "b", "req": {"user-id": "u1"}, "list": [1]}"#, r#"{"status": 404}"#],
        );
        let expected = [
            "app_extracted string 1 json app",
            "detected_level string 1  ",
            "req_user_id string 1 json req/user-id",
            "status int 2 json status",
        ];
        assert_eq!(describe(json), expected);
        let pairs = detect(None, &[r#"took=5ms msg="a \"b\" c" ok=true bare x="#, "plain text", r#"took=1s {"a":1}"#]);
        let expected =
            ["detected_level string 1  ", "msg string 1 logfmt ", "ok boolean 1 logfmt ", "took duration 2 logfmt "];
        assert_eq!(describe(pairs), expected);
    }

    #[test]
    fn the_values_of_a_field_are_sorted() {
        let set = detect(Some("user"), &["user=b x=1", "user=a x=2", "user=b", r#"{"user":"c"}"#]);
        assert_eq!(set.values(), ["a", "b", "c"]);
    }

    #[test]
    fn partial_results_merge_in_any_order() {
        let parts = [
            detect(None, &["a=1 b=x"]).into_partial(),
            detect(None, &["a=2.5"]).into_partial(),
            detect(None, &[r#"{"a":1,"c":{"d":2}}"#, r#"{"c_d":2}"#]).into_partial(),
            detect(None, &[r#"{"c_d":2}"#, r#"{"c":{"d":2}}"#]).into_partial(),
        ];
        let sum = |order: [usize; 4]| {
            let mut set = DetectedFieldAccumulator::new(&query(None));
            order.into_iter().for_each(|at| set.merge(parts[at].clone()));
            describe(set)
        };
        let first = sum([0, 1, 2, 3]);
        assert_eq!((first[0].as_str(), first[2].as_str()), ("a float 2 json+logfmt a", "c_d int 1 json c/d"));
        assert_eq!(first, sum([3, 2, 1, 0]));
    }

    proptest! {
        #[test]
        fn arbitrary_lines_never_panic(line in "\\PC{0,80}") {
            detect(None, &[&line]).fields();
        }

        #[test]
        fn arbitrary_pairs_never_panic(line in "[a\"\\\\= {}:1,é]{0,40}") {
            detect(Some("a"), &[&line]).values();
        }
    }
}
