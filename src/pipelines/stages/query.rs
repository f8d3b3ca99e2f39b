//! Runs a LogQL log query on single records.

use millpond_base::deletion::Dialect;
use millpond_base::label::{Labels, Spelling, field_name};
use millpond_decode::normalize::{MemberRole, access_fields};
use millpond_query::QueryError;
use millpond_query::ast::{LogQlExpr, PipelineStage};
use millpond_query::budget::discarding;
use millpond_query::filters::CompiledStreamSelector;
use millpond_query::parser::parse_stored;
use millpond_query::pipeline::{ERROR, LogPipeline, PipelineErrorKind, PipelineInput, writes_line};
use millpond_query::search::needs_unicode;

use super::line_filters::{LeadingFilter, has_lost_syntax, passes_all, spells_member};
use super::split::{is_document, may_name_message, role_of_label};
use super::steps::{QueryRun, Step, StepKind};
use crate::record::{JsonOutcome, LineKind, ParseState, PipelineRecord};

/// A log query whose selector is optional.
pub(super) struct RecordQuery {
    selector: Option<CompiledStreamSelector>,
    /// The line filters that see the line as it comes.
    leading: Vec<LeadingFilter>,
    /// Whether a parser reads the members of a document from its text.
    parses_members: bool,
    /// The other stages.
    pub(super) steps: Vec<Step>,
    /// Whether a filter says what to do with errors.
    handles_errors: bool,
    /// Whether a stage may extract labels, which the fields of an access log would shadow.
    pub(super) has_parser: bool,
}

/// Compiles stages so that the names of the fields that they extract keep their spelling. A stored pipeline drops and redacts records, so
/// its dialect stays the same.
pub(super) fn compile(stages: &[PipelineStage]) -> Result<LogPipeline, QueryError> {
    LogPipeline::in_dialect(&[stages, &[PipelineStage::Unicode]].concat(), Dialect::V1)
}

/// Returns true if a query, which must be valid, has names that nodes before the cluster version `RECOVERY` reject or lose.
pub(super) fn uses_unicode(text: &str) -> bool {
    matches!(discarding(|| parse_stored(&with_selector(text))), Ok(LogQlExpr::Logs(logs)) if logs.spelling() == Spelling::Unicode || needs_unicode(&logs))
}

fn with_selector(text: &str) -> String {
    if text.trim_start().starts_with('{') { text.to_owned() } else { format!("{{any=\"stream\"}} {text}") }
}

/// Whether a record passes the filters of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Passes {
    Yes,
    No,
    /// A filter needs a value that could not be read.
    Unknown,
}

pub(super) const UNKNOWN: &str =
    "a filter or template needs a value that could not be parsed, or that the sender has split off the line";

/// Describes an error without its position, which would not be one in the file.
pub(super) fn reason(error: QueryError) -> String {
    if let QueryError::Parse { cause, .. } = error { cause.to_string() } else { error.to_string() }
}

