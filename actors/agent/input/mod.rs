//! Sources of lines to send: files and standard input, decompressed if necessary, and a seeded generator. `millpond_decode::reader` parses the
//! bytes into records.

mod generator;
mod options;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use millpond_base::limits::{LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX};
use millpond_base::record::SharedText;
use millpond_base::time::{DefaultTimeZone, TimestampDefaults};
use millpond_decode::normalize::{RawRecord, RecordNormalizer, RecordRepair, SourceOptions, TextPairs, fit_with_key};
use millpond_decode::reader::{
    InputFormat, LogFileOptions, LogReader, NotTextError, RecordAtLine, SNIFFED_BYTES, TextEncoding, sniff,
};

pub use self::generator::LineGenerator;
pub use self::options::{DateOrderArg, InputFormatArg, ParseOptions, normalize};

/// The size of the read buffer.
pub const READ_BUFFER_BYTES: usize = 1 << 16;

const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
const XZ: &[u8] = b"\xfd7zXZ\0";

/// A log line to send, with its labels, timestamp and fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputLogLine {
    /// Labels that were extracted from the line.
    pub labels: Vec<(String, String)>,
    /// Nanoseconds since the Unix epoch, if the line has a timestamp.
    pub timestamp: Option<i64>,
    pub text: String,
    /// See [`RawRecord::message_key`].
    pub message_key: Option<SharedText>,
    /// Structured metadata.
    pub metadata: Vec<(String, String)>,
}

/// Pairs `now`, in nanoseconds since the Unix epoch, with the system's time zone, or with UTC if it has none.
pub fn local_time_context(now: i64) -> TimestampDefaults {
    TimestampDefaults::new(now, TimeZone::try_system().map_or(DefaultTimeZone::UTC, DefaultTimeZone::from))
}

/// Returns a reader with the defaults of `millpond send`.
pub fn default_reader(now: i64) -> LogReader {
    LogReader::of_file(InputFormat::Auto, local_time_context(now), LogFileOptions::default())
}

/// Changes a normalized record so that a node accepts it, and returns true if it had to be truncated. Its service becomes a label.
///
/// `given` are the labels that the caller adds. A label of the record becomes a field if it conflicts with one of these, or exceeds the
/// label limits.
pub(crate) fn fit_record(record: &mut RawRecord, given: &[(String, String)]) -> bool {
    let level = record.level_field();
    let RawRecord { text, labels, fields, service, message_key, .. } = record;
    labels.extend(service.take().map(|service| (SharedText::from_static("service_name"), service)));
    if !labels.is_empty() {
        fit_labels(labels, fields, given);
    }
    fields.extend(level);
    fit_with_key(text, fields, message_key) == Some(RecordRepair::Truncated)
}

fn fit_labels(labels: &mut TextPairs, fields: &mut TextPairs, given: &[(String, String)]) {
    // Reserve two label slots, because every line gets `service_name` and `host`.
    let mut names: BTreeSet<&[u8]> = [&b"service_name"[..], b"host"].into();
    names.extend(given.iter().map(|(name, _)| name.as_bytes()));
    if names.len() < LABELS_MAX && labels.iter().any(|(name, _)| name.as_bytes() == b"level") {
        names.insert(b"level");
    }
    let mut free_labels = LABELS_MAX.saturating_sub(names.len());
    labels.retain(|label @ (name, value)| {
        let winner = given.iter().find(|(given, _)| given.as_bytes() == name.as_bytes());
        let is_valid = (1..=LABEL_NAME_BYTES_MAX).contains(&name.len()) && value.len() <= LABEL_VALUE_BYTES_MAX;
        let needs_free_label = !names.contains(name.as_bytes()) && !value.is_empty();
        let stays = winner.is_none() && is_valid && (!needs_free_label || free_labels > 0);
        free_labels -= usize::from(needs_free_label && stays);
        if !stays && winner.is_none_or(|(_, winner)| winner.as_bytes() != value.as_bytes()) {
            fields.push(label.clone());
        }
        stays
    });
}

impl InputLogLine {
    /// Converts a normalized record into a line that a node accepts together with the labels `given`, and returns true with it if the line
    /// had to be truncated.
    pub fn from_record(mut record: RawRecord, given: &[(String, String)]) -> (Self, bool) {
        let is_cut = fit_record(&mut record, given);
        let owned = |pairs: TextPairs| {
            pairs.into_iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect()
        };
        let (labels, text, metadata) = (owned(record.labels), record.text.as_str().to_owned(), owned(record.fields));
        (Self { labels, timestamp: record.time.nanos(), text, message_key: record.message_key, metadata }, is_cut)
    }
}

impl From<RecordAtLine> for InputLogLine {
    /// Normalizes the record without any information about its file. Used for sample data.
    fn from(RecordAtLine { mut record, .. }: RecordAtLine) -> Self {
        RecordNormalizer::new(
            TimestampDefaults::utc(i64::MAX),
            SourceOptions { is_file: true, ..SourceOptions::default() },
        )
        .normalize(&mut record);
        Self::from_record(record, &[]).0
    }
}

