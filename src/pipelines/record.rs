//! A record on its way through a pipeline.

use millpond_base::label::{Labels, NUMBER_MARK, SERVICE_LABEL, field_name, label_name, sent_name};
use millpond_base::limits::{LABEL_VALUE_BYTES_MAX, METADATA_BYTES_MAX, METADATA_FIELDS_MAX};
use millpond_base::record::{Record, SharedText};
use millpond_decode::normalize::{RecordRepair, TextPairs, access_fields, finish_again, take_message_key};
use millpond_decode::protocol::kafka::{SentAs, sent_as};

use crate::PipelineCounts;

/// Room for the fields that a stage usually adds.
const SPARE_FIELDS: usize = 3;

/// A stage changes this in place. The limits on lines and fields are enforced after the last stage.
#[derive(Debug)]
pub(crate) struct PipelineRecord {
    pub(crate) labels: Labels,
    pub(crate) record: Record,
    /// The labels before the first `logql` stage, once that has run, if a stage follows secrets.
    pub(crate) first_labels: Option<Labels>,
    /// The record before each `logql` stage, which may have parted a secret from its key. The oldest is first. Each also has the fields that
    /// its stage has extracted and removed again. Empty unless a stage follows secrets.
    pub(crate) earlier: Vec<Record>,
    /// The values that those stages have copied, under the names by which they read them.
    pub(crate) copied: TextPairs,
    /// Set by a stage that could not do its work, to the reason. The record is still stored.
    pub(crate) failure: Option<&'static str>,
    /// The fields that `send` or the agent took from the line of an access log, unless a query has since set or removed them.
    pub(crate) derived: Vec<SharedText>,
    pub(crate) parsed: ParseState,
    pub(crate) message: Option<MessageName>,
    pub(crate) sent_as: MessageValues,
    /// Values in the line that the next redaction would replace if they were fields.
    pub(crate) unstored_secrets: Vec<UnstoredSecret>,
    /// Set if the members of the line have become fields, however many. Those that do not fit return to the line at the end.
    pub(crate) is_unfolded: bool,
    /// Set once a parser has extracted more than a record can hold.
    pub(crate) lacks_fields: bool,
    /// The members of the line that are fields only for the current stage.
    pub(crate) lent: TextPairs,
    /// The indexes of the stages that have run while such members could be lent.
    pub(crate) passed: Vec<usize>,
    pub(crate) is_redacted: bool,
    /// Set by a stage after which two fields may have the same name.
    pub(crate) has_new_names: bool,
}

#[derive(Debug)]
pub(crate) struct UnstoredSecret {
    pub(crate) value: SharedText,
    /// Set if a parser has given it its name, which the line therefore lacks.
    pub(crate) is_captured: bool,
}

/// How the line and each field of a raw Kafka message were sent. `None` for another record, and empty if all were text.
#[derive(Debug, Default)]
pub(crate) struct MessageValues(Option<Vec<SentAs>>);

impl MessageValues {
    /// `encoding` has the fields that describe the message, which were taken out of its record.
    pub(crate) fn of(record: &Record, encoding: &[(SharedText, SharedText)]) -> Self {
        if encoding.is_empty() {
            return Self(Some(Vec::new()));
        }
        let fields = record.metadata.iter().chain(encoding);
        let fields = Vec::from_iter(fields.map(|(name, value)| (name.as_str().into(), value.as_str().into())));
        let (line, fields) = sent_as(record.line.as_str(), &fields);
        Self(Some([line].into_iter().chain(fields).collect()))
    }

    /// The line is at 0, and the fields follow.
    pub(crate) fn get(&self, at: usize) -> Option<SentAs> {
        self.0.as_ref().map(|values| values.get(at).copied().unwrap_or(SentAs::Text))
    }
}

/// The name of the member that became the line of a split record.
#[derive(Clone, Debug)]
pub(crate) struct MessageName {
    pub(crate) key: SharedText,
    /// The label as which `| json` extracts it.
    pub(crate) label: SharedText,
    /// Set if the sender has not said which member it was, or whether there was a document.
    pub(crate) is_guessed: bool,
    /// Set if a stage redacts the member, and so all that a parser extracts from it.
    pub(crate) is_secret: bool,
}

impl MessageName {
    pub(crate) fn new(key: SharedText, is_guessed: bool) -> Self {
        Self { label: key.clone(), key, is_guessed, is_secret: false }
    }

