//! Runs LogQL stages and stores their output: filters drop the record, and extracted labels become fields.

use std::cmp::Reverse;
use std::mem::{replace, take};

use millpond_base::label::{Labels, Spelling};
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_decode::normalize::{TextPairs, access_fields};
use millpond_query::pipeline::{ERROR, ERROR_DETAILS, LabelOrigin, PipelineErrorKind, RecordLabels, visible_name};
use serde::Deserialize;

use super::labels::is_valid_label;
use super::query::{Passes, RecordQuery, UNKNOWN};
use super::steps::QueryRun;
use super::{Stage, StageContext, Verdict};
use crate::record::{LineKind, ParseState, PipelineRecord, is_slice_of};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    query: String,
}

pub(super) struct LogQlStage(RecordQuery);

impl Stage for LogQlStage {
    type Settings = Settings;

    fn new(Settings { query }: Settings) -> Result<Self, String> {
        let query = RecordQuery::parse(&query).map_err(|why| format!("invalid `query`: {why}"))?;
        if query.has_selector() {
            return Err("`query` has only stages, such as `| json`; put the selector in `match`".to_owned());
        }
        Ok(Self(query))
    }

    fn apply(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> Verdict {
        let sent = record.record.metadata.len();
        if self.add_plain_keys(record, &mut context.names).is_some() {
            let has_matched = record.record.metadata.len() > sent || record.parsed.has_matched == Some(true);
            record.parsed = ParseState { has_matched: Some(has_matched), ..ParseState::default() };
            record.failure = None;
            if context.keeps_earlier {
                keep_earlier(record, record.record.metadata[..sent].to_vec());
            }
            return Verdict::Keep;
        }
        record.record.metadata.truncate(sent);
        let derived = record.derived_fields();
        let read = |run: &mut QueryRun<'_>, passes| {
            let QueryRun { output, state, copied, removed, loses_line, .. } = run;
            // The template may have been meant to mask the line.
            if output.is_too_slow {
                context.pace.stop();
            }
            let (metadata, is_complete) = fields(record, &output.fields, &mut context.names);
            let is_unchanged = std::ptr::eq(output.line.as_bytes(), record.record.line.as_bytes());
            // A record that a filter has stopped only gains the fields that were extracted before.
            let line = (!is_unchanged && passes != Passes::No).then(|| share(&record.record.line, &output.line));
            let failure = match output.fields.error() {
                Some(error) if error == PipelineErrorKind::Json.as_str() => Some("the line is not a JSON object"),
                Some(_) => Some("a parser, comparison or template set __error__"),
                None if passes == Passes::Unknown => Some(UNKNOWN),
                None if *loses_line => Some("a template lacks the values of the line"),
                None => (!is_complete).then_some("the extracted fields do not all fit in a record"),
            };
            let notes = (*state, take(copied), take(removed), is_complete);
            (line, metadata, labels(&record.labels, &output.fields), failure, notes)
        };
        let Some((line, metadata, labels, failure, notes)) = self.0.run(record, record.parsed, context.keeps_all, read)
        else {
            return Verdict::Drop;
        };
        let (state, mut copied, removed, is_complete) = notes;
        record.lacks_fields |= !is_complete;
        record.parsed = state;
        record.copied.append(&mut copied);
        // Such names may be equal on Loki's routes.
        record.has_new_names |= metadata.iter().any(|(name, _)| !name.as_bytes().is_ascii());
        let old = replace(&mut record.record.metadata, metadata);
        if context.keeps_earlier {
            keep_earlier(record, [old, removed].concat());
        }
        record.failure = failure;
        let is_rewritten = line.is_some();
        if let Some(line) = line {
            record.record.line = line;
        }
        if !record.derived.is_empty() {
            self.restore_derived(record, derived, is_rewritten);
        }
        if let Some(labels) = labels {
            record.relabel(labels.iter());
        }
        Verdict::Keep
    }

    fn query(&self) -> Option<&RecordQuery> {
        Some(&self.0)
    }
}

impl LogQlStage {
    /// A shortcut for the commonest stage, a lone parser on a whole line. Returns `None` if there is an error, a limit is reached, or a name
    /// needs the rules of [`RecordLabels`]. It may then have added some fields.
    fn add_plain_keys(&self, input: &mut PipelineRecord, names: &mut Vec<SharedText>) -> Option<()> {
        let parser = self.0.lone_parser()?;
        let is_whole = input.parsed.line == LineKind::Whole && input.message.is_none() && input.derived.is_empty();
        let (mut bytes, sent) = (input.record.raw_bytes() - input.record.line.len(), input.record.metadata.len());
        let (Record { line, metadata: fields, .. }, labels) = (&mut input.record, &input.labels);
        let is_complete = is_whole
            && all_names(fields, labels, is_plain)
            && parser.only_parse(line.as_str(), |name, value| {
                bytes += name.len() + value.len();
                fields.push((shared_name(names, fields.len() - sent, line, name), share(line, value)));
                let fits = fields.len() <= METADATA_FIELDS_MAX
                    && bytes <= METADATA_BYTES_MAX
                    && name.len() <= LABEL_NAME_BYTES_MAX;
                fits && is_plain(name.as_bytes())
                    && all_names(&fields[..sent], labels, |sent| !is_spelled(sent, name.as_bytes()))
            });
        is_complete.then_some(())?;
        fields[sent..].sort_by(|(left, _), (right, _)| left.as_bytes().iter().cmp(right.as_bytes()));
        let is_distinct = fields[sent..].windows(2).all(|pair| pair[0].0 != pair[1].0);
        fields.extract_if(sent.., |(_, value)| value.is_empty()).for_each(drop);
        is_distinct.then_some(())
    }

