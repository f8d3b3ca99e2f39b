//! Runs the stages of a query one at a time on a record, and keeps track of what they do to its line and its secrets.

use std::borrow::Cow;
use std::cell::LazyCell;

use millpond_base::label::Spelling;
use millpond_decode::normalize::TextPairs;
use millpond_query::QueryError;
use millpond_query::ast::{DropKeepSelector, LabelAssignmentValue, PipelineStage};
use millpond_query::pipeline::{
    ERROR, ERROR_DETAILS, LabelOrigin, LogPipeline, PipelineErrorKind, PipelineInput, ProcessedRecord, formatted_names,
};
use serde::de::IgnoredAny;

use super::query::compile;
use super::split::{
    WRAPPER_KEY, document, has_members, is_added, is_certain, is_document, is_inside, may_name_message,
};
use super::unsplit::Members;
use crate::record::{JsonOutcome, LineKind, MessageName, MessagePlace, ParseState, PipelineRecord};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepKind {
    Filter,
    /// A `| json` that only filters and `decolorize` precede.
    LeadingJson,
    Parser,
    /// A `line_format` without `__line__`.
    NewLine,
    /// `decolorize`, or a `line_format` with `__line__`.
    LineEdit,
    LabelFormat,
    Drop,
    Keep,
}

/// One stage of a query.
pub(super) struct Step {
    pub(super) kind: StepKind,
    pub(super) pipeline: LogPipeline,
    /// The labels that it reads, or the keys that it extracts.
    pub(super) names: Vec<String>,
    /// The labels that `label_format` sets, that a parser gives to those keys, or that `drop` removes whatever their values.
    pub(super) targets: Vec<String>,
    /// Whether the targets differ from the names.
    pub(super) renames: bool,
    pub(super) is_json: bool,
    /// The new names that `label_format` gives to existing labels.
    aliases: Vec<String>,
    /// The expression, if it gives names to parts of a line that does not name them.
    captures: Option<String>,
}

impl Step {
    pub(super) fn new(stage: &PipelineStage, is_leading: bool) -> Result<Self, QueryError> {
        let pipeline = compile(std::slice::from_ref(stage))?;
        let (mut names, mut targets) = (formatted_names(stage), Vec::new());
        names.append(&mut pipeline.filtered_names().0);
        if let PipelineStage::Json(keys) | PipelineStage::Logfmt { fields: keys, .. } = stage {
            (names, targets) = keys.iter().map(|key| (key.expression.clone(), key.label.clone())).unzip();
        }
        let mut aliases = Vec::new();
        if let PipelineStage::LabelFormat(formats) = stage {
            let renames = formats.iter().filter(|format| matches!(format.source, LabelAssignmentValue::Rename(_)));
            aliases.extend(renames.map(|format| format.label.clone()));
            targets.extend(formats.iter().map(|format| format.label.clone()));
        }
        if let PipelineStage::Drop(choices) | PipelineStage::Keep(choices) = stage {
            names.extend(choices.iter().map(|choice| match choice {
                DropKeepSelector::Name(name) => name.clone(),
                DropKeepSelector::Where(matcher) => matcher.name.clone(),
            }));
        }
        if let PipelineStage::Drop(choices) = stage {
            let plain = |choice: &_| if let DropKeepSelector::Name(name) = choice { Some(name.clone()) } else { None };
            targets.extend(choices.iter().filter_map(plain));
        }
        let kind = match stage {
            PipelineStage::Filter(_) | PipelineStage::Labels(_) | PipelineStage::Search(_) | PipelineStage::Unicode => {
                StepKind::Filter
            }
            PipelineStage::Json(_) if is_leading => StepKind::LeadingJson,
            PipelineStage::Json(_)
            | PipelineStage::Logfmt { .. }
            | PipelineStage::Pattern(_)
            | PipelineStage::Regexp(_)
            | PipelineStage::Unpack
            | PipelineStage::Extract
            | PipelineStage::ExtractValues(_) => StepKind::Parser,
            PipelineStage::LineFormat(text) if !text.contains("__line__") => StepKind::NewLine,
            PipelineStage::LineFormat(_) | PipelineStage::Decolorize => StepKind::LineEdit,
            PipelineStage::LabelFormat(_) => StepKind::LabelFormat,
            PipelineStage::Drop(_) => StepKind::Drop,
            PipelineStage::Keep(_) => StepKind::Keep,
        };
        let is_json = matches!(stage, PipelineStage::Json(_));
        let captures = if let PipelineStage::Pattern(text) | PipelineStage::Regexp(text) = stage {
            Some(text.clone())
        } else {
            None
        };
        Ok(Self { kind, pipeline, renames: names != targets, names, targets, is_json, aliases, captures })
    }

