//! Runs the stages of a query one at a time on a record, and keeps track of what they do to its line and its secrets.

use std::borrow::Cow;

use millpond_base::label::Spelling;
use millpond_base::record::SharedText;
use millpond_decode::normalize::TextPairs;
use millpond_query::QueryError;
use millpond_query::ast::{DropKeepSelector, PipelineStage};
use millpond_query::pipeline::{
    LabelOrigin, LogPipeline, PipelineErrorKind, PipelineInput, ProcessedRecord, formatted_names,
};

use super::query::compile;
use super::split::{MESSAGE_KEYS, WRAPPER_KEY, document, has_members, is_added, is_document, may_name_message};
use crate::record::{JsonOutcome, MessagePlace, ParseState, PipelineRecord};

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
    pipeline: LogPipeline,
    /// The labels that it reads, or the keys that it extracts.
    pub(super) names: Vec<String>,
    /// The labels that `label_format` sets, or that a parser gives to those keys.
    targets: Vec<String>,
    /// Whether the query extracts or formats the member [`WRAPPER_KEY`].
    pub(super) unwraps: bool,
}

impl Step {
    pub(super) fn new(stage: &PipelineStage, is_leading: bool) -> Result<Self, QueryError> {
        let pipeline = compile(std::slice::from_ref(stage))?;
        let (mut names, mut targets) = (formatted_names(stage), Vec::new());
        names.append(&mut pipeline.filtered_names().0);
        if let PipelineStage::Json(keys) | PipelineStage::Logfmt { fields: keys, .. } = stage {
            (names, targets) = keys.iter().map(|key| (key.expression.clone(), key.label.clone())).unzip();
        }
        if let PipelineStage::LabelFormat(formats) = stage {
            targets.extend(formats.iter().map(|format| format.label.clone()));
        }
        if let PipelineStage::Drop(choices) | PipelineStage::Keep(choices) = stage {
            names.extend(choices.iter().map(|choice| match choice {
                DropKeepSelector::Name(name) => name.clone(),
                DropKeepSelector::Where(matcher) => matcher.name.clone(),
            }));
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
            | PipelineStage::Extract => StepKind::Parser,
            PipelineStage::LineFormat(text) if !text.contains("__line__") => StepKind::NewLine,
            PipelineStage::LineFormat(_) | PipelineStage::Decolorize => StepKind::LineEdit,
            PipelineStage::LabelFormat(_) => StepKind::LabelFormat,
            PipelineStage::Drop(_) => StepKind::Drop,
            PipelineStage::Keep(_) => StepKind::Keep,
        };
        Ok(Self { kind, pipeline, names, targets, unwraps: false })
    }

    pub(super) fn is_parser(&self) -> bool {
        matches!(self.kind, StepKind::LeadingJson | StepKind::Parser)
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
    /// Set if `| json` has taken the fields for the members.
    pub(super) is_split: bool,
    /// Set if a template was skipped, because it lacked the values of the line.
    pub(super) loses_line: bool,
    /// Set if the line is no longer the member that it was.
    pub(super) has_new_line: bool,
    message: Option<Cow<'a, str>>,
    /// The labels that hold `message`, because a step has asked for them.
    aliases: Vec<&'a str>,
}

impl<'a> QueryRun<'a> {
    /// `input` must lack the field of the message.
    pub(super) fn new(record: &'a PipelineRecord, input: PipelineInput<'a>) -> Self {
        let message = match &record.parsed.message {
            MessagePlace::Nowhere => None,
            MessagePlace::Line => Some(input.line),
            MessagePlace::Field(name) => {
                record.field_index(name.as_str()).map(|at| record.record.metadata[at].1.as_str())
            }
        };
        Self {
            record,
            input,
            output: ProcessedRecord::new(&input, Spelling::Unicode),
            state: record.parsed.clone(),
            copied: Vec::new(),
            is_split: false,
            loses_line: false,
            has_new_line: false,
            message: message.map(Cow::Borrowed),
            aliases: Vec::new(),
        }
    }