/// Opens a file, and decompresses it if it starts with a known magic number. Fails if the content is not text.
pub fn open(path: &Path) -> io::Result<Box<dyn BufRead + Send>> {
    let file = File::open(path)?;
    let is_regular = file.metadata()?.is_file();
    let mut text = decompressed(file)?;
    // Treat lone carriage returns as line endings, which some spreadsheets export. Not in a pipe, where they more likely come from a
    // progress bar.
    let start = text.fill_buf()?;
    if is_regular && start.trim_ascii_end().contains(&b'\r') && !start.contains(&b'\n') && !start.contains(&0) {
        return Ok(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, CrToLfReader(text))));
    }
    Ok(text)
}

/// Turns each carriage return into a line feed.
struct CrToLfReader<R>(R);

impl<R: Read> Read for CrToLfReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        buffer[..length].iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        Ok(length)
    }
}

/// Returns true if `start` begins with the magic number of a compression format that [`inflated`] reads.
pub(crate) fn is_compressed(start: &[u8]) -> bool {
    [GZIP, ZSTD, XZ].iter().any(|magic| start.starts_with(magic)) || is_bzip2(start)
}

fn is_bzip2(start: &[u8]) -> bool {
    matches!(start, [b'B', b'Z', b'h', b'1'..=b'9', ..])
}

/// Decompresses an input if it starts with a known magic number.
pub(crate) fn inflated(from: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut from = BufReader::with_capacity(READ_BUFFER_BYTES, from);
    let start = from.fill_buf()?;
    Ok(if start.starts_with(GZIP) {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, flate2::bufread::MultiGzDecoder::new(from)))
    } else if start.starts_with(ZSTD) {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, zstd::stream::read::Decoder::with_buffer(from)?))
    } else if start.starts_with(XZ) {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, lzma_rust2::XzReader::new(from, true)))
    } else if is_bzip2(start) {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, bzip2::bufread::MultiBzDecoder::new(from)))
    } else {
        Box::new(from)
    })
}

/// Consumes the zero bytes at the start of an input, and returns their number. A file has them if it was truncated while a program that
/// does not append was writing to it.
pub(crate) fn skip_zeros(from: &mut dyn BufRead) -> io::Result<u64> {
    let mut skipped = 0;
    loop {
        let buffer = from.fill_buf()?;
        let (zeros, length) = (leading_zeros(buffer), buffer.len());
        from.consume(zeros);
        skipped += zeros as u64;
        if zeros < length || length == 0 {
            return Ok(skipped);
        }
    }
}

/// Counts the zero bytes before the text in `bytes`, which start at an even offset. The first byte of big-endian UTF-16 is not counted.
pub(crate) fn leading_zeros(bytes: &[u8]) -> usize {
    if sniff(&bytes[..bytes.len().min(4)]) == Err(NotTextError::Utf32) {
        return 0;
    }
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    let text = &bytes[zeros & !1..];
    let is_wide = zeros % 2 == 1 && sniff(&text[..text.len().min(SNIFFED_BYTES)]) == Ok(TextEncoding::Utf16Big);
    zeros - usize::from(is_wide)
}

/// Decompresses an input if it starts with a known magic number, and skips leading zero bytes. Fails if the content is not text.
pub fn decompressed(from: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut text = inflated(from)?;
    let zeros = skip_zeros(&mut *text)?;
    let start = text.fill_buf()?;
    let encoding = if zeros > 0 && start.is_empty() { Err(NotTextError::Binary) } else { sniff(start) };
    encoding.map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
    Ok(text)
}

/// Returns the available bytes, blocking until there are some. Returns an empty buffer at the end of the input.
pub fn read_chunk(from: &mut dyn BufRead) -> io::Result<Bytes> {
    loop {
        match from.fill_buf() {
            Ok(read_chunk) => {
                let read_chunk = Bytes::copy_from_slice(read_chunk);
                from.consume(read_chunk.len());
                return Ok(read_chunk);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Reads the lines of a file until they add up to `bytes_max` bytes of text. Skips invalid records.
pub fn read_all(path: &Path, bytes_max: usize) -> io::Result<Vec<InputLogLine>> {
    let (mut from, mut reader) = (open(path)?, default_reader(Timestamp::now().as_second() * 1_000_000_000));
    let (mut lines, mut bytes) = (Vec::new(), 0);
    while bytes < bytes_max {
        let read_chunk = read_chunk(&mut *from)?;
        let is_end = read_chunk.is_empty();
        if is_end {
            reader.end()
        } else {
            reader.feed(read_chunk)
        }
        for line in std::iter::from_fn(|| reader.next_entry()).flatten().map(InputLogLine::from) {
            if bytes < bytes_max {
                bytes += line.text.len();
                lines.push(line);
            }
        }
        if is_end {
            break;
        }
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf_32_is_refused_in_both_byte_orders() {
        for file in [b"\xff\xfe\0\0a\0\0\0", b"\0\0\xfe\xff\0\0\0a"] {
            let error = decompressed(&file[..]).err().unwrap();
            assert_eq!(error.to_string(), NotTextError::Utf32.to_string());
        }
    }
}
