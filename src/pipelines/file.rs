//! Reads a pipeline's TOML text.

use millpond_base::limits::{PIPELINE_BYTES_MAX, PIPELINE_STAGES_MAX};
use serde::Deserialize;
use toml::{Spanned, Table};

use crate::stages::ConditionalStage;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct PipelineError {
    /// From 1. For an invalid stage, the line where the stage starts.
    pub line: usize,
    pub reason: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PipelineFile {
    #[serde(default)]
    stages: Vec<Spanned<Table>>,
}

pub(crate) fn parse(text: &str) -> Result<Vec<ConditionalStage>, PipelineError> {
    let error = |offset: usize, reason: String| {
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        PipelineError { line, reason }
    };
    if text.len() > PIPELINE_BYTES_MAX {
        return Err(error(PIPELINE_BYTES_MAX, format!("a pipeline may have at most {PIPELINE_BYTES_MAX} bytes")));
    }
    let PipelineFile { stages } = toml::from_str(text)
        .map_err(|invalid| error(invalid.span().map_or(0, |span| span.start), invalid.message().to_owned()))?;
    if stages.is_empty() {
        return Err(error(0, "there are no [[stages]]; to store records unchanged, delete the pipeline".to_owned()));
    }
    if let Some(excess) = stages.get(PIPELINE_STAGES_MAX) {
        return Err(error(excess.span().start, format!("a pipeline may have at most {PIPELINE_STAGES_MAX} stages")));
    }
    let compile = |(stage, number): (Spanned<Table>, usize)| {
        let start = stage.span().start;
        ConditionalStage::new(stage.into_inner()).map_err(|why| error(start, format!("stage {number}: {why}")))
    };
    stages.into_iter().zip(1..).map(compile).collect()
}
