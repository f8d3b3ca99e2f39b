//! The log pipeline, which runs on each record of the selected streams: line filters, parsers, label filters and formatters.
//!
//! An error never drops a record. The failing stage sets the labels `__error__` and `__error_details__`, and processing continues.
//!
//! Scans run what they can of a pipeline on whole columns first (`columnar`), and skip blocks that lack what it requires (`required`).

mod columnar;
mod extract;
mod fields;
mod format;
mod grouping;
mod json;
mod labels;
mod layout;
mod logfmt;
mod projection;
mod regexp;
mod required;
mod search;
#[cfg(test)]
mod tests;
mod unpack;
mod unwrap;

use std::borrow::Cow;
use std::sync::Arc;

pub use columnar::{ColumnarPlan, LabelColumns};
pub(crate) use extract::is_json;
pub use extract::line_keys;
pub(super) use fields::is_plain_name;
pub use fields::{
    ERROR, ERROR_DETAILS, LabelOrigin, PipelineErrorKind, RecordLabels, is_key_of, matches_any_name, visible_name,
};
pub use format::decolorized;
pub(super) use json::paths as json_paths;
pub(crate) use json::unescaped;
pub(crate) use logfmt::closing_quote;
pub use required::{ChunkFilters, RequiredContent};
pub use unwrap::CompiledUnwrap;

use super::ast::{LabelAssignmentValue, LabelFormat, LabelGrouping, PipelineStage};
use super::capture::PatternExpr;
use super::error::{ParseErrorKind, QueryError};
use super::filters::{LineFilters, invalid_argument};
use super::lexer::TextPosition;
use super::partial::lists_binary_values;
use super::search::pairs::{may_be_misread, shown_value};
use super::template::label_names;
use extract::KeyParser;
use fields::LabelLimitExceeded;
use format::{KeepOrDropStage, LabelFormatter, LineFormatter};
use json::JsonParser;
use labels::CompiledLabelFilter;
use logfmt::LogfmtParser;
use millpond_base::deletion::Dialect;
use millpond_base::label::{Labels, Spelling};
use millpond_base::limits::QUERY_REGEXES_MAX;
use regexp::RegexpParser;
use search::CompiledSearch;

/// A stored record, as input to a pipeline.
#[derive(Clone, Copy, Debug)]
pub struct PipelineInput<'a> {
    /// Nanoseconds since the Unix epoch.
    pub timestamp: i64,
    pub line: &'a str,
    /// The stream labels.
    pub labels: &'a Labels,
    /// Structured metadata, in the order it was sent.
    pub metadata: &'a [(&'a str, &'a str)],
}

/// A record after pipeline processing.
#[derive(Clone, Debug)]
pub struct ProcessedRecord<'a> {
    pub line: Cow<'a, str>,
    /// Stream labels, metadata and extracted labels.
    pub fields: RecordLabels<'a>,
    /// Set if a template has failed only because its regular expression is too slow on this record.
    pub is_too_slow: bool,
    /// The stored fields, if the dialect asks them for a Kafka message's encoding.
    stored: &'a [(&'a str, &'a str)],
}

/// A callback that receives each name and value that a parser extracts.
type LabelSink<'f, 'l> = &'f mut dyn FnMut(Cow<'l, str>, Cow<'l, str>) -> Result<(), LabelLimitExceeded>;

/// A failure to parse a line.
#[derive(Debug, PartialEq, Eq)]
struct LineParseError {
    failure: PipelineErrorKind,
    details: String,
}

/// Extracts labels from a line.
trait LineParser {
    /// Calls `sink` for each label in order. Fails if the line is malformed or exceeds a per-record limit.
    fn parse<'l>(&'l self, line: &'l str, sink: LabelSink<'_, 'l>) -> Result<(), LineParseError>;

    /// Like [`Self::parse`], for only the labels in `names`, however many others the line has. `parse` reports the errors.
    fn parse_named<'l>(&'l self, line: &'l str, names: &[String], sink: LabelSink<'_, 'l>) {
        let _ =
            self.parse(line, &mut |key, value| if matches_any_name(names, &key) { sink(key, value) } else { Ok(()) });
    }
}

