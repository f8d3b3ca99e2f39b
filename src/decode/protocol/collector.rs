//! Normalizes the records of one body and groups them into streams.
//!
//! All protocols that send individual records use this. A record that exceeds a limit is repaired, because these senders either drop
//! rejected records or resend them forever.

use millpond_base::label::Labels;
use millpond_base::limits::REQUEST_EXPANDED_BYTES_MAX;
use millpond_base::record::{Record, StreamRecords};
use millpond_base::time::{ParsedTime, TimestampDefaults};

use super::streams::StreamGrouper;
use super::validate::{MetadataBuilder, RecordValidator, SentTimestamp};
use super::{
    BodyPosition, DecodeOptions, DecodedRequest, ProtocolError, RecordRejection, RecordWithDedupKey, RejectionReason,
    TimestampBounds,
};
use crate::normalize::{RawRecord, RecordNormalizer, RecordRepair, SourceOptions, attach_message_key, fit_with_key};

/// Normalizes, repairs and validates the records of one request body, and groups them into streams.
pub(super) struct RecordCollector<'a> {
    pub(super) options: &'a DecodeOptions,
    pub(super) normalizer: RecordNormalizer,
    validator: RecordValidator<'a>,
    streams: StreamGrouper,
    keyed: Vec<RecordWithDedupKey>,
    records: usize,
    bytes: usize,
}

impl<'a> RecordCollector<'a> {
    pub(super) fn new(bounds: &'a TimestampBounds, options: &'a DecodeOptions) -> Self {
        let time_context = TimestampDefaults::new(bounds.now, options.times.zone.clone());
        let source = SourceOptions {
            labels: options.labels.clone(),
            host: options.get("host"),
            arrival_time: options.times.arrival_time,
            ..SourceOptions::default()
        };
        Self {
            options,
            normalizer: RecordNormalizer::new(time_context, source),
            // The validator must not replace bad timestamps, because `RecordCollector::validate` does that itself, before it fits the
            // fields to the limits.
            validator: RecordValidator::new(bounds, false),
            streams: StreamGrouper::default(),
            keyed: Vec::new(),
            records: 0,
            bytes: 0,
        }
    }

    pub(super) fn time_context(&self) -> &TimestampDefaults {
        &self.normalizer.time_context
    }

    /// Returns the number of records so far, including rejected ones.
    pub(super) fn count(&self) -> usize {
        self.records
    }

    /// Returns true if the timestamp is so far ahead that it will be replaced by the arrival time.
    pub(super) fn is_ahead(&self, time: i64) -> bool {
        self.validator.is_ahead(time)
    }

    /// Adds the next record, or counts its decoding error. Returns its stream's labels or the reason it was rejected.
    pub(super) fn add(
        &mut self,
        raw: Result<RawRecord, RejectionReason>,
    ) -> Result<Result<&Labels, RejectionReason>, ProtocolError> {
        Ok(self.validate(raw)?.map(|(stream, record)| {
            let stream = &mut self.streams.list[stream];
            stream.records.push(record);
            &stream.labels
        }))
    }

    /// Adds a record that is deduplicated by its own key instead of by the request's idempotency key.
    pub(super) fn add_keyed(
        &mut self,
        raw: Result<RawRecord, RejectionReason>,
        key: String,
    ) -> Result<Result<(), RejectionReason>, ProtocolError> {
        let taken = self.validate(raw)?.map(|(stream, record)| {
            let mut stream = StreamRecords { labels: self.streams.list[stream].labels.clone(), records: vec![record] };
            self.validator.accept(&stream.labels, &mut stream.records);
            self.keyed.push(RecordWithDedupKey { item: self.records - 1, key, stream });
        });
        Ok(taken)
    }

    fn validate(
        &mut self,
        mut raw: Result<RawRecord, RejectionReason>,
    ) -> Result<Result<(usize, Record), RejectionReason>, ProtocolError> {
        self.records += 1;
        let at = BodyPosition::Record(self.records);
        let stream = match &mut raw {
            Ok(raw) => self.find_stream(raw)?,
            Err(reason) => Err(*reason),
        };
        let (stream, raw) = match (stream, raw) {
            (Ok(stream), Ok(raw)) => (stream, raw),
            (Err(reason), _) | (_, Err(reason)) => {
                return self.validator.unreadable(RecordRejection { at, column: None, reason }).map(|()| Err(reason));
            }
        };
        let level = raw.level_field();
        let RawRecord { time, repair, mut text, mut fields, mut message_key, .. } = raw;
        fields.extend(level);
        let mut stamp = SentTimestamp::of(time);
        fields.extend(self.validator.replace_unusable_timestamp(&mut stamp));
        let of_time = (time == ParsedTime::Invalid).then_some(RecordRepair::InvalidTimestamp);
        let of_size = fit_with_key(&mut text, &mut fields, &mut message_key);
        for repair in [repair, of_time, of_size].into_iter().flatten() {
            self.validator.repaired(repair);
        }
        Ok(self.validator.validate_record(at, stamp, text, MetadataBuilder::of(fields))?.map(|mut record| {
            attach_message_key(&mut record, message_key.filter(|_| self.options.keeps_message_keys));
            (stream, record)
        }))
    }

    /// Normalizes a record and finds its stream.
    fn find_stream(&mut self, raw: &mut RawRecord) -> Result<Result<usize, RejectionReason>, ProtocolError> {
        self.bytes += raw.bytes();
        if self.bytes > REQUEST_EXPANDED_BYTES_MAX {
            let what = "bytes of records after expanding their shared fields";
            return Err(ProtocolError::TooLarge { what, bound: REQUEST_EXPANDED_BYTES_MAX });
        }
        self.normalizer.normalize(raw);
        self.streams.find(&mut self.validator, &raw.labels, raw.service.as_ref())
    }

    pub(super) fn finish(mut self) -> DecodedRequest {
        self.validator.depends_on_version();
        DecodedRequest { keyed: self.keyed, ..self.streams.close(self.validator) }
    }
}