impl RecordQuery {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (text, has_selector) = (text.trim(), text.trim_start().starts_with('{'));
        if !text.starts_with(['{', '|', '!', '#']) {
            return Err(
                r#"expected a selector such as {app="api"}, or a stage such as | json or |= "error""#.to_owned()
            );
        }
        let LogQlExpr::Logs(logs) = discarding(|| parse_stored(&with_selector(text))).map_err(reason)? else {
            return Err("expected a log query, not a metric query".to_owned());
        };
        if logs.stages.iter().any(|stage| matches!(stage, PipelineStage::Search(_))) {
            return Err(
                r#"`| search` works only on stored records; use a line filter such as |~ "(?i)error""#.to_owned()
            );
        }
        let selector = has_selector.then(|| CompiledStreamSelector::new(&logs.matchers)).transpose().map_err(reason)?;
        // Some limits apply to all stages together.
        compile(&logs.stages).map_err(reason)?;
        let first =
            logs.stages.iter().take_while(|stage| stage.is_filter() || **stage == PipelineStage::Decolorize).count();
        let (mut leading, mut steps, mut is_rewritten) = (Vec::new(), Vec::new(), false);
        let mut parses_members = false;
        for (at, stage) in logs.stages.into_iter().enumerate().filter(|(_, stage)| *stage != PipelineStage::Unicode) {
            is_rewritten |= writes_line(&stage);
            if let PipelineStage::Filter(filter) = &stage
                && !is_rewritten
            {
                leading.push(LeadingFilter::new(filter).map_err(reason)?);
            } else {
                parses_members |= !is_rewritten
                    && matches!(&stage, PipelineStage::Regexp(text) | PipelineStage::Pattern(text) if spells_member(text));
                steps.push(Step::new(&stage, at == first).map_err(reason)?);
            }
        }
        let handles_errors = filtered_names(&steps).any(|name| name == ERROR);
        Ok(Self {
            selector,
            leading,
            parses_members,
            handles_errors,
            has_parser: steps.iter().any(Step::is_parser),
            steps,
        })
    }

    pub(super) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    /// Returns the parser if that is the only stage, and renames no key.
    pub(super) fn lone_parser(&self) -> Option<&LogPipeline> {
        let [step] = &self.steps[..] else { return None };
        (step.is_parser() && !step.renames && self.leading.is_empty()).then_some(&step.pipeline)
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        self.selector.as_ref().is_none_or(|selector| selector.matches(labels))
    }

    /// Returns the names that it reads before any parser.
    pub(super) fn unparsed_names(&self) -> impl Iterator<Item = &String> {
        let steps = self.steps.iter().take_while(|step| !step.is_parser());
        steps.filter(|step| step.kind == StepKind::Filter || step.is_formatter()).flat_map(|step| &step.names)
    }

    pub(super) fn passes(&self, record: &PipelineRecord, state: ParseState) -> Passes {
        if self.steps.is_empty() {
            return passes_all(&self.leading, record, state);
        }
        self.run(record, state, false, |_, passes| passes).unwrap_or(Passes::No)
    }

    /// Passes the finished run to `read`, unless a filter certainly drops the record. If that `is_kept` anyway, `read` gets
    /// the run up to the filter.
    pub(super) fn run<T>(
        &self,
        sent: &PipelineRecord,
        state: ParseState,
        is_kept: bool,
        read: impl FnOnce(&mut QueryRun<'_>, Passes) -> T,
    ) -> Option<T> {
        let PipelineRecord { labels, record, .. } = sent;
        let leading = Some(passes_all(&self.leading, sent, state)).filter(|passes| *passes != Passes::No)?;
        let hidden = if self.has_parser { sent.derived_fields() } else { Vec::new() };
        let fields = record.metadata.iter().filter(|field| !hidden.contains(field));
        let metadata: Vec<_> = fields.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let input =
            PipelineInput { timestamp: record.timestamp, line: record.line.as_str(), labels, metadata: &metadata };
        let mut run = QueryRun::new(sent, input, state);
        let failed = self.steps.iter().position(|step| !run.step(step));
        let is_in_doubt = run.is_ambiguous
            || self.is_in_doubt(sent, state, &run, failed)
            || failed.is_some() && self.passes_as_access_log(sent, input, state);
        if failed.is_some() {
            if !is_in_doubt {
                return is_kept.then(|| read(&mut run, Passes::No));
            }
            // The other stages may remove secrets from the record, which is now kept.
            run = QueryRun::new(sent, input, state);
            self.steps.iter().filter(|step| step.kind != StepKind::Filter).all(|step| run.step(step));
        }
        run.finish();
        Some(read(&mut run, if is_in_doubt { Passes::Unknown } else { leading }))
    }

    /// Returns true if a raw line would pass with the fields that `send` and the agent take from an access log.
    fn passes_as_access_log(&self, sent: &PipelineRecord, input: PipelineInput<'_>, state: ParseState) -> bool {
        if self.has_parser || state.line != LineKind::Whole || state.has_matched.is_some() {
            return false;
        }
        let fields = access_fields(&sent.record.line);
        let added = fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let metadata = Vec::from_iter(added.chain(input.metadata.iter().copied()));
        let mut run = QueryRun::new(sent, PipelineInput { metadata: &metadata, ..input }, state);
        !fields.is_empty() && self.steps.iter().all(|step| run.step(step))
    }

    /// Returns true if a filter needs a value that the record may have had. `failed` is the step that it did not pass.
    fn is_in_doubt(
        &self,
        record: &PipelineRecord,
        before: ParseState,
        run: &QueryRun<'_>,
        failed: Option<usize>,
    ) -> bool {
        let (fields, json) = (&run.output.fields, run.state.json);
        let error = fields.error().filter(|_| !self.handles_errors);
        // A filter before the first parser reads what the record came with, and one after the failed step does not matter.
        let is_complete = before.json == JsonOutcome::Complete;
        let start = self.steps.iter().take_while(|step| is_complete && step.kind == StepKind::Filter).count();
        let end = failed.map_or(self.steps.len(), |at| at + 1);
        let names = || filtered_names(&self.steps[start.min(end)..end]);
        let mut missing = names().filter(|name| *name != ERROR && fields.get(name).is_none());
        if error.is_some() || json == JsonOutcome::Failed {
            let asks_only_if_parsed = self.handles_errors && names().all(|name| name == ERROR);
            return missing.next().is_some()
                || run.is_split && json == JsonOutcome::Failed && asks_only_if_parsed
                || failed.is_none() && error == Some(PipelineErrorKind::LabelFilter.as_str());
        }
        // Splitting has moved these members, and the record does not say which it had.
        let is_moved = |name: &str| {
            let is_label = |label: &str| record.labels.get(label.trim_matches('_')).is_some();
            json == JsonOutcome::Split
                && (matches!(role_of_label(name), MemberRole::Time(_))
                    || name.strip_prefix("labels_").is_some_and(is_label))
        };
        // A template writes nothing for such a member, and a parser may have passed it on to a filter under any name.
        let last_filter = self.steps[..end].iter().rposition(|step| step.kind == StepKind::Filter).unwrap_or(0);
        let formatters = self.steps[..failed.unwrap_or(self.steps.len())].iter().filter(|step| step.is_formatter());
        let copying = self.steps[..last_filter].iter().filter(|step| step.is_parser()).chain(formatters);
        let mut copied = copying.flat_map(|step| &step.names).map(|name| field_name(name));
        if copied.any(|name| fields.get(&name).is_none() && is_moved(&name)) {
            return true;
        }
        missing.any(|name| {
            // A message that is a document may have been an object, whose members `| json` names after it.
            let is_of_message = || {
                let (outer, inner) = name.split_once('_').unwrap_or_default();
                before.line.is_message()
                    && may_name_message(outer)
                    && fields.get(inner).is_some()
                    && is_document(record.record.line.as_str())
            };
            let is_unparsed = || self.parses_members && has_lost_syntax(record, before);
            is_moved(name) || is_unparsed() || run.may_be_in_message(name) || is_of_message()
        })
    }
}

fn filtered_names(steps: &[Step]) -> impl Iterator<Item = &String> {
    steps.iter().filter(|step| step.kind == StepKind::Filter).flat_map(|step| &step.names)
}