    /// Returns false if a filter drops the record.
    pub(super) fn step(&mut self, step: &'a Step) -> bool {
        if step.is_parser() {
            self.parse(step);
            return true;
        }
        self.name_message(step);
        if step.is_formatter() {
            step.names.iter().for_each(|name| self.note_copy(name, name));
        }
        if step.kind == StepKind::NewLine {
            // The template would write a line without the values that it expects, and the text would be lost.
            if self.output.fields.error().is_some() || self.lacks_values(step) {
                self.loses_line = true;
                return true;
            }
            (self.state.has_matched, self.has_new_line) = (None, true);
            let is_wrapper = |name: &&String| {
                self.aliases.contains(&name.as_str())
                    && (*name == WRAPPER_KEY && self.is_of_container()
                        || self.message.as_deref().is_some_and(is_document))
            };
            if let Some(name) = step.names.iter().find(is_wrapper) {
                self.state.wrapper_name = Some(name.as_str().into());
            }
        }
        let free: Vec<_> = step.targets.iter().filter(|target| self.may_be_message(target)).collect();
        let edits_message = step.kind == StepKind::LineEdit && self.message.as_ref() == Some(&self.output.line);
        let passes = step.pipeline.leading_line_filters().matches(self.output.line.as_bytes())
            && step.pipeline.process(self.input.timestamp, &mut self.output);
        if edits_message {
            self.set_message(self.output.line.clone());
        }
        // A new value for a label that the step has not read may replace the message, or stand beside it.
        for target in free.into_iter().filter(|target| self.output.fields.get(target).is_some()) {
            self.state.dropped_names.push(target.as_str().into());
            self.state.is_message_dropped = true;
        }
        self.follow_aliases(step);
        passes
    }

    /// Applies to the message what a step has done to one of its labels.
    fn follow_aliases(&mut self, step: &Step) {
        let fields = &self.output.fields;
        for alias in self.aliases.extract_if(.., |alias| fields.get(alias).is_none()) {
            self.state.dropped_names.push(alias.into());
            self.state.is_message_dropped = true;
        }
        let mut values = self.aliases.iter().filter_map(|alias| fields.get(alias));
        if let Some(changed) = values.find(|value| Some(*value) != self.message.as_deref()) {
            self.set_message(changed.to_owned().into());
        }
        if step.kind == StepKind::Keep && self.aliases.is_empty() {
            self.message = None;
        }
    }

    fn set_message(&mut self, message: Cow<'a, str>) {
        self.aliases.iter().for_each(|alias| self.output.fields.set(*alias, message.clone(), LabelOrigin::Parsed));
        self.message = Some(message);
    }

    /// Returns true if `name` may be the member that the line was, although the line has been parsed as a document.
    pub(super) fn may_be_document(&self, name: &str) -> bool {
        self.may_be_message(name) && self.message.as_ref().is_some_and(|message| is_document(message))
    }

    fn is_of_container(&self) -> bool {
        ["stream", "source"].iter().any(|name| matches!(self.value(name), Some("stdout" | "stderr")))
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.output.fields.get(name).filter(|value| !value.is_empty())
    }

    fn may_be_message(&self, name: &str) -> bool {
        let is_inside = |field: &str| field.strip_prefix(name).is_some_and(|rest| rest.starts_with('.'));
        may_name_message(name, self.record.message_key.as_ref().map(SharedText::as_str))
            && self.state.wrapper_name.as_ref().is_none_or(|wrapper| wrapper.as_str() == name)
            && self.value(name).is_none()
            && (self.is_of_container() || !self.input.metadata.iter().any(|(field, _)| is_inside(field)))
    }

    fn note_copy(&mut self, source: &str, label: &str) {
        self.copied.extend(self.value(label).map(|value| (source.into(), value.into())));
    }