    pub(super) fn is_parser(&self) -> bool {
        matches!(self.kind, StepKind::LeadingJson | StepKind::Parser)
    }

    /// Returns true if this is a `drop` that names the label, or a `keep` that does not.
    pub(super) fn may_remove(&self, label: &str) -> bool {
        matches!(self.kind, StepKind::Drop | StepKind::Keep)
            && self.names.iter().any(|name| name == label) == (self.kind == StepKind::Drop)
    }

    /// Returns true if it gives this name to a value that has none in the line, or another.
    pub(super) fn gives_name(&self, label: &str) -> bool {
        let is_renamed = || self.names.iter().zip(&self.targets).any(|(key, target)| target == label && key != label);
        self.captures.as_ref().is_some_and(|text| text.contains(&format!("<{label}>")))
            || self.is_parser() && is_renamed()
            || self.aliases.iter().any(|alias| alias == label)
    }

    /// Like [`Self::may_remove`], unless that depends on the label's value.
    pub(super) fn removes(&self, label: &str) -> bool {
        self.may_remove(label) && (self.kind == StepKind::Keep || self.targets.iter().any(|target| target == label))
    }

    /// Returns true if this is a `label_format` that sets the label.
    pub(super) fn sets(&self, label: &str) -> bool {
        self.kind == StepKind::LabelFormat && self.targets.iter().any(|target| target == label)
    }

    pub(super) fn is_formatter(&self) -> bool {
        matches!(self.kind, StepKind::NewLine | StepKind::LineEdit | StepKind::LabelFormat)
    }
}

/// A record on its way through the steps of one query.
pub(super) struct QueryRun<'a> {
    record: &'a PipelineRecord,
    input: PipelineInput<'a>,
    pub(super) output: ProcessedRecord<'a>,
    pub(super) state: ParseState,
    /// The values that the steps have copied, under the names by which they read them.
    pub(super) copied: TextPairs,
    /// The labels that a step has removed after a parser has captured parts of the line.
    pub(super) removed: TextPairs,
    has_captures: bool,
    /// Set if `| json` has taken the fields for the members.
    pub(super) is_split: bool,
    /// Set if a template was skipped, because it lacked the values of the line.
    pub(super) loses_line: bool,
    /// Set if a filter has different results for two readings of a split record, or lacks a value that the line may have.
    pub(super) is_ambiguous: bool,
    /// The label and the value of the message, once `| json` has extracted it.
    message: Option<(&'a str, Cow<'a, str>)>,
}

impl<'a> QueryRun<'a> {
    pub(super) fn new(record: &'a PipelineRecord, input: PipelineInput<'a>, state: ParseState) -> Self {
        let mut run = Self {
            record,
            input,
            output: ProcessedRecord::new(&input, Spelling::Unicode),
            state,
            copied: Vec::new(),
            removed: Vec::new(),
            has_captures: false,
            is_split: false,
            loses_line: false,
            is_ambiguous: false,
            message: None,
        };
        match (state.message, &record.message) {
            (MessagePlace::Line, Some(name)) => run.extract_message(name.label.as_str()),
            (MessagePlace::Field, Some(MessageName { label, .. })) => {
                run.message = record.value(label.as_str()).map(|value| (label.as_str(), value.into()));
            }
            (MessagePlace::Nowhere, _) | (_, None) => {}
        }
        run
    }

    /// Returns false if a filter drops the record.
    pub(super) fn step(&mut self, step: &'a Step) -> bool {
        if step.is_parser() {
            self.parse(step);
            return true;
        }
        if step.is_formatter() {
            step.names.iter().for_each(|name| self.note_copy(name, name));
        }
        if step.kind == StepKind::NewLine {
            // The template would write a line without the values that it expects, and the text would be lost.
            if self.output.fields.error().is_some() || self.lacks_values(step) {
                self.loses_line = true;
                return true;
            }
            self.state.has_matched = None;
            if self.state.line.is_message() {
                self.state.line = LineKind::Formatted;
            }
        }
        if self.has_captures && matches!(step.kind, StepKind::Drop | StepKind::Keep) {
            let parsed = self.output.fields.with_origin(LabelOrigin::Parsed);
            let removed = parsed.filter(|(name, _)| step.may_remove(name));
            self.removed.extend(removed.map(|(name, value)| (name.into(), value.into())));
        }
        self.is_ambiguous |= step.kind == StepKind::Filter && self.lacks_member(step);
        // A mask for the line must not leave its text in the label.
        let edited = self.message_label().filter(|label| step.kind == StepKind::LineEdit && self.is_line(label));
        let of_outer = self.filter_outer(step).or_else(|| self.filter_without_lists(step));
        let passes = step.pipeline.leading_line_filters().matches(self.output.line.as_bytes())
            && step.pipeline.process(self.input.timestamp, &mut self.output);
        self.is_ambiguous |= of_outer == Some(!passes);
        edited.into_iter().for_each(|label| self.extract_message(label));
        passes
    }

