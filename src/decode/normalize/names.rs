//! Makes the field names of a record unique. Queries replace every character other than ASCII letters and digits with `_`, so `db.name` and
//! `db_name` collide and only one value would be visible.
//!
//! The last field keeps the name, and the others get the suffixes `_2`, `_3` and so on. Exact duplicates of name and value are removed.
//! Names that differ only beyond ASCII get [`NUMBER_MARK`] instead of the `_`, so that only Loki's routes show the number.

use std::collections::{BTreeMap, BTreeSet};

use millpond_base::label::{NUMBER_MARK, Spelling, label_name, split_number};
use millpond_base::limits::LABEL_NAME_BYTES_MAX;
use millpond_base::record::SharedText;

use super::TextPairs;

/// Starts the name of a field that holds a Kafka header.
pub(crate) const HEADER_PREFIX: &str = "header_";
/// Bytes reserved for the suffix, such as `_2`, that makes a colliding field name unique.
const SUFFIX_BYTES: usize = 8;

fn folded(byte: u8) -> u8 {
    if byte.is_ascii_alphanumeric() { byte } else { b'_' }
}

/// Returns true if two field names may be equal as queries see them. It has no false negatives, and compares names only if their hashes
/// match because it runs for every record.
fn may_collide(fields: &TextPairs) -> bool {
    let mut seen = [0_u64; 4];
    fields.iter().enumerate().any(|(at, (name, _))| {
        let name = name.as_bytes();
        // Queries may see an empty or non-ASCII name with a different length, so the length-based hash does not apply. Assume a collision.
        let (Some(first), Some(last), true) = (name.first(), name.last(), name.is_ascii()) else { return true };
        let hash = name.len() * 37 + usize::from(folded(*first)) * 11 + usize::from(folded(*last));
        let (word, bit) = (&mut seen[hash / 64 % 4], 1 << (hash % 64));
        let is_seen = std::mem::replace(word, *word | bit) & bit != 0;
        let is_same = |(other, _): &(SharedText, SharedText)| {
            other.len() == name.len() && other.as_bytes().iter().zip(name).all(|(a, b)| folded(*a) == folded(*b))
        };
        first.is_ascii_digit() || is_seen && fields[..at].iter().any(is_same)
    })
}

/// Moves a field such as `地址_2` behind those with the label name of `地址`, so that it is not taken for one that 0.2.0 has numbered. Kafka's
/// headers keep their order.
fn move_numbered(fields: &mut TextPairs) {
    for at in (0..fields.len()).rev() {
        let Some((stem, _)) = split_number(fields[at].0.as_str()).filter(|(stem, _)| !stem.starts_with(HEADER_PREFIX))
        else {
            continue;
        };
        let label = label_name(&stem).into_owned();
        if let Some(last) = fields[at..].iter().rposition(|(later, _)| label_name(later.as_str()) == label) {
            fields[at..=at + last].rotate_left(1);
        }
    }
}

/// Renames colliding fields. Returns true if a field was renamed or removed.
pub(super) fn make_distinct(fields: &mut TextPairs) -> bool {
    if fields.len() < 2 || !may_collide(fields) {
        return false;
    }
    move_numbered(fields);
    let query_name = |name: &str| label_name(name).into_owned();
    let mut taken: BTreeSet<String> = fields.iter().map(|(name, _)| query_name(name.as_str())).collect();
    if taken.len() == fields.len() {
        return false;
    }
    let mut repeated = BTreeSet::new();
    fields.retain(|field| repeated.insert(field.clone()));
    let mut next_suffix: BTreeMap<String, usize> = BTreeMap::new();
    let mut spelled = BTreeSet::new();
    for (name, _) in fields.iter_mut().rev() {
        let spelling = Spelling::Unicode.name_of(name.as_str()).into_owned();
        let mark = if !spelling.is_ascii() && spelled.insert(spelling) { NUMBER_MARK } else { '_' };
        let suffix = next_suffix.entry(query_name(name.as_str())).and_modify(|suffix| *suffix += 1).or_insert(1);
        if *suffix == 1 {
            continue;
        }
        let stem = &name.as_str()[..name.as_str().floor_char_boundary(LABEL_NAME_BYTES_MAX - SUFFIX_BYTES)];
        while !taken.insert(query_name(&format!("{stem}_{suffix}"))) {
            *suffix += 1;
        }
        *name = format!("{stem}{mark}{suffix}").into();
    }
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn pairs(fields: &[(&str, &str)]) -> TextPairs {
        fields.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
    }

    #[test]
    fn the_last_field_keeps_its_name_and_the_others_are_numbered() {
        let mut fields = pairs(&[("db.name", "a"), ("db_name_2", "b"), ("db_name", "c"), ("x", "1"), ("x", "1")]);
        assert!(make_distinct(&mut fields));
        assert_eq!(fields, pairs(&[("db.name_3", "a"), ("db_name_2", "b"), ("db_name", "c"), ("x", "1")]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn all_field_names_are_unique_in_queries(names in prop::collection::vec("[a2._@яж]{1,3}", 0..8)) {
            let mut fields: TextPairs = names.iter().zip(0..).map(|(name, at): (_, u8)| (name.as_str().into(), at.to_string().into())).collect();
            make_distinct(&mut fields);
            let query_name: BTreeSet<String> = fields.iter().map(|(name, _)| label_name(name.as_str()).into_owned()).collect();
            prop_assert_eq!(query_name.len(), names.len());
            let spelled: BTreeSet<_> = fields.iter().map(|(name, _)| Spelling::Unicode.name_of(name.as_str())).collect();
            prop_assert_eq!(spelled.len(), names.len());
            prop_assert!(names.iter().filter(|name| !name.is_ascii()).all(|name| spelled.contains(&Spelling::Unicode.name_of(name))));
        }
    }
}
