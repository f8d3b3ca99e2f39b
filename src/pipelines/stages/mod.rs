//! The kinds of stage. Each is one file that implements [`Stage`], and one line in [`KINDS`].

mod drop;
mod labels;
mod line_filters;
mod logql;
mod nested;
mod query;
mod redact;
mod sample;
mod split;
mod steps;
mod time;
mod unfold;
mod unsplit;

use std::cell::LazyCell;
use std::collections::BTreeSet;

use millpond_base::label::{Labels, field_name};
use millpond_base::record::SharedText;
use millpond_decode::protocol::TimestampBounds;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

pub(crate) use self::nested::unnest;
use self::query::{Passes, RecordQuery, UNKNOWN};
pub(crate) use self::split::StreamQueries;
use self::steps::{Step, StepKind};
pub(crate) use self::unfold::unfold;
use self::unsplit::Members;
use crate::Pace;
use crate::record::{JsonOutcome, LineKind, ParseState, PipelineRecord, UnstoredSecret, is_named};

const REDACT: &str = "redact";
const DROP: &str = "drop";
const SAMPLE: &str = "sample";

/// The keys that nodes reject if they predate the cluster version `RECOVERY`.
const NEW_KEYS: [&str; 3] = ["exempt", "format", "refuse_binary"];

const KINDS: [StageKind; 6] = [
    StageKind::of::<logql::LogQlStage>("logql"),
    StageKind::of::<labels::LabelsStage>("labels"),
    StageKind::of::<time::TimeStage>("time"),
    StageKind::of::<redact::RedactStage>(REDACT),
    StageKind { needs_match: true, ..StageKind::of::<drop::DropStage>(DROP) },
    StageKind::of::<sample::SampleStage>(SAMPLE),
];

/// One step of a pipeline. It has no clock, randomness or state, so every node treats a record in the same way.
trait Stage: Send + Sync + 'static {
    /// The keys of the stage's table, without `kind` and `match`.
    type Settings: DeserializeOwned
    where
        Self: Sized;

    /// Compiles the stage, or says what is wrong with its settings.
    fn new(settings: Self::Settings) -> Result<Self, String>
    where
        Self: Sized;

    fn apply(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> Verdict;

    /// Returns the query whose result it stores.
    fn query(&self) -> Option<&RecordQuery> {
        None
    }

    /// Returns the fields that it reads without a query.
    fn fields_read(&self) -> &[String] {
        &[]
    }

    /// Returns true if it needs the record as it was before each query.
    fn follows_secrets(&self) -> bool {
        false
    }

    /// Returns what its author may not expect.
    fn caveat(&self) -> Option<&'static str> {
        None
    }

    /// Returns true if it replaces the whole value of a field with this name.
    fn redacts(&self, _name: &str) -> bool {
        false
    }

    /// Returns true if it does not accept a raw Kafka message.
    fn refuses(&self, _message: &PipelineRecord) -> bool {
        false
    }

    /// Returns true if it is told to leave a field or label of this name as it is.
    fn spares(&self, name: &str) -> bool {
        let mut steps = self.query().into_iter().flat_map(|query| &query.steps);
        steps.any(|step| step.kind == StepKind::Keep && step.names.iter().any(|kept| is_named(name, kept)))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    Drop,
}

impl Verdict {
    fn keep_if(keeps: bool) -> Self {
        if keeps { Self::Keep } else { Self::Drop }
    }
}

/// What one stage has while it runs on one part.
pub(crate) struct StageContext<'a> {
    bounds: &'a TimestampBounds,
    pace: &'a Pace<'a>,
    /// Whether any stage of the pipeline follows secrets.
    keeps_earlier: bool,
    /// Whether the records are stored even if a filter drops them, so that a redaction needs their fields.
    pub(crate) keeps_all: bool,
    /// Whether the selector of `match` selects the previous record's stream.
    selected: LabelsMemo<bool>,
    /// For a stage that maps labels to labels. `None` stands for unchanged ones.
    relabelled: LabelsMemo<Option<Labels>>,
    /// The names of the fields that the stage last added. Consecutive records usually share them.
    names: Vec<SharedText>,
}

impl<'a> StageContext<'a> {
    pub(crate) fn new(stages: &[ConditionalStage], bounds: &'a TimestampBounds, pace: &'a Pace<'a>) -> Self {
        let keeps_earlier = stages.iter().any(|stage| stage.stage.follows_secrets());
        Self {
            bounds,
            pace,
            keeps_earlier,
            keeps_all: false,
            selected: LabelsMemo(None),
            relabelled: LabelsMemo(None),
            names: Vec::new(),
        }
    }
}

