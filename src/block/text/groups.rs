//! Groups log lines that differ only in words that contain a digit. A group is usually the lines of one template, which then need not be
//! reconstructed. Lines are also split into different groups if their quoted strings differ in more than such words.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::Range;

use millpond_base::limits::BLOCK_DECOMPRESSED_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64;

use super::super::grouping::RowToGroupMap;
use super::super::intern_table::InternTable;
use super::super::selection::RowSelection;
use super::super::values::VariableValues;
use super::super::{BlockError, get_or_try_init};
use super::read::TemplatedText;
use super::tokenize::{LineTokenizer, QUOTED, WORD};

/// Receives groups of similar lines.
pub trait SimilarLinesVisitor {
    /// Called once per group. Every line belongs to exactly one group.
    fn visit(&mut self, alike: &SimilarLines<'_, '_>) -> Result<(), BlockError>;
}

/// A group of lines that differ only in words that contain a digit.
pub struct SimilarLines<'a, 't> {
    grouper: &'a LineGrouper<'t>,
    rows: &'a [u32],
    common: &'a SharedLinePattern,
}

/// The byte that stands for a varying word in the pattern shared by a group of similar lines.
const ANY_WORD: u8 = b'0';

/// The text that a group of similar log lines has in common, with placeholders for the words that vary.
#[derive(Default)]
struct SharedLinePattern {
    /// The line, with each variable word replaced by `ANY_WORD`.
    line: Vec<u8>,
    tokens: Vec<VaryingWordPosition>,
}

/// The location of a word that varies between otherwise identical log lines.
struct VaryingWordPosition {
    /// The byte position of the word's placeholder in the group's shared pattern.
    at: usize,
    /// If the word is inside a quoted string, the number of the template variable that holds that string.
    quoted: Option<u32>,
    /// The number of the template variable that holds the word. For text without a stored template, counted from the start of that text.
    variable: u32,
}

/// Determines which lines, or quoted strings, are grouped as similar: those with equal templates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LineSimilarityKey {
    /// The text is stored with the template of this number.
    Template(usize),
    /// The text is stored verbatim, and tokenizing it at query time yields the temporary template of this number.
    AdHocTemplate(u32),
    /// The text cannot be grouped with any other.
    Unique,
}

fn malformed() -> BlockError {
    BlockError::Malformed { part: "lines" }
}

impl SimilarLines<'_, '_> {
    /// Returns the group's row numbers in ascending order.
    pub fn rows(&self) -> &[u32] {
        self.rows
    }

    /// Returns the shared pattern: the line with each variable word replaced by a digit.
    pub fn pattern(&self) -> Result<&str, BlockError> {
        std::str::from_utf8(&self.common.line).map_err(|_| malformed())
    }

    /// Returns the text that all `rows` have at the range `range` of the pattern, or `None` if it differs between them. The range must not
    /// split a variable word.
    pub fn common_text(&self, range: Range<usize>, rows: &[u32]) -> Result<Option<Cow<'_, str>>, BlockError> {
        let SharedLinePattern { line, tokens } = self.common;
        let (mut out, mut from, mut value) = (Vec::new(), range.start, Vec::new());
        let first = tokens.partition_point(|word| word.at < range.start);
        if tokens.get(first).is_none_or(|word| word.at >= range.end) {
            return std::str::from_utf8(&line[range]).map(|text| Some(Cow::Borrowed(text))).map_err(|_| malformed());
        }
        for word in tokens[first..].iter().take_while(|word| word.at < range.end) {
            out.extend_from_slice(&line[from..word.at]);
            from = word.at + 1;
            let start = out.len();
            if self.grouper.differs(word, rows) {
                return Ok(None);
            }
            for (number, row) in rows.iter().enumerate() {
                if number == 0 {
                    self.grouper.write_word(word, *row as usize, &mut out)?;
                    continue;
                }
                value.clear();
                self.grouper.write_word(word, *row as usize, &mut value)?;
                if value != out[start..] {
                    return Ok(None);
                }
            }
        }
        out.extend_from_slice(&line[from..range.end]);
        String::from_utf8(out).map(|text| Some(Cow::Owned(text))).map_err(|_| malformed())
    }
}

