//! Converts a JSON document or similar map into a record: one member is the message, one is the timestamp, and the rest are fields.
//!
//! Members of nested objects become fields with dotted names. If a document has no message or exceeds the field limits, the whole document
//! is stored as the line. No member is lost, unless that line would also be too long (see `repair.rs`).

use bytes::Bytes;
use millpond_base::limits::{
    DOCUMENT_MEMBERS_MAX, LABEL_NAME_BYTES_MAX, LINE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX,
};
use millpond_base::record::SharedText;
use millpond_base::time::{ParsedTime, TimestampDefaults};

use super::known_names::KnownNames;
use super::time::{any_time_of_value, time_of_value};
use super::{RawRecord, TextPairs};
use crate::encoding;
use crate::json::{JsonObjectMembers, JsonText};

/// The limits on the number and size of a document's fields. They leave space for fields added by the protocol and by normalization.
pub const FIELDS_MAX: usize = METADATA_FIELDS_MAX - 8;
const BYTES_MAX: usize = METADATA_BYTES_MAX - (4 << 10);

/// Whether a JSON member's name suggests the record's timestamp or message, with a priority rank. The lowest rank wins, and the first
/// member breaks ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Time(u8),
    Text(u8),
    Other,
}

impl MemberRole {
    /// Returns the rank of a member that can become the line. One with a top-ranked name can whatever its type; others must be strings.
    #[inline]
    pub fn text_rank(self, is_string: bool) -> Option<u8> {
        match self {
            Self::Text(rank) if rank == 0 || is_string => Some(rank),
            Self::Text(_) | Self::Time(_) | Self::Other => None,
        }
    }
}

/// JSON member names with this priority rank or higher, such as `date` or `created`, often mean something other than the record's
/// timestamp.
pub(crate) const VAGUE_TIME: u8 = 2;

static ROLES: KnownNames<MemberRole> = KnownNames::new(&[
    (MemberRole::Text(0), &["message", "msg", "_msg", "@m", "renderedmessage"]),
    (MemberRole::Time(0), &["@timestamp"]),
    (MemberRole::Time(1), &["ts", "timestamp", "time", "_time", "@t", "datetime", "asctime", "timemillis"]),
    (MemberRole::Time(1), &["timeunixnano", "eventtime", "timecreated", "timegenerated", "__realtime_timestamp"]),
    (
        MemberRole::Time(VAGUE_TIME),
        &["t", "date", "instant", "created", "time_local", "time_iso8601", "edgestarttimestamp"],
    ),
    (MemberRole::Text(1), &["line", "log", "text", "short_message"]),
    (MemberRole::Text(2), &["body", "event"]),
]);

/// Returns true if a member with this name can become the line, although it is often data beside a message.
pub fn is_vague_message_key(name: &str) -> bool {
    ["body", "event", "line", "text"].iter().any(|vague| name.eq_ignore_ascii_case(vague))
}

#[inline]
pub fn role(name: &[u8]) -> MemberRole {
    ROLES.get(name).unwrap_or(MemberRole::Other)
}

/// The positions of a document's message and timestamp members.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DocumentLayout {
    pub(crate) text_at: Option<usize>,
    /// The position of the timestamp member. `None` if there is none or it is kept as a field.
    pub(crate) time_at: Option<usize>,
    pub(crate) time: ParsedTime,
}

impl DocumentLayout {
    pub(crate) fn has_vague_time(&self, document: &JsonObjectMembers) -> bool {
        self.time_at.is_some_and(|at| matches!(role(document.0[at].0.as_bytes()), MemberRole::Time(VAGUE_TIME..)))
    }

    pub(crate) fn of(document: &JsonObjectMembers, time_context: &TimestampDefaults) -> Self {
        let (mut layout, mut time_rank, mut text_rank) = (Self::default(), u8::MAX, (true, u8::MAX));
        for (at, (name, value)) in document.0.iter().enumerate() {
            match role(name.as_bytes()) {
                MemberRole::Time(rank) if rank < time_rank => {
                    let time = time_of_value(value.text.as_str(), time_context);
                    // A small number named `time` is a duration, not an invalid timestamp.
                    let is_duration = || time == ParsedTime::Absent && name.as_bytes().eq_ignore_ascii_case(b"time");
                    if time.is_readable() {
                        (layout.time, layout.time_at, time_rank) = (time, Some(at), rank);
                    } else if rank < VAGUE_TIME && layout.time_at.is_none() && !is_duration() {
                        layout.time = ParsedTime::Invalid;
                    }
                }
                // An empty message is used only if there is no other.
                role @ (MemberRole::Time(_) | MemberRole::Text(_) | MemberRole::Other) => {
                    let rank = role.text_rank(value.is_string).map(|rank| (value.text.is_empty(), rank));
                    if let Some(rank) = rank.filter(|rank| *rank < text_rank) {
                        (layout.text_at, text_rank) = (Some(at), rank);
                    }
                }
            }
        }
        // Keep an ambiguous date as a field, in case its day/month order is never determined.
        layout.time_at = layout.time_at.filter(|_| layout.time.nanos().is_some());
        layout
    }

    /// If no plausible timestamp was found, uses a member whose name clearly means the timestamp, even if its value is implausible.
    fn or_explicit_time(self, document: &JsonObjectMembers, time_context: &TimestampDefaults) -> Self {
        let explicit = |(at, (name, value)): (usize, &(SharedText, JsonText))| {
            let is_explicit =
                matches!(role(name.as_bytes()), MemberRole::Time(..VAGUE_TIME)) && name.as_bytes() != b"time";
            let nanos = is_explicit.then(|| any_time_of_value(value.text.as_str(), time_context).nanos())??;
            Some(Self { time: ParsedTime::At(nanos), time_at: Some(at), ..self })
        };
        if self.time.is_readable() { self } else { document.0.iter().enumerate().find_map(explicit).unwrap_or(self) }
    }
}

