//! The `| unpack` stage, which restores the line and labels that Promtail's `pack` stage wrote as one JSON object. An object without
//! `_entry` is left unchanged.

use std::borrow::Cow;

use super::fields::{PipelineErrorKind, into_field_name};
use super::json::{JsonReader, JsonValue};
use super::{LineParseError, ProcessedRecord};

const ENTRY: &str = "_entry";

struct PackedEntry<'l> {
    entry: Cow<'l, str>,
    labels: Vec<(Cow<'l, str>, Cow<'l, str>)>,
}

pub(super) fn unpack(record: &mut ProcessedRecord<'_>) {
    let packed = match &record.line {
        Cow::Borrowed(line) => read(line),
        Cow::Owned(line) => read(line).map(|packed| packed.map(PackedEntry::into_owned)),
    };
    let packed = match packed {
        Ok(packed) => packed,
        Err(LineParseError { failure, details }) => return record.fields.set_error(failure, details),
    };
    let Some(PackedEntry { entry, labels }) = packed else { return };
    if let Err(full) = labels.into_iter().try_for_each(|(name, value)| record.fields.extract(name, value)) {
        record.fields.set_error(PipelineErrorKind::Limit, full.to_string());
    }
    record.line = entry;
}

/// Parses a line written by Promtail's `pack` stage. Returns `None` if the JSON object has no `_entry`. Non-string values are skipped.
fn read(line: &str) -> Result<Option<PackedEntry<'_>>, LineParseError> {
    let mut entry = None;
    let mut labels = Vec::new();
    let mut reader = JsonReader::new(line);
    reader.object(|reader, key| {
        match reader.value()? {
            JsonValue::Text(text) if key == ENTRY => {
                entry.get_or_insert(text);
            }
            JsonValue::Text(text) => {
                let name = into_field_name(key);
                if !name.is_empty() {
                    labels.push((name, text))
                }
            }
            JsonValue::Plain(_) | JsonValue::Null | JsonValue::Nested(_) => {}
        }
        Ok(())
    })?;
    reader.end()?;
    Ok(entry.map(|entry| PackedEntry { entry, labels }))
}

impl PackedEntry<'_> {
    fn into_owned<'a>(self) -> PackedEntry<'a> {
        let owned = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        let labels = self.labels.into_iter().map(|(name, value)| (owned(name), owned(value))).collect();
        PackedEntry { entry: owned(self.entry), labels }
    }
}