    /// Returns true if a step reads a value that is no field only because the record has no room for it, or its document was not split.
    fn lacks_member(&self, step: &Step) -> bool {
        if !self.record.lacks_fields && !self.record.is_unsplit() {
            return false;
        }
        let members = LazyCell::new(|| Members::of_unsplit(self.record));
        let mut missing = step
            .names
            .iter()
            .filter(|name| ![ERROR, ERROR_DETAILS].contains(&name.as_str()) && self.value(name).is_none());
        missing.any(|name| self.record.lacks_fields || members.as_ref().is_some_and(|members| members.may_have(name)))
    }

    /// If a filter reads a member of the message that has the message's own name, returns its result for the whole message.
    fn filter_outer(&self, step: &'a Step) -> Option<bool> {
        let own = self.line_name().filter(|_| step.kind == StepKind::Filter && is_document(&self.output.line))?;
        let label = own.label.as_str();
        let is_inner = self.value(label).is_some() && !self.is_line(label) && is_certain(own, self.record);
        (is_inner && step.names.iter().any(|name| name == label)).then_some(())?;
        let mut outer = self.output.clone();
        outer.fields.set(label, self.output.line.clone(), LabelOrigin::Parsed);
        Some(step.pipeline.process(self.input.timestamp, &mut outer))
    }

    /// `| json` skips lists, which a sender keeps as fields. If a filter reads one, returns its result without them.
    fn filter_without_lists(&self, step: &'a Step) -> Option<bool> {
        (step.kind == StepKind::Filter && self.state.json == JsonOutcome::Split).then_some(())?;
        let is_list = |text: &str| text.starts_with('[') && serde_json::from_str::<Vec<IgnoredAny>>(text).is_ok();
        let mut lists = step.names.iter().filter(|name| self.value(name).is_some_and(is_list)).peekable();
        lists.peek()?;
        let mut whole = self.output.clone();
        lists.for_each(|name| whole.fields.set(name.as_str(), Cow::Borrowed(""), LabelOrigin::Parsed));
        Some(step.pipeline.process(self.input.timestamp, &mut whole))
    }

    fn extract_message(&mut self, label: &'a str) {
        self.output.fields.set(label, self.output.line.clone(), LabelOrigin::Parsed);
        self.message = Some((label, self.output.line.clone()));
    }

