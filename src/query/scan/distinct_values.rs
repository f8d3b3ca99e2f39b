//! Numbers the distinct values of a column.

use millpond_block::ValueMapper;
use millpond_block::intern_table::InternTable;
use xxhash_rust::xxh3::xxh3_64;

/// Maps each value to its position among the distinct values.
pub(super) struct DistinctValues {
    known: InternTable,
    text: String,
    /// The start of each value in `text`, and the end of the last.
    bounds: Vec<usize>,
}

impl DistinctValues {
    /// The number of the empty value.
    pub(super) const EMPTY: u32 = 0;

    pub(super) fn new() -> Self {
        let mut values = Self { known: InternTable::default(), text: String::new(), bounds: vec![0] };
        values.text("");
        values
    }

    pub(super) fn len(&self) -> usize {
        self.bounds.len() - 1
    }

    pub(super) fn get(&self, number: u32) -> &str {
        &self.text[self.bounds[number as usize]..self.bounds[number as usize + 1]]
    }
}

impl ValueMapper for DistinctValues {
    type Output = u32;

    fn text(&mut self, value: &str) -> u32 {
        let Self { known, text, bounds } = self;
        let is_value = |number: u32| text[bounds[number as usize]..bounds[number as usize + 1]] == *value;
        let (number, is_new) = known.intern(xxh3_64(value.as_bytes()), is_value);
        if is_new {
            text.push_str(value);
            bounds.push(text.len());
        }
        number
    }
}
