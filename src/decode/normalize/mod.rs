//! The normalization stage, shared by all protocols and the file reader.
//!
//! A decoder only extracts values into a [`RawRecord`]. This module interprets them:
//!
//! | file | determines |
//! |---|---|
//! | `document.rs` | which members of a JSON document are the message and the timestamp, and how nested members are named |
//! | `time.rs` | whether a timestamp is plausible |
//! | `labels.rs`, `kubernetes.rs` | the service, host and pod, and which other fields become labels |
//! | `level/` | the log level |
//! | `names.rs` | new names for fields whose names collide |
//! | `repair.rs` | how a record that exceeds a limit is repaired |
//!
//! [`RecordNormalizer::normalize`] runs wherever a record is extracted, which for `millpond send` is the client. [`finish`] runs on the node for
//! every record. That includes Loki pushes, whose sender chooses the timestamp and labels itself.

mod document;
mod known_names;
mod kubernetes;
mod labels;
mod level;
mod message_key;
mod names;
mod repair;
#[cfg(test)]
mod tests;
mod time;

pub(crate) use self::document::{DocumentLayout, VAGUE_TIME, flatten_into};
pub use self::document::{FIELDS_MAX, MemberRole, is_vague_message_key, role};
pub(crate) use self::kubernetes::stable_tag;
pub use self::labels::SERVICE_LABELS;
pub(crate) use self::labels::{SERVICE_NAME, service_of_labels};
pub use self::level::access::access_fields;
pub(crate) use self::level::{
    DETECTED_LEVEL, LogSeverity, SEVERITIES, level_of_priority, of_fields as level_of_fields, of_line as level_of_line,
    split_priority, without_colors_at_start,
};
pub(crate) use self::message_key::attach_message_key;
pub use self::message_key::{fit_with_key, take_message_key, unfolded_key};
pub(crate) use self::names::HEADER_PREFIX;
pub use self::repair::{ORIGINAL_TIMESTAMP, RecordRepair, TRUNCATED, fit};
pub(crate) use self::time::in_likely_unit;
pub use self::time::time_of_value;
use millpond_base::label::label_name;
use millpond_base::limits::{LABEL_VALUE_BYTES_MAX, LABELS_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_base::time::{DateOrder, ParsedTime, TimestampDefaults};

/// A list of names and values.
pub type TextPairs = Vec<(SharedText, SharedText)>;

/// A record as extracted by a decoder or the file reader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawRecord {
    /// The record's timestamp. If it is invalid, the original text is kept in the fields or the line.
    pub time: ParsedTime,
    /// The log line. It may still exceed the line size limit.
    pub text: SharedText,
    /// The member of a document that became the line. It is empty if the line is the whole document.
    pub message_key: Option<SharedText>,
    /// The labels that the protocol defines.
    pub labels: TextPairs,
    /// The record's metadata fields. If two have the same name, the later one keeps the name.
    pub fields: TextPairs,
    /// The members of a document that is stored whole as the line. They are only used to find labels and the level.
    pub embedded_fields: TextPairs,
    /// The default service, used unless the record names one. After normalization, the value for `service_name`, or `None` if a label
    /// provides it.
    pub service: Option<SharedText>,
    /// The log level, if the protocol carries it outside the fields.
    pub(crate) level: Option<LogSeverity>,
    /// How the decoder has already altered the record to make it storable, if at all.
    pub(crate) repair: Option<RecordRepair>,
}

fn is_valid_label_value(value: &SharedText) -> bool {
    (1..=LABEL_VALUE_BYTES_MAX).contains(&value.len())
}

/// Returns true if `name` equals `wanted` as queries see it, with every punctuation character replaced by an underscore.
fn is_named(name: &SharedText, wanted: &str) -> bool {
    let same = |(one, other): (&u8, u8)| *one == other || other == b'_' && !one.is_ascii_alphanumeric();
    name.len() == wanted.len() && name.as_bytes().iter().zip(wanted.bytes()).all(same)
}

impl RawRecord {
    /// Creates a plain text record from a message that is not valid in its protocol.
    pub(crate) fn unreadable(text: SharedText, why: impl ToString) -> Self {
        let mut record = Self { text, repair: Some(RecordRepair::Unreadable), ..Self::default() };
        record.field(repair::UNREADABLE, Some(why.to_string().into()));
        record
    }

    /// Marks the timestamp as invalid and keeps the original in a field.
    pub(crate) fn invalid_time(&mut self, written: SharedText) {
        self.time = ParsedTime::Invalid;
        self.fields.push((ORIGINAL_TIMESTAMP, written));
    }

    /// Adds a field, unless it is absent or empty.
    #[inline]
    pub(crate) fn field(&mut self, name: &'static str, value: Option<SharedText>) {
        if let Some(value) = value
            && !value.is_empty()
        {
            self.fields.push((SharedText::from_static(name), value));
        }
    }

    /// Adds a label, or a field if the value is too long for a label.
    #[inline]
    pub(crate) fn label(&mut self, name: &'static str, value: Option<SharedText>) {
        match value {
            Some(value) if is_valid_label_value(&value) => self.labels.push((SharedText::from_static(name), value)),
            other => self.field(name, other),
        }
    }

    /// Returns the value of a field, if it is valid as a label value.
    pub(crate) fn get(&self, wanted: &str) -> Option<&SharedText> {
        let mut members = self.members();
        members.find(|(name, value)| is_named(name, wanted) && is_valid_label_value(value)).map(|(_, value)| value)
    }