/// Adds a field. An object is flattened into its members if they fit, leaving space for `later` more fields.
fn flatten(fields: &mut TextPairs, name: SharedText, value: JsonText, later: usize) {
    let fits = |inner: &JsonObjectMembers| {
        let named = inner.0.iter().all(|(member, _)| name.len() + member.len() < LABEL_NAME_BYTES_MAX);
        named && !inner.0.is_empty() && fields.len() + inner.0.len() + later <= FIELDS_MAX
    };
    let inner = (value.text.len() <= BYTES_MAX).then(|| value.members()).flatten();
    let Some(inner) = inner.filter(fits) else { return fields.push((name, value.text)) };
    for (left, (member, value)) in (0..inner.0.len()).rev().zip(inner.0) {
        flatten(fields, [name.as_str(), ".", member.as_str()].concat().into(), value, later + left);
    }
}

/// Adds all members of a document to the fields of a record.
pub(crate) fn flatten_into(document: JsonObjectMembers, fields: &mut TextPairs) {
    // The level and the message key follow.
    fields.reserve_exact(document.0.len() + 2);
    for (later, (name, value)) in (0..document.0.len()).rev().zip(document.0) {
        flatten(fields, name, value, later);
    }
}

impl RawRecord {
    /// Converts a document into a record. `time` is a timestamp supplied by the protocol; if it is set, the document's own timestamp stays
    /// a field.
    pub(crate) fn of_document(
        document: JsonObjectMembers,
        time: Option<i64>,
        time_context: &TimestampDefaults,
    ) -> Self {
        let layout = DocumentLayout::of(&document, time_context);
        let layout =
            time.map_or(layout, |nanos| DocumentLayout { time: ParsedTime::At(nanos), time_at: None, ..layout });
        Self::of_layout(document, layout, None)
    }

    /// Converts a document into a record, using the member `name` as the line. That name is the protocol's, and not the sender's.
    pub(crate) fn of_member(document: JsonObjectMembers, name: &str, time: Option<i64>) -> Self {
        let layout = DocumentLayout { text_at: document.position(name), time_at: None, time: time.into() };
        Self { message_key: None, ..Self::of_layout(document, layout, None) }
    }

    /// Converts a JSON document sent to `/api/v1/records` into a record. That API keeps the sender's timestamps, stores each nested object
    /// as one JSON-valued field, and rejects records with too many fields. The members of nested objects are therefore also added as dotted
    /// fields only if they fit the limits.
    pub(crate) fn of_explicit(
        document: JsonObjectMembers,
        layout: DocumentLayout,
        source: &Bytes,
        time_context: &TimestampDefaults,
    ) -> Self {
        let layout @ DocumentLayout { text_at, time_at, time } = layout.or_explicit_time(&document, time_context);
        if text_at.is_none() {
            return Self::of_layout(document, layout, Some(source));
        }
        let (mut record, mut inner) = (Self { time, ..Self::default() }, TextPairs::new());
        record.fields.reserve_exact(document.0.len() + 1);
        for (at, (name, value)) in document.0.into_iter().enumerate() {
            if Some(at) == text_at {
                record.text = value.text;
                // `line` is this API's own name.
                record.message_key = Some(name).filter(|name| name.as_bytes() != b"line");
            } else if Some(at) != time_at {
                if value.is_object() {
                    flatten(&mut inner, name.clone(), value.clone(), 0);
                }
                record.fields.push((name, value.text));
            }
        }
        let all = || record.fields.iter().chain(&inner);
        let fits_limits = || {
            all().count() <= FIELDS_MAX
                && all().map(|(name, value)| name.len() + value.len()).sum::<usize>() <= BYTES_MAX
        };
        if !inner.is_empty() && fits_limits() {
            inner.retain(|field| !record.fields.contains(field));
            // Insert the flattened members first, so that the sender's own fields win name collisions.
            record.fields.splice(..0, inner);
        }
        record
    }

    /// Converts a document into a record using `layout`. `source` is the original JSON text, if there is one.
    pub(crate) fn of_layout(mut document: JsonObjectMembers, layout: DocumentLayout, source: Option<&Bytes>) -> Self {
        let DocumentLayout { text_at, time_at, time } = layout;
        let (mut record, members) = (Self { time, ..Self::default() }, &document.0);
        let others = || members.iter().enumerate().filter(|(at, _)| Some(*at) != text_at).map(|(_, member)| member);
        let fits = members.len() <= FIELDS_MAX
            && others().all(|(name, _)| (1..=LABEL_NAME_BYTES_MAX).contains(&name.len()))
            && others().map(|(name, value)| name.len() + value.text.len()).sum::<usize>() <= BYTES_MAX;
        if text_at.is_none() || !fits {
            let trimmed = |source: &Bytes| encoding::text(source.slice_ref(source.trim_ascii()));
            record.text = source.map_or_else(|| document.to_json(), trimmed);
            let is_complete = source.is_some() || members.len() <= DOCUMENT_MEMBERS_MAX;
            if is_complete && (text_at.is_none() || record.text.len() <= LINE_BYTES_MAX) {
                flatten_into(document, &mut record.embedded_fields);
                record.message_key = Some(SharedText::default());
                return record;
            }
        }
        let mut taken = [text_at, time_at];
        taken.sort_unstable();
        for at in taken.into_iter().rev().flatten() {
            let (name, value) = document.0.remove(at);
            if Some(at) == text_at {
                (record.text, record.message_key) = (value.text, Some(name));
            }
        }
        flatten_into(document, &mut record.fields);
        record
    }
}
