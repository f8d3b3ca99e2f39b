//! Compact lists of series labels. A metric query may have hundreds of thousands of series on every shard, and allocating a label set for
//! each would take longer than scanning their records.
//!
//! A series is identified by its *key*: the name and value of each non-empty label, sorted by name, each terminated by the byte 0xff, which
//! never occurs in UTF-8.

use millpond_base::label::Labels;
use millpond_block::intern_table::{InternTable, is_same};
use millpond_block::{SLACK, overwrite};
use xxhash_rust::xxh3::xxh3_64;

use crate::ast::LabelGrouping;

const TERMINATOR: u8 = 0xff;
/// A conservative estimate of the bytes that a [`SeriesIndex`] needs per series, excluding its key.
const INDEX_BYTES: usize = 48;
const USUAL_KEY_BYTES: usize = 64;
const KEYS_READ_AHEAD: usize = 32;

/// Appends a label to a series key, unless its value is empty. Labels must be appended in order of their names.
#[inline]
fn push_label(key: &mut Vec<u8>, name: &str, value: &str) {
    if !value.is_empty() {
        for text in [name, value] {
            key.extend_from_slice(text.as_bytes());
            key.push(TERMINATOR);
        }
    }
}

/// Returns the key of the series with these labels, which must be sorted by name.
pub fn key_of<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<u8> {
    let mut key = Vec::with_capacity(USUAL_KEY_BYTES);
    labels.for_each(|(name, value)| push_label(&mut key, name, value));
    key
}

/// Returns the names and values in a key.
pub fn pairs_of(key: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let text = |text| std::str::from_utf8(text).expect("a key is made of strings");
    let mut texts = key.split(|byte| *byte == TERMINATOR).map(text);
    std::iter::from_fn(move || texts.next().zip(texts.next()))
}

/// Returns the key of a series' group, which it writes to `buffer`.
pub fn group_key<'b>(grouping: &LabelGrouping, key: &[u8], buffer: &'b mut Vec<u8>) -> &'b [u8] {
    buffer.clear();
    if !grouping.is_single() {
        pairs_of(key)
            .filter(|(name, _)| grouping.keeps(name))
            .for_each(|(name, value)| push_label(buffer, name, value));
    }
    buffer
}

/// A list of series keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesKeys {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl SeriesKeys {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    #[inline]
    pub fn get(&self, series: usize) -> &[u8] {
        &self.bytes[series.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[series]]
    }

    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        let (bytes, mut start) = (self.bytes.as_slice(), 0);
        self.ends.iter().map(move |end| &bytes[std::mem::replace(&mut start, *end)..*end])
    }

    pub fn labels(&self, series: usize) -> Labels {
        Labels::new(pairs_of(self.get(series)))
    }

    #[inline]
    pub fn push(&mut self, key: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    /// Appends the key of the series with only this label.
    #[inline]
    pub fn push_label(&mut self, name: &str, value: &str) {
        push_label(&mut self.bytes, name, value);
        self.ends.push(self.bytes.len());
    }

    /// Like [`Self::push_label`], for each of the consecutive values in `text` that end at `ends`.
    pub fn push_labels(&mut self, name: &str, text: &str, ends: &[usize]) {
        let (prefix, used) = ([name.as_bytes(), &[TERMINATOR; SLACK]].concat(), self.bytes.len());
        let room = used + ends.len() * (name.len() + 2) + text.len() + SLACK;
        self.bytes.resize(room, 0);
        let (mut free, mut start) = (&mut self.bytes[used..], 0);
        for end in ends {
            if start < *end {
                free = overwrite(&text.as_bytes()[start..], end - start, overwrite(&prefix, name.len() + 1, free));
                free[0] = TERMINATOR;
                (free, start) = (&mut free[1..], *end);
            }
            self.ends.push(room - free.len());
        }
        let used = room - free.len();
        self.bytes.truncate(used);
    }

    /// Appends the key of the series with the labels of all `keys`, which must be in order of their names.
    #[inline]
    pub fn push_joined<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        keys.for_each(|key| self.bytes.extend_from_slice(key));
        self.ends.push(self.bytes.len());
    }

    /// Returns the memory used, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<usize>()
    }
}

/// A value per series. Series are numbered in order of first appearance.
#[derive(Debug)]
pub struct SeriesIndex<T> {
    keys: SeriesKeys,
    table: InternTable,
    values: Vec<T>,
}

impl<T> Default for SeriesIndex<T> {
    fn default() -> Self {
        Self { keys: SeriesKeys::default(), table: InternTable::default(), values: Vec::new() }
    }
}