    fn parse(&mut self, step: &'a Step) {
        let extracted = |output: &ProcessedRecord<'_>| {
            output
                .fields
                .with_origin(LabelOrigin::Parsed)
                .filter(|(name, value)| !value.is_empty() && !name.starts_with("__"))
                .count()
        };
        let may_be_split = step.kind == StepKind::LeadingJson && self.record.may_be_split;
        let is_wrapped = step.unwraps && self.is_of_container();
        let is_split = may_be_split && (is_wrapped || !is_document(&self.output.line));
        let is_with_members = may_be_split && (is_wrapped || has_members(&self.input));
        if is_with_members {
            self.state.json = JsonOutcome::Split;
        } else if is_split || self.state.json == JsonOutcome::Failed {
            self.state.json = if is_split { JsonOutcome::Failed } else { JsonOutcome::Complete };
        }
        if may_be_split && step.names.is_empty() && self.message.is_none() {
            self.message = Some(self.output.line.clone());
        }
        let has_matched = if is_split {
            self.is_split = true;
            self.extract_from_fields(step);
            // With named keys, the message is in no field.
            is_with_members && step.names.is_empty()
        } else {
            let before = extracted(&self.output);
            step.pipeline.process(self.input.timestamp, &mut self.output);
            extracted(&self.output) > before
        };
        self.state.has_matched = Some(has_matched || self.state.has_matched == Some(true));
        for (key, label) in step.names.iter().zip(&step.targets).filter(|(key, label)| key != label) {
            self.note_copy(key, label);
        }
    }

    fn extract_from_fields(&mut self, step: &Step) {
        if step.names.is_empty() {
            return;
        }
        let keys = step.names.iter().map(String::as_str).filter(|key| self.may_be_message(key));
        let line = document(&PipelineInput { line: &self.output.line, ..self.input }, keys).to_string();
        let found = step.pipeline.run(&PipelineInput { line: &line, ..self.input });
        for (name, value) in found.iter().flat_map(|found| found.fields.with_origin(LabelOrigin::Parsed)) {
            self.output.fields.set(name.to_owned(), value.to_owned(), LabelOrigin::Parsed);
        }
    }

    /// Makes the message a label if the step asks for one by a name that it may have had.
    fn name_message(&mut self, step: &'a Step) {
        let Some(message) = self.message.clone() else { return };
        // A line that is JSON is more often a whole document than a member of one.
        let is_member = !is_document(&message) || step.is_formatter() && self.state.json == JsonOutcome::Split;
        for name in step.names.iter().map(String::as_str) {
            let is_free =
                self.may_be_message(name) && self.state.dropped_names.iter().all(|dropped| dropped.as_str() != name);
            // A template may name several for different senders, and must not get the message twice.
            if is_free && (is_member || name == WRAPPER_KEY) && !(step.is_formatter() && self.names_alias(step)) {
                self.output.fields.set(name, message.clone(), LabelOrigin::Parsed);
                self.aliases.push(name);
            }
        }
        self.state.is_message_dropped &= !(step.is_formatter() && self.names_alias(step));
    }

    fn names_alias(&self, step: &Step) -> bool {
        step.names.iter().any(|name| self.aliases.contains(&name.as_str()))
    }

    fn lacks_values(&self, template: &Step) -> bool {
        let names = || template.names.iter().map(String::as_str);
        if self.names_alias(template)
            || self.is_split && names().any(|name| MESSAGE_KEYS.contains(&name) && self.value(name).is_some())
        {
            return false;
        }
        let sent_labels = self.record.earlier.first().map_or(&self.record.labels, |(labels, _)| labels);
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
        self.aliases.iter().for_each(|alias| drop(self.output.fields.remove(alias)));
        self.state.message = MessagePlace::Nowhere;
        let Some(message) = self.message.take() else { return };
        let earlier = if let MessagePlace::Field(name) = &self.record.parsed.message { Some(name) } else { None };
        let is_member = earlier.is_some()
            || !self.aliases.is_empty()
            || self.state.json == JsonOutcome::Split && !is_document(&message);
        let known = earlier.or(self.record.message_key.as_ref()).map(SharedText::as_str);
        let mut names = self.aliases.last().copied().into_iter().chain(known).chain(MESSAGE_KEYS);
        self.state.message = match names.find(|name| self.output.fields.get(name).is_none()) {
            _ if message == self.output.line => MessagePlace::Line,
            Some(name) if is_member && !self.state.is_message_dropped => {
                self.output.fields.set(name, message, LabelOrigin::Parsed);
                MessagePlace::Field(name.into())
            }
            _ => MessagePlace::Nowhere,
        };
    }
}
