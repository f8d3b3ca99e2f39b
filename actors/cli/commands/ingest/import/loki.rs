//! Reads records from Loki's `query_range`, oldest first.
//!
//! Loki has no cursor, and a full page may end anywhere among the records of its last timestamp. Those are therefore left to the next page,
//! which starts at that timestamp. If one timestamp fills a whole page, it is read in parts that complementary filters select.
//!
//! Loki leaves out a stored chunk that ends in the millisecond at which a query starts, so such a query starts a nanosecond earlier.
//! [`boundary`] deals with the queries that Loki starts itself.

mod boundary;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use millpond_actors::runtime::timestamp;
use millpond_core::label::Labels;
use millpond_core::limits::RECORD_OVERHEAD_BYTES;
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
/// The size that a page is meant to have, which is half of what a default Loki can return.
const PAGE_BYTES: usize = 2 << 20;
/// The records of the first page, whose size is not known yet.
const FIRST_LIMIT: u32 = 250;
/// A page of this many of Loki's longest lines still fits.
const LIMIT_MIN: u32 = 8;
const MILLISECOND: i64 = 1_000_000;
/// Labels that Loki adds to spread one stream over its ingesters.
const SHARD_LABELS: [&str; 2] = ["__stream_shard__", "__time_shard__"];

pub(super) struct Loki {
    client: ClusterClient,
    pub(super) selector: String,
    limit: u32,
    limit_max: u32,
    /// The records to read before the limit grows again. Those that made a page fail are among them.
    suspect: usize,
    /// Whether the largest page has been tried for the records that no filter divides.
    is_forced: bool,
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
        let (selector, limit_max) = (args.selector.clone(), args.page_size);
        let (limit, window, window_max) = (limit_max.min(FIRST_LIMIT), FIRST_WINDOW, DAY);
        let (suspect, is_forced, unread, parts) = Default::default();
        Self { client, selector, limit, limit_max, suspect, is_forced, window, window_max, unread, parts }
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
        let has_grown = self.resize(&records);
        if complete_before <= start {
            if has_grown {
                self.parts.extend(filters)
            } else {
                self.divide(filters, &records)?
            }
            return Ok(Page::Records(Vec::new()));
        }
        records.retain(|record| (start..complete_before).contains(&record.position));
        let complete = TimeRange { start, end: complete_before };
        self.add_boundaries(filters.as_deref().unwrap_or_default(), complete, &mut records).await?;
        (self.suspect, self.is_forced) = (self.suspect.saturating_sub(records.len()), false);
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

    /// Fits the limit to the size of a page's records. Returns true if it has grown.
    fn resize(&mut self, page: &[SourceRecord]) -> bool {
        let bytes: usize =
            page.iter().map(|it| it.record.raw_bytes() + it.labels.raw_bytes() + RECORD_OVERHEAD_BYTES).sum();
        let Some(fitting) = (PAGE_BYTES * page.len()).checked_div(bytes) else { return false };
        let (before, most) = (self.limit, if self.suspect > 0 { self.limit } else { 4 * self.limit });
        self.limit = u32::try_from(fitting).unwrap_or(u32::MAX).max(LIMIT_MIN).min(most).min(self.limit_max);
        self.limit > before + before / 2
    }

    /// Replaces a part that filled the page `sample` by two smaller ones.
    fn divide(&mut self, part: Option<Vec<String>>, sample: &[SourceRecord]) -> Result<()> {
        if let Some(halves) = halves(part.as_deref().unwrap_or_default(), sample) {
            self.parts.extend(halves);
            return Ok(());
        }
        ensure!(
            sample.len() < self.limit_max as usize && !self.is_forced,
            "Loki has at least {} records at {} that no filter tells apart, so they cannot be paged. Raise --page-size, and in Loki \
             max_entries_limit_per_query or grpc_server_max_recv_msg_size, and run the command again to resume",
            sample.len(),
            timestamp::format(self.unread.start)
        );
        (self.limit, self.is_forced) = (self.limit_max, true);
        self.parts.extend(part);
        Ok(())
    }

