//! Groups the rows of a block into classes by stream and by selected metadata fields.
//!
//! The caller's [`Sorter`] is consulted once per combination of values, not once per row. If it rules out a whole stream, that stream's
//! per-row values are not read.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

use millpond_base::limits::BLOCK_INFLATED_BYTES_MAX;
use millpond_base::mutant;

use super::fields::{Fields, Form, malformed};
use super::tallies::Tallies;
use super::values::Values;
use super::{BlockError, once};

/// The most dictionary code combinations whose classes are cached per stream. Above this, each row is classified separately.
const COMBINATIONS_MAX: usize = 1 << 12;
/// The cost of one [`Sorter`] call, in rows scanned. A generous estimate.
const ROWS_AN_ASK: usize = 16;

/// Assigns a class to rows based on their stream and metadata fields.
pub trait Sorter {
    /// Returns true if the field with this name can affect the class.
    fn tells(&self, name: &str) -> bool;

    /// Returns true if rows of the stream with this index could have a class, given these values of the relevant fields. May be called with
    /// combinations that occur in no row.
    fn wants(&self, stream: u32, fields: &[(&str, &str)]) -> bool;

    /// Returns the class for these field values, or `None` to skip such rows.
    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32>;
}

/// Merges consecutive rows of the same class into ranges and passes them to a callback.
pub(super) struct Neighbours<'a> {
    start: u32,
    class: Option<u32>,
    each: &'a mut dyn FnMut(Range<u32>, u32),
}

impl<'a> Neighbours<'a> {
    pub(super) fn new(start: u32, each: &'a mut dyn FnMut(Range<u32>, u32)) -> Self {
        Self { start, class: None, each }
    }

    #[inline]
    pub(super) fn add(&mut self, row: u32, class: Option<u32>) {
        if self.class != class {
            self.end(row);
            (self.start, self.class) = (row, class);
        }
    }

    pub(super) fn end(&mut self, row: u32) {
        if let Some(class) = self.class {
            (self.each)(self.start..row, class);
        }
    }
}

/// Caches the class of the most recent stream, for when no field affects the class.
#[derive(Default)]
pub(super) struct ByStream(Option<(u32, Option<u32>)>);

impl ByStream {
    pub(super) fn class(&mut self, stream: u32, sorter: &mut dyn Sorter) -> Option<u32> {
        match self.0 {
            Some((last, known)) if last == stream => known,
            _ => self.0.insert((stream, sorter.class(stream, &[]))).1,
        }
    }
}

/// Classifies the rows of one field schema.
struct Telling<'a> {
    fields: &'a Fields,
    form: &'a Form,
    /// The positions of the fields that affect the class.
    told: Vec<usize>,
    /// Each relevant field's dictionary and its size. Empty unless all of them are dictionary-encoded.
    words: Vec<(Values<'a>, usize)>,
    /// The cached class for each combination of dictionary codes. Empty if there are too many combinations or a field is not
    /// dictionary-encoded.
    classes: Vec<Cell<Option<Option<u32>>>>,
    /// Each relevant field's values, indexed by the row's rank within the schema.
    values: OnceCell<Vec<Values<'a>>>,
    /// Bytes decoded so far for each kind of [`Asked`].
    written: [Cell<usize>; 2],
}

/// The [`Sorter`] method that values are decoded for.
#[derive(Clone, Copy)]
enum Asked {
    IsWanted,
    Class,
}

impl<'a> Telling<'a> {
    fn new(fields: &'a Fields, form: &'a Form, sorter: &dyn Sorter) -> Result<Self, BlockError> {
        let told: Vec<usize> = (0..form.names.len()).filter(|at| sorter.tells(fields.name(form, *at))).collect();
        let words = told.iter().map(|at| form.shapes[*at].words(&fields.values, form.rows));
        let words: Option<Vec<_>> = words.collect::<Result<Vec<_>, _>>()?.into_iter().collect();
        let words = words.unwrap_or_default();
        let combinations = words
            .iter()
            .try_fold(1_usize, |all, (_, words)| all.checked_mul(*words).filter(|all| *all <= COMBINATIONS_MAX));
        let combinations = combinations.filter(|_| words.len() == told.len()).unwrap_or(0);
        let classes = vec![Cell::new(None); combinations];
        Ok(Self { fields, form, told, words, classes, values: OnceCell::new(), written: Default::default() })
    }

