//! Fits records to the target's limits and collects them into request bodies.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use bytes::Bytes;
use millpond_client::http::{self, PushStreamEncoder};
use millpond_core::label::{Labels, SERVICE_LABEL, is_label_name};
use millpond_core::limits::{BATCH_RAW_BYTES_MAX, LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX, STREAM_TTL};
use millpond_core::normalize::{RecordRepair, fit_with_key};
use millpond_core::record::{Record, SharedText};
use serde::{Deserialize, Serialize};

use super::days::{DAY, SECOND};
use super::source::SourceRecord;
use crate::commands::{now, selector};

/// The bytes counted for each record, field and label besides its text. With the next two sizes, it is at least what a node counts, so a
/// batch never exceeds what the import route accepts.
const OVERHEAD_BYTES: usize = 16;
/// Room for the `detected_level` field that a node adds to a record.
const LEVEL_BYTES: usize = 48;
/// Room for the `service_name` label that a node adds to a stream, without its value.
const SERVICE_BYTES: usize = 48;
/// The age below which a record may count against the stream limit. The margin is for the difference between clocks.
const CURRENT_WITHIN: i64 = (STREAM_TTL.as_secs().cast_signed() + 3_600) * SECOND;

/// Records of one UTC day, ready to send.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) day: i64,
    pub(super) records: u64,
    /// The number of records that lost text.
    pub(super) truncated: u64,
    /// The number of records with labels that became fields, or fields that were moved into the line.
    pub(super) reshaped: u64,
    /// The names of the labels that became fields.
    #[serde(default)]
    pub(super) moved_labels: BTreeSet<String>,
    /// Whether the stream limit may apply. Each stream then gets its own idempotency key, so a retry adds exactly the refused streams.
    pub(super) is_current: bool,
    #[serde(skip)]
    pub(super) body: Bytes,
}

/// A record within the target's limits.
pub(super) struct FittedRecord {
    labels: Labels,
    record: Record,
    message_key: Option<SharedText>,
    is_truncated: bool,
    is_reshaped: bool,
    moved_labels: Vec<String>,
}

pub(super) struct BatchBuilder {
    added: Vec<(String, String)>,
    /// The words of the source's selector. Labels with these names must stay labels, because the target is counted by them.
    selected: Vec<String>,
    records_max: u64,
    /// The label that does not count towards the limit. Older nodes count all.
    uncounted: Option<&'static str>,
    streams: BTreeMap<Labels, PushStreamEncoder>,
    bytes: usize,
    batch: Batch,
}

impl BatchBuilder {
    /// With a rate, a batch holds at most one second's worth of records.
    pub(super) fn new(
        added: Vec<(String, String)>,
        selector: &str,
        rate: Option<NonZeroU32>,
        is_upgraded: bool,
    ) -> Self {
        let words = selector.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
        let selected = words.chain(["service_name", "index"]).map(str::to_owned).collect();
        let records_max = rate.map_or(u64::MAX, |rate| rate.get().into());
        let uncounted = is_upgraded.then_some(SERVICE_LABEL);
        Self { added, selected, records_max, uncounted, streams: BTreeMap::new(), bytes: 0, batch: Batch::default() }
    }

    pub(super) fn fit(
        &self,
        SourceRecord { mut labels, mut record, mut message_key, is_truncated, .. }: SourceRecord,
    ) -> FittedRecord {
        let is_valid = |(name, value): &(&str, &str)| {
            is_label_name(name) && name.len() <= LABEL_NAME_BYTES_MAX && value.len() <= LABEL_VALUE_BYTES_MAX
        };
        let fields = record.metadata.len();
        let counts = |(name, _): &&(&str, &str)| Some(*name) != self.uncounted;
        if !self.added.is_empty() || labels.len() > LABELS_MAX || !labels.iter().all(|label| is_valid(&label)) {
            let mut own: Vec<(&str, &str)> = labels.iter().collect();
            own.sort_by_key(|(name, _)| !self.selected.iter().any(|selected| selected == name));
            let mut kept: Vec<(&str, &str)> = Vec::new();
            for label in self.added.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain(own) {
                let has_room = kept.iter().chain([&label]).filter(counts).count() <= LABELS_MAX;
                if has_room && is_valid(&label) && kept.iter().all(|(name, _)| *name != label.0) {
                    kept.push(label);
                } else if !kept.contains(&label) {
                    record.metadata.push((label.0.into(), label.1.into()));
                }
            }
            labels = Labels::new(kept);
        }
        let moved_labels: Vec<String> =
            record.metadata.iter().skip(fields).map(|(name, _)| name.as_str().to_owned()).collect();
        let repair = fit_with_key(&mut record.line, &mut record.metadata, &mut message_key);
        FittedRecord {
            labels,
            record,
            message_key,
            is_truncated: is_truncated || repair == Some(RecordRepair::Truncated),
            is_reshaped: !moved_labels.is_empty() || repair == Some(RecordRepair::FieldsMoved),
            moved_labels,
        }
    }

    fn cost(&self, FittedRecord { labels, record, message_key, .. }: &FittedRecord) -> usize {
        let of_key = message_key.as_ref().map_or(0, |key| key.len() + OVERHEAD_BYTES);
        let of_record = record.raw_bytes() + of_key + (1 + record.metadata.len()) * OVERHEAD_BYTES + LEVEL_BYTES;
        if self.streams.contains_key(labels) {
            return of_record;
        }
        let service = labels.iter().map(|(_, value)| value.len()).max().unwrap_or(0) + SERVICE_BYTES;
        of_record + labels.raw_bytes() + labels.len() * OVERHEAD_BYTES + service
    }

    /// Returns false if the record must go into the next batch.
    pub(super) fn has_room_for(&self, record: &FittedRecord) -> bool {
        record.record.timestamp / DAY == self.batch.day
            && self.batch.records < self.records_max
            && self.bytes + self.cost(record) <= BATCH_RAW_BYTES_MAX
    }

    pub(super) fn push(&mut self, fitted: &FittedRecord) {
        let FittedRecord { labels, record, message_key, is_truncated, is_reshaped, moved_labels } = fitted;
        self.bytes += self.cost(fitted);
        let encoder = || PushStreamEncoder::new(selector(labels.iter()));
        let metadata = record.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        self.streams.entry(labels.clone()).or_insert_with(encoder).push_split(
            record.timestamp,
            record.line.as_str(),
            message_key.as_ref().map(SharedText::as_str),
            metadata,
        );
        self.batch.day = record.timestamp / DAY;
        self.batch.records += 1;
        self.batch.truncated += u64::from(*is_truncated);
        self.batch.reshaped += u64::from(*is_reshaped);
        self.batch.moved_labels.extend(moved_labels.iter().cloned());
        self.batch.is_current |= record.timestamp > now() - CURRENT_WITHIN;
    }

    /// Returns the batch, unless it is empty, and starts the next one.
    pub(super) fn finish(&mut self) -> Option<Batch> {
        let (streams, batch) = (std::mem::take(&mut self.streams), std::mem::take(&mut self.batch));
        self.bytes = 0;
        (batch.records > 0).then(|| Batch { body: http::encode(streams.values()), ..batch })
    }
}
