//! Assigns the rows of a batch or block to series, from the columns of the labels that a metric query groups by.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_base::label::Labels;
use millpond_base::limits::{SCAN_GROUP_KEY_BYTES_MAX, SCAN_GROUP_VALUES_MAX};
use millpond_block::{BlockError, ValueMapper};

use super::columnar::LabelColumns;
use crate::ast::LabelGrouping;
use crate::series::{SeriesKeys, key_of};

/// The series of a combination of values is cached if there are at most this many combinations per row.
const CACHED_COMBINATIONS_PER_ROW: usize = 4;
/// Values are sorted by series if each has this many on average.
const SORTED_ROWS_PER_CODE: usize = 32;

/// The series of a list of rows. The rows with one code can be added to their series in one step.
#[derive(Default)]
pub struct RowSeries {
    /// Each row's position in `numbers`.
    codes: Vec<u32>,
    numbers: Vec<u32>,
}

impl RowSeries {
    #[inline]
    pub fn get(&self, row: usize) -> u32 {
        self.numbers[self.codes[row] as usize]
    }

    fn rows_per_code(&self, rows: Range<usize>) -> Vec<usize> {
        let mut counts = vec![0; self.numbers.len()];
        match counts.as_mut_slice() {
            [only] => *only = rows.len(),
            counts => self.codes[rows].iter().for_each(|code| counts[*code as usize] += 1),
        }
        counts
    }

    /// Calls `each` with a series and a number of its rows, until all `rows` are counted.
    #[inline]
    pub fn count(&self, rows: Range<usize>, mut each: impl FnMut(u32, usize)) {
        if rows.len() < self.numbers.len() {
            return rows.for_each(|row| each(self.get(row), 1));
        }
        for (series, count) in self.numbers.iter().zip(self.rows_per_code(rows)).filter(|(_, count)| *count > 0) {
            each(*series, count);
        }
    }

    /// Like [`Self::count`], with the values of those rows.
    #[inline]
    pub fn group(&self, rows: Range<usize>, values: &[f64], mut each: impl FnMut(u32, &[f64])) {
        let (codes, mut values) = (&self.codes[rows.clone()], &values[rows.clone()]);
        if let [only] = self.numbers[..] {
            return each(only, values);
        }
        if rows.len() < SORTED_ROWS_PER_CODE * self.numbers.len() || codes.is_sorted() {
            for run in codes.chunk_by(|a, b| a == b) {
                each(self.numbers[run[0] as usize], values.split_off(..run.len()).expect("every row has a value"));
            }
            return;
        }
        // A counting sort. Each code's start becomes its end.
        let (mut next, mut sorted, mut start) = (self.rows_per_code(rows), vec![0.0; values.len()], 0);
        next.iter_mut().fold(0, |start, count| start + std::mem::replace(count, start));
        for (code, value) in codes.iter().zip(values) {
            sorted[next[*code as usize]] = *value;
            next[*code as usize] += 1;
        }
        for (series, end) in self.numbers.iter().zip(next) {
            each(*series, &sorted[std::mem::replace(&mut start, end)..end]);
        }
    }
}