/// Reads templated lines or quoted strings, keeping each variable's values open because many groups of lines share them.
struct CachedTextReader<'a> {
    text: &'a TemplatedText,
    kinds: &'a RowToGroupMap,
    values: Vec<OnceCell<VariableValues<'a>>>,
    raw_tokens: OnceCell<TokenizedRawLines>,
    /// Whether each verbatim line is left out of `raw_tokens`, because it is not selected. Empty if none is.
    is_raw_skipped: Vec<bool>,
}

/// The result of tokenizing the lines or strings that were stored verbatim.
struct TokenizedRawLines {
    /// For each line, the number of the template computed for it at query time. `None` if the line has a quoted variable, which may differ
    /// in more than single words.
    templates: Vec<Option<u32>>,
    /// The spans of the variable words of all lines. `ends` delimits each line's spans.
    spans: Vec<Range<usize>>,
    ends: Vec<usize>,
}

impl<'a> CachedTextReader<'a> {
    fn new(text: &'a TemplatedText) -> Result<Self, BlockError> {
        let variables = text.templates.last().map_or(0, |last| last.first + last.variables);
        let values = std::iter::repeat_with(OnceCell::new).take(variables as usize).collect();
        Ok(Self { text, kinds: text.grouping()?, values, raw_tokens: OnceCell::new(), is_raw_skipped: Vec::new() })
    }

    /// Returns a reader of only these rows.
    fn of_rows(text: &'a TemplatedText, rows: &RowSelection) -> Result<Self, BlockError> {
        let (reader, mut is_raw_skipped) = (Self::new(text)?, vec![true; text.raw_rows]);
        for row in rows.iter().take_while(|_| text.raw_rows > 0).filter(|row| reader.kinds.group(*row) == 0) {
            *is_raw_skipped.get_mut(reader.kinds.rank(row)).ok_or_else(malformed)? = false;
        }
        Ok(Self { is_raw_skipped, ..reader })
    }