    pub(crate) fn is(&self, name: &str) -> bool {
        name == self.key.as_str() || name == self.label.as_str()
    }
}

/// What the queries of earlier stages have found out, so that one query and several give the same result.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ParseState {
    pub(crate) line: LineKind,
    pub(crate) json: JsonOutcome,
    pub(crate) message: MessagePlace,
    /// Whether parsers have run on the current line, and then whether one has extracted something.
    pub(crate) has_matched: Option<bool>,
}

/// What the line is to a leading `| json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LineKind {
    /// Its sender has split nothing off.
    #[default]
    Whole,
    /// The message of a split record. If it is a document too, that is parsed.
    Message,
    /// A message that is a document, which the pipeline unwraps itself.
    Wrapped,
    /// A template's replacement for the message.
    Formatted,
}

impl LineKind {
    pub(crate) fn is_message(self) -> bool {
        matches!(self, Self::Message | Self::Wrapped)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum JsonOutcome {
    /// `| json` has read the line, or has not run.
    #[default]
    Complete,
    /// It has found the members in the fields, except those that became the timestamp, the line or labels.
    Split,
    Failed,
}

/// Where the value is of the label as which `| json` has extracted the message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessagePlace {
    #[default]
    Nowhere,
    Line,
    /// A stage has replaced the line. The field is stored only if the last line lacks its value.
    Field,
}

/// Returns true if `name` is how a stored field was sent, how LogQL spells it, or how earlier releases numbered it.
pub(crate) fn is_named(stored: &str, name: &str) -> bool {
    let sent = sent_name(stored);
    sent == name || field_name(sent) == name || sent.len() < stored.len() && stored.replace(NUMBER_MARK, "_") == name
}

/// Returns true if `part` lies in the memory of `whole`.
#[inline]
pub(crate) fn is_slice_of(whole: &[u8], part: &[u8]) -> bool {
    let (whole, part) = (whole.as_ptr_range(), part.as_ptr_range());
    whole.start <= part.start && part.end <= whole.end
}

impl PipelineRecord {
    pub(crate) fn new(labels: &Labels, record: &Record) -> Self {
        let mut metadata = Vec::with_capacity(record.metadata.len() + SPARE_FIELDS);
        metadata.extend_from_slice(&record.metadata);
        let mut record = Record { timestamp: record.timestamp, line: record.line.clone(), metadata };
        let key = take_message_key(&mut record);
        Self {
            labels: labels.clone(),
            record,
            first_labels: None,
            earlier: Vec::new(),
            copied: Vec::new(),
            failure: None,
            derived: Vec::new(),
            sent_as: MessageValues::default(),
            unstored_secrets: Vec::new(),
            is_unfolded: false,
            lacks_fields: false,
            lent: Vec::new(),
            passed: Vec::new(),
            parsed: ParseState::default(),
            message: key.map(|key| MessageName::new(key, false)),
            is_redacted: false,
            has_new_names: false,
        }
    }

    /// Returns true if its sender splits documents, but has left this one in the line.
    pub(crate) fn is_unsplit(&self) -> bool {
        self.message.as_ref().is_some_and(|name| name.key.is_empty())
    }

    /// Removes the fields that were lent, unless the stage has changed them. If they `are_needed`, those stay for which there is room.
    pub(crate) fn return_members(&mut self, are_needed: bool) {
        for field in std::mem::take(&mut self.lent) {
            let Record { line, metadata, .. } = &self.record;
            let fits =
                metadata.len() <= METADATA_FIELDS_MAX && self.record.raw_bytes() - line.len() <= METADATA_BYTES_MAX;
            self.record.metadata.retain(|own| *own != field || are_needed && fits);
        }
    }

    /// Returns the labels as they were before any query could copy a part of the line into them.
    pub(crate) fn sent_labels(&self) -> &Labels {
        self.first_labels.as_ref().unwrap_or(&self.labels)
    }

    /// Returns the index of a field, given one of its names or the name that it has as a label.
    pub(crate) fn field_index(&self, name: &str) -> Option<usize> {
        let mut names = self.record.metadata.iter().map(|(stored, _)| stored.as_str());
        names.position(|stored| is_named(stored, name) || !stored.is_ascii() && label_name(stored) == name)
    }

    /// Returns the value of a field or, failing that, of a label.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.field_index(name).map(|at| self.record.metadata[at].1.as_str()).or_else(|| self.labels.get(name))
    }