impl LabelColumns<'_> {
    /// Returns the sorted names of the labels that identify a series, or `None` if they cannot be read from columns.
    fn group_names(
        &self,
        grouping: Option<&LabelGrouping>,
        unwrapped: Option<&str>,
    ) -> Result<Option<Vec<String>>, BlockError> {
        let mut names = match grouping {
            Some(LabelGrouping::By(names)) => names.clone(),
            Some(LabelGrouping::Without(_)) | None => {
                let labels = self.records.streams().iter().flat_map(|stream| stream.labels.iter());
                let labels: BTreeSet<&str> = labels.map(|(name, _)| name).collect();
                let mut names: Vec<String> =
                    self.records.field_names()?.iter().map(|name| self.spelling.name_of(name).into_owned()).collect();
                // A field that collides with a stream label is renamed.
                if names.iter().any(|name| labels.contains(name.as_str())) {
                    return Ok(None);
                }
                names.extend(labels.into_iter().map(str::to_owned));
                names.retain(|name| {
                    Some(name.as_str()) != unwrapped && grouping.is_none_or(|grouping| grouping.keeps(name))
                });
                names
            }
        };
        names.sort_unstable();
        names.dedup();
        Ok((names.len() * self.rows.len() <= SCAN_GROUP_VALUES_MAX).then_some(names))
    }

    /// Returns the series of the rows. `number` assigns their numbers, and may also get series without rows. `unwrapped` names the label that `unwrap`
    /// consumed. If the series cannot be determined from columns, defers all rows. No row may have an error.
    pub fn series(
        &mut self,
        grouping: Option<&LabelGrouping>,
        unwrapped: Option<&str>,
        number: impl FnOnce(&SeriesKeys) -> Vec<u32>,
    ) -> Result<RowSeries, BlockError> {
        let Some(names) = self.group_names(grouping, unwrapped)?.filter(|_| !self.rows.is_empty()) else {
            self.defer_all();
            return Ok(RowSeries::default());
        };
        // Every row may get a key, so long names and stream labels could multiply.
        let key_bytes =
            |labels: &Labels| names.iter().map(|name| name.len() + labels.get(name).map_or(0, str::len)).sum::<usize>();
        let streams = self.records.streams();
        if streams.iter().any(|stream| key_bytes(&stream.labels) * self.rows.len() > SCAN_GROUP_KEY_BYTES_MAX) {
            self.defer_all();
            return Ok(RowSeries::default());
        }
        let mut columns = Vec::with_capacity(names.len());
        for name in &names {
            let mut labels = LabelList::new(name);
            columns.push((self.map_record_label(name, &self.rows, &mut labels)?, labels));
        }
        let (codes, keys) = match <[_; 1]>::try_from(columns) {
            Ok([(codes, labels)]) if streams.iter().all(|stream| stream.labels.get(labels.name).is_none()) => {
                (codes, labels.keys)
            }
            Ok(columns) => self.combined_keys(&columns),
            Err(columns) => self.combined_keys(&columns),
        };
        Ok(RowSeries { codes, numbers: number(&keys) })
    }

    /// Joins the rows' labels and their streams' into series keys. Returns each row's position in the list of keys, and that list.
    fn combined_keys(&self, columns: &[(Vec<u32>, LabelList<'_>)]) -> (Vec<u32>, SeriesKeys) {
        let (combinations, count) = combinations(columns, self.rows.len());
        // For each combination of values, the stream for which it has a key, and the key's position.
        let mut cached = vec![(u32::MAX, 0); count];
        let (mut keys, mut key_of_row) = (SeriesKeys::default(), vec![0; self.rows.len()]);
        self.by_stream(&self.rows, |stream, positions| {
            let labels = &self.records.streams()[stream].labels;
            let of_stream = |name| labels.get(name).map(|value| key_of(std::iter::once((name, value))));
            let of_stream: Vec<Option<Vec<u8>>> = columns.iter().map(|(_, list)| of_stream(list.name)).collect();
            let mut add_key = |at: usize| {
                keys.push_joined(columns.iter().zip(&of_stream).map(|((codes, list), of_stream)| {
                    of_stream.as_deref().unwrap_or_else(|| list.keys.get(codes[at] as usize))
                }));
                keys.len() as u32 - 1
            };
            match count {
                0 => positions.for_each(|at| key_of_row[at] = add_key(at)),
                1 => key_of_row[positions.clone()].fill(add_key(positions.start)),
                _ => {
                    for at in positions {
                        let cached = &mut cached[combinations[at] as usize];
                        if cached.0 != stream as u32 {
                            *cached = (stream as u32, add_key(at));
                        }
                        key_of_row[at] = cached.1;
                    }
                }
            }
        });
        (key_of_row, keys)
    }
}

/// Numbers the combinations of the columns' codes. Returns each row's number and how many there are, which is 0 if they are too many to
/// cache.
fn combinations(columns: &[(Vec<u32>, LabelList<'_>)], rows: usize) -> (Vec<u32>, usize) {
    let fits = |count: &usize| *count <= CACHED_COMBINATIONS_PER_ROW * rows;
    let count =
        columns.iter().try_fold(1_usize, |count, (_, values)| count.checked_mul(values.keys.len()).filter(fits));
    let Some(count) = count.filter(|count| *count > 1) else { return (Vec::new(), count.unwrap_or(0)) };
    let mut numbers = vec![0; rows];
    for (codes, values) in columns.iter().filter(|(_, values)| values.keys.len() > 1) {
        numbers.iter_mut().zip(codes).for_each(|(number, code)| *number = *number * values.keys.len() as u32 + code);
    }
    (numbers, count)
}

/// Maps the value of one label to its code: a position in a list of series keys with only that label. The list may have duplicates. Code 0
/// is the empty value.
struct LabelList<'a> {
    name: &'a str,
    keys: SeriesKeys,
}

impl<'a> LabelList<'a> {
    fn new(name: &'a str) -> Self {
        let mut keys = SeriesKeys::default();
        keys.push(&[]);
        Self { name, keys }
    }
}

impl ValueMapper for LabelList<'_> {
    type Output = u32;

    #[inline]
    fn text(&mut self, value: &str) -> u32 {
        if value.is_empty() {
            return 0;
        }
        self.keys.push_label(self.name, value);
        self.keys.len() as u32 - 1
    }

    fn texts(&mut self, text: &str, ends: &[usize], out: &mut Vec<u32>) {
        let first = self.keys.len() as u32;
        self.keys.push_labels(self.name, text, ends);
        out.extend(first..self.keys.len() as u32);
    }
}
