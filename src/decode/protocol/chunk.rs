//! Reads a compressed or oversized Fluent message in pieces of bounded size.
//!
//! The chunk ID and compression option follow the entries, so nothing can be stored until the whole message has arrived. A
//! [`FluentMessageScanner`] finds the message's end and its parts while the caller buffers the bytes. A [`FluentChunkReader`] then reads the entries
//! back. The pieces depend only on the message, so a resent chunk yields the same pieces.

use std::io::{self, Read};
use std::ops::Range;

use bytes::Bytes;
use millpond_base::limits::{
    CHUNK_BYTES_MAX, CHUNK_TAG_BYTES_MAX, LINE_BYTES_MAX, READ_BYTES_MAX, STREAM_BATCH_BYTES, STREAM_BATCH_MESSAGES,
    STREAM_BUSY_READ_BYTES,
};

use super::forward::{ForwardMode, ForwardOptions};
use super::msgpack::{MsgpackCursor, MsgpackToken, TOKEN_HEADER_BYTES_MAX, token_header};
use super::{ContentEncoding, ProtocolError, decompress};

/// Strings in a Fluent message are truncated to this length. It still exceeds the line limit, so the decoder marks the record as truncated.
const STRING_BYTES_MAX: usize = LINE_BYTES_MAX + 8;
/// The MessagePack markers for a two-item array and for binary data with a 32-bit length.
const PAIR: u8 = 0x92;
const BIN_32: u8 = 0xc6;

const TOO_LARGE: ProtocolError = ProtocolError::TooLarge { what: "bytes in a chunk", bound: CHUNK_BYTES_MAX };

fn damaged(what: impl ToString) -> ProtocolError {
    ProtocolError::Corrupt { encoding: "Fluent forward", what: what.to_string() }
}

/// Finds the boundaries of the tag, entries and options in a Fluent forward message as its bytes arrive.
#[derive(Clone, Debug, Default)]
pub struct FluentMessageScanner {
    /// The end offset of the message's MessagePack array header, then of each array item.
    ends: Vec<u64>,
    items: u64,
    seen: u64,
    /// The MessagePack values still to be scanned in the current array item. `bytes_left` is the bytes remaining in the current value.
    values_left: u64,
    bytes_left: usize,
}

impl FluentMessageScanner {
    /// Returns true once the whole message has been scanned.
    pub fn is_complete(&self) -> bool {
        self.ends.len() as u64 > self.items
    }

    /// Scans more input and returns the number of bytes consumed. The rest either follows the message or must be passed in again.
    ///
    /// # Errors
    /// If the input is not a Fluent message or is too large.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<usize, ProtocolError> {
        let mut at = 0;
        while !self.is_complete() {
            if self.bytes_left == 0 {
                let Some((token, next)) = token_header(bytes, at) else { break };
                self.bytes_left = next - at;
                if !self.ends.is_empty() {
                    self.values_left = (self.values_left - 1).saturating_add(token.child_count());
                } else if let MsgpackToken::List(items @ 2..=4) = token {
                    self.items = items;
                } else {
                    return Err(damaged("a message must be an array of a tag, entries and options"));
                }
            }
            let taken = self.bytes_left.min(bytes.len() - at);
            (at, self.bytes_left) = (at + taken, self.bytes_left - taken);
            if self.bytes_left > 0 {
                break;
            }
            if self.values_left == 0 {
                self.ends.push(self.seen + at as u64);
                self.values_left = 1;
            }
        }
        self.seen += at as u64;
        if self.seen + self.bytes_left as u64 > CHUNK_BYTES_MAX as u64 { Err(TOO_LARGE) } else { Ok(at) }
    }

    fn item(&self, at: usize) -> Option<Range<u64>> {
        Some(*self.ends.get(at)?..*self.ends.get(at + 1)?)
    }
}

/// Opens a reader for a byte range of the message.
type RangeReader<'a> = &'a dyn Fn(Range<u64>) -> Box<dyn Read + Send>;

/// Reads the log entries of a large or compressed Fluent forward message, in pieces of bounded size.
pub struct FluentChunkReader {
    /// The encoded acknowledgement, if the sender requested one.
    pub ack: Option<Vec<u8>>,
    /// The tag, still MessagePack-encoded.
    tag: Bytes,
    entries: Box<dyn Read + Send>,
    buffer: Vec<u8>,
    at: usize,
    decompressed_bytes: usize,
}

impl std::fmt::Debug for FluentChunkReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Chunk")
    }
}