    /// Like [`Self::value`], also if a parser has replaced the punctuation of the key.
    pub(crate) fn value_of_key(&self, key: &str) -> Option<&str> {
        self.value(key).or_else(|| self.value(&field_name(key)))
    }

    /// Notes the fields that a sender has taken from the line of an access log.
    pub(crate) fn find_derived(&mut self) {
        let derived = access_fields(&self.record.line);
        if derived.iter().all(|field| self.record.metadata.contains(field)) {
            self.derived = derived.into_iter().map(|(name, _)| name).collect();
        }
    }

    /// Returns the key of the message if the sender has named it and the line still is that message.
    pub(crate) fn key_of_line(&self) -> Option<&SharedText> {
        let is_message = self.parsed.line.is_message() || self.parsed.message == MessagePlace::Line;
        self.message.as_ref().filter(|name| is_message && !name.is_guessed).map(|name| &name.key)
    }

    pub(crate) fn derived_fields(&self) -> TextPairs {
        self.record.metadata.iter().filter(|(name, _)| self.derived.contains(name)).cloned().collect()
    }

    /// Replaces the labels. Every stream has a service, so that one stays unless it is replaced.
    pub(crate) fn relabel<'l>(&mut self, labels: impl Iterator<Item = (&'l str, &'l str)>) {
        let mut pairs: Vec<_> = labels.filter(|(_, value)| !value.is_empty()).collect();
        if pairs.iter().all(|(name, _)| *name != SERVICE_LABEL) {
            pairs.extend(self.labels.get(SERVICE_LABEL).map(|service| (SERVICE_LABEL, service)));
        }
        self.labels = Labels::new(pairs);
    }

    /// A label such as `__` repeats a field under its ASCII name. If the stages have changed or removed one, the other loses the value too, unless
    /// `keep` or `exempt` names it.
    pub(crate) fn align_respelled_labels(
        &mut self,
        sent_labels: &Labels,
        sent: &Record,
        is_spared: impl Fn(&str) -> bool,
    ) {
        for (name, value) in sent.metadata.iter().filter(|(name, _)| !name.as_bytes().is_ascii()) {
            let (name, label) = (sent_name(name.as_str()), label_name(sent_name(name.as_str())));
            // A query may have numbered or respelled the field.
            let is_copy =
                |(own, kept): &(SharedText, SharedText)| kept == value && label_name(sent_name(own.as_str())) == label;
            let old = self.labels.clone();
            let has_field = self.record.metadata.iter().any(is_copy);
            if old.get(&label) == Some(value.as_str()) && !has_field {
                let new = self.field_index(name).map(|at| self.record.metadata[at].1.clone());
                let new = new.as_ref().map(SharedText::as_str).filter(|new| new.len() <= LABEL_VALUE_BYTES_MAX);
                if new.is_none() && is_spared(&label) {
                    continue;
                }
                self.relabel(
                    old.iter().map(|(own, value)| (own, if own == label { new.unwrap_or("") } else { value })),
                );
            } else if old.get(&label) != Some(value.as_str())
                && sent_labels.get(&label) == Some(value.as_str())
                && !is_spared(name)
            {
                self.record.metadata.retain(|field| !is_copy(field));
            }
        }
    }

    /// Removes the fields that `sent` lacks and whose values are in the line. Returns true if there was one.
    pub(crate) fn remove_copies(&mut self, sent: &Record) -> bool {
        let Record { line, metadata, .. } = &mut self.record;
        let (line, before) = (line.as_str(), metadata.len());
        metadata
            .retain(|(name, value)| sent.metadata.iter().any(|(own, _)| own == name) || !line.contains(value.as_str()));
        metadata.len() < before
    }

    pub(crate) fn finish(mut self, counts: &mut PipelineCounts, line_max: usize) -> (Labels, Record) {
        if let Some(MessageName { label, .. }) = self.message.filter(|_| self.parsed.message == MessagePlace::Field) {
            let Record { line, metadata, .. } = &mut self.record;
            metadata.retain(|(name, value)| *name != label || !line.as_str().contains(value.as_str()));
        }
        let repair = finish_again(&mut self.record, self.has_new_names, line_max);
        counts.truncated += u64::from(repair.is_some_and(|it| !self.is_unfolded || it != RecordRepair::FieldsMoved));
        counts.redacted += u64::from(self.is_redacted);
        (self.labels, self.record)
    }
}
