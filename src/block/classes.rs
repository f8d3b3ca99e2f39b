//! Groups the rows of a block into classes by stream and by selected metadata fields.
//!
//! The caller's [`FieldClassifier`] is consulted once per combination of values, not once per row. If it rules out a whole stream, that stream's
//! per-row values are not read.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::mutant;

use super::fields::{FieldSchema, FieldsReader, malformed};
use super::value_counts::ValueCounts;
use super::values::VariableValues;
use super::{BlockError, get_or_try_init};

/// The most dictionary code combinations whose classes are cached per stream. Above this, each row is classified separately.
const COMBINATIONS_MAX: usize = 1 << 12;
/// The cost of one [`FieldClassifier`] call, in rows scanned. A generous estimate.
const ROWS_PER_CLASSIFIER_CALL: usize = 16;

/// Assigns a class to rows based on their stream and metadata fields.
pub trait FieldClassifier {
    /// Returns true if the field with this name can affect the class.
    fn uses_field(&self, name: &str) -> bool;

    /// Returns true if rows of the stream with this index could have a class, given these values of the relevant fields. May be called with
    /// combinations that occur in no row.
    fn may_match(&self, stream: u32, fields: &[(&str, &str)]) -> bool;

    /// Returns the class for these field values, or `None` to skip such rows.
    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32>;
}

/// Merges consecutive rows of the same class into ranges and passes them to a callback.
pub(super) struct ClassRunBuilder<'a> {
    start: u32,
    class: Option<u32>,
    each: &'a mut dyn FnMut(Range<u32>, u32),
}

impl<'a> ClassRunBuilder<'a> {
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
pub(super) struct StreamClassCache(Option<(u32, Option<u32>)>);

impl StreamClassCache {
    pub(super) fn class(&mut self, stream: u32, classifier: &mut dyn FieldClassifier) -> Option<u32> {
        match self.0 {
            Some((last, known)) if last == stream => known,
            _ => self.0.insert((stream, classifier.class(stream, &[]))).1,
        }
    }
}

/// Classifies the rows of one field schema.
struct SchemaClassifier<'a> {
    fields: &'a FieldsReader,
    schema: &'a FieldSchema,
    /// The positions of the fields that affect the class.
    relevant_fields: Vec<usize>,
    /// Each relevant field's dictionary and its size. Empty unless all of them are dictionary-encoded.
    dictionaries: Vec<(VariableValues<'a>, usize)>,
    /// The cached class for each combination of dictionary codes. Empty if there are too many combinations or a field is not
    /// dictionary-encoded.
    classes: Vec<Cell<Option<Option<u32>>>>,
    /// Each relevant field's values, indexed by the row's rank within the schema.
    values: OnceCell<Vec<VariableValues<'a>>>,
    /// Bytes decoded so far for each kind of [`ClassifierCall`].
    written: [Cell<usize>; 2],
}

/// The [`FieldClassifier`] method that values are decoded for.
#[derive(Clone, Copy)]
enum ClassifierCall {
    MayMatch,
    Class,
}

impl<'a> SchemaClassifier<'a> {
    fn new(
        fields: &'a FieldsReader,
        schema: &'a FieldSchema,
        classifier: &dyn FieldClassifier,
    ) -> Result<Self, BlockError> {
        let message: Vec<usize> =
            (0..schema.names.len()).filter(|at| classifier.uses_field(fields.name(schema, *at))).collect();
        let words = message.iter().map(|at| schema.encodings[*at].dictionary(&fields.values, schema.rows));
        let words: Option<Vec<_>> = words.collect::<Result<Vec<_>, _>>()?.into_iter().collect();
        let dictionaries = words.unwrap_or_default();
        let combinations = dictionaries
            .iter()
            .try_fold(1_usize, |all, (_, words)| all.checked_mul(*words).filter(|all| *all <= COMBINATIONS_MAX));
        let combinations = combinations.filter(|_| dictionaries.len() == message.len()).unwrap_or(0);
        let classes = vec![Cell::new(None); combinations];
        Ok(Self {
            fields,
            schema,
            relevant_fields: message,
            dictionaries,
            classes,
            values: OnceCell::new(),
            written: Default::default(),
        })
    }

    fn values(&self) -> Result<&[VariableValues<'a>], BlockError> {
        let open = |at: &usize| self.schema.encodings[*at].open(&self.fields.values, self.schema.rows);
        get_or_try_init(&self.values, || self.relevant_fields.iter().map(open).collect()).map(Vec::as_slice)
    }