    fn values(&self) -> Result<&[Values<'a>], BlockError> {
        let open = |at: &usize| self.form.shapes[*at].open(&self.fields.values, self.form.rows);
        once(&self.values, || self.told.iter().map(open).collect()).map(Vec::as_slice)
    }

    /// Calls `ask` with the names and values of the relevant fields. `write` appends each field's value.
    fn ask<T>(
        &self,
        asked: Asked,
        mut write: impl FnMut(usize, &mut Vec<u8>) -> Result<(), BlockError>,
        ask: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> Result<T, BlockError> {
        let (mut texts, mut ends) = (Vec::new(), Vec::with_capacity(self.told.len()));
        for at in 0..self.told.len() {
            write(at, &mut texts)?;
            ends.push(texts.len());
        }
        let written = &self.written[asked as usize];
        written.set(written.get() + texts.len());
        // Each row is classified at most once, so a valid block cannot exceed the block size limit here.
        if written.get() > BLOCK_INFLATED_BYTES_MAX && matches!(asked, Asked::Class) {
            return Err(malformed());
        }
        let texts = std::str::from_utf8(&texts).map_err(|_| malformed())?;
        let (mut from, mut fields) = (0, Vec::with_capacity(ends.len()));
        for (at, end) in self.told.iter().zip(ends) {
            fields.push((self.fields.name(self.form, *at), texts.get(from..end).ok_or_else(malformed)?));
            from = end;
        }
        Ok(ask(&fields))
    }

    /// Like `ask`, for a combination of dictionary codes. The last field's code varies fastest.
    fn ask_words<T>(
        &self,
        asked: Asked,
        combination: usize,
        ask: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> Result<T, BlockError> {
        let mut numbers = vec![0; self.words.len()];
        let mut rest = combination;
        for (number, (_, words)) in numbers.iter_mut().zip(&self.words).rev() {
            (*number, rest) = (rest % words, rest / words);
        }
        self.ask(asked, |at, texts| self.words[at].0.write(numbers[at], texts), ask)
    }

    /// Returns true if rows of the stream could have a class, or if finding out is too expensive.
    fn is_wanted(&self, stream: u32, sorter: &dyn Sorter) -> Result<bool, BlockError> {
        for combination in 0..self.classes.len() {
            let is_costly = self.written[Asked::IsWanted as usize].get() > BLOCK_INFLATED_BYTES_MAX;
            if is_costly || self.ask_words(Asked::IsWanted, combination, |fields| sorter.wants(stream, fields))? {
                return Ok(true);
            }
        }
        Ok(self.classes.is_empty())
    }

    /// Returns the class for a combination of dictionary codes, using the cache.
    #[inline]
    fn class_of_words(
        &self,
        combination: usize,
        stream: u32,
        sorter: &mut dyn Sorter,
    ) -> Result<Option<u32>, BlockError> {
        if let Some(known) = self.classes[combination].get() {
            return Ok(known);
        }
        let class = self.ask_words(Asked::Class, combination, |fields| sorter.class(stream, fields))?;
        self.classes[combination].set(Some(class));
        Ok(class)
    }

    /// Returns the class of the row with this rank within the schema.
    fn class(&self, rank: usize, stream: u32, sorter: &mut dyn Sorter) -> Result<Option<u32>, BlockError> {
        let values = self.values()?;
        if self.classes.is_empty() {
            let write = |at: usize, texts: &mut Vec<u8>| values[at].write(rank, texts);
            return self.ask(Asked::Class, write, |fields| sorter.class(stream, fields));
        }
        let both = values.iter().zip(&self.words);
        let combination = both.fold(0, |all, (values, (_, words))| all * words + values.word(rank));
        self.class_of_words(combination, stream, sorter)
    }

    /// Returns each row's dictionary code, if there is exactly one relevant field and its codes fit in a byte.
    fn word_bytes(&self) -> Result<Option<&[u8]>, BlockError> {
        Ok(match self.values()? {
            [Values::Words(_, _, index)] if !self.classes.is_empty() => index.bytes(),
            _ => None,
        })
    }

    /// Calls `each` with a class and a row count, given the number of rows for each combination in `counts`.
    fn add(
        &self,
        counts: &[u32],
        stream: u32,
        sorter: &mut dyn Sorter,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        for (combination, rows) in counts.iter().enumerate().filter(|(_, rows)| **rows > 0) {
            if let Some(class) = self.class_of_words(combination, stream, sorter)? {
                each(class, *rows as usize);
            }
        }
        Ok(())
    }

    /// Counts the rows in `ranks` for each combination. Requires at most one relevant field.
    fn count(&self, ranks: Range<usize>) -> Result<Vec<u32>, BlockError> {
        let rows = ranks.len() as u32;
        Ok(match self.values()? {
            [Values::Words(_, words, index)] => {
                let mut counts = match index.bytes() {
                    Some(bytes) => histogram(&bytes[ranks]).to_vec(),
                    None => {
                        let mut counts = vec![0; *words];
                        ranks.for_each(|rank| counts[index.get(rank)] += 1);
                        counts
                    }
                };
                counts.truncate(*words);
                counts
            }
            _ => vec![rows],
        })
    }
}

/// Counts the occurrences of each byte value.
fn histogram(bytes: &[u8]) -> [u32; 256] {
    // Interleave four tables, because repeatedly incrementing one counter stalls the CPU.
    let mut tables = [[0_u32; 256]; 4];
    let (quads, rest) = bytes.as_chunks::<4>();
    for quad in quads {
        for (table, byte) in tables.iter_mut().zip(quad) {
            table[usize::from(*byte)] += 1;
        }
    }
    let [mut all, others @ ..] = tables;
    rest.iter().for_each(|byte| all[usize::from(*byte)] += 1);
    for table in others {
        all.iter_mut().zip(table).for_each(|(all, more)| *all += more);
    }
    all
}

/// A cursor that tracks how many rows of each schema precede the current row.
struct Ranks {
    row: usize,
    of: Vec<u32>,
}

impl Ranks {
    fn advance(&mut self, fields: &Fields, row: usize) -> Result<(), BlockError> {
        if row == fields.rows() {
            self.of = fields.forms.iter().map(|form| form.rows as u32).collect();
        } else if let [only] = self.of.as_mut_slice() {
            *only = row as u32;
        } else if row > self.row {
            fields.kinds()?.count(self.row..row, &mut self.of);
        }
        self.row = row;
        Ok(())
    }
}

/// Classifies the rows of a sealed block.
pub(super) struct Classes<'a> {
    fields: &'a Fields,
    forms: Vec<Telling<'a>>,
    /// The stream length from which it pays to test all code combinations before reading per-row values.
    many: usize,
    last: Option<u32>,
}

impl<'a> Classes<'a> {
    pub(super) fn new(fields: &'a Fields, sorter: &dyn Sorter) -> Result<Self, BlockError> {
        let forms =
            fields.forms.iter().map(|form| Telling::new(fields, form, sorter)).collect::<Result<Vec<_>, _>>()?;
        let many = ROWS_AN_ASK * forms.iter().map(|form| form.classes.len().max(1)).sum::<usize>();
        Ok(Self { fields, forms, many, last: None })
    }