impl From<LabelLimitExceeded> for LineParseError {
    fn from(full: LabelLimitExceeded) -> Self {
        Self { failure: PipelineErrorKind::Limit, details: full.to_string() }
    }
}

impl<'a> ProcessedRecord<'a> {
    /// Wraps a record that no stage has processed yet.
    pub fn new(record: &PipelineInput<'a>, spelling: Spelling) -> Self {
        Self {
            line: Cow::Borrowed(record.line),
            fields: RecordLabels::new(record.labels, record.metadata, spelling),
            is_too_slow: false,
            stored: &[],
        }
    }

    /// Returns true if characters of Latin-1 may stand for bytes. Those are neither white space nor control characters.
    fn has_bytes(&self) -> bool {
        self.stored.iter().any(|(name, value)| lists_binary_values(name, value))
    }

    fn parse(&mut self, parser: &'a impl LineParser, named: &[String]) {
        if let Err(LineParseError { failure, details }) = self.try_parse(parser, named) {
            self.fields.set_error(failure, details);
        }
    }

    /// Only those of `names` that the record lacks so far are read as in a search.
    fn extract(&mut self, parser: &'a KeyParser, names: &'a [String], named: &[String]) {
        let lacking = Vec::from_iter(names.iter().filter(|name| self.fields.get(name).is_none()));
        drop(self.try_parse(parser, named));
        for name in lacking {
            let key = self.fields.get(name);
            if key.is_none_or(may_be_misread) {
                match shown_value(&self.line, name, key) {
                    Some(value) => self.fields.set(name, value, LabelOrigin::Parsed),
                    None => drop(self.fields.remove(name)),
                }
            }
        }
    }

    /// The record keeps the labels that fit within its limits, and those in `named`.
    fn try_parse(&mut self, parser: &'a impl LineParser, named: &[String]) -> Result<(), LineParseError> {
        let Self { line, fields, .. } = self;
        let parsed = match line {
            Cow::Borrowed(line) => parser.parse(line, &mut |name, value| fields.extract(name, value)),
            // An earlier stage rewrote the line and a later one may replace it again, so the extracted labels must be copied instead of
            // borrowing from it.
            Cow::Owned(line) => parser
                .parse(line, &mut |name, value| fields.extract(name.into_owned().into(), value.into_owned().into())),
        };
        if !named.is_empty() && parsed.as_ref().is_err_and(|error| error.failure == PipelineErrorKind::Limit) {
            parser.parse_named(line, named, &mut |name, value| {
                fields.extract_beyond_limits(name.into_owned().into(), value.into_owned().into());
                Ok(())
            });
        }
        parsed
    }
}

/// A compiled stage.
enum CompiledStage {
    Filter(LineFilters),
    Json(JsonParser),
    Logfmt(LogfmtParser),
    Pattern(PatternStageParser),
    Regexp(RegexpParser),
    Unpack,
    Labels(CompiledLabelFilter),
    LineFormat(LineFormatter),
    LabelFormat(LabelFormatter),
    Keep(KeepOrDropStage),
    Decolorize,
    /// With the names that are read as in a search.
    Extract(KeyParser, Vec<String>),
}

/// A parser of lines that consist of keys and values.
#[derive(Clone, Copy)]
enum StructuredParser<'a> {
    Json(&'a JsonParser),
    Logfmt(&'a LogfmtParser),
    /// `| extract()`
    Keys(KeyParser),
}

/// The `| pattern` parser.
struct PatternStageParser(PatternExpr);

impl LineParser for PatternStageParser {
    fn parse<'l>(&'l self, line: &'l str, sink: LabelSink<'_, 'l>) -> Result<(), LineParseError> {
        for (name, value) in self.0.captures(line) {
            sink(Cow::Borrowed(name), Cow::Borrowed(value))?;
        }
        Ok(())
    }
}

/// A compiled pipeline.
pub struct LogPipeline {
    leading_line_filters: LineFilters,
    /// All `| search` stages together.
    search: Option<Arc<CompiledSearch>>,
    /// The label filters that precede all parsers and formatters, and so see only stream labels and structured metadata. `names` lists the
    /// labels they read.
    stored_filters: Vec<CompiledLabelFilter>,
    names: Vec<String>,
    steps: Vec<CompiledStage>,
    /// The labels that the query names. Parsers extract them even from a line with more keys than a record may have labels, and they find
    /// the fields that 0.2.0 has numbered.
    named: Vec<String>,
    spelling: Spelling,
    dialect: Dialect,
}

