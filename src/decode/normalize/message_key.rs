//! Carries [`RawRecord::message_key`](super::RawRecord::message_key) from a decoder to the tenant's pipeline.
//!
//! It travels as the record's last field, with an empty name, which validation allows no other field. It is never stored.

use millpond_base::record::{Record, SharedText};

pub(crate) fn attach_message_key(record: &mut Record, key: Option<SharedText>) {
    record.metadata.extend(key.map(|key| (SharedText::default(), key)));
}

/// Removes and returns the key of a record that was decoded with `DecodeOptions::keeps_message_keys`.
#[inline]
pub fn take_message_key(record: &mut Record) -> Option<SharedText> {
    record.metadata.pop_if(|(name, _)| name.is_empty()).map(|(_, key)| key)
}