    fn log_query(&self, filters: &[String]) -> String {
        format!("{} {}", self.selector, filters.join(" ")).trim().to_owned()
    }

    /// Returns one page from the first unread timestamp on, in time order, and the end of the range that it was taken from.
    async fn fetch(&mut self, filters: &[String], until: i64) -> Result<(Vec<SourceRecord>, i64)> {
        let (query, start) = (self.log_query(filters), self.unread.start);
        let (mut backoff, overlap) = (self.client.backoff(), i64::from(start > 0 && start % MILLISECOND == 0));
        loop {
            let end = until.min(start.saturating_add(self.window));
            let [from, to, limit] = [start - overlap, end, self.limit.into()].map(|number| number.to_string());
            let parameters =
                [("query", &*query), ("start", &from), ("end", &to), ("limit", &limit), ("direction", "forward")];
            match logql::query(&self.client, &mut backoff, "query_range", &parameters).await? {
                Reply::Data(streams) => return Ok((records_of(streams)?, end)),
                Reply::Smaller(exceeded, why) => self.shrink(exceeded, end - start, &why)?,
            }
        }
    }

    fn shrink(&mut self, exceeded: Exceeded, length: i64, why: &str) -> Result<()> {
        match exceeded {
            Exceeded::Entries(limit) if (2..self.limit).contains(&limit) => {
                (self.limit, self.limit_max) = (limit, limit)
            }
            Exceeded::ResponseSize if self.limit >= 4 => self.ask_for(self.limit / 2),
            Exceeded::Entries(_) | Exceeded::ResponseSize | Exceeded::Series => {
                bail!("Loki refuses even the smallest page: {why}")
            }
            // Each such failure may take a minute.
            Exceeded::Unknown => self.ask_for((self.limit / 8).max(LIMIT_MIN)),
            Exceeded::Length | Exceeded::Effort => {
                let may_be_size = exceeded == Exceeded::Effort && self.limit > LIMIT_MIN;
                ensure!(
                    length > SECOND || may_be_size,
                    "Loki cannot query even one second; run the command again to resume: {why}"
                );
                self.window = (length / 2).max(SECOND);
                if exceeded == Exceeded::Length {
                    self.window_max = self.window;
                } else {
                    self.shrink(Exceeded::Unknown, length, why)?;
                }
            }
        }
        Ok(())
    }

    fn ask_for(&mut self, limit: u32) {
        (self.suspect, self.limit) = (self.limit as usize, limit.min(self.limit));
    }
}

/// Returns the filters of two parts that together are the part with `filters`, if its `sample` shows how to divide it.
fn halves(filters: &[String], sample: &[SourceRecord]) -> Option<[Vec<String>; 2]> {
    let halves = complementary_filters(sample).filter(|_| filters.len() < FILTERS_MAX)?;
    Some(halves.map(|filter| filters.iter().cloned().chain([filter]).collect()))
}

fn record_of(labels: Labels, timestamp: i64, line: String, metadata: BTreeMap<String, String>) -> SourceRecord {
    let texts = metadata.iter().flat_map(|(name, value)| [name, value]).chain([&line]);
    let identity = texts.fold(labels.hash(), |hash, text| xxh3_64_with_seed(text.as_bytes(), hash));
    let metadata = metadata.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
    let record = Record { timestamp, line: line.into(), metadata };
    SourceRecord { position: timestamp, identity, labels, record, message_key: None, is_truncated: false }
}

fn records_of(streams: Streams) -> Result<Vec<SourceRecord>> {
    let mut records = Vec::new();
    for Stream { stream, values } in streams.result {
        let labels = Labels::new(stream);
        for Entry(time, line, EntryLabels { metadata }) in values {
            let timestamp = time.parse().context("Loki returned an invalid timestamp")?;
            records.push(record_of(labels.clone(), timestamp, line, metadata));
        }
    }
    records.sort_by_key(|record| record.position);
    Ok(records)
}