impl LogPipeline {
    /// Compiles the stages.
    ///
    /// # Errors
    /// `QueryError::Parse` if a regex, pattern or template is invalid, or the templates contain too many regexes.
    pub fn new(stages: &[PipelineStage]) -> Result<Self, QueryError> {
        Self::in_dialect(stages, Dialect::default())
    }

    /// Like [`Self::new`], for a stored query.
    pub fn in_dialect(stages: &[PipelineStage], dialect: Dialect) -> Result<Self, QueryError> {
        // Line filters before the first stage that may rewrite the line see the stored line, so they can run first.
        let written = stages.iter().position(writes_line).unwrap_or(stages.len());
        let is_filter = |stage: &&PipelineStage| matches!(stage, PipelineStage::Filter(_));
        let (before, after) = stages.split_at(written);
        let leading: Vec<PipelineStage> = before.iter().filter(is_filter).cloned().collect();
        let rest = before.iter().filter(|stage| !is_filter(stage)).chain(after);
        let rest = rest.filter(|stage| !matches!(stage, PipelineStage::Search(_) | PipelineStage::Unicode));
        let steps: Vec<CompiledStage> =
            rest.map(|stage| CompiledStage::new(stage, dialect)).collect::<Result<_, _>>()?;
        if steps.iter().map(CompiledStage::regexes_of_templates).sum::<usize>() > QUERY_REGEXES_MAX {
            let cause =
                ParseErrorKind::TooMany { what: "regular expressions in templates".to_owned(), max: QUERY_REGEXES_MAX };
            return Err(TextPosition { line: 1, column: 1 }.error(cause));
        }
        let mut stored = steps;
        let steps = stored.split_off(stored.iter().take_while(|step| matches!(step, CompiledStage::Labels(_))).count());
        let condition = |step| if let CompiledStage::Labels(condition) = step { Some(condition) } else { None };
        let stored_filters: Vec<CompiledLabelFilter> = stored.into_iter().filter_map(condition).collect();
        let mut names = Vec::new();
        stored_filters.iter().for_each(|condition| condition.add_names(&mut names));
        let spelling = PipelineStage::spelling_of(stages);
        let search = CompiledSearch::new(stages, spelling, KeyParser(dialect))?.map(Arc::new);
        let (leading_line_filters, named) = (LineFilters::new(&leading)?, Vec::new());
        let pipeline = Self { leading_line_filters, search, stored_filters, names, steps, named, spelling, dialect };
        if dialect == Dialect::V1 {
            return Ok(pipeline);
        }
        let (filtered, formatted) =
            (pipeline.filtered_names().0, Vec::from_iter(stages.iter().flat_map(formatted_names)));
        let chosen = Vec::from_iter(
            pipeline.steps.iter().flat_map(CompiledStage::chosen_names).filter(|it| !it.is_ascii()).cloned(),
        );
        Ok(pipeline.naming(&filtered).naming(&formatted).naming(&chosen))
    }

    /// Compiles the stages of a metric query.
    pub fn of_metric(
        stages: &[PipelineStage],
        unwrap: Option<&CompiledUnwrap>,
        grouping: Option<&LabelGrouping>,
    ) -> Result<Self, QueryError> {
        let grouped = match grouping {
            Some(LabelGrouping::By(names)) => names.clone(),
            Some(LabelGrouping::Without(names)) => names.iter().filter(|name| !name.is_ascii()).cloned().collect(),
            None => Vec::new(),
        };
        Ok(Self::new(stages)?.naming(&grouped).naming(&unwrap.map(CompiledUnwrap::names).unwrap_or_default()))
    }

    /// Declares labels that the query reads after the last stage.
    #[must_use]
    pub fn naming(mut self, names: &[String]) -> Self {
        self.named.extend_from_slice(names);
        self
    }

    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    pub fn spelling(&self) -> Spelling {
        self.spelling
    }

