//! Refuses a record that the tenant's pipeline would take out of the import. The comparison, the check for an earlier import and the
//! notice to match rules all find the records by the import's selector and range.

use anyhow::{Result, anyhow, ensure};
use millpond_core::label::Labels;
use millpond_core::matcher::Matcher;
use millpond_core::pipelines::{Pipeline, RunOptions};
use millpond_core::query::filters::CompiledLabelMatcher;
use millpond_core::query::parser::parse_selector;

use super::batch::Batch;
use super::days::TimeRange;
use crate::commands::ingest::pipeline::samples::{accepted_times, decode_push};

const ADVICE: &str =
    "Keep that stage from these records with `match`, or remove it during the import, and run the same command again";

pub(super) struct PipelineCheck {
    pipeline: Pipeline,
    selector: Vec<(String, CompiledLabelMatcher)>,
    range: TimeRange,
    options: RunOptions,
}

impl PipelineCheck {
    pub(super) fn new(source: &str, selector: &str, range: TimeRange, may_be_split: bool) -> Result<Self> {
        let pipeline = Pipeline::parse(source).map_err(|error| {
            anyhow!("cannot read the tenant's pipeline ({error}); import with the nodes' version of millpond")
        })?;
        let compile = |matcher: &Matcher| Ok((matcher.name.clone(), CompiledLabelMatcher::new(matcher)?));
        let selector = parse_selector(selector)?.iter().map(compile).collect::<Result<_>>()?;
        Ok(Self { pipeline, selector, range, options: RunOptions { may_be_split, sheds: false } })
    }

    /// Decodes the batch as a node does, because stages may depend on the service and the level that this adds.
    pub(super) fn check(&self, batch: &Batch) -> Result<()> {
        let (bounds, day) = (accepted_times(), self.range.within_day(batch.day));
        for sent in decode_push(batch.body.clone(), batch.is_current, &bounds)?.streams.chunks(1) {
            // A failure of the pipeline is the node's to report.
            for stored in self.pipeline.run(sent, &bounds, self.options).into_iter().flat_map(|(streams, _)| streams) {
                for (name, matcher) in &self.selector {
                    let matches = |labels: &Labels| matcher.matches(labels.get(name).unwrap_or_default());
                    ensure!(
                        matches(&stored.labels) || !matches(&sent[0].labels),
                        "the tenant's pipeline changes or removes the label `{name}`, by which the import finds its records. {ADVICE}"
                    );
                }
                ensure!(
                    stored.records.iter().all(|record| (day.start..day.end).contains(&record.timestamp)),
                    "the tenant's pipeline dates a record outside the range {day}, in which the import counts it. {ADVICE}"
                );
            }
        }
        Ok(())
    }
}
