//! Reads records from Loki's `query_range`, oldest first.
//!
//! Loki has no cursor, and a full page may end anywhere among the records of its last timestamp. Those are therefore left to the next page,
//! which starts at that timestamp. If one timestamp fills a whole page, it is read in parts that complementary filters select.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use millpond_actors::runtime::timestamp;
use millpond_core::label::Labels;
use millpond_core::record::Record;
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::args::LokiArgs;
use super::days::{DAY, SECOND, TimeRange};
use super::logql::{self, Exceeded, Reply};
use super::source::{Page, SourceRecord};
use super::split::complementary_filters;
use crate::cluster::ClusterClient;

/// The range of the first query. It grows while pages are not full, and shrinks when they are, because Loki plans the whole range.
const FIRST_WINDOW: i64 = 3_600 * SECOND;
/// The maximum number of filters in a query. Each one removes a share of the records, so this is reached only if Loki ignores them.
const FILTERS_MAX: usize = 128;
/// Labels that Loki adds to spread one stream over its ingesters.
const SHARD_LABELS: [&str; 2] = ["__stream_shard__", "__time_shard__"];

pub(super) struct Loki {
    client: ClusterClient,
    pub(super) selector: String,
    limit: u32,
    window: i64,
    window_max: i64,
    unread: TimeRange,
    /// The filters of each unread part of the timestamp `unread.start`, while that is read in parts.
    parts: Vec<Vec<String>>,
}

#[derive(Deserialize)]
struct Streams {
    result: Vec<Stream>,
}

#[derive(Deserialize)]
struct Stream {
    stream: BTreeMap<String, String>,
    values: Vec<Entry>,
}

/// The timestamp, the line and, from Loki 3.0 on, the labels that are not the stream's.
#[derive(Deserialize)]
struct Entry(String, String, #[serde(default)] EntryLabels);

#[derive(Default, Deserialize)]
struct EntryLabels {
    #[serde(default, rename = "structuredMetadata")]
    metadata: BTreeMap<String, String>,
}

impl Loki {
    pub(super) fn new(client: ClusterClient, args: &LokiArgs) -> Self {
        let (selector, limit, unread) = (args.selector.clone(), args.page_size, TimeRange::default());
        Self { client, selector, limit, window: FIRST_WINDOW, window_max: DAY, unread, parts: Vec::new() }
    }

    pub(super) fn seek(&mut self, range: TimeRange) {
        (self.unread, self.parts) = (range, Vec::new());
    }

    pub(super) async fn count(&self, range: TimeRange) -> Result<u64> {
        logql::count(&self.client, &self.selector, range).await
    }

    pub(super) async fn next_page(&mut self) -> Result<Page> {
        let TimeRange { start, end } = self.unread;
        if start >= end {
            return Ok(Page::End);
        }
        let filters = self.parts.pop();
        let until = if filters.is_some() { start + 1 } else { end };
        let (mut records, end) = self.fetch(filters.as_deref().unwrap_or_default(), until).await?;
        let last = records.last().filter(|_| records.len() >= self.limit as usize).map(|record| record.position);
        let complete_before = last.map_or(end, |last| last.min(end));
        if complete_before <= start {
            self.divide(filters.unwrap_or_default(), &records)?;
            return Ok(Page::Records(Vec::new()));
        }
        records.retain(|record| (start..complete_before).contains(&record.position));
        if self.parts.is_empty() {
            self.unread.start = complete_before;
        }
        if filters.is_none() {
            self.window = (complete_before - start).saturating_mul(2).clamp(SECOND, self.window_max);
        }
        for record in &mut records {
            if SHARD_LABELS.iter().any(|name| record.labels.get(name).is_some()) {
                record.labels = Labels::new(record.labels.iter().filter(|(name, _)| !SHARD_LABELS.contains(name)));
            }
        }
        Ok(Page::Records(records))
    }

    /// Replaces a part that filled the page `sample` by two smaller ones.
    fn divide(&mut self, filters: Vec<String>, sample: &[SourceRecord]) -> Result<()> {
        let halves = complementary_filters(sample).filter(|_| filters.len() < FILTERS_MAX).with_context(|| {
            format!(
                "Loki has at least {} records at {} that no filter tells apart, so they cannot be paged. Raise --page-size, and \
                 max_entries_limit_per_query in Loki, and run the command again to resume",
                self.limit,
                timestamp::format(self.unread.start)
            )
        })?;
        self.parts.extend(halves.map(|filter| filters.iter().cloned().chain([filter]).collect()));
        Ok(())
    }

    /// Returns one page from the first unread timestamp on, in time order, and the end of the range that it was taken from.
    async fn fetch(&mut self, filters: &[String], until: i64) -> Result<(Vec<SourceRecord>, i64)> {
        let (query, start) = (format!("{} {}", self.selector, filters.join(" ")), self.unread.start);
        let mut backoff = self.client.backoff();
        loop {
            let end = until.min(start.saturating_add(self.window));
            let [from, to, limit] = [start, end, self.limit.into()].map(|number| number.to_string());
            let parameters =
                [("query", query.trim()), ("start", &from), ("end", &to), ("limit", &limit), ("direction", "forward")];
            match logql::query(&self.client, &mut backoff, "query_range", &parameters).await? {
                Reply::Data(streams) => return Ok((records_of(streams)?, end)),
                Reply::Smaller(exceeded, why) => self.shrink(exceeded, end - start, &why)?,
            }
        }
    }

    fn shrink(&mut self, exceeded: Exceeded, length: i64, why: &str) -> Result<()> {
        match exceeded {
            Exceeded::Entries(limit) if (2..self.limit).contains(&limit) => self.limit = limit,
            Exceeded::ResponseSize if self.limit >= 4 => self.limit /= 2,
            Exceeded::Entries(_) | Exceeded::ResponseSize => bail!("Loki refuses even the smallest page: {why}"),
            Exceeded::Length | Exceeded::Effort => {
                ensure!(length > SECOND, "Loki cannot query even one second; run the command again to resume: {why}");
                self.window = (length / 2).max(SECOND);
                if exceeded == Exceeded::Length {
                    self.window_max = self.window;
                }
            }
        }
        Ok(())
    }
}

fn records_of(streams: Streams) -> Result<Vec<SourceRecord>> {
    let mut records = Vec::new();
    for Stream { stream, values } in streams.result {
        let labels = Labels::new(stream);
        for Entry(time, line, EntryLabels { metadata }) in values {
            let timestamp = time.parse().context("Loki returned an invalid timestamp")?;
            let texts = metadata.iter().flat_map(|(name, value)| [name, value]).chain([&line]);
            let identity = texts.fold(labels.hash(), |hash, text| xxh3_64_with_seed(text.as_bytes(), hash));
            let metadata = metadata.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
            let record = Record { timestamp, line: line.into(), metadata };
            let labels = labels.clone();
            records.push(SourceRecord { position: timestamp, identity, labels, record, is_truncated: false });
        }
    }
    records.sort_by_key(|record| record.position);
    Ok(records)
}