/// The last result of a function of labels. Consecutive records usually share theirs.
struct LabelsMemo<T>(Option<(Labels, T)>);

impl<T> LabelsMemo<T> {
    fn get(&mut self, labels: &Labels, compute: impl FnOnce() -> T) -> &T {
        self.0.take_if(|(known, _)| known.address() != labels.address());
        &self.0.get_or_insert_with(|| (labels.clone(), compute())).1
    }
}

struct StageKind {
    name: &'static str,
    needs_match: bool,
    build: fn(Table) -> Result<Box<dyn Stage>, String>,
}

impl StageKind {
    const fn of<S: Stage>(name: &'static str) -> Self {
        let build = |table: Table| -> Result<Box<dyn Stage>, String> {
            let settings =
                table.try_into().map_err(|error: toml::de::Error| error.to_string().trim().replace('\n', " "))?;
            Ok(Box::new(S::new(settings)?))
        };
        Self { name, needs_match: false, build }
    }
}

/// A stage with its optional `match`.
pub(crate) struct ConditionalStage {
    kind: &'static str,
    condition: Option<RecordQuery>,
    stage: Box<dyn Stage>,
    pub(crate) new_key: Option<&'static str>,
}

impl ConditionalStage {
    pub(crate) fn new(mut table: Table) -> Result<Self, String> {
        let name = table.remove("kind");
        let Some(kind) = KINDS.iter().find(|kind| name.as_ref().and_then(Value::as_str) == Some(kind.name)) else {
            return Err(format!("`kind` must be one of {}", KINDS.map(|kind| kind.name).join(", ")));
        };
        let is_unicode = ["match", "query"].iter().filter_map(|key| table.get(*key)?.as_str()).any(query::uses_unicode);
        let condition = match table.remove("match") {
            Some(Value::String(text)) => {
                Some(RecordQuery::parse(&text).map_err(|why| format!("invalid `match`: {why}"))?)
            }
            Some(_) => return Err("`match` must be a string with a log query".to_owned()),
            None if kind.needs_match => return Err(format!("a `{}` stage needs `match`", kind.name)),
            None => None,
        };
        let new_key = NEW_KEYS.into_iter().find(|key| table.contains_key(*key));
        let new_key = new_key.or(is_unicode.then_some("| unicode()"));
        Ok(Self { kind: kind.name, condition, new_key, stage: (kind.build)(table)? })
    }

