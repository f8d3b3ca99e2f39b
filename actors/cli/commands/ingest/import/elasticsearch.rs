//! Reads documents from Elasticsearch or OpenSearch in time order, with a point in time or a scroll.
//!
//! Neither kind of search context outlives an interruption: the tiebreaker `_shard_doc` is valid only within its point in time, and a scroll
//! moves on even if its response is lost. After any failure the context is therefore dropped, and the reader seeks again.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use regex::bytes::Regex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::args::ElasticsearchArgs;
use super::days::TimeRange;
use super::document::{Hit, MILLISECOND};
use super::indices::ensure_searchable;
use super::source::{Page, excerpt, rejection};
use crate::cluster::{ClusterClient, Request};
use crate::commands::percent_encode;

/// How long the server keeps a search context between two pages.
const KEEP_ALIVE: &str = "5m";
const JSON: [(&str, &str); 1] = [("content-type", "application/json")];
/// The first release of Elasticsearch with `_shard_doc`.
const POINT_IN_TIME_SINCE: (u32, u32) = (7, 12);

pub(super) struct Elasticsearch {
    client: ClusterClient,
    /// The index pattern, encoded for a path.
    index: String,
    query: Option<String>,
    time_field: String,
    page_size: u32,
    uses_scroll: bool,
    /// Whether sort values are nanoseconds instead of milliseconds.
    has_nanoseconds: bool,
    range: TimeRange,
    /// The id of the open point in time or scroll.
    context: Option<String>,
    /// The sort values of the last hit.
    after: Option<Vec<i64>>,
}

