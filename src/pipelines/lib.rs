//! Ingest pipelines, which parse, relabel, redact, drop and sample a tenant's records before they are stored.
//!
//! A pipeline is a list of stages, and every record passes them in order. Its output depends only on the records and the accepted time
//! range. Ingest runs it on each part *after* cutting the request, so a part stands for the same input in every attempt, and a retry across a
//! change stores each record under exactly one version.

mod file;
mod pace;
mod record;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use millpond_base::label::Labels;
use millpond_base::limits;
use millpond_base::record::{Record, StreamRecords};
use millpond_cluster::{CatalogueValue, QuotaKind};
use millpond_decode::protocol::TimestampBounds;
use millpond_decode::protocol::kafka::{describes_encoding, keep_header_prefix};
use serde::{Deserialize, Serialize};

pub use self::file::PipelineError;
pub use self::pace::Pace;
use self::record::{MessageValues, PipelineRecord};
use self::stages::{ConditionalStage, StageContext, StreamQueries, Verdict, unfold, unnest};

/// A tenant's pipeline in the catalogue, where its name is the tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPipeline {
    /// The TOML text.
    pub source: String,
    pub author: String,
    /// Nanoseconds since the Unix epoch.
    pub changed_at: i64,
}

impl CatalogueValue for StoredPipeline {
    const KIND: &'static str = QuotaKind::Pipeline.as_str();
}

/// What a pipeline did, in records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PipelineCounts {
    pub processed: u64,
    pub dropped: u64,
    /// Kept, with at least one secret replaced.
    pub redacted: u64,
    /// Kept, although a stage could not do its work, such as a parser on a line of another format.
    pub failed: u64,
    /// Kept, but grown beyond the limits of a record and cut to fit them.
    pub truncated: u64,
    /// Kept without extracted fields whose values are still in the line, because their part was too large with them.
    pub shed: u64,
    pub first_failure: Option<StageFailure>,
}

/// Why a stage could not do its work on a record. It never quotes the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("stage {number} ({kind}) failed: {reason}")]
pub struct StageFailure {
    /// From 1.
    pub number: usize,
    pub kind: &'static str,
    pub reason: &'static str,
}

impl std::ops::AddAssign for PipelineCounts {
    fn add_assign(&mut self, other: Self) {
        self.processed += other.processed;
        self.dropped += other.dropped;
        self.redacted += other.redacted;
        self.failed += other.failed;
        self.truncated += other.truncated;
        self.shed += other.shed;
        self.first_failure = self.first_failure.or(other.first_failure);
    }
}

/// The reason why a pipeline has no output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    #[error("the pipeline turns these records into more than {} bytes", limits::PIPELINE_OUTPUT_BYTES_MAX)]
    OutputTooLarge,
    #[error("the pipeline was stopped")]
    Stopped,
    #[error("a redaction refuses binary messages")]
    BinaryRefused,
}

/// The kept records by stream, each stream in its original order.
pub type PipelineOutput = (Vec<StreamRecords>, PipelineCounts);

#[derive(Clone, Copy, Debug, Default)]
pub struct RunOptions {
    /// Whether the sender or the protocol splits a JSON document into its message and fields.
    pub may_be_split: bool,
    /// Leaves out the new fields whose values are in the line, for a part that is too large with them.
    pub sheds: bool,
}

/// A compiled pipeline.
pub struct Pipeline {
    stages: Vec<ConditionalStage>,
}

impl fmt::Debug for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.kinds()).finish()
    }
}

impl Pipeline {
    /// Compiles a pipeline's TOML text.
    pub fn parse(text: &str) -> Result<Self, PipelineError> {
        file::parse(text).map(|stages| Self { stages })
    }