    pub(crate) fn kind(&self) -> &'static str {
        self.kind
    }

    pub(crate) fn caveat(&self) -> Option<&'static str> {
        self.stage.caveat()
    }

    pub(crate) fn is_redaction(&self) -> bool {
        self.kind == REDACT
    }

    pub(crate) fn spares(&self, name: &str) -> bool {
        self.stage.spares(name)
    }

    /// Returns the fields that it reads, changes or removes, as LogQL spells them.
    pub(crate) fn named_labels(&self) -> impl Iterator<Item = String> {
        let steps = self.condition.iter().chain(self.stage.query()).flat_map(|query| &query.steps);
        let names = steps.flat_map(|step| step.names.iter().chain(&step.targets)).chain(self.stage.fields_read());
        names.map(|name| field_name(name).into_owned())
    }

    pub(crate) fn is_conditional(&self) -> bool {
        self.condition.is_some()
    }

    pub(crate) fn has_query(&self) -> bool {
        self.stage.query().is_some()
    }

    pub(crate) fn follows_secrets(&self) -> bool {
        self.stage.follows_secrets()
    }

    pub(crate) fn selects(&self, labels: &Labels, context: &mut StageContext<'_>) -> bool {
        self.condition.as_ref().is_none_or(|query| *context.selected.get(labels, || query.selects(labels)))
    }

    pub(crate) fn refuses(&self, message: &PipelineRecord) -> bool {
        self.stage.refuses(message)
    }

    /// If the condition cannot be evaluated, only a redaction runs.
    pub(crate) fn matches(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> bool {
        if !context.pace.step(record.record.line.len()) {
            return false;
        }
        let Some(query) = &self.condition else { return true };
        if !self.selects(&record.labels, context) {
            return false;
        }
        let (mut state, may_drop) = (record.parsed, [DROP, SAMPLE].contains(&self.kind));
        // The failure of an earlier `| json` is no reason to skip a stage that keeps the record, and may mask it.
        if state.json == JsonOutcome::Failed && !may_drop && !self.is_redaction() {
            state.json = JsonOutcome::Complete;
        }
        let mut passes = query.passes(record, state);
        // A line with fields may still be plain text, so a redaction also runs if it matches as that.
        if passes == Passes::No
            && self.is_redaction()
            && state.line != LineKind::Whole
            && query.steps.iter().any(|step| step.kind == StepKind::LeadingJson)
            && query.passes(record, ParseState { line: LineKind::Whole, ..state }) == Passes::Yes
        {
            passes = Passes::Yes;
        }
        record.failure = (passes == Passes::Unknown).then_some(UNKNOWN);
        passes == Passes::Yes || passes == Passes::Unknown && self.is_redaction()
    }

    /// Runs the stage on a record that has passed the `earlier` ones.
    pub(crate) fn apply(
        &self,
        record: &mut PipelineRecord,
        earlier: &[Self],
        context: &mut StageContext<'_>,
    ) -> Verdict {
        if record.is_unsplit() || record.lacks_fields {
            return self.apply_to_document(record, earlier, context);
        }
        if self.matches(record, context) { self.stage.apply(record, context) } else { Verdict::Keep }
    }

    /// Runs the stage as if the members of the line that it reads were fields, like those of a smaller document.
    fn apply_to_document(
        &self,
        record: &mut PipelineRecord,
        earlier: &[Self],
        context: &mut StageContext<'_>,
    ) -> Verdict {
        if !self.selects(&record.labels, context) {
            return Verdict::Keep;
        }
        let line = record.record.line.clone();
        let members = LazyCell::new(|| Members::of(&line));
        let queries = self.condition.iter().chain(self.stage.query());
        let read = queries.flat_map(RecordQuery::unparsed_names).chain(self.stage.fields_read());
        let missing =
            BTreeSet::from_iter(read.filter(|name| record.value_of_key(name).is_none()).map(|name| field_name(name)));
        let passed = || record.passed.iter().flat_map(|at| steps_of(&earlier[*at..=*at]));
        let present = missing.iter().filter(|name| !passed().any(|step| step.removes(name)));
        record.lent = present.filter_map(|name| members.as_ref()?.field(name)).collect();
        record.record.metadata.extend_from_slice(&record.lent);
        let (mut verdict, is_matched) = (Verdict::Keep, self.matches(record, context));
        if is_matched && self.is_redaction() {
            record.return_members(false);
        }
        if is_matched {
            verdict = self.stage.apply(record, context);
            record.passed.push(earlier.len());
        }
        // A parser would have extracted them, and a new line may lack them.
        let has_parser = is_matched && self.stage.query().is_some_and(|query| query.has_parser);
        let are_needed = has_parser || !self.is_redaction() && record.record.line != line;
        record.return_members(are_needed);
        verdict
    }

    /// Like [`Self::matches`], for the copy of a raw Kafka message that has passed the earlier stages. The message keeps its line, so a
    /// condition may also hold for that.
    pub(crate) fn matches_message(
        &self,
        message: &PipelineRecord,
        copy: &mut PipelineRecord,
        context: &mut StageContext<'_>,
    ) -> bool {
        self.matches(copy, context)
            || copy.record.line != message.record.line && {
                let mut stored = PipelineRecord::new(&copy.labels, &copy.record);
                (stored.record.line, stored.lacks_fields) = (message.record.line.clone(), copy.lacks_fields);
                self.matches(&mut stored, context)
            }
    }

    /// Redacts a raw Kafka message. `copy` has passed the `earlier` stages.
    pub(crate) fn redact_message(
        &self,
        message: &mut PipelineRecord,
        (copy, earlier): (Option<&PipelineRecord>, &[Self]),
        context: &mut StageContext<'_>,
    ) {
        let versions = copy.into_iter().flat_map(|copy| copy.earlier.iter().chain([&copy.record]));
        let parsed =
            versions.flat_map(|version| &version.metadata).filter(|(name, _)| self.stage.redacts(name.as_str()));
        let parsed = parsed.map(|(name, value)| UnstoredSecret {
            value: value.clone(),
            is_captured: steps_of(earlier).any(|it| it.gives_name(name.as_str())),
        });
        message.unstored_secrets = parsed.collect();
        self.stage.apply(message, context);
    }
}

fn steps_of(stages: &[ConditionalStage]) -> impl Iterator<Item = &Step> {
    stages.iter().filter_map(|it| it.stage.query()).flat_map(|it| &it.steps)
}
