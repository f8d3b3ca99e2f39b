//! Sets a record's timestamp from a field. If that is missing, unreadable or outside the accepted range, the record keeps its timestamp.

use millpond_base::time::{DefaultTimeZone, TimestampDefaults};
use millpond_decode::normalize::time_of_value;
use serde::Deserialize;

use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    field: String,
    zone: Option<String>,
}

pub(super) struct TimeStage {
    field: String,
    zone: DefaultTimeZone,
}

impl Stage for TimeStage {
    type Settings = Settings;

    fn new(Settings { field, zone }: Settings) -> Result<Self, String> {
        Ok(Self { field, zone: zone.map_or(Ok(DefaultTimeZone::UTC), |name| name.parse())? })
    }

    fn apply(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> Verdict {
        let defaults = TimestampDefaults { now: context.bounds.now, zone: self.zone.clone() };
        let time = record.value(&self.field).and_then(|value| time_of_value(value, &defaults).nanos());
        match time.filter(|time| context.bounds.contains(*time)) {
            Some(time) => record.record.timestamp = time,
            None => record.has_failed = true,
        }
        Verdict::Keep
    }
}
