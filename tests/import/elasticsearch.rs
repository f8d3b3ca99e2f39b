//! A server that follows the documentation of Elasticsearch's point in time, scroll, count and field capabilities APIs, and injects the
//! failures that it describes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use hyper::http::request::Parts;
use serde_json::{Value, json};

use super::server::{Reply, header, parameters, serve};

pub const USER: &str = "reader";
pub const PASSWORD: &str = "secret";
const RESULT_WINDOW: u64 = 100;
const AUTHORIZATION: &str = "Basic cmVhZGVyOnNlY3JldA==";

#[derive(Clone)]
pub struct Document {
    /// Milliseconds since the Unix epoch.
    pub time: Option<i64>,
    pub source: Value,
}

/// What happens to one search.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    ContextExpired,
    /// Status 200, without the hits of one shard.
    ShardFailed,
    /// Status 200, without some hits.
    TimedOut,
    /// The search is executed, but a proxy loses its response.
    ResponseLost,
}

#[derive(Default)]
pub struct MockElasticsearch {
    pub is_opensearch: bool,
    pub documents: Vec<Document>,
    /// The attribute of a second index, `logs-old`, that searches leave out: `closed` or `hidden`.
    pub unsearched: Option<&'static str>,
    pub faults: VecDeque<Fault>,
    pub contexts: BTreeMap<String, Context>,
    pub opened: usize,
}

pub struct Context {
    /// The documents by `_shard_doc`. The order differs between contexts, as it does between replicas.
    order: Vec<usize>,
    /// For a scroll, its request with the position that it has reached.
    scroll: Value,
}

pub async fn start(mock: MockElasticsearch) -> (Arc<Mutex<MockElasticsearch>>, String) {
    let mock = Arc::new(Mutex::new(mock));
    let shared = Arc::clone(&mock);
    let url = serve(move |parts, body| std::future::ready(shared.lock().unwrap().answer(&parts, &body))).await;
    (mock, url)
}

fn error(status: u16, kind: &str) -> Reply {
    (status, json!({"error": {"root_cause": [{"type": kind}], "type": kind}, "status": status}).to_string())
}

fn shards(failed: u64) -> Value {
    let failures = vec![json!({"shard": 1, "index": "logs", "reason": {"type": "node_disconnected_exception"}})];
    let mut shards = json!({"total": 2, "successful": 2 - failed, "skipped": 0, "failed": failed});
    if failed > 0 {
        shards["failures"] = failures.into();
    }
    shards
}

fn matches(query: &Value, document: &Document) -> bool {
    let (kind, clause) = query.as_object().unwrap().iter().next().unwrap();
    match kind.as_str() {
        "bool" if clause["must_not"].is_object() => !matches(&clause["must_not"], document),
        "bool" => clause["filter"].as_array().unwrap().iter().all(|query| matches(query, document)),
        "exists" => document.time.is_some(),
        "range" => {
            let bounds = &clause["@timestamp"];
            assert_eq!(bounds["format"], "epoch_millis");
            let range = bounds["gte"].as_i64().unwrap()..bounds["lt"].as_i64().unwrap();
            document.time.is_some_and(|time| range.contains(&time))
        }
        _ => panic!("{query}"),
    }
}