    /// Switches to `stream`, clearing the cached classes if it differs from the previous one.
    fn begin(&mut self, stream: u32) {
        if self.last.replace(stream) != Some(stream) && !mutant!(StreamBeforeRemembered) {
            self.forms.iter().flat_map(|form| &form.classes).for_each(|class| class.set(None));
        }
    }

    /// Returns true if any of a stream's rows could have a class. Always true for a short run, where the check does not pay.
    fn is_wanted(&self, stream: u32, rows: usize, sorter: &dyn Sorter) -> Result<bool, BlockError> {
        if rows < self.many {
            return Ok(true);
        }
        for form in &self.forms {
            if form.is_wanted(stream, sorter)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `each` with every range of consecutive rows that share a class. `runs` are the rows to classify, by stream.
    pub(super) fn sort(
        &mut self,
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        sorter: &mut dyn Sorter,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        for (stream, run) in runs {
            self.begin(stream);
            if self.is_wanted(stream, run.len(), sorter)? {
                self.sort_run(stream, run, sorter, each)?;
            }
        }
        Ok(())
    }

    fn sort_run(
        &self,
        stream: u32,
        run: Range<u32>,
        sorter: &mut dyn Sorter,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        let mut neighbours = Neighbours::new(run.start, each);
        match self.forms.as_slice() {
            forms if forms.iter().all(|form| form.told.is_empty()) => {
                neighbours.add(run.start, forms[0].class_of_words(0, stream, sorter)?);
            }
            [form] => {
                if let Some(words) = form.word_bytes()? {
                    let words = &words[run.start as usize..run.end as usize];
                    for (row, word) in run.clone().zip(words) {
                        neighbours.add(row, form.class_of_words((*word).into(), stream, sorter)?);
                    }
                } else {
                    for row in run.clone() {
                        neighbours.add(row, form.class(row as usize, stream, sorter)?);
                    }
                }
            }
            forms => {
                let kinds = self.fields.kinds()?;
                for row in run.clone() {
                    let form = &forms[kinds.of(row as usize)];
                    neighbours.add(row, form.class(kinds.rank(row as usize), stream, sorter)?);
                }
            }
        }
        neighbours.end(run.end);
        Ok(())
    }

    /// Calls `each` with a class and a row count for the rows in `runs`. A class may be reported more than once. `all` holds the runs of
    /// the whole block.
    pub(super) fn count(
        &mut self,
        all: &[(u32, Range<u32>)],
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        sorter: &mut dyn Sorter,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        let is_counted = self.forms.iter().all(|form| form.told.len() <= 1 && !form.classes.is_empty());
        let tallies = OnceCell::new();
        let mut ranks = Ranks { row: 0, of: vec![0; self.forms.len()] };
        for (stream, run) in runs {
            self.begin(stream);
            let whole = all.binary_search_by_key(&run.start, |(_, run)| run.start).ok();
            // Stored counts cover whole streams only, so they are not read unless a whole stream is selected.
            if let Some(whole) = whole.filter(|at| is_counted && all[*at].1 == run)
                && let Some(tallies) = once(&tallies, || self.tallies(all))?
            {
                for (at, form) in self.forms.iter().enumerate() {
                    form.add(tallies.of(at, whole), stream, sorter, each)?;
                }
                continue;
            }
            if !self.is_wanted(stream, run.len(), sorter)? {
                continue;
            }
            if !is_counted || run.len() < self.many {
                self.sort_run(stream, run, sorter, &mut |rows, class| each(class, rows.len()))?;
                continue;
            }
            ranks.advance(self.fields, run.start as usize)?;
            let before = ranks.of.clone();
            ranks.advance(self.fields, run.end as usize)?;
            for ((form, from), to) in self.forms.iter().zip(before).zip(&ranks.of) {
                form.add(&form.count(from as usize..*to as usize)?, stream, sorter, each)?;
            }
        }
        Ok(())
    }

    /// Returns the block's precomputed value counts for the relevant fields, if it has them.
    fn tallies(&self, runs: &[(u32, Range<u32>)]) -> Result<Option<Tallies>, BlockError> {
        let told = |form: &Telling<'_>| form.told.first().copied().filter(|_| form.classes.len() > 1);
        let told: Vec<Option<usize>> = self.forms.iter().map(told).collect();
        // With one schema and no relevant field, the run lengths already give the counts.
        if told == [None] { Ok(None) } else { self.fields.tallies(runs, &told) }
    }
}