    /// Restores the fields of an access log that the query has left alone, and makes them follow a new line.
    fn restore_derived(&self, record: &mut PipelineRecord, mut derived: TextPairs, is_rewritten: bool) {
        derived.retain(|field @ (name, _)| {
            // A query with a parser has not seen them.
            if self.0.has_parser {
                record.field_index(name.as_str()).is_none()
                    && !self.0.steps.iter().any(|step| step.may_remove(name.as_str()))
            } else {
                record.record.metadata.contains(field)
            }
        });
        record.derived = derived.iter().map(|(name, _)| name.clone()).collect();
        record.record.metadata.retain(|field| !derived.contains(field));
        if is_rewritten && !derived.is_empty() {
            derived = access_fields(&record.record.line);
            derived.retain(|(name, _)| record.derived.contains(name));
            record.derived.retain(|name| derived.iter().any(|(own, _)| own == name));
        }
        record.record.metadata.append(&mut derived);
    }
}

/// Returns true for an ASCII name that is neither reserved nor the result of a collision.
#[inline]
fn is_plain(name: &[u8]) -> bool {
    name.first().is_some_and(u8::is_ascii_alphabetic) && name.is_ascii() && !name.ends_with(b"extracted")
}

/// Returns true if LogQL spells a plain name as `label`.
#[inline]
fn is_spelled(name: &[u8], label: &[u8]) -> bool {
    name.len() == label.len()
        && name.iter().map(|byte| if byte.is_ascii_alphanumeric() { byte } else { &b'_' }).eq(label)
}

#[inline]
fn all_names(fields: &[(SharedText, SharedText)], labels: &Labels, test: impl Fn(&[u8]) -> bool) -> bool {
    fields.iter().all(|(name, _)| test(name.as_bytes())) && labels.iter().all(|(name, _)| test(name.as_bytes()))
}

/// Keeps what a redaction needs of the record's past: its line and labels, and the fields that it has had.
fn keep_earlier(record: &mut PipelineRecord, metadata: TextPairs) {
    record.earlier.push(Record { timestamp: record.record.timestamp, line: record.record.line.clone(), metadata });
    record.first_labels.get_or_insert_with(|| record.labels.clone());
}

/// Returns the name of the new field number `at`, which is usually that of the previous record.
#[inline]
fn shared_name(names: &mut Vec<SharedText>, at: usize, line: &SharedText, name: &str) -> SharedText {
    match names.get_mut(at) {
        Some(known) if known.as_bytes() == name.as_bytes() => {}
        Some(other) => *other = share(line, name),
        None => names.push(share(line, name)),
    }
    names[at].clone()
}

/// Returns the labels if the stages have removed one or given it a new value.
fn labels(old: &Labels, output: &RecordLabels<'_>) -> Option<Labels> {
    output.stream()?;
    let current = |(name, value)| {
        Some((name, output.get(name)?)).map(|new| if is_valid_label(new) { new } else { (name, value) })
    };
    Some(Labels::new(old.iter().filter_map(current)))
}

/// Copies `text` unless it is a slice of `line`.
fn share(line: &SharedText, text: &str) -> SharedText {
    if is_slice_of(line.as_bytes(), text.as_bytes()) { SharedText::within(line.buffer(), text) } else { text.into() }
}

/// Returns the fields that remain, under their stored names, and then the new ones. The flag is false if some did not fit in a record.
fn fields(
    input: &PipelineRecord,
    output: &RecordLabels<'_>,
    names: &mut Vec<SharedText>,
) -> (Vec<(SharedText, SharedText)>, bool) {
    let all_remain = output.with_origin(LabelOrigin::Metadata).count() == input.record.metadata.len();
    let remains = |(name, _): &&(SharedText, SharedText)| {
        all_remain
            || output.origin(&visible_name(&input.labels, name.as_str(), Spelling::Unicode))
                == Some(LabelOrigin::Metadata)
    };
    let mut fields = Vec::with_capacity(output.iter().len());
    fields.extend(input.record.metadata.iter().filter(remains).cloned());
    let is_new = |(name, value): &(&str, &str)| {
        // A stage may have dropped or masked the field that it repeats.
        let is_repeated = name
            .strip_suffix("_extracted")
            .is_some_and(|own| [output.get(own), input.value(own)].contains(&Some(value)));
        !value.is_empty()
            && !is_repeated
            && !matches!(*name, ERROR | ERROR_DETAILS)
            && input.labels.iter().all(|(label, _)| label != *name)
    };
    let mut bytes: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    let (remaining, mut is_complete) = (fields.len(), true);
    for (name, value) in output.with_origin(LabelOrigin::Parsed).filter(is_new) {
        let size = name.len() + value.len();
        let is_full = fields.len() >= METADATA_FIELDS_MAX || bytes + size > METADATA_BYTES_MAX;
        if is_full && !input.is_unfolded || name.len() > LABEL_NAME_BYTES_MAX {
            is_complete = false;
            continue;
        }
        bytes += size;
        let line = &input.record.line;
        fields.push((shared_name(names, fields.len() - remaining, line, name), share(line, value)));
    }
    // Of fields with the same ASCII name, the last keeps it. That must be one that was sent, or else the first in the line.
    let mut foreign: Vec<_> = fields.extract_if(remaining.., |(name, _)| !name.as_bytes().is_ascii()).collect();
    if !foreign.is_empty() {
        foreign.sort_by_key(|(name, _)| Reverse(output.precedence(name.as_str())));
        fields.splice(..0, foreign);
    }
    (fields, is_complete)
}
