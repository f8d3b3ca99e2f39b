//! Groups the rows of a block by stream and by selected metadata fields. A *class* is a number that the caller assigns to rows it treats
//! alike, such as the rows of one result series.
//!
//! The caller's [`GroupByFields`] is consulted once per combination of values, not once per row. If it rules out a whole stream, that
//! stream's per-row values are not read.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use millpond_base::mutant;

use super::fields::{FieldSchema, FieldsReader, malformed};
use super::value_counts::FieldValueCounts;
use super::values::VariableValues;
use super::{BlockError, get_or_try_init};

/// The most combinations of field values for which the result of `GroupByFields::class` is cached per stream. Above this, it is called for
/// each row.
const COMBINATIONS_MAX: usize = 1 << 12;
/// A generous estimate of how many rows can be scanned in the time of one [`GroupByFields`] call.
const ROWS_PER_CLASSIFIER_CALL: usize = 16;

/// Groups rows by their stream and metadata fields. Each group is identified by a number of the implementor's choice, called its class.
pub trait GroupByFields {
    /// Returns true if the metadata field with this name can affect how rows are grouped.
    fn uses_field(&self, name: &str) -> bool;

    /// Returns false if rows with this stream index and these field values would be skipped. May be called with values that occur in no
    /// row.
    fn may_match(&self, stream: u32, fields: &[(&str, &str)]) -> bool;

    /// Returns the class (group number) for rows with this stream index and these field values, or `None` to skip such rows.
    fn class(&mut self, stream: u32, fields: &[(&str, &str)]) -> Option<u32>;
}

/// Merges consecutive rows with the same class (caller-assigned group number) into ranges and passes them to a callback.
pub(super) struct RowRangeMerger<'a> {
    start: u32,
    class: Option<u32>,
    each: &'a mut dyn FnMut(Range<u32>, u32),
}