impl FluentChunkReader {
    /// Opens a fully received Fluent message, reading its tag and options.
    ///
    /// # Errors
    /// If the message is incomplete, does not contain logs, or uses an unknown compression.
    pub fn open(outline: &FluentMessageScanner, source: RangeReader<'_>) -> Result<Self, ProtocolError> {
        let item = |at| outline.item(at).ok_or_else(|| damaged("the message is incomplete"));
        let start_of = |range: Range<u64>| {
            let mut bytes = Vec::new();
            source(range).take(CHUNK_TAG_BYTES_MAX as u64).read_to_end(&mut bytes).map_err(damaged)?;
            Ok::<_, ProtocolError>(Bytes::from(bytes))
        };
        let (tag, entries) = (start_of(item(0)?)?, item(1)?);
        if tag.len() == CHUNK_TAG_BYTES_MAX {
            return Err(ProtocolError::TooLarge { what: "bytes in a tag", bound: CHUNK_TAG_BYTES_MAX });
        }
        let mode = ForwardMode::of(&start_of(entries.clone())?).ok_or_else(|| damaged("the message is incomplete"))?;
        let options = match outline.item(if mode == ForwardMode::Single { 3 } else { 2 }) {
            Some(range) => ForwardOptions::read(MsgpackCursor { body: &start_of(range)?, at: 0 }),
            None => Some(ForwardOptions::default()),
        };
        let options = options.ok_or_else(|| damaged("the options of a message must be a small map"))?;
        if !options.has_logs {
            return Err(damaged("the message contains metrics or traces; send logs only"));
        }
        let after = |header: usize| source(entries.start + header as u64..entries.end);
        let entries = match mode {
            ForwardMode::Single => Box::new([PAIR].chain(source(entries.start..item(2)?.end))),
            ForwardMode::Listed { header } => after(header),
            ForwardMode::Packed { header } => {
                decompress::stream(ContentEncoding::from_header(options.compression.as_deref())?, after(header))?
            }
        };
        Ok(Self { ack: options.ack, tag, entries, buffer: Vec::new(), at: 0, decompressed_bytes: 0 })
    }

    /// Returns the next entries as a standalone message, and their count. Returns `None` after the last entry.
    ///
    /// # Errors
    /// If the entries cannot be read or decompressed, or are too large when decompressed.
    pub fn next_piece(&mut self) -> Result<Option<(Bytes, usize)>, ProtocolError> {
        let mut piece = [&[PAIR][..], &self.tag, &[BIN_32, 0, 0, 0, 0]].concat();
        let (start, mut entries) = (piece.len(), 0);
        // Collect Fluent entries up to the batch limits. An entry large enough to be truncated exceeds the byte limit, so it is always the
        // last in its batch.
        while piece.len() < STREAM_BATCH_BYTES && entries < STREAM_BATCH_MESSAGES && !self.fill()?.is_empty() {
            self.copy_entry(&mut piece)?;
            entries += 1;
        }
        let length = u32::try_from(piece.len() - start).expect("a piece is at most a few MiB");
        piece[start - 4..start].copy_from_slice(&length.to_be_bytes());
        Ok((entries > 0).then(|| (piece.into(), entries)))
    }

    /// Copies one entry, truncating long strings. Data that still exceeds the record size limit is skipped.
    fn copy_entry(&mut self, piece: &mut Vec<u8>) -> Result<(), ProtocolError> {
        let (end, mut values_left) = (piece.len() + READ_BYTES_MAX, 1_u64);
        while values_left > 0 {
            let Some((token, length)) = token_header(self.fill()?, 0) else {
                return self.consume(TOKEN_HEADER_BYTES_MAX, Some(piece));
            };
            values_left = (values_left - 1).saturating_add(token.child_count());
            if piece.len() > end {
                self.consume(length, None)?;
            } else if let MsgpackToken::Bytes(data) | MsgpackToken::Extension(data) = token
                && data.len() > STRING_BYTES_MAX
            {
                piece.push(BIN_32);
                piece.extend((STRING_BYTES_MAX as u32).to_be_bytes());
                self.consume(data.start, None)?;
                self.consume(STRING_BYTES_MAX, Some(piece))?;
                self.consume(data.len() - STRING_BYTES_MAX, None)?;
            } else {
                self.consume(length, Some(piece))?;
            }
        }
        Ok(())
    }

    /// Consumes up to `length` bytes, appending them to `into` if given.
    fn consume(&mut self, mut length: usize, mut into: Option<&mut Vec<u8>>) -> Result<(), ProtocolError> {
        while length > 0 {
            let bytes = self.fill()?;
            let taken = length.min(bytes.len());
            if taken == 0 {
                break;
            }
            if let Some(into) = &mut into {
                into.extend_from_slice(&bytes[..taken]);
            }
            (self.at, length) = (self.at + taken, length - taken);
        }
        Ok(())
    }

