//! Sets a record's timestamp from a field. If that is missing, unreadable or outside the accepted range, the record keeps its timestamp.

use millpond_base::time::{DefaultTimeZone, TimeFormat, TimestampDefaults};
use millpond_decode::normalize::{MemberRole, time_of_value};
use serde::Deserialize;

use super::split::role_of_label;
use super::{Stage, StageContext, Verdict};
use crate::record::PipelineRecord;

const READ_BY_SENDER: &str = "`send`, the agent and listeners make a JSON member of this name the timestamp before the pipeline runs; \
    for their records, set the time zone there";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    field: String,
    zone: Option<String>,
    format: Option<String>,
}

pub(super) struct TimeStage {
    field: String,
    zone: DefaultTimeZone,
    format: Option<TimeFormat>,
    has_zone: bool,
}

impl TimeStage {
    fn names_timestamp(&self) -> bool {
        matches!(role_of_label(&self.field), MemberRole::Time(_))
    }
}

impl Stage for TimeStage {
    type Settings = Settings;

    fn new(Settings { field, zone, format }: Settings) -> Result<Self, String> {
        let format = format.map(|text| text.parse()).transpose().map_err(|why| format!("invalid `format`: {why}"))?;
        Ok(Self {
            field,
            format,
            has_zone: zone.is_some(),
            zone: zone.map_or(Ok(DefaultTimeZone::UTC), |name| name.parse())?,
        })
    }

    fn fields_read(&self) -> &[String] {
        std::slice::from_ref(&self.field)
    }

    fn apply(&self, record: &mut PipelineRecord, context: &mut StageContext<'_>) -> Verdict {
        let defaults =
            TimestampDefaults { now: context.bounds.now, zone: self.zone.clone(), format: self.format.clone() };
        match record.value_of_key(&self.field).map(|value| time_of_value(value, &defaults).nanos()) {
            Some(Some(time)) if context.bounds.contains(time) => record.record.timestamp = time,
            Some(Some(_)) => record.failure = Some("the time is outside retention or too far ahead"),
            Some(None) => record.failure = Some("the time has an unknown format, or day and month are ambiguous"),
            None if self.names_timestamp() && record.message.is_some() => record.failure = Some(READ_BY_SENDER),
            None => record.failure = Some("the record has no such field"),
        }
        Verdict::Keep
    }

    fn caveat(&self) -> Option<&'static str> {
        (self.has_zone && self.names_timestamp()).then_some(READ_BY_SENDER)
    }
}