/// What responses to searches, counts and the opening of a point in time say about their completeness.
#[derive(Deserialize)]
struct Completeness {
    #[serde(default)]
    timed_out: bool,
    #[serde(default, rename = "_shards")]
    shards: Shards,
    #[serde(default, rename = "_clusters")]
    clusters: Clusters,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Shards {
    total: u64,
    successful: u64,
    failed: u64,
    failures: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Clusters {
    total: u64,
    successful: u64,
}

impl Completeness {
    fn problem(&self) -> Option<String> {
        let Shards { total, successful, failed, failures } = &self.shards;
        if *failed > 0 || successful < total {
            let first = failures.first().map(|failure| format!(": {}", excerpt(&failure.to_string())));
            return Some(format!("only {successful} of {total} shards answered{}", first.unwrap_or_default()));
        }
        if self.clusters.successful < self.clusters.total {
            return Some("a remote cluster did not answer in full".to_owned());
        }
        self.timed_out.then(|| "the search timed out with a partial result".to_owned())
    }
}

#[derive(Deserialize)]
struct SearchResponse {
    #[serde(alias = "_scroll_id")]
    pit_id: Option<String>,
    hits: Hits,
}

#[derive(Deserialize)]
struct Hits {
    hits: Vec<Hit>,
}

impl Elasticsearch {
    /// Finds out which API the server supports and how it stores the time field.
    pub(super) async fn connect(client: ClusterClient, args: &ElasticsearchArgs) -> Result<Self> {
        let (index, field) = (percent_encode(&args.index), &args.time_field);
        let path = format!("/{index}/_field_caps?fields={}", percent_encode(field));
        let response = client.request(Method::GET, &path, &[], Bytes::new()).await?;
        if !response.status.is_success() {
            return Err(rejection(&path, &response));
        }
        ensure_searchable(&client, &index).await?;
        let capabilities: Value = parse(&response.body)?;
        let Some(types) = capabilities["fields"][field].as_object() else {
            bail!("no index that matches `{}` has the field `{field}`; check --index and --time-field", args.index);
        };
        let is_date = types.keys().all(|kind| kind == "date" || kind == "date_nanos");
        ensure!(is_date, "`{field}` is not a date in every index; narrow --index, or choose another --time-field");
        Ok(Self {
            uses_scroll: args.scroll || !supports_point_in_time(&client).await?,
            has_nanoseconds: types.contains_key("date_nanos"),
            client,
            index,
            query: args.query.clone(),
            time_field: field.clone(),
            page_size: args.page_size,
            range: TimeRange::default(),
            context: None,
            after: None,
        })
    }

    pub(super) async fn seek(&mut self, range: TimeRange) {
        self.close().await;
        self.range = range;
    }

    pub(super) async fn next_page(&mut self) -> Result<Page> {
        let SearchResponse { pit_id, hits: Hits { hits } } = match self.search().await? {
            Ok(response) => response,
            Err(reason) => return Ok(Page::Interrupted(reason)),
        };
        self.context = pit_id.or(self.context.take());
        let Some(last) = hits.last() else {
            self.close().await;
            return Ok(Page::End);
        };
        ensure!(self.context.is_some(), "the search response has no scroll id");
        self.after = Some(last.sort.clone());
        let unit = if self.has_nanoseconds { 1 } else { MILLISECOND };
        hits.into_iter().map(|hit| hit.into_record(unit)).collect::<Result<_>>().map(Page::Records)
    }

    async fn search(&mut self) -> Result<Result<SearchResponse, String>> {
        let mut order = json!({"order": "asc", "unmapped_type": "date"});
        if self.has_nanoseconds {
            order["numeric_type"] = "date_nanos".into();
        }
        let by_time = json!({ &self.time_field: order });
        let mut body = json!({"size": self.page_size, "query": self.filter(self.within(self.range))});
        if self.uses_scroll {
            // Without a second key, OpenSearch 3.5 skips documents that have the same time as the end of a page.
            body["sort"] = json!([by_time, "_doc"]);
            let Some(id) = &self.context else {
                let path = format!("/{}/_search?scroll={KEEP_ALIVE}&allow_partial_search_results=false", self.index);
                return self.post(&path, Some(&body)).await;
            };
            return self.post("/_search/scroll", Some(&json!({"scroll": KEEP_ALIVE, "scroll_id": id}))).await;
        }
        if self.context.is_none() {
            match self.post::<Value>(&format!("/{}/_pit?keep_alive={KEEP_ALIVE}", self.index), None).await {
                Ok(Ok(opened)) => self.context = Some(opened["id"].as_str().context("no point in time id")?.to_owned()),
                Ok(Err(reason)) => return Ok(Err(reason)),
                Err(error) => return Err(error.context("cannot open a point in time; try --scroll")),
            }
        }
        body["pit"] = json!({"id": self.context, "keep_alive": KEEP_ALIVE});
        body["sort"] = json!([by_time, {"_shard_doc": "asc"}]);
        body["track_total_hits"] = false.into();
        if let Some(after) = &self.after {
            body["search_after"] = json!(after);
        }
        self.post("/_search?allow_partial_search_results=false", Some(&body)).await
    }

    /// Sends a request once. The inner error is the reason why it should be tried again.
    async fn post<T: DeserializeOwned>(&self, path: &str, body: Option<&Value>) -> Result<Result<T, String>> {
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let request = Request { headers: &JSON, ..Request::new(Method::POST, path, body) };
        let response = match self.client.attempt(&request).await {
            Ok(response) => response,
            Err(failure) => return Ok(Err(excerpt(failure.reason()))),
        };
        if response.status == StatusCode::NOT_FOUND && self.context.is_some() {
            return Ok(Err(format!("the search context is gone: {}", excerpt(&response.text()))));
        }
        if !response.status.is_success() {
            ensure!(
                !response.text().contains("index.max_result_window"),
                "--page-size {} exceeds the setting index.max_result_window of an index; resume with a smaller one",
                self.page_size
            );
            return Err(rejection(path, &response));
        }
        match parse::<Completeness>(&response.body)?.problem() {
            Some(problem) => Ok(Err(problem)),
            None => parse(&response.body).map(Ok),
        }
    }

    /// Frees the search context. A failure does not matter, because the context expires on its own.
    async fn close(&mut self) {
        self.after = None;
        let Some(id) = self.context.take() else { return };
        let (path, key) = if self.uses_scroll { ("/_search/scroll", "scroll_id") } else { ("/_pit", "id") };
        drop(self.client.attempt(&Request::json(Method::DELETE, path, &json!({ key: id }))).await);
    }

    pub(super) async fn count(&self, range: TimeRange) -> Result<u64> {
        self.count_matching(self.within(range)).await
    }

    pub(super) async fn count_untimed(&self) -> Result<u64> {
        self.count_matching(json!({"bool": {"must_not": {"exists": {"field": self.time_field}}}})).await
    }

    async fn count_matching(&self, condition: Value) -> Result<u64> {
        let (path, body) = (format!("/{}/_count", self.index), json!({"query": self.filter(condition)}));
        let mut backoff = self.client.backoff();
        loop {
            match self.post::<Value>(&path, Some(&body)).await? {
                Ok(response) => return response["count"].as_u64().context("the response has no count"),
                Err(reason) => backoff.wait(&reason).await?,
            }
        }
    }

    fn within(&self, TimeRange { start, end }: TimeRange) -> Value {
        let bounds = json!({"gte": start / MILLISECOND, "lt": end / MILLISECOND, "format": "epoch_millis"});
        json!({"range": { &self.time_field: bounds }})
    }

    /// Combines a condition with the user's query.
    fn filter(&self, condition: Value) -> Value {
        let own = self.query.iter().map(|query| json!({"query_string": {"query": query}}));
        json!({"bool": {"filter": std::iter::once(condition).chain(own).collect::<Value>()}})
    }
}

/// Returns false for OpenSearch, whose point in time has no unique tiebreaker in most releases, and for an old Elasticsearch. A server that
/// hides its version from this user is assumed to be a current Elasticsearch.
async fn supports_point_in_time(client: &ClusterClient) -> Result<bool> {
    let response = client.request(Method::GET, "/", &[], Bytes::new()).await?;
    let about: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let number = about["version"]["number"].as_str().unwrap_or_default();
    let mut parts = number.split('.').map_while(|part| part.parse::<u32>().ok());
    let is_old = parts.next().zip(parts.next()).is_some_and(|version| version < POINT_IN_TIME_SINCE);
    Ok(!is_old && about["version"]["distribution"] != "opensearch")
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    if let Ok(parsed) = serde_json::from_slice(body) {
        return Ok(parsed);
    }
    // The server accepts comments in a document, and returns them in `_source`. Strings are matched so that their text stays.
    let string_or_comment = Regex::new(r#"(?s-u)("(?:[^"\\]|\\.)*")|/\*.*?\*/|//[^\r\n]*"#)?;
    serde_json::from_slice(&string_or_comment.replace_all(body, b"$1"))
        .context("the response is not that of Elasticsearch's API")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_dropped_outside_strings() {
        let body = b"{\"a\": /* \" */ \"\\\"/* b */\", // c\n \"url\": \"http://d\"}";
        assert_eq!(parse::<Value>(body).unwrap(), json!({"a": "\"/* b */", "url": "http://d"}));
    }
}
