//! Sources of lines to send: files and standard input, decompressed if necessary, and a seeded generator. `millpond_decode::reader` parses the
//! bytes into records.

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
use millpond_decode::normalize::{RawRecord, RecordNormalizer, RecordRepair, SourceOptions, fit};
use millpond_decode::reader::{InputFormat, LogFileOptions, LogReader, RecordAtLine, sniff};

/// The size of the read buffer.
pub const READ_BUFFER_BYTES: usize = 1 << 16;

/// A log line to send, with its labels, timestamp and fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputLogLine {
    /// Labels that were extracted from the line.
    pub labels: Vec<(String, String)>,
    /// Nanoseconds since the Unix epoch, if the line has a timestamp.
    pub timestamp: Option<i64>,
    pub text: String,
    /// Structured metadata.
    pub metadata: Vec<(String, String)>,
}

/// The format of an input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum InputFormatArg {
    /// Detect the format: JSON, CSV, syslog, container runtime logs, or text.
    #[default]
    Auto,
    /// Each line is a plain text record.
    Plain,
    /// Each record is a JSON object; anything else is rejected.
    Ndjson,
    /// A table with a header row, separated by commas, semicolons, tabs or pipes.
    Csv,
}

impl InputFormatArg {
    /// Returns the record format that the reader expects.
    pub fn record_format(self) -> InputFormat {
        match self {
            Self::Auto | Self::Csv => InputFormat::Auto,
            Self::Plain => InputFormat::Text,
            Self::Ndjson => InputFormat::Json,
        }
    }
}

/// Pairs `now`, in nanoseconds since the Unix epoch, with the system's time zone, or with UTC if it has none.
pub fn local_time_context(now: i64) -> TimestampDefaults {
    TimestampDefaults { now, zone: TimeZone::try_system().map_or(DefaultTimeZone::UTC, DefaultTimeZone::from) }
}

/// Returns a reader with the defaults of `millpond send`.
pub fn default_reader(now: i64) -> LogReader {
    LogReader::of_file(InputFormat::Auto, local_time_context(now), LogFileOptions::default())
}

impl InputLogLine {
    /// Converts a normalized record into a line that a node accepts, and returns true with it if the line had to be truncated.
    ///
    /// `given` are the labels that the caller adds. A label of the record becomes metadata if it conflicts with one of these, or exceeds
    /// the label limits.
    pub fn from_record(record: RawRecord, given: &[(String, String)]) -> (Self, bool) {
        let level = record.level_field();
        let RawRecord { time, mut text, mut labels, fields: mut metadata, service, .. } = record;
        labels.extend(service.map(|service| (SharedText::from_static("service_name"), service)));
        // Reserve two label slots, because `millpond send` adds `service_name` and `host` to every line.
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
                metadata.push(label.clone());
            }
            stays
        });
        metadata.extend(level);
        let is_cut = fit(&mut text, &mut metadata) == Some(RecordRepair::Truncated);
        let owned = |pairs: Vec<(SharedText, SharedText)>| {
            pairs.into_iter().map(|(name, value)| (name.as_str().to_owned(), value.as_str().to_owned())).collect()
        };
        let (labels, text, metadata) = (owned(labels), text.as_str().to_owned(), owned(metadata));
        (Self { labels, timestamp: time.nanos(), text, metadata }, is_cut)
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

/// Decompresses an input if it starts with a known magic number. Fails if the content is not text.
pub fn decompressed(from: impl Read + Send + 'static) -> io::Result<Box<dyn BufRead + Send>> {
    let mut from = BufReader::with_capacity(READ_BUFFER_BYTES, from);
    let start = from.fill_buf()?;
    let mut text: Box<dyn BufRead + Send> = if start.starts_with(b"\x1f\x8b") {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, flate2::bufread::MultiGzDecoder::new(from)))
    } else if start.starts_with(b"\x28\xb5\x2f\xfd") {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, zstd::stream::read::Decoder::with_buffer(from)?))
    } else if start.starts_with(b"\xfd7zXZ\0") {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, lzma_rust2::XzReader::new(from, true)))
    } else if start.starts_with(b"BZh") {
        Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, bzip2::bufread::MultiBzDecoder::new(from)))
    } else {
        Box::new(from)
    };
    sniff(text.fill_buf()?).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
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

/// A deterministic generator of realistic service log lines.
#[derive(Clone, Debug)]
pub struct LineGenerator {
    state: u64,
}

impl LineGenerator {
    pub fn new(seed: u64) -> Self {
        Self { state: seed }
    }

    pub fn lines(&mut self, count: usize) -> Vec<InputLogLine> {
        (0..count).map(|_| self.line()).collect()
    }

