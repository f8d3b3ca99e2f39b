//! What an import needs from a log store.

use anyhow::{Result, anyhow};
use millpond_client::http::HttpResponse;
use millpond_core::label::Labels;
use millpond_core::record::{Record, SharedText};

use super::days::TimeRange;
use super::elasticsearch::Elasticsearch;
use super::loki::Loki;
use crate::output::escape::escaped;

/// The length to which the text of an error response is cut. Elasticsearch repeats an error for every shard.
const ERROR_CHARACTERS_MAX: usize = 1_000;

pub(super) struct SourceRecord {
    /// The time by which the source orders the record. It may be less precise than the record's timestamp.
    pub(super) position: i64,
    /// A hash that tells the record from others at its position, and is the same whenever it is read.
    pub(super) identity: u64,
    pub(super) labels: Labels,
    pub(super) record: Record,
    /// The member of a document that the line was, by which a pipeline may name it.
    pub(super) message_key: Option<SharedText>,
    /// Whether part of the record was already cut off.
    pub(super) is_truncated: bool,
}

pub(super) enum Page {
    /// The next records, in order of position. There may be none, although more follow.
    Records(Vec<SourceRecord>),
    /// The source lost its place or gave an incomplete result, for this reason. Reading must start again with [`Source::seek`].
    Interrupted(String),
    End,
}

pub(super) enum Source {
    Loki(Loki),
    Elasticsearch(Elasticsearch),
}

impl Source {
    /// Returns the stream selector that records are read by, which is empty if the source has no streams.
    pub(super) fn selector(&self) -> &str {
        match self {
            Self::Loki(loki) => &loki.selector,
            Self::Elasticsearch(_) => "",
        }
    }

    /// Makes the next pages return the records in this range. They may begin slightly before it.
    pub(super) async fn seek(&mut self, range: TimeRange) {
        match self {
            Self::Loki(loki) => loki.seek(range),
            Self::Elasticsearch(elasticsearch) => elasticsearch.seek(range).await,
        }
    }

    pub(super) async fn next_page(&mut self) -> Result<Page> {
        match self {
            Self::Loki(loki) => loki.next_page().await,
            Self::Elasticsearch(elasticsearch) => elasticsearch.next_page().await,
        }
    }

    pub(super) async fn count(&self, range: TimeRange) -> Result<u64> {
        match self {
            Self::Loki(loki) => loki.count(range).await,
            Self::Elasticsearch(elasticsearch) => elasticsearch.count(range).await,
        }
    }

    /// Counts the records that are in no range, because they have no time.
    pub(super) async fn count_untimed(&self) -> Result<u64> {
        match self {
            Self::Loki(_) => Ok(0),
            Self::Elasticsearch(elasticsearch) => elasticsearch.count_untimed().await,
        }
    }
}

/// Shortens and escapes text from a server, for a terminal.
pub(super) fn excerpt(text: &str) -> String {
    escaped(&text.chars().take(ERROR_CHARACTERS_MAX).collect::<String>())
}

/// Returns the error for a request that a server rejected.
pub(super) fn rejection(path: &str, response: &HttpResponse) -> anyhow::Error {
    let route = path.split('?').next().unwrap_or(path);
    anyhow!("{route}: {}: {}", response.status, excerpt(&response.text()))
}