    fn values(&self, variable: u32) -> Result<&VariableValues<'a>, BlockError> {
        get_or_try_init(&self.values[variable as usize], || self.text.open_values(variable))
    }

    fn group_key(&self, row: usize) -> Result<LineSimilarityKey, BlockError> {
        Ok(match self.kinds.group(row).checked_sub(1) {
            Some(template) => LineSimilarityKey::Template(template),
            None => {
                let untold = get_or_try_init(&self.raw_tokens, || self.tokenize_raw_lines())?;
                untold.templates[self.kinds.rank(row)]
                    .map_or(LineSimilarityKey::Unique, LineSimilarityKey::AdHocTemplate)
            }
        })
    }

    /// Returns true if a template has quoted variables.
    fn has_quoted_variables(&self, template: usize) -> bool {
        memchr::memchr(QUOTED, self.text.template(&self.text.templates[template])).is_some()
    }

    /// Returns a verbatim line and the spans of its variable words.
    fn raw_tokens(&self, row: usize) -> Result<(&[u8], &[Range<usize>]), BlockError> {
        let at = self.kinds.rank(row);
        let untold = get_or_try_init(&self.raw_tokens, || self.tokenize_raw_lines())?;
        Ok((self.text.raw_line(at)?, &untold.spans[untold.ends[at]..untold.ends[at + 1]]))
    }

    fn tokenize_raw_lines(&self) -> Result<TokenizedRawLines, BlockError> {
        let (ends, raw) = self.text.raw()?;
        let (mut known, mut templates, mut seen, mut start) = (InternTable::default(), Vec::new(), vec![0], 0);
        let mut untold =
            TokenizedRawLines { templates: Vec::with_capacity(ends.len()), spans: Vec::new(), ends: vec![0] };
        let mut cutter = LineTokenizer::default();
        for (rank, end) in ends.iter().enumerate() {
            let (text, from, before) = (&raw[start..*end as usize], templates.len(), untold.spans.len());
            start = *end as usize;
            let is_skipped = self.is_raw_skipped.get(rank) == Some(&true);
            let template = if is_skipped { None } else { cutter.tokenize(text, |_, span| untold.spans.push(span)) };
            let like = template.filter(|template| !template.contains(&QUOTED)).map(|template| {
                templates.extend_from_slice(template);
                let is = |number: u32| templates[seen[number as usize]..seen[number as usize + 1]] == templates[from..];
                known.intern(xxh3_64(&templates[from..]), is)
            });
            match like {
                Some((_, true)) => seen.push(templates.len()),
                Some((_, false)) => templates.truncate(from),
                None => untold.spans.truncate(before),
            }
            untold.templates.push(like.map(|(number, _)| number));
            untold.ends.push(untold.spans.len());
        }
        Ok(untold)
    }

    /// Appends to `line` the text that `row` shares with the similar lines of its group. For each variable that is not constant, calls
    /// `differs` with its number and whether it is quoted.
    fn write(
        &self,
        row: usize,
        like: LineSimilarityKey,
        line: &mut Vec<u8>,
        mut differs: impl FnMut(u32, bool, &mut Vec<u8>) -> Result<(), BlockError>,
    ) -> Result<(), BlockError> {
        let LineSimilarityKey::Template(number) = like else {
            let ((text, spans), mut from) = (self.raw_tokens(row)?, 0);
            for (variable, span) in (0..).zip(spans) {
                line.extend_from_slice(&text[from..span.start]);
                from = span.end;
                differs(variable, false, line)?;
            }
            line.extend_from_slice(&text[from..]);
            return Ok(());
        };
        let (of, shapes) = (&self.text.templates[number], self.text.encodings()?);
        let (template, mut from, mut variable) = (self.text.template(of), 0, of.first);
        for at in memchr::memchr2_iter(WORD, QUOTED, template) {
            line.extend_from_slice(&template[from..at]);
            from = at + 1;
            if shapes.is_constant(variable) {
                self.values(variable)?.write(0, line)?;
            } else {
                differs(variable, template[at] == QUOTED, line)?;
            }
            // Limit the decoded size, which can be far larger than the encoded size.
            if line.len() > BLOCK_DECOMPRESSED_BYTES_MAX {
                return Err(malformed());
            }
            variable += 1;
        }
        line.extend_from_slice(&template[from..]);
        Ok(())
    }

    /// Appends the value of a variable in a row.
    fn write_word(&self, row: usize, variable: u32, out: &mut Vec<u8>) -> Result<(), BlockError> {
        if self.kinds.group(row) > 0 {
            return self.values(variable)?.write(self.kinds.rank(row), out);
        }
        let (text, spans) = self.raw_tokens(row)?;
        let span = spans.get(variable as usize).ok_or_else(malformed)?;
        out.extend_from_slice(&text[span.clone()]);
        Ok(())
    }
}

/// Groups a block's lines so that the lines of a group differ only in words that contain a digit.
struct LineGrouper<'a> {
    lines: CachedTextReader<'a>,
    /// A reader for the quoted strings within the lines, which have their own templates.
    texts: Option<CachedTextReader<'a>>,
    /// For each template, its non-constant quoted variables. Computed on first use.
    quoted: Vec<Option<Vec<u32>>>,
    /// For each template, the group that all its lines belong to. Set only if no quoted string varies between them.
    plain: Vec<Option<u32>>,
    /// Assigns a number to each distinct grouping key. Rows need a key if their quoted strings vary or they have no stored template.
    known: InternTable,
    /// The distinct grouping keys, concatenated, and their boundary offsets, starting with 0.
    keys: (Vec<u8>, Vec<usize>),
    by_key: Vec<u32>,
    /// Pairs of row number and group number, for all rows added so far.
    rows: Vec<(u32, u32)>,
    counts: Vec<usize>,
}

