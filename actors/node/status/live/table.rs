//! A table of named rows that records the version at which each row last changed, so a watcher receives only newer rows.
//!
//! A row is serialized only when its hash changes. A deleted row stays as a `null` tombstone; names are few and are reused, so tombstones
//! do not pile up.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

/// Changed rows by name. `None` marks a deleted row.
pub type RowChanges<'t> = BTreeMap<&'t str, Option<&'t RawValue>>;

#[derive(Debug)]
struct VersionedRow {
    hash: u64,
    changed: u64,
    seen: u64,
    json: Option<Box<RawValue>>,
}

#[derive(Debug, Default)]
pub struct VersionedTable(BTreeMap<Box<str>, VersionedRow>);

impl VersionedTable {
    /// Records the value of a row at `version`.
    pub fn put(&mut self, version: u64, name: &str, value: &(impl Hash + Serialize)) {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        let hash = hasher.finish();
        let written = || {
            let json = to_raw_value(value).expect("rows have only string or integer keys");
            VersionedRow { hash, changed: version, seen: version, json: Some(json) }
        };
        match self.0.get_mut(name) {
            Some(row) if row.hash == hash && row.json.is_some() => row.seen = version,
            Some(row) => *row = written(),
            None => drop(self.0.insert(name.into(), written())),
        }
    }

    /// Marks as deleted every row that was not recorded with [`Self::put`] at `version`.
    pub fn sweep(&mut self, version: u64) {
        for row in self.0.values_mut().filter(|row| row.seen < version && row.json.is_some()) {
            (row.json, row.changed) = (None, version);
        }
    }

    /// Returns the rows that changed after `version`. For version 0, returns all rows that are not deleted.
    pub fn changes_since(&self, version: u64) -> RowChanges<'_> {
        let changed = self.0.iter().filter(|(_, row)| row.changed > version && (version > 0 || row.json.is_some()));
        changed.map(|(name, row)| (&**name, row.json.as_deref())).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_watcher_that_skips_versions_ends_up_with_the_same_rows(samples in vec((btree_map("[a-d]", 0..3_u8, 0..4), any::<bool>()), 1..20)) {
            let (mut table, mut known, mut has) = (VersionedTable::default(), BTreeMap::new(), 0);
            for (version, (rows, polls)) in (1..).zip(samples) {
                rows.iter().for_each(|(name, value)| table.put(version, name, value));
                table.sweep(version);
                if !polls {
                    continue;
                }
                for (name, row) in table.changes_since(has) {
                    let value = row.map(|row| row.get().parse::<u8>().unwrap());
                    let before = match value {
                        Some(value) => known.insert(name.to_owned(), value),
                        None => known.remove(name),
                    };
                    prop_assert!(before != value || has + 1 < version, "{} did not change", name);
                }
                has = version;
                prop_assert_eq!(&known, &rows);
            }
        }
    }
}
