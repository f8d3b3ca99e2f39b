//! Reads a cluster's shards, replicas, records and metrics over HTTP. The demo, the benchmarks and the black-box tests use it to check a
//! cluster.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::str::FromStr;

use bytes::Bytes;
use hyper::StatusCode;
use millpond_api::replicas::ReplicaStatus;
pub use millpond_api::shards::ShardView;
use millpond_client::http::{Client, ClientError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// The page size in records. A node reads whole blocks for each page, so small pages are expensive.
pub const PAGE_RECORDS: u64 = 20_000;

/// An error in reading a cluster's state.
#[derive(Debug, Error)]
pub enum ClusterReadError {
    #[error(transparent)]
    Load(#[from] ClientError),
    /// The response has an error status.
    #[error("{url}: {status}: {text}")]
    Status { url: String, status: StatusCode, text: String },
    /// The response body has an unexpected format.
    #[error("{url}: unexpected response: {source}")]
    Decode { url: String, source: serde_json::Error },
}

/// A record that was read from a shard by offset. It borrows from the response body.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ApiLogRecord<'a> {
    pub offset: u64,
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    #[serde(borrow)]
    pub labels: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    #[serde(borrow)]
    pub line: Cow<'a, str>,
    #[serde(borrow, default)]
    pub metadata: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

/// The replica to read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    /// The leader, on whichever node it is.
    Leader,
    /// The replica on the node that receives the request.
    Local,
}

impl ReadSource {
    fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Local => "local",
        }
    }
}

async fn get(client: &Client, url: &str) -> Result<Bytes, ClusterReadError> {
    let response = client.get(url).await?;
    if !response.status.is_success() {
        return Err(ClusterReadError::Status { url: url.to_owned(), status: response.status, text: response.text() });
    }
    Ok(response.body)
}

pub async fn get_json<T: DeserializeOwned>(client: &Client, url: &str) -> Result<T, ClusterReadError> {
    let body = get(client, url).await?;
    serde_json::from_slice(&body).map_err(|source| ClusterReadError::Decode { url: url.to_owned(), source })
}

/// Returns the replicas on `node`, including that of the metadata shard.
pub async fn replicas(client: &Client, node: &str) -> Result<Vec<ReplicaStatus>, ClusterReadError> {
    get_json(client, &format!("{node}/api/v1/replicas")).await
}

/// Returns the shards as `node` sees them, sorted by number.
pub async fn shards(client: &Client, node: &str) -> Result<Vec<ShardView>, ClusterReadError> {
    let mut shards: Vec<ShardView> = get_json(client, &format!("{node}/api/v1/shards")).await?;
    shards.sort_by_key(|shard| shard.shard);
    Ok(shards)
}

/// The text of a node's `/metrics` at one moment. It omits unused counters.
#[derive(Debug)]
pub struct Metrics(pub String);

impl Metrics {
    pub async fn fetch(client: &Client, node: &str) -> Result<Self, ClusterReadError> {
        let body = get(client, &format!("{node}/metrics")).await?;
        Ok(Self(String::from_utf8_lossy(&body).into_owned()))
    }

    /// Returns the value of a series, given as its name and labels appear in the text.
    pub fn value<T: FromStr>(&self, series: &str) -> Result<Option<T>, T::Err> {
        self.0.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')).map(str::parse).transpose()
    }

    /// Returns the sum of the series whose names and labels start with `millpond_` and then `start`.
    pub fn sum(&self, start: &str) -> f64 {
        let lines = self.0.lines().filter_map(|line| line.strip_prefix("millpond_")?.strip_prefix(start));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).fold(0.0, |sum, value| sum + value)
    }
}

/// Returns true if the node's `/ready` succeeds.
pub async fn is_ready(client: &Client, node: &str) -> bool {
    client.get(&format!("{node}/ready")).await.is_ok_and(|response| response.status.is_success())
}

/// Reads a shard from offset `from` to its end, and passes each record to `visit` in offset order. Returns the offset after the last record.
pub async fn read_shard(
    client: &Client,
    node: &str,
    shard: u32,
    from: u64,
    source: ReadSource,
    mut visit: impl FnMut(ApiLogRecord<'_>),
) -> Result<u64, ClusterReadError> {
    let mut next = from;
    loop {
        let source = source.as_str();
        let url = format!("{node}/api/v1/shards/{shard}/records?from={next}&limit={PAGE_RECORDS}&source={source}");
        let page = get(client, &url).await?;
        let began = next;
        for line in page.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let record: ApiLogRecord<'_> =
                serde_json::from_slice(line).map_err(|source| ClusterReadError::Decode { url: url.clone(), source })?;
            next = next.max(record.offset + 1);
            visit(record);
        }
        if next == began {
            return Ok(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_decoded_with_and_without_escapes() {
        let text = r#"{"offset":4,"timestamp":7,"labels":{"a":"b"},"line":"say \"x\"","metadata":{"n":"1"}}"#;
        let record: ApiLogRecord<'_> = serde_json::from_str(text).unwrap();
        assert_eq!((record.offset, record.timestamp, &*record.line), (4, 7, r#"say "x""#));
        assert_eq!(record.labels.get("a").map(|value| &**value), Some("b"));
        assert_eq!(record.metadata.get("n").map(|value| &**value), Some("1"));
    }

    #[test]
    fn a_shard_without_a_leader_is_decoded() {
        let view: ShardView = serde_json::from_str(r#"{"shard":3,"leader":null}"#).unwrap();
        assert_eq!((view.shard, view.leader, view.next_offset), (3, None, 0));
    }
}