    /// Removes and returns the value of a field, if it is valid as a label value.
    pub(crate) fn take(&mut self, wanted: &str) -> Option<SharedText> {
        [&mut self.fields, &mut self.embedded_fields].into_iter().find_map(|fields| {
            let at = fields.iter().position(|(name, value)| is_named(name, wanted) && is_valid_label_value(value))?;
            Some(fields.remove(at).1)
        })
    }

    fn members(&self) -> impl Iterator<Item = &(SharedText, SharedText)> + Clone {
        self.fields.iter().chain(&self.embedded_fields)
    }

    fn has_label(&self, wanted: &str) -> bool {
        self.labels.iter().any(|(name, _)| name.as_bytes() == wanted.as_bytes())
    }

    /// Returns the total size of the text, labels and fields.
    pub(crate) fn bytes(&self) -> usize {
        let pairs = self.labels.iter().chain(self.members());
        self.text.len() + pairs.map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }

    /// Returns the `detected_level` field if the level is already determined. Otherwise [`finish`] derives it from the stored record.
    pub fn level_field(&self) -> Option<(SharedText, SharedText)> {
        let level = self.level.filter(|_| self.fields.iter().all(|(name, _)| *name != DETECTED_LEVEL))?;
        Some((DETECTED_LEVEL, SharedText::from_static(level.name())))
    }
}

/// Normalization settings for one source of records.
#[derive(Clone, Debug, Default)]
pub struct SourceOptions {
    /// The fields that become labels.
    pub labels: Vec<String>,
    /// The default host, for records that do not name one.
    pub host: Option<SharedText>,
    /// The path of the source file, which may identify a Kubernetes pod.
    pub path: Option<SharedText>,
    /// Whether the source is a file read by `millpond send`. If so, the `level` field becomes a label, and day/month order is never
    /// guessed.
    pub is_file: bool,
    /// Whether timestamps are replaced by the time of arrival.
    pub arrival_time: bool,
    /// Whether the sender chooses timestamps and labels itself, as on `/api/v1/records`. They are then left unchanged.
    pub is_explicit: bool,
}

/// Normalizes the records of one source.
#[derive(Clone, Debug)]
pub struct RecordNormalizer {
    /// The current time and the source's time zone.
    pub time_context: TimestampDefaults,
    /// The order of day and month in the source's dates, if it is known.
    pub date_order: Option<DateOrder>,
    source: SourceOptions,
    /// The fields listed in `source.labels`, converted to valid label names.
    promoted: Vec<SharedText>,
}

impl RecordNormalizer {
    pub fn new(time_context: TimestampDefaults, source: SourceOptions) -> Self {
        let promoted = source.labels.iter().take(LABELS_MAX).map(|name| SharedText::from(&*label_name(name))).collect();
        Self { time_context, date_order: None, source, promoted }
    }

    /// Determines the timestamp, labels and service of a record. Afterwards its time is absent, invalid or [`ParsedTime::At`].
    pub fn normalize(&self, record: &mut RawRecord) {
        self.decide_time(record);
        // Read the log level from the fields now, because some are about to become labels or be dropped, and `finish` sees only the fields
        // that are stored.
        let may_lose_fields = !record.embedded_fields.is_empty() || !self.promoted.is_empty() || self.source.is_file;
        let is_open = record.level.is_none() && may_lose_fields;
        let stated = is_open.then(|| level::level_in_fields(record.members(), record.text.as_bytes())).flatten();
        self.decide_labels(record);
        let found_later = || {
            let labels = record.labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
            level::level_in_fields(record.fields.iter(), record.text.as_bytes()).or_else(|| level_of_fields(labels))
        };
        if stated.is_some() && stated != found_later() {
            record.level = stated;
        }
    }
}

/// Finalizes a record again after a pipeline has changed it: detects a level that is still unknown, and repairs the record if it has
/// outgrown a limit. `has_new_names` is true if field names may now collide.
pub fn finish_again(record: &mut Record, has_new_names: bool, line_max: usize) -> Option<RecordRepair> {
    let mut level = record.metadata.iter().position(|(name, _)| *name == DETECTED_LEVEL);
    if let Some(unknown) = level.take_if(|at| record.metadata[*at].1.as_bytes() == b"unknown") {
        record.metadata.remove(unknown);
    }
    if level.is_none() {
        level::add(record, None);
    }
    if has_new_names {
        names::make_distinct(&mut record.metadata);
    }
    // The level does not count towards the limits.
    let level_bytes = DETECTED_LEVEL.len() + "critical".len();
    let fits = record.line.len() <= line_max
        && record.metadata.len() <= METADATA_FIELDS_MAX + 1
        && record.raw_bytes() - record.line.len() <= METADATA_BYTES_MAX + level_bytes;
    if fits { None } else { repair::fit_to(line_max, &mut record.line, &mut record.metadata) }
}

/// Finalizes a record for storage: adds `detected_level` and makes its field names unique. `of_stream` is the level from the stream's
/// labels. Returns true if a field was renamed or removed.
pub(crate) fn finish(record: &mut Record, of_stream: Option<LogSeverity>) -> bool {
    level::add(record, of_stream);
    names::make_distinct(&mut record.metadata)
}
