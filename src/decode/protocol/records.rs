//! The native ingest format: JSON objects or text lines, parsed by `crate::reader`.
//!
//! ```text
//!   {"ts": "2026-11-19T00:00:00.000000001Z", "message": "text", "labels": {"app": "api"}, "trace": "abc", "n": 3}
//! ```
//!
//! The `labels` object holds labels, and every other member is a field. Records are normalized as in other protocols, but keep their
//! explicit timestamps and are rejected instead of repaired. The caller decides whether one bad record fails the whole request.

use bytes::Bytes;
use millpond_base::limits::LINE_BYTES_MAX;
use millpond_base::record::Text;
use millpond_base::time::{DateEvidence, Moment};

use super::judge::{Judge, Metadata, Stamp};
use super::streams::Streams;
use super::{Acceptance, BodyPosition, Intake, Preset, ProtocolError, Refusal, RefusalReason};
use crate::normalize::{Normalizer, RawRecord, Source};
use crate::reader::{Entry, Manner, Reader, Refused, Why};

pub(super) fn decode(
    manner: Manner,
    body: &Bytes,
    acceptance: &Acceptance,
    preset: &Preset,
) -> Result<Intake, ProtocolError> {
    let (mut judge, mut streams) = (Judge::new(acceptance, false), Streams::default());
    let moment = Moment { now: acceptance.now, zone: preset.times.zone.clone() };
    let mut normalizer = Normalizer::new(moment.clone(), Source { is_explicit: true, ..Source::default() });
    let mut survey = Some(Reader::explicit(manner, moment.clone()));
    let mut reader = Reader::explicit(manner, moment);
    reader.feed(body.clone());
    reader.end();
    while let Some(read) = reader.next_entry() {
        match read {
            Ok(entry) => {
                if let Some(survey) = survey.take_if(|_| entry.record.time.is_ambiguous()) {
                    normalizer.date_order =
                        survey.survey_dates(DateEvidence::default(), [body.clone()].into_iter()).order();
                }
                take(&mut judge, &mut streams, &normalizer, entry)?;
            }
            Err(Refused { line, column, why }) => {
                judge.unreadable(Refusal { at: BodyPosition::Line(line), column, reason: why.into() })?;
            }
        }
    }
    // The first release rejected such objects and stored the remaining records of a partial request.
    let has_non_finite =
        || ["NaN", "Infinity"].iter().any(|word| memchr::memmem::find(body, word.as_bytes()).is_some());
    if reader.has_recovered() || has_non_finite() {
        judge.depends_on_version();
    }
    Ok(streams.close(judge))
}

impl From<Why> for RefusalReason {
    fn from(why: Why) -> Self {
        match why {
            Why::Malformed => Self::Malformed,
            Why::TooLong => Self::LineTooLong,
        }
    }
}

fn take(
    judge: &mut Judge<'_>,
    streams: &mut Streams,
    normalizer: &Normalizer,
    entry: Entry,
) -> Result<(), ProtocolError> {
    let (at, mut raw) = (BodyPosition::Line(entry.line), entry.record);
    if raw.text.len() > LINE_BYTES_MAX {
        return judge.unreadable(Refusal { at, column: None, reason: RefusalReason::LineTooLong });
    }
    let sent = (raw.labels.len(), raw.fields.len());
    normalizer.normalize(&mut raw);
    if sent != (raw.labels.len(), raw.fields.len()) || may_differ_from_first_release(&raw) {
        judge.depends_on_version();
    }
    let stream = match streams.find(judge, &raw.labels, raw.service.as_ref())? {
        Ok(stream) => stream,
        Err(reason) => return judge.unreadable(Refusal { at, column: None, reason }),
    };
    // The level does not count toward the field limits.
    let level = raw.level_field();
    let mut record = judge.record(at, Stamp::of(raw.time), raw.text, Metadata::of(raw.fields))?;
    record.iter_mut().for_each(|record| record.metadata.extend(level.clone()));
    streams.list[stream].records.extend(record);
    Ok(())
}

/// Returns true if the first release may have derived a different service name. It recognized fewer service fields and no nested members.
fn may_differ_from_first_release(raw: &RawRecord) -> bool {
    let names_it = |(name, value): &(Text, Text)| {
        matches!(name.as_bytes(), b"service" | b"app" | b"application" | b"app_name")
            && Some(value) == raw.service.as_ref()
    };
    let is_object = |(name, value): &(Text, Text)| {
        value.as_bytes().starts_with(b"{")
            && ["service", "app"].iter().any(|start| name.as_bytes().starts_with(start.as_bytes()))
    };
    raw.service.is_some() && !raw.fields.iter().any(names_it) || raw.fields.iter().any(is_object)
}