    /// Returns the kind of each stage.
    pub fn kinds(&self) -> impl ExactSizeIterator<Item = &'static str> {
        self.stages.iter().map(ConditionalStage::kind)
    }

    /// Returns a warning for each stage that cannot do its work for some senders.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        (1..).zip(&self.stages).filter_map(|(number, stage)| Some(format!("stage {number}: {}", stage.caveat()?)))
    }

    /// Returns a key of a stage that needs the cluster version `RECOVERY`, if there is one.
    pub fn new_key(&self) -> Option<&'static str> {
        self.stages.iter().find_map(|stage| stage.new_key)
    }

    /// Runs the stages on the records of one part.
    pub fn apply(&self, streams: &[StreamRecords], bounds: &TimestampBounds) -> Result<PipelineOutput, RunError> {
        self.run(streams, bounds, RunOptions::default())
    }

    /// Runs only the `redact` stages, for Kafka messages, which consumers must otherwise get back unchanged. The labels stay, because they
    /// name the topic. A stage's `match` and `fields` may depend on other kinds of stage, so it also sees a copy that has passed them. A line
    /// may grow to `line_max` bytes.
    pub fn redact(
        &self,
        streams: &[StreamRecords],
        bounds: &TimestampBounds,
        line_max: usize,
        pace: &Pace<'_>,
    ) -> Result<PipelineOutput, RunError> {
        let first_query = self.stages.iter().position(ConditionalStage::has_query).unwrap_or(usize::MAX);
        let last_to_see_copy = self.stages.iter().enumerate().rposition(|(index, stage)| {
            stage.is_redaction() && (stage.is_conditional() || stage.follows_secrets() && index > first_query)
        });
        let context = || StageContext::new(&self.stages, bounds, pace);
        let mut contexts: Vec<_> = self.stages.iter().map(|_| (context(), context())).collect();
        contexts.iter_mut().for_each(|(_, of_copy)| of_copy.keeps_all = true);
        let mut output = OutputStreams { extra_bytes: line_max - limits::LINE_BYTES_MAX, ..OutputStreams::default() };
        let mut counts = PipelineCounts::default();
        for StreamRecords { labels, records } in streams {
            for sent in records {
                counts.processed += 1;
                let mut record = PipelineRecord::new(labels, sent);
                let encoding: Vec<_> =
                    record.record.metadata.extract_if(.., |(name, _)| describes_encoding(name)).collect();
                record.sent_as = MessageValues::of(&record.record, &encoding);
                let mut copy = last_to_see_copy.map(|_| PipelineRecord::new(labels, sent));
                for (index, (stage, (context, copy_context))) in self.stages.iter().zip(&mut contexts).enumerate() {
                    if stage.is_redaction() && copy.as_ref().is_none_or(|it| stage.selects(&it.labels, copy_context)) {
                        // The rest of a `match` cannot read such a message.
                        if stage.refuses(&record) {
                            return Err(RunError::BinaryRefused);
                        }
                        if copy.as_mut().is_none_or(|copy| stage.matches_message(&record, copy, copy_context)) {
                            stage.redact_message(&mut record, (copy.as_ref(), &self.stages[..index]), context);
                        }
                    }
                    if let Some(copy) = copy.as_mut().filter(|_| Some(index) < last_to_see_copy) {
                        stage.apply(copy, &self.stages[..index], copy_context);
                    }
                }
                if pace.is_stopped() {
                    return Err(RunError::Stopped);
                }
                counts.failed += u64::from(record.failure.is_some());
                let sent_names = sent.metadata.iter().map(|(name, _)| name).filter(|name| !describes_encoding(name));
                sent_names
                    .zip(&mut record.record.metadata)
                    .for_each(|(sent, (name, _))| keep_header_prefix(sent, name));
                record.record.metadata.extend(encoding);
                output.push(labels.clone(), record.finish(&mut counts, line_max).1)?;
            }
        }
        Ok((output.streams, counts))
    }

    /// Returns true if [`Self::redact`] can change a record.
    pub fn redacts(&self) -> bool {
        self.stages.iter().any(ConditionalStage::is_redaction)
    }

    /// Like [`Self::apply`], with options.
    pub fn run(
        &self,
        streams: &[StreamRecords],
        bounds: &TimestampBounds,
        options: RunOptions,
    ) -> Result<PipelineOutput, RunError> {
        self.run_at(streams, bounds, options, &Pace::unlimited())
    }

    /// Like [`Self::run`], but it can be stopped.
    pub fn run_at(
        &self,
        streams: &[StreamRecords],
        bounds: &TimestampBounds,
        RunOptions { may_be_split, sheds }: RunOptions,
        pace: &Pace<'_>,
    ) -> Result<PipelineOutput, RunError> {
        let mut contexts: Vec<_> = self.stages.iter().map(|_| StageContext::new(&self.stages, bounds, pace)).collect();
        let (mut output, mut counts) = (OutputStreams::default(), PipelineCounts::default());
        let named = BTreeSet::from_iter(self.stages.iter().filter(|_| may_be_split).flat_map(|it| it.named_labels()));
        let is_spared = |name: &str| self.stages.iter().any(|stage| stage.spares(name));
        for StreamRecords { labels, records } in streams {
            let queries = may_be_split.then(|| StreamQueries::new(&self.stages, labels));
            for sent in records {
                counts.processed += 1;
                let mut record = PipelineRecord::new(labels, sent);
                let unfolded = unfold(&mut record);
                let nested = if named.is_empty() { Vec::new() } else { unnest(&mut record, &named) };
                queries.iter().for_each(|queries| queries.recognize(&mut record));
                let mut failure = None;
                let is_dropped = self.stages.iter().zip(&mut contexts).zip(1..).any(|((stage, context), number)| {
                    let verdict = stage.apply(&mut record, &self.stages[..number - 1], context);
                    failure =
                        failure.or(record.failure.map(|reason| StageFailure { number, kind: stage.kind(), reason }));
                    verdict == Verdict::Drop
                });
                if pace.is_stopped() {
                    return Err(RunError::Stopped);
                }
                if is_dropped {
                    counts.dropped += 1;
                    continue;
                }
                nested.into_iter().for_each(|member| member.nest(&mut record, is_spared));
                let is_complete = unfolded.is_none_or(|unfolded| unfolded.fold(&mut record));
                counts.failed += u64::from(failure.is_some() || !is_complete);
                counts.first_failure = counts.first_failure.or(failure);
                record.align_respelled_labels(labels, sent, is_spared);
                counts.shed += u64::from(sheds && !record.is_unfolded && record.remove_copies(sent));
                let (labels, record) = record.finish(&mut counts, limits::LINE_BYTES_MAX);
                output.push(labels, record)?;
            }
        }
        Ok((output.streams, counts))
    }
}

#[derive(Default)]
struct OutputStreams {
    streams: Vec<StreamRecords>,
    indexes: BTreeMap<Labels, usize>,
    /// The index of the previous record's stream.
    current: usize,
    bytes: usize,
    /// The room for one large line, beyond the usual limit.
    extra_bytes: usize,
}

impl OutputStreams {
    fn push(&mut self, labels: Labels, record: Record) -> Result<(), RunError> {
        if self.streams.get(self.current).is_none_or(|stream| stream.labels.address() != labels.address()) {
            self.current = *self.indexes.entry(labels).or_insert_with_key(|labels| {
                self.bytes += labels.raw_bytes();
                self.streams.push(StreamRecords { labels: labels.clone(), records: Vec::new() });
                self.streams.len() - 1
            });
        }
        self.bytes += record.raw_bytes() + record.metadata.len();
        self.streams[self.current].records.push(record);
        let fits = self.bytes <= limits::PIPELINE_OUTPUT_BYTES_MAX + self.extra_bytes;
        fits.then_some(()).ok_or(RunError::OutputTooLarge)
    }
}
