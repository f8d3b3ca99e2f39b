//! Settings from the request or listener that apply to all records in a body.

use millpond_base::record::SharedText;
use millpond_base::time::DefaultTimeZone;
use xxhash_rust::xxh3::Xxh3;

/// How a listener treats timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerTimestampSettings {
    /// The time zone for timestamps that have none.
    pub zone: DefaultTimeZone,
    /// Whether every record gets the arrival time instead of its own timestamp.
    pub arrival_time: bool,
}

/// Per-request decoding options. A Loki push uses only `lenient`, and Millpond's own record format only the time zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodeOptions {
    /// Default values for records, by their protocol-specific names: `index`, `host`, `sourcetype`.
    pub defaults: Vec<(&'static str, SharedText)>,
    /// Fields that become labels.
    pub labels: Vec<String>,
    /// The listener's timestamp settings.
    pub times: ListenerTimestampSettings,
    /// Whether to store records that would otherwise be rejected, because the sender cannot handle a rejection. This covers unusable
    /// timestamps in a Loki push, and invalid GELF messages.
    pub lenient: bool,
}

impl DecodeOptions {
    /// Returns a default value by name.
    pub fn get(&self, name: &str) -> Option<SharedText> {
        self.defaults.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone())
    }

    /// Hashes the defaults, the label fields and the arrival time setting, to distinguish requests with identical bodies. Returns `None` if
    /// none of these is set.
    pub fn hash(&self) -> Option<u64> {
        if self.defaults.is_empty() && self.labels.is_empty() && !self.times.arrival_time {
            return None;
        }
        let mut hash = Xxh3::new();
        let values = self.defaults.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        for text in values.chain(self.labels.iter().map(String::as_bytes)) {
            hash.update(text);
            hash.update(&[0xff]);
        }
        if self.times.arrival_time {
            hash.update(&[0xfe]);
        }
        Some(hash.digest())
    }
}
