//! Drops the records that `match` selects.

use serde::Deserialize;

use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DropStage {}

impl Stage for DropStage {
    type Settings = Self;

    fn new(settings: Self) -> Result<Self, String> {
        Ok(settings)
    }

    fn apply(&self, _: &mut PipelineRecord, _: &mut StageContext<'_>) -> Verdict {
        Verdict::Drop
    }
}
