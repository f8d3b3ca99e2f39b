//! Sorts the rows of a block into classes, by their stream and by some of their fields. Each combination of values is asked about
//! once, however many rows have it, and of a stream none of whose rows can have a class it is not read which row has which
//! value. It does not know what classes are for.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

use super::fields::{Fields, Form, malformed};
use super::tallies::Tallies;
use super::values::Values;
use super::{BlockError, once};
use crate::limits::BLOCK_INFLATED_BYTES_MAX;

/// Classes of one stream that are remembered by the numbers of words: more combinations are looked up one by one.
const COMBINATIONS_MAX: usize = 1 << 12;
/// To ask about a combination takes as long as to look at so many rows, generously.
const ROWS_AN_ASK: usize = 16;

/// Says which class rows have.
pub trait Sorter {
    /// Whether fields of this name have a say.
    fn tells(&self, name: &str) -> bool;

    /// Whether rows of a stream, by its number, can have a class where the fields that tell have these values. It is also asked
    /// about values that no row has together.
    fn wants(&self, stream: u32, fields: &[(&str, &str)]) -> bool;

    /// The class of such rows; `None`: they are left out.
    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32>;
}

/// Hands on rows of one class together.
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

/// The class of the last stream that was asked about, where no field tells rows of one apart.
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

/// The rows of one form, and what tells them apart.
struct Telling<'a> {
    fields: &'a Fields,
    form: &'a Form,
    /// Which of its fields tell.
    told: Vec<usize>,
    /// The distinct values of each of these, and how many there are, where all of them are words.
    words: Vec<(Values<'a>, usize)>,
    /// Per combination of words the class of the rows that have it, once it was asked for; empty where there are too many,
    /// or some values are no words.
    classes: Vec<Cell<Option<Option<u32>>>>,
    /// The values of each, by the rank of the row.
    values: OnceCell<Vec<Values<'a>>>,
    /// Bytes of values written to ask whether a combination is wanted, and to ask for a class.
    written: [Cell<usize>; 2],
}

/// What is asked about some values.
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

    /// Asks about the fields that tell, of which `write` appends the value of each.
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
        // A class is asked for once a row at most, so that more than all rows can hold was never written by the encoder.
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

    /// The same about a combination of words; of the last field the next word is in the next combination.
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

    /// Whether rows of a stream can have a class; where it takes too much to find out, they may.
    fn is_wanted(&self, stream: u32, sorter: &dyn Sorter) -> Result<bool, BlockError> {
        for combination in 0..self.classes.len() {
            let is_costly = self.written[Asked::IsWanted as usize].get() > BLOCK_INFLATED_BYTES_MAX;
            if is_costly || self.ask_words(Asked::IsWanted, combination, |fields| sorter.wants(stream, fields))? {
                return Ok(true);
            }
        }
        Ok(self.classes.is_empty())
    }

    /// The class of the rows of a stream that have a combination of words.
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

    /// The class of a row of a stream, by its rank among those of the form.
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

    /// The word of each row, where one field tells and its words are few.
    fn word_bytes(&self) -> Result<Option<&[u8]>, BlockError> {
        Ok(match self.values()? {
            [Values::Words(_, _, index)] if !self.classes.is_empty() => index.bytes(),
            _ => None,
        })
    }

    /// Gives `each` the classes of rows of a stream, of which there are so many of each combination.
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

    /// How many rows there are of each combination, among those of some ranks, where one field at most tells them apart.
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

/// How often each byte comes.
fn histogram(bytes: &[u8]) -> [u32; 256] {
    // Four tables take turns: one that is added to in the same place again and again waits for itself.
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

/// How many rows of each form come before a row, which moves on.
struct Ranks {
    row: usize,
    of: Vec<u32>,
}

impl Ranks {
    /// Moves on to a row.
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

/// The classes of the rows of a sealed block, as they are found.
pub(super) struct Classes<'a> {
    fields: &'a Fields,
    forms: Vec<Telling<'a>>,
    /// Rows of a stream that are worth asking about every combination of words first.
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

    /// Goes on with rows of a stream.
    fn begin(&mut self, stream: u32) {
        if self.last.replace(stream) != Some(stream) && !mutant!(StreamBeforeRemembered) {
            self.forms.iter().flat_map(|form| &form.classes).for_each(|class| class.set(None));
        }
    }

    /// Whether some of many rows of a stream can have a class; of few it is not asked.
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

    /// Gives `each` the rows that have a class, neighbours of one class together. `runs` are the streams' rows.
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

    /// Gives `each` the classes of some rows, and how many rows have each; a class may come several times. `all` are the rows of
    /// all streams.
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
            // Of rows that are a part of their stream there are no counts: where all are, none is read.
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

    /// The counts that the block has of what tells its rows apart.
    fn tallies(&self, runs: &[(u32, Range<u32>)]) -> Result<Option<Tallies>, BlockError> {
        let told = |form: &Telling<'_>| form.told.first().copied().filter(|_| form.classes.len() > 1);
        let told: Vec<Option<usize>> = self.forms.iter().map(told).collect();
        // Where nothing tells rows apart, their streams say it all.
        if told == [None] { Ok(None) } else { self.fields.tallies(runs, &told) }
    }
}
