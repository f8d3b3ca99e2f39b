//! A record on its way through a pipeline.

use millpond_base::label::{Labels, NUMBER_MARK, SERVICE_LABEL, field_name, label_name, sent_name};
use millpond_base::record::{Record, SharedText};
use millpond_decode::normalize::{MESSAGE_FIELD, TextPairs, access_fields, finish_again};

use crate::PipelineCounts;

/// A stage changes this in place. The limits on lines and fields are enforced after the last stage.
#[derive(Debug)]
pub(crate) struct PipelineRecord {
    pub(crate) labels: Labels,
    pub(crate) record: Record,
    /// The labels and the record before each `logql` stage, which may have parted a secret from its key. The oldest is first.
    pub(crate) earlier: Vec<(Labels, Record)>,
    /// The values that those stages have copied, under the names by which they read them.
    pub(crate) copied: TextPairs,
    /// Set by a stage that could not do its work, to the reason. The record is still stored.
    pub(crate) failure: Option<&'static str>,
    pub(crate) may_be_split: bool,
    /// The fields that `send` or the agent took from the line of an access log, unless a query has since set or removed them.
    pub(crate) derived: Vec<SharedText>,
    pub(crate) parsed: ParseState,
    /// The member of a split document that the line is, if the record names it.
    pub(crate) message_key: Option<SharedText>,
    pub(crate) is_redacted: bool,
    /// Set by a stage after which two fields may have the same name.
    pub(crate) has_new_names: bool,
}

/// What the queries of earlier stages have found out, so that one query and several give the same result.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParseState {
    pub(crate) json: JsonOutcome,
    pub(crate) message: MessagePlace,
    /// The name under which a template has unwrapped the message. The others then belong to what was inside.
    pub(crate) wrapper_name: Option<SharedText>,
    /// The names under which a stage has dropped or replaced the message. It may have had another, so later stages can still read it.
    pub(crate) dropped_names: Vec<SharedText>,
    /// Set by such a drop, until a formatter reads the message. It is then not stored in a field.
    pub(crate) is_message_dropped: bool,
    /// Whether parsers have run on the current line, and then whether one has extracted something.
    pub(crate) has_matched: Option<bool>,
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

/// Where the member is that `| json` would have extracted, had it not become the line of a split record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessagePlace {
    #[default]
    Nowhere,
    Line,
    /// A stage has replaced the line. The field is stored only if the last line lacks its value.
    Field(SharedText),
}

/// Returns true if `name` is how a stored field was sent, how LogQL spells it, or how earlier releases numbered it.
pub(crate) fn is_named(stored: &str, name: &str) -> bool {
    let sent = sent_name(stored);
    sent == name || field_name(sent) == name || sent.len() < stored.len() && stored.replace(NUMBER_MARK, "_") == name
}

impl PipelineRecord {
    pub(crate) fn new(labels: &Labels, record: &Record) -> Self {
        Self {
            labels: labels.clone(),
            record: record.clone(),
            earlier: Vec::new(),
            copied: Vec::new(),
            failure: None,
            may_be_split: false,
            derived: Vec::new(),
            parsed: ParseState::default(),
            message_key: (record.metadata.iter().find(|(name, _)| name.as_bytes() == MESSAGE_FIELD.as_bytes()))
                .map(|(_, key)| key.clone()),
            is_redacted: false,
            has_new_names: false,
        }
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

    /// Like [`Self::new`], for a sender that may have split the record.
    pub(crate) fn maybe_split(labels: &Labels, record: &Record) -> Self {
        let derived = access_fields(&record.line);
        let is_access = derived.iter().all(|field| record.metadata.contains(field));
        let derived = derived.into_iter().filter(|_| is_access).map(|(name, _)| name).collect();
        Self { may_be_split: true, derived, ..Self::new(labels, record) }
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

    /// Removes the fields that `sent` lacks and whose values are in the line. Returns true if there was one.
    pub(crate) fn remove_copies(&mut self, sent: &Record) -> bool {
        let Record { line, metadata, .. } = &mut self.record;
        let (line, before) = (line.as_str(), metadata.len());
        metadata
            .retain(|(name, value)| sent.metadata.iter().any(|(own, _)| own == name) || !line.contains(value.as_str()));
        metadata.len() < before
    }

    pub(crate) fn finish(mut self, counts: &mut PipelineCounts) -> (Labels, Record) {
        if let MessagePlace::Field(place) = &self.parsed.message {
            let Record { line, metadata, .. } = &mut self.record;
            metadata.retain(|(name, value)| name != place || !line.as_str().contains(value.as_str()));
        }
        counts.truncated += u64::from(finish_again(&mut self.record, self.has_new_names).is_some());
        counts.redacted += u64::from(self.is_redacted);
        (self.labels, self.record)
    }
}