    /// Returns the label of the message, unless a step has removed it or given it another value.
    fn message_label(&self) -> Option<&'a str> {
        let (label, message) = self.message.as_ref()?;
        (self.output.fields.get(label) == Some(message)).then_some(label)
    }

    fn is_line(&self, label: &str) -> bool {
        self.output.fields.get(label) == Some(&self.output.line)
    }

    /// Returns the name of the line, while that is the message of a split record.
    fn line_name(&self) -> Option<&'a MessageName> {
        self.record.message.as_ref().filter(|_| self.state.line.is_message())
    }

    /// Returns true if `| json` might have extracted the missing label `name` from the message, had it not become the line.
    pub(super) fn may_be_in_message(&self, name: &str) -> bool {
        let is_parsed = self.state.has_matched.is_some() || self.state.json != JsonOutcome::Complete;
        self.record.message.as_ref().filter(|_| is_parsed).is_some_and(|own| {
            let is_unextracted = self.state.line.is_message() && is_document(&self.output.line);
            own.is_guessed && !own.is(name) && may_name_message(name)
                || is_unextracted && (own.is(name) || is_inside(name, own.label.as_str()))
        })
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.output.fields.get(name).filter(|value| !value.is_empty())
    }

    fn note_copy(&mut self, source: &str, label: &str) {
        self.copied.extend(self.value(label).map(|value| (source.into(), value.into())));
    }

    fn parse(&mut self, step: &'a Step) {
        self.has_captures |= step.captures.is_some();
        let has_matched = if step.kind == StepKind::LeadingJson && self.state.line != LineKind::Whole {
            self.parse_split(step)
        } else {
            if self.state.json == JsonOutcome::Failed {
                self.state.json = JsonOutcome::Complete;
            }
            self.parse_line(step)
        };
        self.state.has_matched = Some(has_matched || self.state.has_matched == Some(true));
        for (key, label) in step.names.iter().zip(&step.targets).filter(|(key, label)| key != label) {
            self.note_copy(key, label);
        }
    }

    /// Returns true if the parser has extracted a value.
    fn parse_line(&mut self, step: &'a Step) -> bool {
        let is_value = |(name, value): &(&str, &str)| !value.is_empty() && !name.starts_with("__");
        let before = self.output.fields.with_origin(LabelOrigin::Parsed).filter(is_value).count();
        step.pipeline.process(self.input.timestamp, &mut self.output);
        if let Some(own) = self.line_name().filter(|own| own.is_secret) {
            let parts = self.output.fields.with_origin(LabelOrigin::Parsed).filter(is_value);
            self.copied.extend(parts.map(|(_, value)| (own.key.clone(), value.into())));
        }
        self.output.fields.with_origin(LabelOrigin::Parsed).filter(is_value).nth(before).is_some()
    }

    /// Like [`Self::parse_line`], for a leading `| json` on a record whose members may be in its fields.
    fn parse_split(&mut self, step: &'a Step) -> bool {
        let (name, is_wrapped) = (self.line_name(), self.state.line == LineKind::Wrapped);
        let named = name.filter(|name| !name.is_guessed || name.is(WRAPPER_KEY));
        // A container's plain text, such as a panic, lacks the members that its other lines have.
        let is_document_of_fields =
            is_wrapped || has_members(&self.input) || named.is_some_and(|name| !name.is(WRAPPER_KEY));
        self.state.json = if is_document_of_fields { JsonOutcome::Split } else { JsonOutcome::Failed };
        if !is_wrapped && is_document(&self.output.line) {
            let has_matched = self.parse_line(step);
            if named.is_none() || self.output.fields.error() != Some(PipelineErrorKind::Json.as_str()) {
                self.state.json = if is_document_of_fields { JsonOutcome::Split } else { JsonOutcome::Complete };
                return has_matched;
            }
            // The document was valid, although its message only starts like one.
            [ERROR, ERROR_DETAILS].iter().for_each(|label| drop(self.output.fields.remove(label)));
            self.state.json = JsonOutcome::Failed;
        }
        self.is_split = true;
        if step.names.is_empty() {
            let label = name.map(|name| name.label.as_str()).filter(|label| self.output.fields.get(label).is_none());
            label.into_iter().for_each(|label| self.extract_message(label));
            return self.state.json == JsonOutcome::Split;
        }
        let input = PipelineInput { line: &self.output.line, ..self.input };
        let line = document(&input, name.map(|name| name.key.as_str())).to_string();
        let found = step.pipeline.run(&PipelineInput { line: &line, ..self.input });
        for (name, value) in found.iter().flat_map(|found| found.fields.with_origin(LabelOrigin::Parsed)) {
            self.output.fields.set(name.to_owned(), value.to_owned(), LabelOrigin::Parsed);
        }
        // With named keys, the message may be in no field.
        false
    }

    fn lacks_values(&self, template: &Step) -> bool {
        let names = || template.names.iter().map(String::as_str);
        let is_unparsed = self.state.has_matched.is_none() && self.state.json == JsonOutcome::Complete;
        // The other members would be in no field.
        let is_lent = |name: &str| self.record.lent.iter().any(|(lent, _)| lent.as_str() == name);
        if is_unparsed && names().any(is_lent) {
            return true;
        }
        if names().any(|name| self.value(name).is_some() && self.record.message.iter().any(|own| own.is(name))) {
            return false;
        }
        let is_unextracted = is_unparsed || is_document(&self.output.line);
        if self.line_name().is_some_and(|own| !own.is_guessed && is_unextracted && names().any(|name| own.is(name))) {
            return true;
        }
        let sent_labels = self.record.sent_labels();
        let is_from_line =
            |name: &str| self.value(name).is_some() && sent_labels.get(name).is_none() && !is_added(name);
        let is_incomplete = names().any(|name| self.value(name).is_none());
        let is_unmatched = self.state.has_matched == Some(false);
        is_incomplete && (is_unmatched || !names().any(is_from_line))
            || is_unmatched && self.is_split && self.state.json == JsonOutcome::Failed
    }

    /// Decides where the message is for the next stage.
    pub(super) fn finish(&mut self) {
        if self.output.fields.error() == Some(PipelineErrorKind::Json.as_str()) {
            self.state.json = JsonOutcome::Failed;
        }
        self.state.message = match self.message_label() {
            Some(label) if self.is_line(label) => {
                self.output.fields.remove(label);
                MessagePlace::Line
            }
            Some(_) => MessagePlace::Field,
            None => MessagePlace::Nowhere,
        };
    }
}
