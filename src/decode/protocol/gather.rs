//! Normalizes the records of one body and groups them into streams.
//!
//! All protocols that send individual records use this. A record that exceeds a limit is repaired, because these senders either drop
//! rejected records or resend them forever.

use millpond_base::label::Labels;
use millpond_base::limits::REQUEST_SPREAD_BYTES_MAX;
use millpond_base::record::{Record, StreamRecords};
use millpond_base::time::{Moment, Time};

use super::judge::{Judge, Metadata, Stamp};
use super::streams::Streams;
use super::{Acceptance, BodyPosition, Intake, Keyed, Preset, ProtocolError, Refusal, RefusalReason};
use crate::normalize::{Normalizer, RawRecord, Repair, Source, fit};

/// Collects the records of one body.
pub(super) struct Gather<'a> {
    pub(super) preset: &'a Preset,
    pub(super) normalizer: Normalizer,
    judge: Judge<'a>,
    streams: Streams,
    keyed: Vec<Keyed>,
    records: usize,
    bytes: usize,
}

impl<'a> Gather<'a> {
    pub(super) fn new(acceptance: &'a Acceptance, preset: &'a Preset) -> Self {
        let moment = Moment { now: acceptance.now, zone: preset.times.zone.clone() };
        let source = Source {
            labels: preset.labels.clone(),
            host: preset.get("host"),
            arrival_time: preset.times.arrival_time,
            ..Source::default()
        };
        Self {
            preset,
            normalizer: Normalizer::new(moment, source),
            // Not lenient, because `Gather::validate` replaces timestamps itself, before it fits the fields to the limits.
            judge: Judge::new(acceptance, false),
            streams: Streams::default(),
            keyed: Vec::new(),
            records: 0,
            bytes: 0,
        }
    }

    pub(super) fn moment(&self) -> &Moment {
        &self.normalizer.moment
    }

    /// Returns true if the timestamp is so far ahead that it will be replaced by the arrival time.
    pub(super) fn is_ahead(&self, time: i64) -> bool {
        self.judge.is_ahead(time)
    }

    /// Adds the next record, or counts its decoding error. Returns its stream's labels or the reason it was rejected.
    pub(super) fn take(
        &mut self,
        raw: Result<RawRecord, RefusalReason>,
    ) -> Result<Result<&Labels, RefusalReason>, ProtocolError> {
        Ok(self.validate(raw)?.map(|(stream, record)| {
            let stream = &mut self.streams.list[stream];
            stream.records.push(record);
            &stream.labels
        }))
    }

    /// Like `take`, for a record with its own deduplication key.
    pub(super) fn take_keyed(
        &mut self,
        raw: Result<RawRecord, RefusalReason>,
        key: String,
    ) -> Result<Result<(), RefusalReason>, ProtocolError> {
        let taken = self.validate(raw)?.map(|(stream, record)| {
            let mut stream = StreamRecords { labels: self.streams.list[stream].labels.clone(), records: vec![record] };
            self.judge.accept(&stream.labels, &mut stream.records);
            self.keyed.push(Keyed { item: self.records - 1, key, stream });
        });
        Ok(taken)
    }

    fn validate(
        &mut self,
        mut raw: Result<RawRecord, RefusalReason>,
    ) -> Result<Result<(usize, Record), RefusalReason>, ProtocolError> {
        self.records += 1;
        let at = BodyPosition::Record(self.records);
        let stream = match &mut raw {
            Ok(raw) => self.find_stream(raw)?,
            Err(reason) => Err(*reason),
        };
        let (stream, raw) = match (stream, raw) {
            (Ok(stream), Ok(raw)) => (stream, raw),
            (Err(reason), _) | (_, Err(reason)) => {
                return self.judge.unreadable(Refusal { at, column: None, reason }).map(|()| Err(reason));
            }
        };
        let level = raw.level_field();
        let RawRecord { time, repair, mut text, mut fields, .. } = raw;
        fields.extend(level);
        let mut stamp = Stamp::of(time);
        fields.extend(self.judge.retime(&mut stamp));
        let of_time = (time == Time::Invalid).then_some(Repair::InvalidTimestamp);
        for repair in [repair, of_time, fit(&mut text, &mut fields)].into_iter().flatten() {
            self.judge.repaired(repair);
        }
        Ok(self.judge.judged(at, stamp, text, Metadata::of(fields))?.map(|record| (stream, record)))
    }

    /// Normalizes a record and finds its stream.
    fn find_stream(&mut self, raw: &mut RawRecord) -> Result<Result<usize, RefusalReason>, ProtocolError> {
        self.bytes += raw.bytes();
        if self.bytes > REQUEST_SPREAD_BYTES_MAX {
            let what = "bytes of records after expanding their shared fields";
            return Err(ProtocolError::TooLarge { what, bound: REQUEST_SPREAD_BYTES_MAX });
        }
        self.normalizer.normalize(raw);
        self.streams.find(&mut self.judge, &raw.labels, raw.service.as_ref())
    }

    pub(super) fn finish(mut self) -> Intake {
        self.judge.depends_on_version();
        Intake { keyed: self.keyed, ..self.streams.close(self.judge) }
    }
}
