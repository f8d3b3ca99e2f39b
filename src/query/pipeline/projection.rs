//! Runs `| json` or `| logfmt` on the rows of a batch or block, and keeps only the labels that the query reads.
//!
//! Lines whose template has a [`TemplateLayout`] are not parsed: their labels are read from the template's variables on demand. The other
//! lines are parsed one by one.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use memchr::memmem::Finder;
use millpond_base::label::label_name;
use millpond_base::limits::{
    FIELD_BYTES_PER_RECORD_MAX, FIELDS_PER_RECORD_MAX, LABELS_MAX, LINE_BYTES_MAX, METADATA_FIELDS_MAX,
};
use millpond_block::records::RecordReader;
use millpond_block::selection::RowSelection;
use millpond_block::{BlockError, LineTemplates, ValueMapper};

use super::extract::is_json;
use super::fields::{LabelLimitExceeded, PipelineErrorKind};
use super::layout::{LayoutCache, LayoutScope, TemplateLayout};
use super::logfmt::is_doubtful;
use super::{LineParser, StructuredParser};

/// With up to this many extracted labels, a record cannot exceed its label limit, whatever stream labels and fields it has. Some are spare,
/// for the labels that ingest and errors add.
const EXTRACTED_MAX: usize = FIELDS_PER_RECORD_MAX - 2 * (LABELS_MAX + METADATA_FIELDS_MAX);
/// With up to this many extracted bytes, a record cannot exceed its byte limit, even if the values of a sample line grow to a whole line
/// and every name gets a suffix.
const EXTRACTED_BYTES_MAX: usize = FIELD_BYTES_PER_RECORD_MAX - 2 * LINE_BYTES_MAX;

/// A noncharacter. As part of the value, it also reaches the rows that are read through a layout.
pub(super) const DOUBTFUL: char = '\u{ffff}';

/// A parser, and the labels that are wanted from it.
pub(super) struct Projection<'a> {
    pub(super) parser: StructuredParser<'a>,
    pub(super) names: &'a [String],
    /// Whether [`DOUBTFUL`] follows the values that logfmt may have misread.
    pub(super) marks: bool,
}

/// The result of parsing a line for some of its labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProjectionOutcome {
    /// The line was parsed, possibly with an error.
    Parsed(Option<PipelineErrorKind>),
    /// The line is near a per-record limit, so only the full pipeline can tell its labels.
    NearLimit,
}

impl Projection<'_> {
    /// Returns true if a wanted label can come from a key that contains a digit.
    pub(super) fn has_key_with_digit(&self) -> bool {
        let has_digit = |key: &str| key.bytes().any(|byte| byte.is_ascii_digit());
        let named = match self.parser {
            StructuredParser::Json(parser) => parser.keys().any(has_digit),
            StructuredParser::Logfmt(parser) => parser.keys().any(has_digit),
            StructuredParser::Keys(_) => false,
        };
        named || self.names.iter().any(|name| has_digit(name))
    }

    /// Calls `each` with the index in `names` and the value of each wanted label that the line has. The first value wins.
    pub(super) fn parse(&self, line: &str, each: &mut dyn FnMut(usize, &str)) -> ProjectionOutcome {
        // The rest of a line can be ignored if it can cause no error and has too few bytes for too many labels.
        let may_stop = line.len() < 2 * EXTRACTED_MAX
            && match self.parser {
                StructuredParser::Json(_) => false,
                StructuredParser::Logfmt(parser) => parser.is_plain(),
                StructuredParser::Keys(_) => !is_json(line.as_bytes()),
            };
        let (mut labels, mut bytes, mut found) = (0, 0, Vec::new());
        let mut sink = |name: Cow<'_, str>, value: Cow<'_, str>| {
            (labels, bytes) = (labels + 1, bytes + name.len() + value.len());
            let mut offer = |name: &str| {
                if let Some(label) =
                    self.names.iter().position(|wanted| wanted == name).filter(|at| !found.contains(at))
                {
                    found.push(label);
                    if self.marks && !is_json(line.as_bytes()) && is_doubtful(line, &value) {
                        each(label, &format!("{value}{DOUBTFUL}"));
                    } else {
                        each(label, &value);
                    }
                }
            };
            offer(&name);
            if !name.is_ascii() {
                offer(&label_name(&name));
            }
            // An error is the only way to stop a parser.
            if may_stop && found.len() == self.names.len() { Err(LabelLimitExceeded::Labels) } else { Ok(()) }
        };
        let parsed = match self.parser {
            StructuredParser::Json(parser) => parser.parse(line, &mut sink),
            StructuredParser::Logfmt(parser) => parser.parse(line, &mut sink),
            StructuredParser::Keys(parser) if may_stop => parser.parse(line, &mut sink),
            // A search has no full pipeline to fall back on.
            StructuredParser::Keys(parser) => parser.parse_with_named(line, self.names, &mut sink),
        };
        match parsed.err().map(|error| error.failure) {
            _ if may_stop => ProjectionOutcome::Parsed(None),
            _ if labels > EXTRACTED_MAX || bytes > EXTRACTED_BYTES_MAX => ProjectionOutcome::NearLimit,
            Some(PipelineErrorKind::Limit) => ProjectionOutcome::NearLimit,
            error => ProjectionOutcome::Parsed(error),
        }
    }
}

