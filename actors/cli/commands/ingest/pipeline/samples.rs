//! The records that `millpond pipeline test` runs on, in the form in which a node would pass them to a pipeline.

use std::io::{self, BufRead};
use std::path::Path;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use millpond_agent::input::{self, InputLogLine, ParseOptions};
use millpond_client::http::{PushStreamEncoder, encode};
use millpond_core::label::Labels;
use millpond_core::normalize::RecordNormalizer;
use millpond_core::protocol::{
    ContentEncoding, DecodeOptions, DecodedRequest, ProtocolError, RequestBodyFormat, TimestampBounds, decode,
    decompress_body,
};
use millpond_core::reader::{LogReader, RecordAtLine};
use millpond_core::record::{Record, StreamRecords};

use super::file::display_name;
use crate::commands::ingest::send::{default_labels, sent_message_key};
use crate::commands::read::records;
use crate::commands::{now, selector};
use crate::files::is_stdin;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) labels: Labels,
    pub(super) record: Record,
}

impl Sample {
    pub(super) fn first_of(streams: Vec<StreamRecords>) -> Option<Self> {
        let StreamRecords { labels, records } = streams.into_iter().next()?;
        Some(Self { labels, record: records.into_iter().next()? })
    }
}

/// Returns the timestamps that a node without retention accepts.
pub(crate) fn accepted_times() -> TimestampBounds {
    let now = now();
    TimestampBounds { now, latest: now, oldest: None }
}

/// Decodes a Loki push as a node with a pipeline does.
pub(crate) fn decode_push(
    body: Bytes,
    lenient: bool,
    bounds: &TimestampBounds,
) -> Result<DecodedRequest, ProtocolError> {
    let format = RequestBodyFormat::LokiProtobuf;
    let options = DecodeOptions { lenient, keeps_message_keys: true, ..DecodeOptions::default() };
    decode(format, &decompress_body(format, ContentEncoding::Identity, body, &mut |_| true)?, bounds, &options)
}

pub(super) fn from_stored(stored: &records::Record) -> Sample {
    let metadata = stored.fields.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into())).collect();
    Sample {
        labels: Labels::new(stored.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()))),
        record: Record { timestamp: stored.id.timestamp, line: stored.line.as_str().into(), metadata },
    }
}

/// Reads a log file as `millpond send` does, but does not look ahead for the order of day and month.
pub(super) struct LogFileSamples {
    name: String,
    /// `None` after the end of the file.
    input: Option<Box<dyn BufRead + Send>>,
    reader: LogReader,
    /// The number of the reader's encoding notices that were printed.
    noticed: usize,
    normalizer: RecordNormalizer,
    labels: Vec<(String, String)>,
    /// The labels of records that lack them.
    defaults: Vec<(String, String)>,
}

impl LogFileSamples {
    pub(super) fn open(path: &Path, parsing: &ParseOptions, labels: &[(String, String)]) -> Result<Self> {
        let name = display_name(path);
        let input = if is_stdin(path) { input::decompressed(io::stdin()) } else { input::open(path) };
        let input = Some(input.with_context(|| format!("cannot read {name}"))?);
        let (reader, normalizer) = (parsing.reader(path, now()), parsing.normalizer(path, now()));
        Ok(Self {
            name,
            input,
            reader,
            noticed: 0,
            normalizer,
            labels: labels.to_vec(),
            defaults: default_labels(path),
        })
    }

    /// Returns the next record, or why a node would not get or accept it. Calls `before_waiting` before it reads more input.
    pub(super) fn next(
        &mut self,
        mut before_waiting: impl FnMut() -> io::Result<()>,
    ) -> Result<Option<Result<Sample, String>>> {
        loop {
            let entry = self.reader.next_entry();
            let notices = self.reader.encoding_notices();
            for notice in &notices[std::mem::replace(&mut self.noticed, notices.len())..] {
                eprintln!("warning: {}: {notice}", self.name);
            }
            if let Some(entry) = entry {
                let sample = entry.map_err(|error| error.to_string()).and_then(|entry| self.convert(entry));
                return Ok(Some(sample.map_err(|why| format!("{}: {why}", self.name))));
            }
            let Some(input) = &mut self.input else { return Ok(None) };
            before_waiting()?;
            let chunk = input::read_chunk(&mut **input).with_context(|| format!("cannot read {}", self.name))?;
            self.reader.set_now(now());
            if chunk.is_empty() {
                self.reader.end();
                self.input = None;
            } else {
                self.reader.feed(chunk);
            }
        }
    }

    /// Passes a record through the node's decoder, which validates it, renames its fields and detects its level.
    fn convert(&mut self, RecordAtLine { line: number, mut record }: RecordAtLine) -> Result<Sample, String> {
        let bounds = accepted_times();
        self.normalizer.time_context.now = bounds.now;
        self.normalizer.normalize(&mut record);
        let (line, _) = InputLogLine::from_record(record, &self.labels);
        let labels = self.labels.iter().chain(&line.labels).chain(&self.defaults);
        let mut stream = PushStreamEncoder::new(selector(labels.map(|(name, value)| (name.as_str(), value.as_str()))));
        let metadata = line.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let message_key = sent_message_key(&line);
        stream.push_split(line.timestamp.unwrap_or(bounds.now), &line.text, message_key, metadata);
        let request = decode_push(encode([&stream]), true, &bounds);
        let request = request.map_err(|error| format!("line {number}: {error}"))?;
        let refusal = || format!("line {number}: {}", request.refusals.to_string().trim().replace('\n', " "));
        Sample::first_of(request.streams).ok_or_else(refusal)
    }
}