impl TemplatedText {
    /// Groups `rows` whose lines differ only in words that contain a digit, and passes each group to `gatherer`.
    pub(in super::super) fn group_lines(
        &self,
        rows: &RowSelection,
        gatherer: &mut dyn SimilarLinesVisitor,
    ) -> Result<(), BlockError> {
        let (mut gathered, mut key) = (LineGrouper::new(self, rows)?, Vec::new());
        for row in rows.runs().iter().cloned().flatten() {
            gathered.add(row, &mut key)?;
        }
        let (mut written, mut common) = (0, SharedLinePattern::default());
        let ((all, ends), mut start) = (gathered.groups(), 0);
        for end in ends {
            let rows = &all[std::mem::replace(&mut start, end)..end];
            gathered.write_pattern(rows[0] as usize, &mut common)?;
            written += common.line.len();
            if written > BLOCK_DECOMPRESSED_BYTES_MAX {
                return Err(malformed());
            }
            gatherer.visit(&SimilarLines { grouper: &gathered, rows, common: &common })?;
        }
        Ok(())
    }
}

impl<'a> LineGrouper<'a> {
    fn new(text: &'a TemplatedText, rows: &RowSelection) -> Result<Self, BlockError> {
        Ok(Self {
            lines: CachedTextReader::of_rows(text, rows)?,
            texts: text.values.templated_strings()?.map(CachedTextReader::new).transpose()?,
            quoted: vec![None; text.templates.len()],
            plain: vec![None; text.templates.len()],
            known: InternTable::default(),
            keys: (Vec::new(), vec![0]),
            by_key: Vec::new(),
            rows: Vec::new(),
            counts: Vec::new(),
        })
    }

    fn add(&mut self, row: u32, key: &mut Vec<u8>) -> Result<(), BlockError> {
        let (like, next) = (self.lines.group_key(row as usize)?, self.counts.len() as u32);
        let group = match like {
            LineSimilarityKey::Unique => next,
            LineSimilarityKey::AdHocTemplate(number) => {
                key.clear();
                put(key, b'u', number as usize);
                self.group_of(key)
            }
            LineSimilarityKey::Template(template) => {
                if self.quoted[template].is_none() {
                    self.quoted[template] = Some(self.quoted_of(template)?);
                }
                let quoted = self.quoted[template].as_deref().unwrap_or_default();
                if quoted.is_empty() {
                    *self.plain[template].get_or_insert(next)
                } else {
                    key.clear();
                    put(key, b't', template);
                    quoted.iter().try_for_each(|variable| self.append_key(*variable, row as usize, key))?;
                    self.group_of(key)
                }
            }
        };
        if group == next {
            self.counts.push(0);
        }
        self.counts[group as usize] += 1;
        self.rows.push((row, group));
        Ok(())
    }

    /// Returns the group with this key, or the next unused group number if the key is new.
    fn group_of(&mut self, key: &[u8]) -> u32 {
        let (keys, ends) = &mut self.keys;
        let is = |number: u32| keys[ends[number as usize]..ends[number as usize + 1]] == *key;
        let (number, is_new) = self.known.intern(xxh3_64(key), is);
        if is_new {
            keys.extend_from_slice(key);
            ends.push(keys.len());
            self.by_key.push(self.counts.len() as u32);
        }
        self.by_key[number as usize]
    }

    /// Returns the rows ordered by group, and the end index of each group.
    fn groups(&self) -> (Vec<u32>, Vec<usize>) {
        let mut ends: Vec<usize> =
            self.counts.iter().scan(0, |end, count| Some(std::mem::replace(end, *end + count))).collect();
        let mut rows = vec![0; self.rows.len()];
        for (row, group) in &self.rows {
            let at = &mut ends[*group as usize];
            rows[*at] = *row;
            *at += 1;
        }
        (rows, ends)
    }

    /// Returns the non-constant quoted variables of a template.
    fn quoted_of(&self, template: usize) -> Result<Vec<u32>, BlockError> {
        let (text, template) = (self.lines.text, &self.lines.text.templates[template]);
        let (shapes, variables) = (text.encodings()?, text.template(template).iter().filter(|byte| **byte <= QUOTED));
        let differs = |(variable, byte): &(u32, &u8)| **byte == QUOTED && !shapes.is_constant(*variable);
        Ok((template.first..).zip(variables).filter(differs).map(|(variable, _)| variable).collect())
    }