    /// Returns true if the pipeline only filters on the stored line, stream labels and structured metadata, without parsing or formatting.
    pub fn needs_only_stored_data(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns true if a label filter before the first parser or formatter reads the metadata field `name`.
    pub fn reads_field(&self, name: &str) -> bool {
        matches_any_name(&self.names, name)
    }

    /// Returns the line filters that apply to the stored line.
    pub fn leading_line_filters(&self) -> &LineFilters {
        &self.leading_line_filters
    }

    /// Returns true if the pipeline has *leading filters*: searches, or line filters that apply to the stored line.
    pub fn has_leading_filters(&self) -> bool {
        !self.leading_line_filters.is_empty() || self.search.is_some()
    }

    /// Returns true if the pipeline has no stages other than leading filters.
    pub fn has_only_leading_filters(&self) -> bool {
        self.stored_filters.is_empty() && self.steps.is_empty()
    }

    /// Runs the pipeline on a record that has passed [`ColumnarPlan::apply_leading_filters`]. Returns `None` if a stage drops it.
    pub fn run<'a>(&'a self, record: &PipelineInput<'a>) -> Option<ProcessedRecord<'a>> {
        let mut processed = self.begin(record);
        self.process(record.timestamp, &mut processed).then_some(processed)
    }

    #[inline]
    fn begin<'a>(&'a self, record: &PipelineInput<'a>) -> ProcessedRecord<'a> {
        let stored = if self.dialect == Dialect::V1 { &[] } else { record.metadata };
        let mut processed = ProcessedRecord { stored, ..ProcessedRecord::new(record, self.spelling) };
        processed.fields.restore_names(&self.named);
        processed
    }

    /// Like [`Self::run`], but no filter drops the record.
    pub fn rewrite<'a>(&'a self, record: &PipelineInput<'a>) -> ProcessedRecord<'a> {
        let mut processed = self.begin(record);
        // A filter may set the error labels.
        for condition in &self.stored_filters {
            condition.matches(&mut processed.fields);
        }
        for step in &self.steps {
            step.run(record.timestamp, &mut processed, &self.named);
        }
        processed
    }

    /// Like [`Self::run`], but leaves a dropped record as the filter saw it. Returns true if the record passes.
    #[inline]
    pub fn process<'a>(&'a self, timestamp: i64, record: &mut ProcessedRecord<'a>) -> bool {
        self.stored_filters.iter().all(|condition| condition.matches(&mut record.fields))
            && self.steps.iter().all(|step| step.run(timestamp, record, &self.named))
    }

    /// If the only stage is `| json` or `| logfmt`, passes its keys and values to `found`, until that returns false. Returns true if it has
    /// passed all of them and found no error.
    pub fn only_parse<'a>(&'a self, line: &'a str, mut found: impl FnMut(&str, &str) -> bool) -> bool {
        let sink: LabelSink<'_, 'a> =
            &mut |name, value| if found(&name, &value) { Ok(()) } else { Err(LabelLimitExceeded::Labels) };
        match &self.steps[..] {
            [CompiledStage::Json(parser)] => parser.parse(line, sink).is_ok(),
            [CompiledStage::Logfmt(parser)] => parser.parse(line, sink).is_ok(),
            _ => false,
        }
    }

    /// Returns the names that the label filters read, and how many of them come before the first parser or formatter.
    pub fn filtered_names(&self) -> (Vec<String>, usize) {
        let mut names = self.names.clone();
        for step in &self.steps {
            if let CompiledStage::Labels(filter) = step {
                filter.add_names(&mut names);
            }
        }
        (names, self.names.len())
    }
}

/// Returns the labels that a formatter reads: those that it renames, and those in its templates.
pub fn formatted_names(stage: &PipelineStage) -> Vec<String> {
    let of_format = |format: &LabelFormat| match &format.source {
        LabelAssignmentValue::Rename(name) => vec![name.clone()],
        LabelAssignmentValue::Template(text) => label_names(text),
    };
    if let PipelineStage::LabelFormat(formats) = stage {
        return formats.iter().flat_map(of_format).collect();
    }
    if let PipelineStage::LineFormat(text) = stage { label_names(text) } else { Vec::new() }
}