    /// Calls `ask` with the names and values of the relevant fields. `write` appends each field's value.
    fn with_field_values<T>(
        &self,
        request: ClassifierCall,
        mut write: impl FnMut(usize, &mut Vec<u8>) -> Result<(), BlockError>,
        ask: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> Result<T, BlockError> {
        let (mut texts, mut ends) = (Vec::new(), Vec::with_capacity(self.relevant_fields.len()));
        for at in 0..self.relevant_fields.len() {
            write(at, &mut texts)?;
            ends.push(texts.len());
        }
        let written = &self.written[request as usize];
        written.set(written.get() + texts.len());
        // Each row is classified at most once, so a valid block cannot exceed the block size limit here.
        if written.get() > BLOCK_DECOMPRESSED_BYTES_MAX && matches!(request, ClassifierCall::Class) {
            return Err(malformed());
        }
        let texts = std::str::from_utf8(&texts).map_err(|_| malformed())?;
        let (mut from, mut fields) = (0, Vec::with_capacity(ends.len()));
        for (at, end) in self.relevant_fields.iter().zip(ends) {
            fields.push((self.fields.name(self.schema, *at), texts.get(from..end).ok_or_else(malformed)?));
            from = end;
        }
        Ok(ask(&fields))
    }

    /// Like `ask`, for a combination of dictionary codes. The last field's code varies fastest.
    fn with_dictionary_values<T>(
        &self,
        request: ClassifierCall,
        combination: usize,
        ask: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> Result<T, BlockError> {
        let mut numbers = vec![0; self.dictionaries.len()];
        let mut rest = combination;
        for (number, (_, words)) in numbers.iter_mut().zip(&self.dictionaries).rev() {
            (*number, rest) = (rest % words, rest / words);
        }
        self.with_field_values(request, |at, texts| self.dictionaries[at].0.write(numbers[at], texts), ask)
    }

    /// Returns true if rows of the stream could have a class, or if finding out is too expensive.
    fn may_match(&self, stream: u32, classifier: &dyn FieldClassifier) -> Result<bool, BlockError> {
        for combination in 0..self.classes.len() {
            let is_costly = self.written[ClassifierCall::MayMatch as usize].get() > BLOCK_DECOMPRESSED_BYTES_MAX;
            if is_costly
                || self.with_dictionary_values(ClassifierCall::MayMatch, combination, |fields| {
                    classifier.may_match(stream, fields)
                })?
            {
                return Ok(true);
            }
        }
        Ok(self.classes.is_empty())
    }

    /// Returns the class for a combination of dictionary codes, using the cache.
    #[inline]
    fn class_of_codes(
        &self,
        combination: usize,
        stream: u32,
        classifier: &mut dyn FieldClassifier,
    ) -> Result<Option<u32>, BlockError> {
        if let Some(known) = self.classes[combination].get() {
            return Ok(known);
        }
        let class =
            self.with_dictionary_values(ClassifierCall::Class, combination, |fields| classifier.class(stream, fields))?;
        self.classes[combination].set(Some(class));
        Ok(class)
    }

    /// Returns the class of the row with this rank within the schema.
    fn class(&self, rank: usize, stream: u32, classifier: &mut dyn FieldClassifier) -> Result<Option<u32>, BlockError> {
        let values = self.values()?;
        if self.classes.is_empty() {
            let write = |at: usize, texts: &mut Vec<u8>| values[at].write(rank, texts);
            return self.with_field_values(ClassifierCall::Class, write, |fields| classifier.class(stream, fields));
        }
        let both = values.iter().zip(&self.dictionaries);
        let combination = both.fold(0, |all, (values, (_, words))| all * words + values.code(rank));
        self.class_of_codes(combination, stream, classifier)
    }

    /// Returns each row's dictionary code, if there is exactly one relevant field and its codes fit in a byte.
    fn byte_codes(&self) -> Result<Option<&[u8]>, BlockError> {
        Ok(match self.values()? {
            [VariableValues::Dictionary(_, _, index)] if !self.classes.is_empty() => index.bytes(),
            _ => None,
        })
    }

    /// Calls `each` with a class and a row count, given the number of rows for each combination in `counts`.
    fn add(
        &self,
        counts: &[u32],
        stream: u32,
        classifier: &mut dyn FieldClassifier,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        for (combination, rows) in counts.iter().enumerate().filter(|(_, rows)| **rows > 0) {
            if let Some(class) = self.class_of_codes(combination, stream, classifier)? {
                each(class, *rows as usize);
            }
        }
        Ok(())
    }

    /// Counts the rows in `ranks` for each combination. Requires at most one relevant field.
    fn count(&self, ranks: Range<usize>) -> Result<Vec<u32>, BlockError> {
        let rows = ranks.len() as u32;
        Ok(match self.values()? {
            [VariableValues::Dictionary(_, words, index)] => {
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
struct RankCursor {
    row: usize,
    of: Vec<u32>,
}

impl RankCursor {
    fn advance(&mut self, fields: &FieldsReader, row: usize) -> Result<(), BlockError> {
        if row == fields.rows() {
            self.of = fields.schemas.iter().map(|form| form.rows as u32).collect();
        } else if let [only] = self.of.as_mut_slice() {
            *only = row as u32;
        } else if row > self.row {
            fields.grouping()?.count(self.row..row, &mut self.of);
        }
        self.row = row;
        Ok(())
    }
}

/// Classifies the rows of a sealed block.
pub(super) struct BlockClassifier<'a> {
    fields: &'a FieldsReader,
    forms: Vec<SchemaClassifier<'a>>,
    /// The stream length from which it pays to test all code combinations before reading per-row values.
    min_rows_to_precheck: usize,
    last: Option<u32>,
}

impl<'a> BlockClassifier<'a> {
    pub(super) fn new(fields: &'a FieldsReader, classifier: &dyn FieldClassifier) -> Result<Self, BlockError> {
        let forms = fields
            .schemas
            .iter()
            .map(|form| SchemaClassifier::new(fields, form, classifier))
            .collect::<Result<Vec<_>, _>>()?;
        let min_rows_to_precheck =
            ROWS_PER_CLASSIFIER_CALL * forms.iter().map(|form| form.classes.len().max(1)).sum::<usize>();
        Ok(Self { fields, forms, min_rows_to_precheck, last: None })
    }

    /// Switches to `stream`, clearing the cached classes if it differs from the previous one.
    fn begin(&mut self, stream: u32) {
        if self.last.replace(stream) != Some(stream) && !mutant!(StreamBeforeRemembered) {
            self.forms.iter().flat_map(|form| &form.classes).for_each(|class| class.set(None));
        }
    }

    /// Returns true if any of a stream's rows could have a class. Always true for a short run, where the check does not pay.
    fn may_match(&self, stream: u32, rows: usize, classifier: &dyn FieldClassifier) -> Result<bool, BlockError> {
        if rows < self.min_rows_to_precheck {
            return Ok(true);
        }
        for form in &self.forms {
            if form.may_match(stream, classifier)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `each` with every range of consecutive rows that share a class. `runs` are the rows to classify, by stream.
    pub(super) fn classify(
        &mut self,
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        classifier: &mut dyn FieldClassifier,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        for (stream, run) in runs {
            self.begin(stream);
            if self.may_match(stream, run.len(), classifier)? {
                self.classify_run(stream, run, classifier, each)?;
            }
        }
        Ok(())
    }

    fn classify_run(
        &self,
        stream: u32,
        run: Range<u32>,
        classifier: &mut dyn FieldClassifier,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        let mut neighbours = ClassRunBuilder::new(run.start, each);
        match self.forms.as_slice() {
            forms if forms.iter().all(|form| form.relevant_fields.is_empty()) => {
                neighbours.add(run.start, forms[0].class_of_codes(0, stream, classifier)?);
            }
            [form] => {
                if let Some(words) = form.byte_codes()? {
                    let words = &words[run.start as usize..run.end as usize];
                    for (row, word) in run.clone().zip(words) {
                        neighbours.add(row, form.class_of_codes((*word).into(), stream, classifier)?);
                    }
                } else {
                    for row in run.clone() {
                        neighbours.add(row, form.class(row as usize, stream, classifier)?);
                    }
                }
            }
            forms => {
                let kinds = self.fields.grouping()?;
                for row in run.clone() {
                    let form = &forms[kinds.group(row as usize)];
                    neighbours.add(row, form.class(kinds.rank(row as usize), stream, classifier)?);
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
        classifier: &mut dyn FieldClassifier,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        let is_counted = self.forms.iter().all(|form| form.relevant_fields.len() <= 1 && !form.classes.is_empty());
        let tallies = OnceCell::new();
        let mut ranks = RankCursor { row: 0, of: vec![0; self.forms.len()] };
        for (stream, run) in runs {
            self.begin(stream);
            let whole = all.binary_search_by_key(&run.start, |(_, run)| run.start).ok();
            // Stored counts cover whole streams only, so they are not read unless a whole stream is selected.
            if let Some(whole) = whole.filter(|at| is_counted && all[*at].1 == run)
                && let Some(tallies) = get_or_try_init(&tallies, || self.value_counts(all))?
            {
                for (at, form) in self.forms.iter().enumerate() {
                    form.add(tallies.of(at, whole), stream, classifier, each)?;
                }
                continue;
            }
            if !self.may_match(stream, run.len(), classifier)? {
                continue;
            }
            if !is_counted || run.len() < self.min_rows_to_precheck {
                self.classify_run(stream, run, classifier, &mut |rows, class| each(class, rows.len()))?;
                continue;
            }
            ranks.advance(self.fields, run.start as usize)?;
            let before = ranks.of.clone();
            ranks.advance(self.fields, run.end as usize)?;
            for ((form, from), to) in self.forms.iter().zip(before).zip(&ranks.of) {
                form.add(&form.count(from as usize..*to as usize)?, stream, classifier, each)?;
            }
        }
        Ok(())
    }

    /// Returns the block's precomputed value counts for the relevant fields, if it has them.
    fn value_counts(&self, runs: &[(u32, Range<u32>)]) -> Result<Option<ValueCounts>, BlockError> {
        let message =
            |form: &SchemaClassifier<'_>| form.relevant_fields.first().copied().filter(|_| form.classes.len() > 1);
        let message: Vec<Option<usize>> = self.forms.iter().map(message).collect();
        // With one schema and no relevant field, the run lengths already give the counts.
        if message == [None] { Ok(None) } else { self.fields.value_counts(runs, &message) }
    }
}
