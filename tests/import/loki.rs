//! A server that follows the documentation of Loki's `query_range` and `query`, with its limits and their error messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper::http::request::Parts;
use regex::Regex;
use serde_json::{Value, json};

use super::server::{Reply, header, parameters, serve};
use super::{HOUR, SECOND};

pub const SELECTOR: &str = r#"{job="api"}"#;
pub const TENANT: &str = "team-a";
pub const TOKEN: &str = "loki-secret";
const QUERY_LENGTH_MAX: i64 = 13 * HOUR;

#[derive(Clone, Default)]
pub struct Entry {
    pub time: i64,
    pub line: String,
    /// The labels besides `job`.
    pub labels: Vec<(String, String)>,
    pub metadata: Vec<(String, String)>,
}

struct MockLoki {
    entries: Vec<Entry>,
    entries_max: usize,
    requests: AtomicUsize,
}

type Filter = Box<dyn Fn(&Entry) -> bool>;

pub async fn start(mut entries: Vec<Entry>, entries_max: usize) -> String {
    entries.sort_by_key(|entry| entry.time);
    let loki = Arc::new(MockLoki { entries, entries_max, requests: AtomicUsize::new(0) });
    serve(move |parts, _| std::future::ready(loki.answer(&parts))).await
}

impl MockLoki {
    fn answer(&self, parts: &Parts) -> Reply {
        if (header(parts, "authorization"), header(parts, "x-scope-orgid")) != (&format!("Bearer {TOKEN}"), TENANT) {
            return (401, format!("no access with {}", header(parts, "authorization")));
        }
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if number % 50 == 3 {
            return (429, "too many outstanding requests".to_owned());
        }
        let parameters = parameters(parts);
        let data = match parts.uri.path() {
            "/loki/api/v1/query" => self.count(&parameters),
            "/loki/api/v1/query_range" => {
                assert_eq!(header(parts, "x-loki-response-encoding-flags"), "categorize-labels");
                self.page(&parameters, number % 2 == 1)
            }
            path => panic!("{path}"),
        };
        data.map_or_else(|why| (400, why), |data| (200, json!({"status": "success", "data": data}).to_string()))
    }

    fn between(&self, start: i64, end: i64) -> Result<&[Entry], String> {
        if end - start > QUERY_LENGTH_MAX {
            let hours = (end - start) / HOUR;
            return Err(format!("the query time range exceeds the limit (query length: {hours}h0m0s, limit: 13h)"));
        }
        let at = |time| self.entries.partition_point(|entry| entry.time < time);
        Ok(&self.entries[at(start)..at(end)])
    }

    fn count(&self, parameters: &BTreeMap<String, String>) -> Result<Value, String> {
        let range = parameters["query"].strip_prefix(&format!("sum(count_over_time({SELECTOR}[")).unwrap();
        let seconds: i64 = range.strip_suffix("s]))").unwrap().parse().unwrap();
        let time: i64 = parameters["time"].parse().unwrap();
        let count = self.between(time - seconds * SECOND + 1, time + 1)?.len();
        let sample = (count > 0).then(|| json!({"metric": {}, "value": [time / SECOND, count.to_string()]}));
        Ok(json!({"resultType": "vector", "result": Vec::from_iter(sample)}))
    }

    /// Loki promises no order within a timestamp, so `is_reversed` changes it from one request to the next.
    fn page(&self, parameters: &BTreeMap<String, String>, is_reversed: bool) -> Result<Value, String> {
        let (limit, most): (usize, _) = (parameters["limit"].parse().unwrap(), self.entries_max);
        if limit > most {
            return Err(format!(
                "max entries limit per query exceeded, limit > max_entries_limit_per_query ({limit} > {most})"
            ));
        }
        assert_eq!(parameters["direction"], "forward");
        let filters = filters(parameters["query"].strip_prefix(SELECTOR).unwrap());
        let entries = self.between(parameters["start"].parse().unwrap(), parameters["end"].parse().unwrap())?;
        let ordered = entries
            .chunk_by(|one, other| one.time == other.time)
            .flat_map(|tie| (0..tie.len()).map(move |at| &tie[if is_reversed { tie.len() - 1 - at } else { at }]));
        let mut streams: BTreeMap<_, Vec<Value>> = BTreeMap::new();
        for entry in ordered.filter(|entry| filters.iter().all(|filter| filter(entry))).take(limit) {
            let has_metadata = !entry.metadata.is_empty();
            let rest = if has_metadata { json!({"structuredMetadata": object(&entry.metadata)}) } else { json!({}) };
            streams.entry(&entry.labels).or_default().push(json!([entry.time.to_string(), entry.line, rest]));
        }
        let result = streams.into_iter().map(|(labels, values)| {
            let mut stream = object(labels);
            stream["job"] = "api".into();
            json!({"stream": stream, "values": values})
        });
        let result: Value = result.collect();
        Ok(json!({"resultType": "streams", "encodingFlags": ["categorize-labels"], "result": result, "stats": {}}))
    }
}

fn object(pairs: &[(String, String)]) -> Value {
    pairs.iter().cloned().collect()
}

/// Parses line filters with a text, and label filters with a regular expression.
fn filters(mut pipeline: &str) -> Vec<Filter> {
    let mut filters: Vec<Filter> = Vec::new();
    while let Some(quote) = pipeline.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&pipeline[quote..]).into_iter::<String>();
        let (operator, text) = (pipeline[..quote].trim(), strings.next().unwrap().unwrap());
        pipeline = &pipeline[quote + strings.byte_offset()..];
        let wanted = !operator.contains('!');
        filters.push(if operator == "|=" || operator == "!=" {
            Box::new(move |entry| entry.line.contains(&text) == wanted)
        } else {
            let name = operator.strip_prefix("| ").unwrap().trim_end_matches(['=', '!', '~']).to_owned();
            let pattern = Regex::new(&format!("^(?:{text})$")).unwrap();
            Box::new(move |entry| {
                let field = entry.labels.iter().chain(&entry.metadata).find(|(other, _)| *other == name);
                pattern.is_match(field.map_or("", |(_, value)| value)) == wanted
            })
        });
    }
    filters
}