/// Returns true if the stage may rewrite the line.
pub fn writes_line(stage: &PipelineStage) -> bool {
    match stage {
        PipelineStage::LineFormat(_) | PipelineStage::Decolorize | PipelineStage::Unpack => true,
        PipelineStage::Filter(_)
        | PipelineStage::Json(_)
        | PipelineStage::Logfmt { .. }
        | PipelineStage::Pattern(_)
        | PipelineStage::Regexp(_)
        | PipelineStage::Labels(_)
        | PipelineStage::LabelFormat(_)
        | PipelineStage::Drop(_)
        | PipelineStage::Keep(_)
        | PipelineStage::Search(_)
        | PipelineStage::Unicode
        | PipelineStage::Extract
        | PipelineStage::ExtractValues(_) => false,
    }
}

impl CompiledStage {
    fn new(stage: &PipelineStage, dialect: Dialect) -> Result<Self, QueryError> {
        Ok(match stage {
            PipelineStage::Filter(_) => Self::Filter(LineFilters::new(std::slice::from_ref(stage))?),
            PipelineStage::Json(extractions) => Self::Json(JsonParser::new(extractions, dialect)?),
            PipelineStage::Logfmt { strict, keep_empty, fields } => {
                Self::Logfmt(LogfmtParser::new(*strict, *keep_empty, fields))
            }
            PipelineStage::Pattern(text) => Self::Pattern(PatternStageParser(
                PatternExpr::parser(text).map_err(|why| invalid_argument("pattern", text, why))?,
            )),
            PipelineStage::Regexp(text) => Self::Regexp(RegexpParser::new(text)?),
            PipelineStage::Unpack => Self::Unpack,
            PipelineStage::Labels(filter) => Self::Labels(CompiledLabelFilter::new(filter)?),
            PipelineStage::LineFormat(template) => Self::LineFormat(LineFormatter::new(template, dialect)?),
            PipelineStage::LabelFormat(formats) => Self::LabelFormat(LabelFormatter::new(formats, dialect)?),
            PipelineStage::Drop(choices) => Self::Keep(KeepOrDropStage::new(choices, false)?),
            PipelineStage::Keep(choices) => Self::Keep(KeepOrDropStage::new(choices, true)?),
            PipelineStage::Decolorize => Self::Decolorize,
            PipelineStage::Extract => Self::Extract(KeyParser(dialect), Vec::new()),
            PipelineStage::ExtractValues(names) => {
                let names = names.iter().filter(|name| ![ERROR, ERROR_DETAILS].contains(&name.as_str()));
                Self::Extract(KeyParser(dialect), names.cloned().collect())
            }
            PipelineStage::Search(_) | PipelineStage::Unicode => {
                unreachable!("these stages apply to the whole pipeline")
            }
        })
    }

    /// Returns the labels that `keep` or `drop` names.
    fn chosen_names(&self) -> impl Iterator<Item = &String> {
        let stage = if let Self::Keep(stage) = self { Some(stage) } else { None };
        stage.into_iter().flat_map(KeepOrDropStage::names)
    }

    fn regexes_of_templates(&self) -> usize {
        match self {
            Self::LineFormat(writer) => writer.regexes(),
            Self::LabelFormat(writer) => writer.regexes(),
            Self::Filter(_)
            | Self::Json(_)
            | Self::Logfmt(_)
            | Self::Pattern(_)
            | Self::Regexp(_)
            | Self::Unpack
            | Self::Labels(_)
            | Self::Keep(_)
            | Self::Decolorize
            | Self::Extract(..) => 0,
        }
    }

    /// Runs the stage. Returns false if it drops the record.
    fn run<'a>(&'a self, timestamp: i64, record: &mut ProcessedRecord<'a>, named: &[String]) -> bool {
        match self {
            Self::Filter(filters) => return filters.matches(record.line.as_bytes()),
            Self::Labels(condition) => return condition.matches(&mut record.fields),
            Self::Json(parser) => record.parse(parser, named),
            Self::Logfmt(parser) => record.parse(parser, named),
            Self::Pattern(parser) => record.parse(parser, named),
            Self::Regexp(parser) => record.parse(parser, named),
            Self::Unpack => unpack::unpack(record),
            Self::LineFormat(writer) => writer.write(timestamp, record),
            Self::LabelFormat(writer) => writer.write(timestamp, record),
            Self::Keep(keep) => keep.apply(&mut record.fields),
            Self::Decolorize => format::decolorize(record),
            Self::Extract(parser, names) => record.extract(parser, names, named),
        }
        true
    }
}