    /// Returns the next random number (splitmix64).
    pub fn next_u64(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    fn line(&mut self) -> InputLogLine {
        let host = self.below(4);
        let (service, level, text) = match self.below(8) {
            0 => ("gateway", "info", self.access()),
            1 => ("checkout", "info", self.order()),
            2 => ("checkout", "error", self.failed_payment()),
            3 => ("database", "warn", self.slow_query()),
            4 => ("auth", "info", self.login()),
            5 => ("queue", "debug", self.consumed()),
            6 => ("storage", "info", self.block_received()),
            _ => ("scheduler", "info", self.scheduled()),
        };
        let labels =
            [("service_name", service.to_owned()), ("host", format!("{service}-{host}")), ("level", level.into())];
        let labels = labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        InputLogLine { labels, timestamp: None, text, metadata: Vec::new() }
    }

    fn access(&mut self) -> String {
        let address = self.next_u64().to_le_bytes();
        let path = ["/", "/cart", "/api/v2/items", "/static/app.js", "/search?q=lamp"][self.below(5) as usize];
        let status = [200, 200, 200, 200, 304, 404, 500][self.below(7) as usize];
        let (bytes, ms) = (self.below(90_000), self.below(900));
        let [a, b, c, d, ..] = address;
        format!(
            "{a}.{b}.{c}.{d} - - \"GET {path} HTTP/1.1\" {status} {bytes} \"-\" \"Mozilla/5.0 (X11; Linux x86_64)\" {ms}ms"
        )
    }

    fn order(&mut self) -> String {
        let (trace, order, cents) = (self.next_u64(), self.below(1 << 32), self.below(50_000));
        let items = 1 + self.below(9);
        format!(
            r#"{{"msg":"order placed","trace_id":"{trace:016x}","order":{order},"items":{items},"cents":{cents},"currency":"EUR"}}"#
        )
    }

    fn failed_payment(&mut self) -> String {
        let (trace, attempt, ms) = (self.next_u64(), 1 + self.below(5), self.below(30_000));
        format!(
            "payment provider answered 502 after {ms} ms, attempt {attempt} of 5, trace_id={trace:016x} caller=payments/client.go:118"
        )
    }

    fn slow_query(&mut self) -> String {
        let (ms, rows, id) = (200 + self.below(9_000), self.below(100_000), self.below(1 << 24));
        format!(
            "duration: {ms}.{:03} ms  statement: SELECT * FROM orders WHERE customer_id = {id} ORDER BY created_at DESC; rows={rows}",
            self.below(1000)
        )
    }

    fn login(&mut self) -> String {
        let (user, port, session) = (self.below(20_000), 1024 + self.below(60_000), self.next_u64());
        format!(
            "Accepted publickey for user{user} from 10.{}.{}.{} port {port} ssh2: session {session:016x}",
            self.below(256),
            self.below(256),
            self.below(256)
        )
    }

    fn consumed(&mut self) -> String {
        let (partition, offset, lag) = (self.below(64), self.below(1 << 40), self.below(5_000));
        format!(
            "consumer group=billing topic=orders partition={partition} offset={offset} lag={lag} batch={}",
            self.below(512)
        )
    }

    fn block_received(&mut self) -> String {
        let (block, bytes) = (self.next_u64() >> 1, self.below(67_108_864));
        format!(
            "Received block blk_{block} of size {bytes} from /10.250.{}.{}:50010 mirrored to 2 replicas",
            self.below(256),
            self.below(256)
        )
    }

    fn scheduled(&mut self) -> String {
        let (job, ms) = (self.below(4_000), self.below(60_000));
        format!(
            "job nightly-report-{job} finished state=SUCCEEDED took={ms}ms worker=worker-{} next=+86400s",
            self.below(32)
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn read(text: &str) -> Vec<InputLogLine> {
        let mut reader = default_reader(0);
        reader.feed(text.to_owned().into());
        reader.end();
        std::iter::from_fn(|| reader.next_entry()).flatten().map(InputLogLine::from).collect()
    }

    #[test]
    fn an_object_becomes_labels_time_text_and_metadata() {
        let got = read(
            r#"{"ts":"2001-09-09T01:46:41.5Z","service":"api","host":"a","level":50,"message":"hi","status":200}"#,
        );
        let labels = vec![("host".into(), "a".into()), ("service_name".into(), "api".into())];
        let metadata = [("service", "api"), ("level", "50"), ("status", "200")];
        let metadata = metadata.map(|(name, value)| (name.into(), value.into())).into();
        assert_eq!(
            got,
            [InputLogLine { labels, timestamp: Some(1_000_000_001_500_000_000), text: "hi".into(), metadata }]
        );
    }

    #[test]
    fn compressed_files_read_as_the_plain_ones() {
        let dir = tempfile::tempdir().unwrap();
        let text = "first\nsecond\n";
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let mut bz = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
        gz.write_all(text.as_bytes()).unwrap();
        bz.write_all(text.as_bytes()).unwrap();
        let zst = zstd::encode_all(text.as_bytes(), 1).unwrap();
        // The file extensions are deliberately wrong: the compression format must be detected from the content.
        for (name, bytes) in [("a", gz.finish().unwrap()), ("b.gz", zst), ("c.log", bz.finish().unwrap())] {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(read_all(&path, usize::MAX).unwrap(), read(text));
        }
        let path = dir.path().join("image.log");
        std::fs::write(&path, b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR").unwrap();
        assert!(read_all(&path, usize::MAX).unwrap_err().to_string().contains("image"));
    }

    #[test]
    fn the_same_seed_generates_the_same_lines() {
        assert_eq!(LineGenerator::new(7).lines(100), LineGenerator::new(7).lines(100));
        assert_ne!(LineGenerator::new(7).lines(100), LineGenerator::new(8).lines(100));
    }
}
