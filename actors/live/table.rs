//! Rows by name, each with the version at which it last changed. A watcher is sent those that changed after the version that he has.
//!
//! A row is written as JSON only when its hash has changed. A row that is gone stays as `null`: names are few and come again.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

/// Rows by name; `None`: the row is gone.
pub type Changes<'t> = BTreeMap<&'t str, Option<&'t RawValue>>;

#[derive(Debug)]
struct Row {
    hash: u64,
    changed: u64,
    seen: u64,
    json: Option<Box<RawValue>>,
}

/// The rows of one kind.
#[derive(Debug, Default)]
pub struct Table(BTreeMap<Box<str>, Row>);

impl Table {
    /// A row as it is at this version.
    pub fn put(&mut self, version: u64, name: &str, value: &(impl Hash + Serialize)) {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        let hash = hasher.finish();
        let written = || {
            let json = to_raw_value(value).expect("rows have plain keys only");
            Row { hash, changed: version, seen: version, json: Some(json) }
        };
        match self.0.get_mut(name) {
            Some(row) if row.hash == hash && row.json.is_some() => row.seen = version,
            Some(row) => *row = written(),
            None => drop(self.0.insert(name.into(), written())),
        }
    }

    /// Rows that were not put at this version are gone.
    pub fn sweep(&mut self, version: u64) {
        for row in self.0.values_mut().filter(|row| row.seen < version && row.json.is_some()) {
            (row.json, row.changed) = (None, version);
        }
    }

    /// What changed after a version. After 0 these are all rows that there are.
    pub fn after(&self, version: u64) -> Changes<'_> {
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
        fn a_watcher_who_skips_versions_has_the_same_rows(looks in vec((btree_map("[a-d]", 0..3_u8, 0..4), any::<bool>()), 1..20)) {
            let (mut table, mut known, mut has) = (Table::default(), BTreeMap::new(), 0);
            for (version, (rows, asks)) in (1..).zip(looks) {
                rows.iter().for_each(|(name, value)| table.put(version, name, value));
                table.sweep(version);
                if !asks {
                    continue;
                }
                for (name, row) in table.after(has) {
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