impl<T: Default> SeriesIndex<T> {
    /// Returns the number of the series with this key, adding it with the default value if it is new.
    #[inline]
    pub fn number(&mut self, key: &[u8]) -> u32 {
        self.number_by_hash(key, xxh3_64(key))
    }

    /// Like [`SeriesIndex::number`], for each of `keys`. With many series, a lookup misses the CPU cache up to three times in a row. Reading
    /// ahead for several keys, one step at a time, lets those misses overlap.
    pub fn numbers(&mut self, keys: &SeriesKeys) -> Vec<u32> {
        let mut numbers = Vec::with_capacity(keys.len());
        for start in (0..keys.len()).step_by(KEYS_READ_AHEAD) {
            let batch = start..keys.len().min(start + KEYS_READ_AHEAD);
            let mut hashes = [0; KEYS_READ_AHEAD];
            hashes.iter_mut().zip(batch.clone()).for_each(|(hash, at)| *hash = xxh3_64(keys.get(at)));
            let candidates = hashes.map(|hash| self.table.first_candidate(hash).unwrap_or(0) as usize);
            let ends = candidates.map(|number| self.keys.ends.get(number).copied().unwrap_or(0));
            std::hint::black_box(ends.map(|end| self.keys.bytes.get(end.wrapping_sub(1)).copied().unwrap_or(0)));
            numbers.extend(batch.zip(hashes).map(|(at, hash)| self.number_by_hash(keys.get(at), hash)));
        }
        numbers
    }

    #[inline]
    fn number_by_hash(&mut self, key: &[u8], hash: u64) -> u32 {
        let (number, is_new) = self.table.intern(hash, |number| is_same(self.keys.get(number as usize), key));
        if is_new {
            self.keys.push(key);
            self.values.push(T::default());
        }
        number
    }

    #[inline]
    pub fn value_mut(&mut self, number: u32) -> &mut T {
        &mut self.values[number as usize]
    }

    pub fn len(&self) -> usize {
        self.values.len()
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the memory used in bytes, excluding what the values own.
    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.len() * INDEX_BYTES + self.values.capacity() * size_of::<T>()
    }

    /// Returns the keys and the values, in the same order.
    pub fn into_parts(self) -> (SeriesKeys, Vec<T>) {
        (self.keys, self.values)
    }

    /// Passes each key and its value to `each`.
    pub fn try_drain<E>(self, mut each: impl FnMut(&[u8], T) -> Result<(), E>) -> Result<(), E> {
        let (keys, values) = self.into_parts();
        values.into_iter().enumerate().try_for_each(|(series, value)| each(keys.get(series), value))
    }

    /// Returns the labels and value of each series, sorted by labels.
    pub fn into_sorted(self) -> Vec<(Labels, T)> {
        let mut series: Vec<(usize, T)> = self.values.into_iter().enumerate().collect();
        // In a label set, a text sorts before its continuations. In a key, that takes the terminator to be the lowest byte.
        let ordered = SeriesKeys {
            bytes: self.keys.bytes.iter().map(|byte| byte.wrapping_add(1)).collect(),
            ends: self.keys.ends.clone(),
        };
        series.sort_unstable_by_key(|(number, _)| ordered.get(*number));
        series.into_iter().map(|(number, value)| (self.keys.labels(number), value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_index_agrees_with_a_map_of_label_sets(
            sets in prop::collection::vec(prop::collection::vec(("[ab]{1,2}", "[\0aé]{0,2}"), 0..3), 0..60),
        ) {
            let (mut index, mut expected) = (SeriesIndex::<u32>::default(), BTreeMap::new());
            for labels in sets.into_iter().map(Labels::new) {
                let number = index.number(&key_of(labels.iter()));
                *index.value_mut(number) += 1;
                *expected.entry(labels).or_insert(0) += 1;
            }
            prop_assert_eq!(index.into_sorted(), expected.into_iter().collect::<Vec<_>>());
        }
    }

    #[test]
    fn labels_that_are_added_at_once_get_the_keys_of_single_ones() {
        let long = "é".repeat(SLACK);
        for name in ["a", &long[2..], &long] {
            let (mut single, mut bulk, mut text, mut ends) =
                (SeriesKeys::default(), SeriesKeys::default(), String::new(), Vec::new());
            for value in ["", "x", &long, "", &long[SLACK..], "yz"] {
                single.push_label(name, value);
                text.push_str(value);
                ends.push(text.len());
            }
            bulk.push_labels(name, &text, &ends);
            assert_eq!(bulk, single);
        }
    }
}