impl MockElasticsearch {
    fn answer(&mut self, parts: &Parts, body: &[u8]) -> Reply {
        if header(parts, "authorization") != AUTHORIZATION {
            return error(401, "security_exception");
        }
        assert!(body.is_empty() || header(parts, "content-type") == "application/json");
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let response = match (parts.method.as_str(), &*parts.uri.path().replace("%2A", "*")) {
            ("GET", "/") if self.is_opensearch => {
                json!({"version": {"distribution": "opensearch", "number": "2.19.1"}})
            }
            ("GET", "/") => json!({"version": {"number": "8.15.0"}}),
            ("GET", "/logs-*/_field_caps") => json!({"fields": {"@timestamp": {"date": {"type": "date"}}}}),
            ("GET", "/_resolve/index/logs-*" | "/_resolve/index/*") => {
                let unsearched = self.unsearched.filter(|_| parameters(parts)["expand_wildcards"] == "all");
                let indices = [("logs-2026.01.01", "open")].into_iter().chain(unsearched.map(|why| ("logs-old", why)));
                let indices = indices.map(|(name, attribute)| json!({"name": name, "attributes": [attribute]}));
                json!({"indices": indices.collect::<Value>(), "aliases": [], "data_streams": []})
            }
            ("POST", "/logs-*/_count") => {
                let count = self.documents.iter().filter(|document| matches(&body["query"], document)).count();
                json!({"count": count, "_shards": shards(0)})
            }
            ("POST", "/logs-*/_pit") if !self.is_opensearch && parameters(parts).contains_key("keep_alive") => {
                json!({"id": self.open(Value::Null), "_shards": shards(0)})
            }
            ("POST", "/_search") => return self.search(&text(&body["pit"]["id"]), body),
            ("POST", "/logs-*/_search") if parameters(parts).contains_key("scroll") => {
                let id = self.open(body);
                return self.search(&id, Value::Null);
            }
            ("POST", "/_search/scroll") => return self.search(&text(&body["scroll_id"]), Value::Null),
            ("DELETE", path @ ("/_pit" | "/_search/scroll")) => {
                self.contexts.remove(&text(&body[if path == "/_pit" { "id" } else { "scroll_id" }]));
                json!({"succeeded": true, "num_freed": 2})
            }
            _ => return error(400, "illegal_argument_exception"),
        };
        (200, response.to_string())
    }

    fn open(&mut self, scroll: Value) -> String {
        self.opened += 1;
        let mut order: Vec<usize> = (0..self.documents.len()).collect();
        order.sort_by_key(|number| (number * (2 * self.opened + 1)) % 101);
        let id = format!("context-{}", self.opened);
        self.contexts.insert(id.clone(), Context { order, scroll });
        id
    }

    /// Searches a point in time with `request`, or continues a scroll if that is null.
    fn search(&mut self, id: &str, request: Value) -> Reply {
        let fault = self.faults.pop_front().unwrap_or(Fault::None);
        if fault == Fault::ContextExpired {
            self.contexts.remove(id);
        }
        let Some(context) = self.contexts.get_mut(id) else { return error(404, "search_context_missing_exception") };
        let is_scroll = request.is_null();
        let request = if is_scroll { context.scroll.clone() } else { request };
        if request["size"].as_u64() > Some(RESULT_WINDOW) {
            return error(400, "Batch size is too large, see the [index.max_result_window] index level setting");
        }
        assert_eq!(request["sort"][0]["@timestamp"]["order"], "asc");
        let after: Option<(i64, usize)> = serde_json::from_value(request["search_after"].clone()).unwrap();
        // Like OpenSearch 3.5, a search that is sorted by time alone loses documents with the time at which a page ended.
        let has_tiebreaker = request["sort"][1] == if is_scroll { json!("_doc") } else { json!({"_shard_doc": "asc"}) };
        let after = after.map(|(time, place)| (time, if has_tiebreaker { place } else { usize::MAX }));
        let found = context.order.iter().enumerate().filter_map(|(shard_doc, number)| {
            let document = &self.documents[*number];
            let is_lost = matches!(fault, Fault::ShardFailed | Fault::TimedOut) && number % 2 == 1;
            (!is_lost && matches(&request["query"], document)).then(|| ((document.time.unwrap(), shard_doc), *number))
        });
        let mut found: Vec<_> = found.filter(|(sort, _)| Some(*sort) > after).collect();
        found.sort_unstable();
        found.truncate(request["size"].as_u64().unwrap() as usize);
        if let Some((sort, _)) = found.last().filter(|_| is_scroll) {
            context.scroll["search_after"] = json!(sort);
        }
        let hits = found.iter().map(|(sort, number)| {
            let (sort, source) = (if has_tiebreaker { json!(sort) } else { json!([sort.0]) }, &self.documents[*number].source);
            json!({"_index": "logs-2026.01.01", "_id": format!("id{number}"), "_score": null, "_source": source, "sort": sort})
        });
        let response = json!({
            if is_scroll { "_scroll_id" } else { "pit_id" }: id,
            "timed_out": fault == Fault::TimedOut,
            "_shards": shards((fault == Fault::ShardFailed).into()),
            "hits": {"hits": hits.collect::<Value>()},
        });
        if fault == Fault::ResponseLost { (502, "Bad Gateway".to_owned()) } else { (200, response.to_string()) }
    }
}
