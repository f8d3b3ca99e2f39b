//! Encodes the records of one read as record batches for a consumer.
//!
//! A topic returns the messages that were produced, or one for each record that was decoded from them. A feed returns a record as a query would: the line as the value, the stream's labels as
//! the key, and the fields as headers.

use millpond_base::label::{Labels, sent_name};
use millpond_decode::protocol::kafka::{BatchWriter, Header, Message, Payload, StoredMessage, StoredRecord};
use millpond_query::QueryError;
use millpond_query::ast::PipelineStage;
use millpond_query::partial::{PartialRecord, PartialRecords};
use millpond_query::pipeline::LogPipeline;

use crate::feed;
use crate::offset_base::OffsetBase;

/// The room for one partition in a response.
#[derive(Clone, Copy, Debug)]
pub struct PageLimit {
    pub bytes: usize,
    /// Whether the response is still empty. Its first message is sent whatever its size, so that the consumer makes progress.
    pub is_first: bool,
}

/// Only `batches` has the offsets of messages. The others are those of records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<B = Vec<u8>> {
    pub batches: B,
    pub messages: usize,
    /// The offset after the last message, if there is one.
    pub sent_through: Option<u64>,
    /// The offset to continue reading from.
    pub next: u64,
}

/// What a consumer reads.
pub enum Source {
    Topic,
    /// Has the feed's stages if a record needs them.
    Feed(Option<Box<LogPipeline>>),
}

impl Source {
    /// Returns a feed whose query has found these records.
    pub fn feed(found: &PartialRecords, stages: &[PipelineStage]) -> Result<Self, QueryError> {
        let stages = found.records.iter().any(feed::has_exceptions).then(|| LogPipeline::new(stages).map(Box::new));
        stages.transpose().map(Self::Feed)
    }
}

/// Encodes as many records as fit in `limit`.
pub fn encode(found: &PartialRecords, source: &Source, base: OffsetBase, limit: PageLimit) -> Page {
    encode_from(found, 0, (source, &keys(found, source)), base, limit)
}

/// Encodes the records that `first` had no room for, as pages of `bytes` for later responses.
pub fn encode_rest(
    found: &PartialRecords,
    source: &Source,
    base: OffsetBase,
    first: &Page,
    bytes: usize,
) -> impl Iterator<Item = Page> {
    let (keys, mut done) = (keys(found, source), first.messages);
    std::iter::from_fn(move || {
        let limit = PageLimit { bytes, is_first: true };
        let page = (done < found.records.len()).then(|| encode_from(found, done, (source, &keys), base, limit))?;
        done += page.messages;
        Some(page)
    })
}

/// Returns a feed's key for each stream.
fn keys(found: &PartialRecords, source: &Source) -> Vec<String> {
    found
        .streams
        .iter()
        .filter(|_| matches!(source, Source::Feed(_)))
        .map(|stream| Labels::new(stream.labels.iter().cloned()).to_string())
        .collect()
}

/// Encodes one page, starting with the record at index `first`. Only a feed has `keys`.
fn encode_from(
    found: &PartialRecords,
    first: usize,
    (source, keys): (&Source, &[String]),
    base: OffsetBase,
    limit: PageLimit,
) -> Page {
    let (records, mut headers) = (&found.records[first..], Vec::<Header<'_>>::new());
    // A guess, so that the buffer rarely grows. Growing copies it, and doubles the memory that is counted for it.
    let mut sizes = records.iter().map(|record| 2 * record.line.len() + 128);
    let capacity = sizes.try_fold(0, |sum, size| Some(sum + size).filter(|sum| *sum < limit.bytes));
    let mut writer = BatchWriter::new(None, capacity.unwrap_or(limit.bytes));
    let mut page = Page { batches: Vec::new(), messages: 0, sent_through: None, next: found.next };
    for record @ PartialRecord { stream, offset, timestamp, line, metadata, parsed } in records {
        let bytes_max = if limit.is_first && page.messages == 0 { usize::MAX } else { limit.bytes };
        let mut push = |message: &Message<'_>| writer.push(base.of_message(*offset), message, bytes_max);
        let milliseconds = timestamp.div_euclid(1_000_000);
        let labels = found.streams.get(*stream as usize).map_or(&[][..], |stream| &stream.labels);
        // During an upgrade, an older shard may have run the stages. Their output does not tell which of its text stands for bytes.
        let fits = if let Source::Feed(Some(stages)) = source
            && (record.is_unprocessed() || stages.has_only_leading_filters() && feed::has_exceptions(record))
        {
            feed::with_message(stages, &Labels::new(labels.iter().cloned()), record, push)
        } else if let Source::Feed(_) = source {
            let fields = metadata.iter().chain(parsed);
            headers.clear();
            headers.extend(fields.map(|(name, value)| (sent_name(name).as_bytes(), Some(value.as_bytes()))));
            let (key, value) = (keys.get(*stream as usize).map(String::as_bytes), Some(line.as_bytes()));
            push(&Message { timestamp: milliseconds, key, value, headers: &headers })
        } else if let Some(payload) = Payload::of_fields(metadata) {
            let value = payload.encode(&StoredRecord { timestamp: *timestamp, labels, line, fields: metadata });
            push(&Message { timestamp: milliseconds, value: Some(&value), ..Message::default() })
        } else {
            StoredMessage::new(*timestamp, line, metadata).with_message(push)
        };
        if !fits {
            page.next = *offset;
            break;
        }
        (page.messages, page.sent_through) = (page.messages + 1, Some(offset + 1));
    }
    Page { batches: writer.finish(), ..page }
}

/// Returns the batch that moves a consumer past other topics' records, to offset `next`. `now` is in nanoseconds.
pub fn skip_to(next: u64, now: i64) -> Vec<u8> {
    let mut writer = BatchWriter::new(None, BatchWriter::SKIP_BYTES);
    writer.skip_to(next, now / 1_000_000);
    writer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_ends_before_the_first_message_that_does_not_fit_but_a_response_is_never_left_empty() {
        let record = |offset| {
            let (metadata, parsed) = Default::default();
            PartialRecord { stream: 0, offset, timestamp: 0, line: "x".repeat(100), metadata, parsed }
        };
        let found =
            PartialRecords { records: [3, 9, 1 << 40].map(record).into(), next: 1 << 41, ..PartialRecords::default() };
        let page = |bytes, is_first| {
            let page = encode(&found, &Source::Topic, OffsetBase(7), PageLimit { bytes, is_first });
            assert!(is_first || page.batches.len() <= bytes);
            (page.messages, page.sent_through, page.next)
        };
        assert_eq!([page(10, false), page(10, true)], [(0, None, 3), (1, Some(4), 9)]);
        assert_eq!([page(400, false), page(500, false)], [(2, Some(10), 1 << 40), (3, Some((1 << 40) + 1), 1 << 41)]);
        let first = encode(&found, &Source::Feed(None), OffsetBase(7), PageLimit { bytes: 10, is_first: true });
        let rest =
            encode_rest(&found, &Source::Feed(None), OffsetBase(7), &first, 10).map(|page| (page.messages, page.next));
        assert_eq!(rest.collect::<Vec<_>>(), [(1, 1 << 40), (1, 1 << 41)]);
    }
}
