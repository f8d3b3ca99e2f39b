//! The catalogue's records of since when each retention rule and the backup schedule have been in place.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cluster::{Catalogue, CatalogueValue, ClusterCommand};
use crate::limits;
use crate::retention::{RetentionRule, RuleWait};

/// The record of a rule that frees, of a rule that hides, or of the backup schedule. Its name changes with the setting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RuleRecord {
    /// When the setting was first seen, in nanoseconds since the Unix epoch, or 0 once it has settled for good.
    pub since: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hides: Option<RetentionRule>,
    /// While `hides` waits: the part of it that the rules before it have hidden for long enough.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inherited: Vec<RetentionRule>,
}

impl RuleRecord {
    /// Takes the record's size from `room`, and leaves out what is inherited if it does not fit. A full catalogue would record no change.
    #[must_use]
    pub fn within(mut self, room: &mut usize) -> Self {
        if self.encode().len() > limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX.min(*room) {
            self.inherited.clear();
        }
        *room = room.saturating_sub(self.encode().len());
        self
    }
}

impl CatalogueValue for RuleRecord {
    const KIND: &'static str = "retention rule";
}

pub fn freeing_name(rule: &RetentionRule) -> String {
    format!("{:016x}", rule.fingerprint())
}

pub fn hiding_name(rule: &RetentionRule) -> String {
    format!("hides-{}", freeing_name(rule))
}

/// Returns the commands that take over the waits of another cluster. Those that had not ended begin again at `now`.
pub fn continue_waits(catalogue: &Catalogue, waits: &[RuleWait], now: i64) -> Vec<ClusterCommand> {
    let mut room = limits::CATALOGUE_BYTES_PER_KIND_MAX / 4;
    let mut records = BTreeMap::new();
    for RuleWait { rule, inherited } in waits.iter().cloned() {
        let since = if inherited.is_some() { now } else { 0 };
        if since != 0 && catalogue.version_of::<RuleRecord>(&freeing_name(&rule)).0 > 0 {
            records.insert(freeing_name(&rule), RuleRecord { since, ..RuleRecord::default() });
        }
        let (name, inherited) = (hiding_name(&rule), inherited.unwrap_or_default());
        records.insert(name, RuleRecord { since, hides: Some(rule), inherited }.within(&mut room));
    }
    records.iter().map(|(name, record)| catalogue.put(name, record)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn records_give_up_what_they_inherit_rather_than_exceed_the_room_or_the_size_of_an_object() {
        let kept = |bytes: usize, mut room: usize| {
            let rule = RetentionRule { tenant: Some("t".repeat(bytes)), matchers: Vec::new(), age: Duration::ZERO };
            let record = RuleRecord { inherited: vec![rule], ..RuleRecord::default() };
            (0..1_000).filter(|_| !record.clone().within(&mut room).inherited.is_empty()).count()
        };
        assert_eq!(kept(10_000, 35_000), 3);
        assert_eq!(kept(limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX, usize::MAX), 0);
    }
}