/// The labels that a parser extracts from some rows.
pub(super) struct ParsedLabels<'a> {
    names: Vec<String>,
    /// The block's templates, and the layout of each that is in use.
    layouts: Option<(LineTemplates<'a>, Vec<Option<Arc<TemplateLayout>>>)>,
    /// The rows that were parsed one by one, in ascending order.
    parsed_rows: Vec<u32>,
    /// For each of `parsed_rows` and each name, the range of its value in `values`. Empty for a missing label.
    spans: Vec<Range<usize>>,
    values: String,
}

impl<'a> ParsedLabels<'a> {
    /// Prepares to read labels from `rows`, which must ascend. Calls `report` for each row whose outcome is not a clean parse.
    pub(super) fn new(
        projection: &Projection<'_>,
        records: &'a RecordReader,
        rows: &[u32],
        cache: &mut LayoutCache,
        report: &mut dyn FnMut(u32, ProjectionOutcome),
    ) -> Result<Self, BlockError> {
        let names = projection.names.to_vec();
        let mut parsed =
            Self { names, layouts: None, parsed_rows: Vec::new(), spans: Vec::new(), values: String::new() };
        parsed.parsed_rows = match records.templates()? {
            Some(templates) => parsed.find_layouts(projection, (records, templates), rows, cache, report)?,
            None => rows.to_vec(),
        };
        if parsed.parsed_rows.is_empty() {
            return Ok(parsed);
        }
        let Self { parsed_rows, spans, values, .. } = &mut parsed;
        records.visit_lines(&RowSelection::of_rows(parsed_rows), &mut |row, line| {
            let first = spans.len();
            spans.resize(first + projection.names.len(), 0..0);
            let outcome = projection.parse(line, &mut |label, value| {
                spans[first + label] = values.len()..values.len() + value.len();
                values.push_str(value);
            });
            if outcome != ProjectionOutcome::Parsed(None) {
                report(row as u32, outcome);
            }
        })?;
        Ok(parsed)
    }

    /// Finds the layouts of the rows' templates. Returns the rows for which none holds.
    fn find_layouts(
        &mut self,
        projection: &Projection<'_>,
        (records, templates): (&RecordReader, LineTemplates<'a>),
        rows: &[u32],
        cache: &mut LayoutCache,
        report: &mut dyn FnMut(u32, ProjectionOutcome),
    ) -> Result<Vec<u32>, BlockError> {
        let template_of = templates.numbers()?;
        let (mut layouts, mut scopes) = (vec![None; templates.count()], vec![None; templates.count()]);
        let (mut others, mut with_backslash) = (Vec::new(), RowSelection::default());
        for row in rows {
            let Some(number) = template_of(*row) else {
                others.push(*row);
                continue;
            };
            if scopes[number].is_none() {
                let (layout, scope) = cache.layout(projection, templates.get(number))?.unzip();
                let error = layout.as_ref().and_then(|layout| layout.error);
                // Errors are reported before it is known which lines have a backslash, so they must hold for all.
                let scope = scope.filter(|scope| error.is_none() || *scope == LayoutScope::AllLines);
                (layouts[number], scopes[number]) = (layout, Some((scope.unwrap_or(LayoutScope::NoLines), error)));
            }
            match scopes[number] {
                Some((LayoutScope::AllLines, None)) => {}
                Some((LayoutScope::AllLines, error)) => report(*row, ProjectionOutcome::Parsed(error)),
                Some((LayoutScope::LinesWithoutBackslash, _)) => with_backslash.push(*row..row + 1),
                Some((LayoutScope::NoLines, _)) | None => others.push(*row),
            }
        }
        if !with_backslash.is_empty() {
            records.retain(&Finder::new(b"\\"), true, &mut with_backslash)?;
            others.extend(with_backslash.to_vec());
            others.sort_unstable();
        }
        self.layouts = Some((templates, layouts));
        Ok(others)
    }

    /// Maps a label's value in each of `rows`, an ascending subset of the parsed rows. `out` has one item per row, which must be the result
    /// for the empty value. It stays unchanged if the label is not one of the projection's.
    pub(super) fn map<M: ValueMapper>(
        &self,
        name: &str,
        rows: &[u32],
        mapper: &mut M,
        out: &mut [M::Output],
    ) -> Result<(), BlockError> {
        let Some(label) = self.names.iter().position(|known| known == name) else { return Ok(()) };
        if let Some((templates, layouts)) = &self.layouts {
            templates.map(rows, &|number| layouts[number].as_ref()?.labels[label].as_deref(), mapper, out)?;
        }
        let mut position = 0;
        for (row, spans) in self.parsed_rows.iter().zip(self.spans.chunks_exact(self.names.len())) {
            position += rows[position..].iter().take_while(|other| *other < row).count();
            if rows.get(position) == Some(row) {
                out[position] = mapper.text(&self.values[spans[label].clone()]);
            }
        }
        Ok(())
    }
}