    /// Refills the buffer and returns the unread bytes. They include a whole value header unless the input ends first.
    fn fill(&mut self) -> Result<&[u8], ProtocolError> {
        if self.buffer.len() - self.at < TOKEN_HEADER_BYTES_MAX {
            self.buffer.drain(..self.at);
            self.at = 0;
            let read = self.entries.by_ref().take(STREAM_BUSY_READ_BYTES as u64).read_to_end(&mut self.buffer);
            self.decompressed_bytes +=
                read.map_err(|error: io::Error| damaged(format!("cannot read the entries: {error}")))?;
            if self.decompressed_bytes > CHUNK_BYTES_MAX {
                return Err(TOO_LARGE);
            }
        }
        Ok(&self.buffer[self.at..])
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use serde_json::json;

    use super::*;
    use crate::normalize::TRUNCATED;
    use crate::protocol::{DecodeOptions, RequestBodyFormat, TimestampBounds, decode};
    use millpond_base::record::Record;

    fn entry(text: &str) -> Vec<u8> {
        rmp_serde::to_vec(&json!([7, { "log": text, "user": "u" }])).unwrap()
    }

    fn packed(entries: &[u8], compressed: &str) -> Vec<u8> {
        let options = json!({ "chunk": "id", "compressed": compressed });
        rmp_serde::to_vec(&("tag", serde_bytes::Bytes::new(entries), options)).unwrap()
    }

    /// Feeds a message in steps of `step` bytes, followed by the start of another, and decodes all its pieces.
    fn records(message: &[u8], step: usize) -> Result<Vec<Record>, ProtocolError> {
        let (stream, mut outline) = (Bytes::from([message, b"\x93\xa1t"].concat()), FluentMessageScanner::default());
        let (mut consumed, mut arrived) = (0, 0);
        while !outline.is_complete() {
            arrived = stream.len().min(arrived + step);
            consumed += outline.feed(&stream[consumed..arrived])?;
        }
        assert_eq!(consumed, message.len());
        let source = |range: Range<u64>| -> Box<dyn Read + Send> {
            Box::new(io::Cursor::new(stream.slice(range.start as usize..range.end as usize)))
        };
        let (mut chunk, mut records) = (FluentChunkReader::open(&outline, &source)?, Vec::new());
        assert_eq!(chunk.ack.as_deref(), Some(&b"\x81\xa3ack\xa2id"[..]));
        while let Some((piece, _)) = chunk.next_piece()? {
            assert!(piece.len() < STREAM_BATCH_BYTES + READ_BYTES_MAX + 2 * STRING_BYTES_MAX);
            let acceptance = TimestampBounds { now: 0, latest: i64::MAX, oldest: None };
            let request = decode(RequestBodyFormat::Forward, &piece, &acceptance, &DecodeOptions::default())?;
            records.extend(request.streams.into_iter().flat_map(|stream| stream.records));
        }
        Ok(records)
    }

    #[test]
    fn all_modes_compressions_and_read_sizes_yield_the_same_records() {
        let texts: Vec<String> = (0..9_000).map(|at| format!("line {at}")).collect();
        let entries = texts.iter().map(|text| entry(text)).collect::<Vec<_>>().concat();
        let gzip = |bytes: &[u8]| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(bytes).unwrap();
            encoder.finish().unwrap()
        };
        let listed: Vec<_> = texts.iter().map(|text| json!([7, { "log": text }])).collect();
        let messages = [
            packed(&entries, "text"),
            packed(&[gzip(&entries[..999]), gzip(&entries[999..])].concat(), "gzip"),
            packed(&zstd::encode_all(&entries[..], 1).unwrap(), "zstd"),
            rmp_serde::to_vec(&json!(["tag", listed, { "chunk": "id" }])).unwrap(),
        ];
        for (message, step) in messages.iter().zip([1, 3, 1 << 20, 7]) {
            let records = records(message, step).unwrap();
            assert!(records.iter().map(|record| record.line.as_str()).eq(&texts));
        }
    }

    #[test]
    fn huge_line_is_truncated_without_losing_fields_or_other_entries() {
        let huge = "x".repeat(5 << 20);
        let single = rmp_serde::to_vec(&json!(["tag", 7, { "log": huge, "user": "u" }, { "chunk": "id" }])).unwrap();
        for (message, count) in [(packed(&[entry(&huge), entry("next")].concat(), "text"), 2), (single, 1)] {
            let records = records(&message, 1 << 16).unwrap();
            assert_eq!((records.len(), records[0].line.len()), (count, LINE_BYTES_MAX));
            assert!(records[0].metadata.contains(&("user".into(), "u".into())));
            assert!(records[0].metadata.contains(&(TRUNCATED, "line".into())));
        }
    }

    #[test]
    fn oversized_entry_is_kept_as_text_without_affecting_the_next() {
        let wide = rmp_serde::to_vec(&json!([7, { "values": vec!["0123456789"; 400_000] }])).unwrap();
        let records = records(&packed(&[wide, entry("next")].concat(), "text"), 1 << 16).unwrap();
        assert!(records[0].metadata.contains(&(TRUNCATED, "line".into())));
        assert_eq!((records.len(), records[1].line.as_str()), (2, "next"));
    }

    #[test]
    fn corrupt_compression_and_excessive_length_are_errors() {
        assert!(matches!(records(&packed(b"not gzip at all", "gzip"), 9), Err(ProtocolError::Corrupt { .. })));
        assert_eq!(FluentMessageScanner::default().feed(b"\x93\xa1t\xc6\xff\xff\xff\xff"), Err(TOO_LARGE));
    }
}
