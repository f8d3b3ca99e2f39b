//! Lists the label names, label values or label sets of streams.

use std::collections::BTreeSet;

use millpond_base::label::Labels;
use millpond_block::rows::RecordsSummary;

use super::check_memory;
use super::chunk::OpenChunk;
use crate::error::QueryError;
use crate::partial::{NameValuePairs, PartialData, pairs};
use crate::plan::{StreamsQuery, StreamsResultKind};
use crate::tenant_label::TENANT_LABEL;

pub(super) struct LabelLister {
    want: StreamsResultKind,
    time: (i64, i64),
    tenant_label: bool,
    texts: BTreeSet<String>,
    series: BTreeSet<NameValuePairs>,
    bytes: usize,
}

/// Returns true for internal labels of the form `__name__`, which are not listed. The tenant label is listed if the scan added it.
pub(crate) fn is_internal_label(name: &str, tenant_label: bool) -> bool {
    name.len() >= 4 && name.starts_with("__") && name.ends_with("__") && !(tenant_label && name == TENANT_LABEL)
}

impl LabelLister {
    pub(super) fn new(query: &StreamsQuery, tenant_label: bool) -> Self {
        let time = (query.start, query.end);
        Self { want: query.want.clone(), time, tenant_label, texts: BTreeSet::new(), series: BTreeSet::new(), bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns true if a batch or block overlaps the query's time range, including both ends.
    pub(super) fn may_hold(&self, span: &RecordsSummary) -> bool {
        span.overlaps(&(self.time.0..=self.time.1))
    }

    /// Returns true if all of these records are within the query's time range.
    pub(super) fn covers(&self, span: &RecordsSummary) -> bool {
        self.time.0 <= span.min_timestamp && span.max_timestamp <= self.time.1
    }

    /// Adds the streams that have a record left in a chunk from which records were deleted.
    pub(super) fn read(&mut self, chunk: &OpenChunk<'_>) -> Result<(), QueryError> {
        let rows = chunk.select_rows(&(i64::MIN..=i64::MAX))?;
        let streams: BTreeSet<u32> = chunk.records.by_stream(&rows).map(|(stream, _)| stream).collect();
        streams.into_iter().try_for_each(|stream| self.add(&chunk.records.streams()[stream as usize].labels))
    }

    pub(super) fn add(&mut self, labels: &Labels) -> Result<(), QueryError> {
        let is_listed = |name: &str| !is_internal_label(name, self.tenant_label);
        match &self.want {
            StreamsResultKind::Names => {
                for (name, _) in labels.iter().filter(|(name, _)| is_listed(name)) {
                    if !self.texts.contains(name) {
                        self.bytes += name.len() + 64;
                        self.texts.insert(name.to_owned());
                    }
                }
            }
            StreamsResultKind::Values(name) => {
                if let Some(value) = labels.get(name).filter(|value| is_listed(name) && !self.texts.contains(*value)) {
                    self.bytes += value.len() + 64;
                    self.texts.insert(value.to_owned());
                }
            }
            StreamsResultKind::Series => {
                let mut set = pairs(labels);
                set.retain(|(name, _)| is_listed(name));
                let size: usize = set.iter().map(|(name, value)| name.len() + value.len() + 64).sum();
                if self.series.insert(set) {
                    self.bytes += size;
                }
            }
        }
        check_memory(self.bytes)
    }

    pub(super) fn finish(self) -> PartialData {
        if self.want == StreamsResultKind::Series {
            PartialData::Series(self.series)
        } else {
            PartialData::Texts(self.texts)
        }
    }
}
