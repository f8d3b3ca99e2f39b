//! What a request or a listener says of all its records, beside the body.

use xxhash_rust::xxh3::Xxh3;

use crate::record::Text;
use crate::time::Zone;

/// How a listener treats timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeSettings {
    /// The zone of timestamps that name none.
    pub zone: Zone,
    /// Whether every record gets the time of arrival.
    pub arrival_time: bool,
}

/// The settings of a request. Loki's push reads only `lenient`, and the native form only the zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preset {
    /// What a record has unless it says otherwise, by the names of its protocol: `index`, `host`, `sourcetype`.
    pub values: Vec<(&'static str, Text)>,
    /// Fields that become labels.
    pub labels: Vec<String>,
    /// Those of its listener.
    pub times: TimeSettings,
    /// Whether to store what the protocol would otherwise reject, because the sender cannot act on a rejection. On Loki's push that is
    /// an unusable timestamp. On GELF it is a message that is not valid GELF.
    pub lenient: bool,
}

impl Preset {
    /// One of its values.
    pub fn get(&self, name: &str) -> Option<Text> {
        self.values.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone())
    }

    /// Tells requests apart that have the same body; `None` where nothing is preset.
    pub fn hash(&self) -> Option<u64> {
        if self.values.is_empty() && self.labels.is_empty() && !self.times.arrival_time {
            return None;
        }
        let mut hash = Xxh3::new();
        let values = self.values.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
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
