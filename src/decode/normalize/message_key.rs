//! Carries [`RawRecord::message_key`](super::RawRecord::message_key) from a decoder to the tenant's pipeline.
//!
//! It travels as the record's last field, with an empty name, which validation allows no other field. It is never stored.

use millpond_base::record::{Record, SharedText};

use super::{RecordRepair, TextPairs, fit};

const FOLDED: char = '\0';

pub(crate) fn attach_message_key(record: &mut Record, key: Option<SharedText>) {
    record.metadata.extend(key.map(|key| (SharedText::default(), key)));
}

/// Removes and returns the key of a record that was decoded with `DecodeOptions::keeps_message_keys`.
#[inline]
pub fn take_message_key(record: &mut Record) -> Option<SharedText> {
    record.metadata.pop_if(|(name, _)| name.is_empty()).map(|(_, key)| key)
}

/// Like [`fit`]. If the line becomes the member `message` of a document, beside the fields that do not fit, its key says so.
pub fn fit_with_key(
    line: &mut SharedText,
    fields: &mut TextPairs,
    key: &mut Option<SharedText>,
) -> Option<RecordRepair> {
    let (length, repair) = (line.len(), fit(line, fields));
    if line.len() > length {
        *key = Some(format!("{FOLDED}{}", key.as_ref().map_or("", SharedText::as_str)).into());
    }
    repair
}

/// Returns the earlier key of such a record, which is empty if it had none.
pub fn unfolded_key(key: &str) -> Option<&str> {
    key.strip_prefix(FOLDED)
}
