//! What a request or a listener says of all its records, beside the body.

use xxhash_rust::xxh3::Xxh3;

use crate::record::Text;

/// Seconds east of Greenwich where a clock on the wall shows so many seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Zone(pub fn(i64) -> i64);

impl PartialEq for Zone {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::fn_addr_eq(self.0, other.0)
    }
}

impl Eq for Zone {}

/// The settings of a request. Loki's push reads only `lenient`, and the native form none of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preset {
    /// What a record has unless it says otherwise, by the names of its protocol: `index`, `host`, `sourcetype`.
    pub values: Vec<(&'static str, Text)>,
    /// Fields that become labels.
    pub labels: Vec<String>,
    /// The zone of times that name none; without one, UTC.
    pub zone: Option<Zone>,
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
        if self.values.is_empty() && self.labels.is_empty() {
            return None;
        }
        let mut hash = Xxh3::new();
        let values = self.values.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]);
        for text in values.chain(self.labels.iter().map(String::as_bytes)) {
            hash.update(text);
            hash.update(&[0xff]);
        }
        Some(hash.digest())
    }
}
