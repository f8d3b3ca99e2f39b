//! Refuses a record that the tenant's pipeline would take out of the import. The comparison, the check for an earlier import and the
//! notice to match rules all find the records by the import's selector and range.

use anyhow::{Result, ensure};
use millpond_core::label::Labels;
use millpond_core::matcher::Matcher;
use millpond_core::pipelines::Pipeline;
use millpond_core::protocol::TimestampBounds;
use millpond_core::query::filters::CompiledLabelMatcher;
use millpond_core::query::parser::parse_selector;
use millpond_core::record::{Record, StreamRecords};

use crate::commands::now;

pub(super) struct PipelineCheck {
    pipeline: Pipeline,
    selector: Vec<(String, CompiledLabelMatcher)>,
    end: i64,
}

impl PipelineCheck {
    /// Returns `None` if the pipeline changes neither labels nor times, or is one that only a later build can read.
    pub(super) fn new(source: &str, selector: &str, end: i64) -> Result<Option<Self>> {
        let may_move = |pipeline: &Pipeline| pipeline.kinds().any(|kind| !matches!(kind, "drop" | "sample"));
        let Some(pipeline) = Pipeline::parse(source).ok().filter(may_move) else { return Ok(None) };
        let compile = |matcher: &Matcher| Ok((matcher.name.clone(), CompiledLabelMatcher::new(matcher)?));
        let selector = parse_selector(selector)?.iter().map(compile).collect::<Result<_>>()?;
        Ok(Some(Self { pipeline, selector, end }))
    }

    pub(super) fn check(&self, labels: &Labels, record: &Record) -> Result<()> {
        let (sent, now) = ([StreamRecords { labels: labels.clone(), records: vec![record.clone()] }], now());
        // A failure of the pipeline is the node's to report.
        let output = self.pipeline.apply(&sent, &TimestampBounds { now, latest: now, oldest: None });
        for stored in output.into_iter().flat_map(|(streams, _)| streams) {
            for (name, matcher) in &self.selector {
                let matches = |labels: &Labels| matcher.matches(labels.get(name).unwrap_or_default());
                ensure!(
                    matches(&stored.labels) || !matches(labels),
                    "the tenant's pipeline changes or removes the label `{name}`, by which the import finds its records again. Use a \
                     --selector and --label that also match the stored streams, or change the pipeline and run the same command again"
                );
            }
            ensure!(
                record.timestamp >= self.end || stored.records.iter().all(|stored| stored.timestamp < self.end),
                "the tenant's pipeline dates a record after the end of the import, where match rules would alert on it. Use a later \
                 --to, or change the pipeline and run the same command again"
            );
        }
        Ok(())
    }
}
