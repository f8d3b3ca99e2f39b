//! Groups records into streams, for protocols in which each record has its own labels.

use std::collections::BTreeMap;

use millpond_base::label::Labels;
use millpond_base::record::{SharedText, StreamRecords};

use super::validate::{self, RecordValidator};
use super::{DecodedRequest, ProtocolError, RejectionReason};
use crate::normalize::SERVICE_NAME;

/// The streams of a body, in order of first appearance.
#[derive(Default)]
pub(super) struct StreamGrouper {
    pub(super) list: Vec<StreamRecords>,
    /// Maps the labels as sent, with each string terminated by 0xff, to a stream index.
    known: BTreeMap<Box<[u8]>, usize>,
    /// The serialized labels of the latest record. If they equal those of the previous record (`sent_before`), the stream lookup is
    /// skipped.
    sent: Vec<u8>,
    sent_before: Vec<u8>,
    /// The stream of the latest record.
    last: Option<usize>,
}

impl StreamGrouper {
    /// Returns the index of the stream with these labels, creating it if needed. Each distinct label set is validated only once.
    pub(super) fn find(
        &mut self,
        validator: &mut RecordValidator<'_>,
        labels: &[(SharedText, SharedText)],
        service: Option<&SharedText>,
    ) -> Result<Result<usize, RejectionReason>, ProtocolError> {
        let service = service.map(|service| (SharedText::from_static(SERVICE_NAME), service.clone()));
        std::mem::swap(&mut self.sent, &mut self.sent_before);
        self.sent.clear();
        for text in labels.iter().chain(&service).flat_map(|(name, value)| [name, value]) {
            self.sent.extend_from_slice(text.as_bytes());
            self.sent.push(0xff);
        }
        self.last =
            self.last.filter(|_| self.sent == self.sent_before).or_else(|| self.known.get(&*self.sent).copied());
        if let Some(stream) = self.last {
            return Ok(Ok(stream));
        }
        let labels = match validate_labels(labels, service) {
            Ok(labels) => labels,
            Err(reason) => return Ok(Err(reason)),
        };
        validator.stream()?;
        let stream = self.list.len();
        self.list.push(StreamRecords { labels, records: Vec::new() });
        self.known.insert(self.sent.clone().into(), stream);
        self.last = Some(stream);
        Ok(Ok(stream))
    }

    /// Adds all streams to the validator and returns the decoded request.
    pub(super) fn close(self, mut validator: RecordValidator<'_>) -> DecodedRequest {
        for (number, stream) in (1..).zip(self.list) {
            validator.finish_stream(number, Ok(stream.labels), stream.records);
        }
        validator.finish()
    }
}

/// Validates the labels, then sets the service. A service derived from a field does not count toward the label limit.
fn validate_labels(
    labels: &[(SharedText, SharedText)],
    service: Option<(SharedText, SharedText)>,
) -> Result<Labels, RejectionReason> {
    let labels = validate::labels(labels)?;
    match &service {
        Some((_, value)) => {
            let named = |(name, label)| (name, if name == SERVICE_NAME { value.as_str() } else { label });
            Ok(Labels::new(labels.iter().map(named)))
        }
        None => Ok(labels),
    }
}
