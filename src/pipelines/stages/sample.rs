//! Keeps a share of the records. A hash decides, so records with the same value of `by` are kept or dropped together, on every node.

use serde::Deserialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SampleStage {
    keep: f64,
    by: Option<String>,
}

impl Stage for SampleStage {
    type Settings = Self;

    fn new(settings: Self) -> Result<Self, String> {
        let is_share = settings.keep > 0.0 && settings.keep <= 1.0;
        is_share
            .then_some(settings)
            .ok_or_else(|| "`keep` must be above 0 and at most 1, such as 0.1 for a tenth".to_owned())
    }

    fn fields_read(&self) -> &[String] {
        self.by.as_slice()
    }

    fn apply(&self, record: &mut PipelineRecord, _: &mut StageContext<'_>) -> Verdict {
        let hash = match self.by.as_ref().and_then(|name| record.value_of_key(name)).filter(|value| !value.is_empty()) {
            Some(value) => xxh3_64(value.as_bytes()),
            None => xxh3_64_with_seed(record.record.line.as_bytes(), record.record.timestamp.cast_unsigned()),
        };
        Verdict::keep_if(hash as f64 <= self.keep * u64::MAX as f64)
    }
}