    /// Appends to a row's grouping key the template of one of its quoted strings, or the string itself if it has none.
    fn append_key(&self, variable: u32, row: usize, key: &mut Vec<u8>) -> Result<(), BlockError> {
        match self.text_of(variable, row)? {
            Some((_, number, LineSimilarityKey::Unique)) => put(key, b'i', number),
            Some((_, _, LineSimilarityKey::AdHocTemplate(number))) => put(key, b'u', number as usize),
            // This string contains a quoted string of its own, which may differ in more than single words, so do not group by its template.
            Some((texts, number, LineSimilarityKey::Template(template))) if texts.has_quoted_variables(template) => {
                put(key, b'i', number)
            }
            Some((_, _, LineSimilarityKey::Template(template))) => put(key, b't', template),
            None => {
                let start = key.len();
                self.lines.write_word(row, variable, key)?;
                put(key, b'v', key.len() - start);
            }
        }
        Ok(())
    }

    /// Looks up the value of a row's quoted variable among the block's stored strings. Returns their reader, the string's index and its
    /// grouping key, or `None` if the value is not stored as a string.
    fn text_of(
        &self,
        variable: u32,
        row: usize,
    ) -> Result<Option<(&CachedTextReader<'a>, usize, LineSimilarityKey)>, BlockError> {
        let number = self.lines.values(variable)?.text(self.lines.kinds.rank(row));
        let Some((texts, number)) = self.texts.as_ref().zip(number) else { return Ok(None) };
        if number >= texts.text.rows() as usize {
            return Err(malformed());
        }
        Ok(Some((texts, number, texts.group_key(number)?)))
    }

    /// Builds the text that `row` shares with the similar lines of its group, with a placeholder for each varying word.
    fn write_pattern(
        &self,
        row: usize,
        SharedLinePattern { line, tokens }: &mut SharedLinePattern,
    ) -> Result<(), BlockError> {
        line.clear();
        tokens.clear();
        self.lines.write(row, self.lines.group_key(row)?, line, |variable, is_quoted, line| {
            if !is_quoted {
                tokens.push(VaryingWordPosition { at: line.len(), quoted: None, variable });
                line.push(ANY_WORD);
                return Ok(());
            }
            let Some((texts, number, like)) = self.text_of(variable, row)? else {
                return self.lines.write_word(row, variable, line);
            };
            texts.write(number, like, line, |within, is_quoted, line| {
                if is_quoted {
                    return texts.write_word(number, within, line);
                }
                tokens.push(VaryingWordPosition { at: line.len(), quoted: Some(variable), variable: within });
                line.push(ANY_WORD);
                Ok(())
            })
        })
    }

    /// Returns true if a word is known to vary across `rows` without reading it: `rows` are all the lines of their template, and the word's
    /// variable is not stored as a constant.
    fn differs(&self, word: &VaryingWordPosition, rows: &[u32]) -> bool {
        let template = self.lines.kinds.group(rows[0] as usize).checked_sub(1).filter(|_| word.quoted.is_none());
        template.is_some_and(|template| self.lines.text.templates[template].rows as usize == rows.len())
    }

    /// Appends a row's value for a variable word.
    fn write_word(&self, word: &VaryingWordPosition, row: usize, out: &mut Vec<u8>) -> Result<(), BlockError> {
        let Some(quoted) = word.quoted else { return self.lines.write_word(row, word.variable, out) };
        let (texts, number, _) = self.text_of(quoted, row)?.ok_or_else(malformed)?;
        texts.write_word(number, word.variable, out)
    }
}

/// Appends a tag and a number to a group key.
fn put(key: &mut Vec<u8>, what: u8, number: usize) {
    key.push(what);
    key.extend_from_slice(&(number as u64).to_le_bytes());
}
