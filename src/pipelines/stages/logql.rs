//! Runs LogQL stages and stores their output: filters drop the record, and extracted labels become fields.

use millpond_base::label::Labels;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_query::pipeline::{
    ERROR, ERROR_DETAILS, LabelOrigin, PipelineErrorKind, ProcessedRecord, RecordLabels, visible_name,
};
use serde::Deserialize;

use super::labels::is_valid_label;
use super::query::{Passes, RecordQuery, UNKNOWN};
use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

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

    fn apply(&self, record: &mut PipelineRecord, _: &mut StageContext<'_>) -> Verdict {
        let read = |processed: &ProcessedRecord<'_>, passes| {
            let (metadata, is_complete) = fields(record, &processed.fields);
            let error = processed.fields.error();
            // After an error, a template would write a line without the values that it expected, and the text would be lost.
            let is_unchanged =
                error.is_some() || std::ptr::eq(processed.line.as_bytes(), record.record.line.as_bytes());
            let line = if is_unchanged { record.record.line.clone() } else { SharedText::from(&*processed.line) };
            let failure = match error {
                Some(error) if error == PipelineErrorKind::Json.as_str() => Some("the line is not a JSON object"),
                Some(_) => Some("a parser, comparison or template set __error__"),
                None if passes == Passes::Unknown => Some(UNKNOWN),
                None => (!is_complete).then_some("the extracted fields do not all fit in a record"),
            };
            let output = Record { timestamp: record.record.timestamp, line, metadata };
            (output, labels(&record.labels, &processed.fields), failure)
        };
        let Some((output, labels, failure)) = self.0.run(record, read) else { return Verdict::Drop };
        (record.record, record.failure) = (output, failure);
        if let Some(labels) = labels {
            record.relabel(labels.iter());
        }
        Verdict::Keep
    }
}

/// Returns the labels if the stages have removed one or given it a new value.
fn labels(old: &Labels, output: &RecordLabels<'_>) -> Option<Labels> {
    output.stream()?;
    let current = |(name, value)| {
        Some((name, output.get(name)?)).map(|new| if is_valid_label(new) { new } else { (name, value) })
    };
    Some(Labels::new(old.iter().filter_map(current)))
}

/// Returns the fields that remain, under their stored names, and then the new ones. The flag is false if some did not fit in a record.
fn fields(input: &PipelineRecord, output: &RecordLabels<'_>) -> (Vec<(SharedText, SharedText)>, bool) {
    let remains = |(name, _): &&(SharedText, SharedText)| {
        output.origin(&visible_name(&input.labels, name.as_str())) == Some(LabelOrigin::Metadata)
    };
    let mut fields = Vec::with_capacity(output.iter().len());
    fields.extend(input.record.metadata.iter().filter(remains).cloned());
    let is_new = |(name, value): &(&str, &str)| {
        let is_repeated = name.strip_suffix("_extracted").is_some_and(|own| output.get(own) == Some(value));
        !value.is_empty() && !is_repeated && ![ERROR, ERROR_DETAILS].contains(name) && input.labels.get(name).is_none()
    };
    let mut bytes: usize = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
    let (mut text, mut lengths, mut is_complete) = (String::with_capacity(input.record.line.len()), Vec::new(), true);
    for (name, value) in output.with_origin(LabelOrigin::Parsed).filter(is_new) {
        let size = name.len() + value.len();
        if fields.len() + lengths.len() >= METADATA_FIELDS_MAX
            || name.len() > LABEL_NAME_BYTES_MAX
            || bytes + size > METADATA_BYTES_MAX
        {
            is_complete = false;
            continue;
        }
        bytes += size;
        text.extend([name, value]);
        lengths.push((name.len(), value.len()));
    }
    // One allocation holds all new names and values.
    let text = SharedText::from(text);
    let mut rest = text.as_str();
    let mut take = |length| {
        let (piece, after) = rest.split_at(length);
        rest = after;
        SharedText::within(text.buffer(), piece)
    };
    fields.extend(lengths.into_iter().map(|(name, value)| (take(name), take(value))));
    (fields, is_complete)
}