impl<'a> RowRangeMerger<'a> {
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

/// Caches the group number of the most recent stream, for when rows are grouped by stream only.
#[derive(Default)]
pub(super) struct LastStreamGroupCache(Option<(u32, Option<u32>)>);

impl LastStreamGroupCache {
    pub(super) fn class(&mut self, stream: u32, classifier: &mut dyn GroupByFields) -> Option<u32> {
        match self.0 {
            Some((last, known)) if last == stream => known,
            _ => self.0.insert((stream, classifier.class(stream, &[]))).1,
        }
    }
}

/// Groups the rows that share one schema (list of metadata field names) by their field values.
struct SchemaRowGrouper<'a> {
    fields: &'a FieldsReader,
    schema: &'a FieldSchema,
    /// The positions in the schema of the fields that rows are grouped by.
    relevant_fields: Vec<usize>,
    /// The dictionary of distinct values, and its size, for each field that rows are grouped by. Empty unless all are dictionary-encoded.
    dictionaries: Vec<(VariableValues<'a>, usize)>,
    /// The cached result of `GroupByFields::class` for each combination of field values. Empty if there are too many combinations or a
    /// field is not dictionary-encoded.
    classes: Vec<Cell<Option<Option<u32>>>>,
    /// The values of each field that rows are grouped by, indexed by the row's position among the rows of this schema.
    values: OnceCell<Vec<VariableValues<'a>>>,
    /// The bytes of field values decoded so far, indexed by `FieldDecodePurpose`. Used to limit decoding work.
    written: [Cell<usize>; 2],
}

/// The `GroupByFields` method that field values are being decoded for.
#[derive(Clone, Copy)]
enum FieldDecodePurpose {
    MayMatch,
    Class,
}

impl<'a> SchemaRowGrouper<'a> {
    fn new(
        fields: &'a FieldsReader,
        schema: &'a FieldSchema,
        classifier: &dyn GroupByFields,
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

    /// Calls `ask` with the name and value of each field that rows are grouped by. `write` appends a field's value to a buffer.
    fn with_field_values<T>(
        &self,
        request: FieldDecodePurpose,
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
        // A row's field values are decoded at most once to find its group, so in a valid block their total cannot exceed the block size
        // limit.
        if written.get() > BLOCK_DECOMPRESSED_BYTES_MAX && matches!(request, FieldDecodePurpose::Class) {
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

    /// Calls `ask` with the field names and values that `combination` identifies. It is a mixed-radix number with one dictionary index per
    /// field, and the last field varies fastest.
    fn with_dictionary_values<T>(
        &self,
        request: FieldDecodePurpose,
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

    /// Returns true if the classifier accepts any combination of this schema's field values in `stream`. Also returns true if a relevant
    /// field is not dictionary-encoded, or if testing all combinations is too expensive.
    fn may_match(&self, stream: u32, classifier: &dyn GroupByFields) -> Result<bool, BlockError> {
        for combination in 0..self.classes.len() {
            let is_costly = self.written[FieldDecodePurpose::MayMatch as usize].get() > BLOCK_DECOMPRESSED_BYTES_MAX;
            if is_costly
                || self.with_dictionary_values(FieldDecodePurpose::MayMatch, combination, |fields| {
                    classifier.may_match(stream, fields)
                })?
            {
                return Ok(true);
            }
        }
        Ok(self.classes.is_empty())
    }

    /// Returns the class (group number) for one combination of dictionary-encoded field values, calling the classifier only on a cache
    /// miss.
    #[inline]
    fn class_of_codes(
        &self,
        combination: usize,
        stream: u32,
        classifier: &mut dyn GroupByFields,
    ) -> Result<Option<u32>, BlockError> {
        if let Some(known) = self.classes[combination].get() {
            return Ok(known);
        }
        let class = self.with_dictionary_values(FieldDecodePurpose::Class, combination, |fields| {
            classifier.class(stream, fields)
        })?;
        self.classes[combination].set(Some(class));
        Ok(class)
    }

    /// Returns the class (group number) of a row. `rank` is its position among the rows of this schema.
    fn class(&self, rank: usize, stream: u32, classifier: &mut dyn GroupByFields) -> Result<Option<u32>, BlockError> {
        let values = self.values()?;
        if self.classes.is_empty() {
            let write = |at: usize, texts: &mut Vec<u8>| values[at].write(rank, texts);
            return self.with_field_values(FieldDecodePurpose::Class, write, |fields| classifier.class(stream, fields));
        }
        let both = values.iter().zip(&self.dictionaries);
        let combination = both.fold(0, |all, (values, (_, words))| all * words + values.code(rank));
        self.class_of_codes(combination, stream, classifier)
    }

    /// Returns each row's index into the field's dictionary, if rows are grouped by exactly one field and the indexes fit in a byte.
    fn byte_codes(&self) -> Result<Option<&[u8]>, BlockError> {
        Ok(match self.values()? {
            [VariableValues::Dictionary(_, _, index)] if !self.classes.is_empty() => index.bytes(),
            _ => None,
        })
    }

    /// Converts `counts`, the number of rows per combination of field values, into calls of `each` with a class (group number) and a row
    /// count.
    fn add(
        &self,
        counts: &[u32],
        stream: u32,
        classifier: &mut dyn GroupByFields,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        for (combination, rows) in counts.iter().enumerate().filter(|(_, rows)| **rows > 0) {
            if let Some(class) = self.class_of_codes(combination, stream, classifier)? {
                each(class, *rows as usize);
            }
        }
        Ok(())
    }

    /// Counts how many of this schema's rows at positions `ranks` have each value of the grouping field. There must be at most one such
    /// field.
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

/// A cursor over a block's rows that counts how many rows of each schema (list of field names) precede the current row.
struct SchemaRowCounter {
    row: usize,
    of: Vec<u32>,
}

impl SchemaRowCounter {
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

/// Groups the rows of a sealed block by stream and metadata field values.
pub(super) struct BlockRowGrouper<'a> {
    fields: &'a FieldsReader,
    schema_groupers: Vec<SchemaRowGrouper<'a>>,
    /// The minimum number of rows in a stream for which it pays to first ask whether any combination of field values can match. If none
    /// can, the stream's per-row values are not read.
    min_rows_to_precheck: usize,
    last: Option<u32>,
}

impl<'a> BlockRowGrouper<'a> {
    pub(super) fn new(fields: &'a FieldsReader, classifier: &dyn GroupByFields) -> Result<Self, BlockError> {
        let schema_groupers = fields
            .schemas
            .iter()
            .map(|form| SchemaRowGrouper::new(fields, form, classifier))
            .collect::<Result<Vec<_>, _>>()?;
        let min_rows_to_precheck =
            ROWS_PER_CLASSIFIER_CALL * schema_groupers.iter().map(|form| form.classes.len().max(1)).sum::<usize>();
        Ok(Self { fields, schema_groupers, min_rows_to_precheck, last: None })
    }

    /// Switches to `stream`. If it differs from the previous stream, clears the cached classifier results, which are valid for one stream
    /// only.
    fn begin(&mut self, stream: u32) {
        if self.last.replace(stream) != Some(stream) && !mutant!(StreamBeforeRemembered) {
            self.schema_groupers.iter().flat_map(|form| &form.classes).for_each(|class| class.set(None));
        }
    }

    /// Returns false if the classifier would skip every row of `stream`. Returns true without checking if `rows` is too small for the check
    /// to pay.
    fn may_match(&self, stream: u32, rows: usize, classifier: &dyn GroupByFields) -> Result<bool, BlockError> {
        if rows < self.min_rows_to_precheck {
            return Ok(true);
        }
        for form in &self.schema_groupers {
            if form.may_match(stream, classifier)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `each` with every range of consecutive rows that share a class (group number). `runs` holds pairs of stream index and row
    /// range.
    pub(super) fn classify(
        &mut self,
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        classifier: &mut dyn GroupByFields,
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
        classifier: &mut dyn GroupByFields,
        each: &mut dyn FnMut(Range<u32>, u32),
    ) -> Result<(), BlockError> {
        let mut neighbours = RowRangeMerger::new(run.start, each);
        match self.schema_groupers.as_slice() {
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

    /// Counts the rows in `runs` per class (group number) and passes each class and count to `each`, possibly more than once per class.
    /// `runs` holds the selected row ranges by stream, and `all` holds those of the whole block.
    pub(super) fn count(
        &mut self,
        all: &[(u32, Range<u32>)],
        runs: impl Iterator<Item = (u32, Range<u32>)>,
        classifier: &mut dyn GroupByFields,
        each: &mut dyn FnMut(u32, usize),
    ) -> Result<(), BlockError> {
        let is_counted =
            self.schema_groupers.iter().all(|form| form.relevant_fields.len() <= 1 && !form.classes.is_empty());
        let tallies = OnceCell::new();
        let mut ranks = SchemaRowCounter { row: 0, of: vec![0; self.schema_groupers.len()] };
        for (stream, run) in runs {
            self.begin(stream);
            let whole = all.binary_search_by_key(&run.start, |(_, run)| run.start).ok();
            // Precomputed row counts cover whole streams only, so they are not read unless a whole stream is selected.
            if let Some(whole) = whole.filter(|at| is_counted && all[*at].1 == run)
                && let Some(tallies) = get_or_try_init(&tallies, || self.value_counts(all))?
            {
                for (at, form) in self.schema_groupers.iter().enumerate() {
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
            for ((form, from), to) in self.schema_groupers.iter().zip(before).zip(&ranks.of) {
                form.add(&form.count(from as usize..*to as usize)?, stream, classifier, each)?;
            }
        }
        Ok(())
    }

    /// Returns the block's precomputed row counts per value of the fields that rows are grouped by, if it stores them.
    fn value_counts(&self, runs: &[(u32, Range<u32>)]) -> Result<Option<FieldValueCounts>, BlockError> {
        let message =
            |form: &SchemaRowGrouper<'_>| form.relevant_fields.first().copied().filter(|_| form.classes.len() > 1);
        let message: Vec<Option<usize>> = self.schema_groupers.iter().map(message).collect();
        // If all rows have the same field names and none is grouped by, the counts are just each stream's row count, so nothing needs to be
        // read.
        if message == [None] { Ok(None) } else { self.fields.value_counts(runs, &message) }
    }
}
