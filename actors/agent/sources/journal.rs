//! Reads the systemd journal from `journalctl --output=json`. The position is the cursor of the last entry.
//!
//! Entries become the same records as those that `systemd-journal-upload` sends to a node.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use millpond_base::record::SharedText;
use millpond_base::time::{ParsedTime, TimestampDefaults};
use millpond_decode::normalize::{RawRecord, RecordNormalizer, SourceOptions};
use serde_json::Value;

use super::journalctl::Journalctl;
use super::labels::Labeller;
use super::limits::{JOURNAL_BUFFER_BYTES, JOURNAL_RESTART_PAUSE};
use super::settings::JournalSettings;
use super::{Clock, Sink};

/// The fields that name the service, in order of preference.
const SERVICE: [&str; 4] = ["CONTAINER_NAME", "SYSLOG_IDENTIFIER", "_SYSTEMD_UNIT", "_COMM"];

type Entry = BTreeMap<String, Value>;

pub(super) struct Journal {
    settings: JournalSettings,
    /// The name of the position.
    key: String,
    cursor: Option<String>,
    labeller: Labeller,
    /// The fields `_PID` and `_COMM` of this process, whose own entries could feed it forever.
    own: (String, String),
    process: Option<Journalctl>,
    restart_at: Option<Instant>,
    /// Output of the process, and how much of it has been read.
    output: (Vec<u8>, usize),
    /// Whether the next entry is the process's first, which should be the one at the cursor.
    is_first: bool,
    is_in_long_entry: bool,
    /// Whether to take output now. Between polls it accumulates, so that batches are not tiny.
    is_due: bool,
}

impl Journal {
    pub(super) fn new(
        settings: JournalSettings,
        labels: Vec<(String, String)>,
        host: &str,
        saved: &BTreeMap<String, Vec<u8>>,
    ) -> Self {
        let directory =
            settings.directory.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        let key = format!("journal:{}", directory.unwrap_or_default().display());
        let normalizer = RecordNormalizer::new(TimestampDefaults::utc(0), SourceOptions::default());
        let command = std::fs::read_to_string("/proc/self/comm").unwrap_or_default();
        Self {
            settings,
            cursor: saved.get(&key).and_then(|cursor| String::from_utf8(cursor.clone()).ok()),
            key,
            labeller: Labeller::new("the journal", normalizer, labels, "journal", host),
            own: (std::process::id().to_string(), command.trim_end().to_owned()),
            process: None,
            restart_at: None,
            output: (Vec::new(), 0),
            is_first: true,
            is_in_long_entry: false,
            is_due: false,
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new("journalctl");
        command.args(["--follow", "--no-tail", "--all", "--output=json", "--no-pager"]).env("SYSTEMD_COLORS", "0");
        command.args(self.settings.units.iter().map(|unit| format!("--unit={unit}")));
        if let Some(directory) = &self.settings.directory {
            command.arg("--directory").arg(directory);
        }
        // Without `--merge`, `--follow` shows only the latest boot, even after a cursor from an earlier one.
        command.arg("--merge");
        // `--after-cursor` skips an entry even if the one at the cursor no longer exists.
        let cursor = self.cursor.as_ref().map(|cursor| format!("--cursor={cursor}"));
        let this_boot =
            || boot_time().filter(|_| self.settings.directory.is_none()).map(|time| format!("--since=@{time}"));
        command.args(cursor.or_else(this_boot));
        command
    }

    /// Starts `journalctl` if it is not running, and passes on its complaints.
    pub(super) fn poll(&mut self, now: Instant, sink: &mut Sink) {
        if self.process.is_none() && self.restart_at.is_none_or(|at| now >= at) {
            sink.report.counters.journal_restarts += u64::from(self.restart_at.is_some());
            (self.output, self.is_first, self.is_in_long_entry) = (Default::default(), true, false);
            self.restart_at = Some(now + JOURNAL_RESTART_PAUSE);
            match Journalctl::start(self.command()) {
                Ok(process) => self.process = Some(process),
                Err(error) => sink.report.warn(format!("cannot run journalctl: {error}; retrying")),
            }
        }
        self.pass_on_errors(sink);
        self.is_due = true;
    }

    fn pass_on_errors(&mut self, sink: &mut Sink) {
        if let Some(errors) = self.process.as_mut().map(Journalctl::take_errors).filter(|errors| !errors.is_empty()) {
            sink.report.warn(format!("journalctl: {errors}"));
        }
    }

    /// Reads until the batch is full or the output is exhausted, and adds the position after that.
    pub(super) fn read(&mut self, clock: Clock, sink: &mut Sink) {
        let before = self.cursor.clone();
        while self.is_due && !sink.batch.is_full() {
            let (bytes, start) = &mut self.output;
            let Some(length) = memchr::memchr(b'\n', &bytes[*start..]) else {
                self.is_due = self.refill(sink);
                continue;
            };
            let entry = serde_json::from_slice::<Entry>(&bytes[*start..*start + length]);
            let is_entry = bytes[*start] == b'{';
            *start += length + 1;
            sink.batch.read_bytes += length as u64 + 1;
            match entry {
                _ if std::mem::take(&mut self.is_in_long_entry) => self.labeller.skip("it is too long", sink),
                Ok(entry) => self.take(entry, clock, sink),
                Err(_) if is_entry => self.labeller.skip("it is not a valid JSON object", sink),
                // A notice such as `-- No entries --`.
                Err(_) => {}
            }
        }
        if self.cursor != before {
            sink.batch.positions.push((self.key.clone(), self.cursor.clone().map(String::into_bytes)));
        }
    }

    /// Takes more output. Returns false if there is none.
    fn refill(&mut self, sink: &mut Sink) -> bool {
        let Some(process) = &self.process else { return false };
        let Some(more) = process.take_output() else {
            self.pass_on_errors(sink);
            sink.report.warn("journalctl has stopped; starting it again".to_owned());
            self.process = None;
            return false;
        };
        let (bytes, start) = std::mem::take(&mut self.output);
        self.is_in_long_entry |= bytes.len() - start > JOURNAL_BUFFER_BYTES;
        let has_more = !more.is_empty();
        self.output.0 =
            if self.is_in_long_entry || start == bytes.len() { more } else { [&bytes[start..], &more].concat() };
        has_more
    }

    fn take(&mut self, mut entry: Entry, clock: Clock, sink: &mut Sink) {
        let cursor = entry.remove("__CURSOR").and_then(text);
        if std::mem::take(&mut self.is_first) && self.cursor.is_some() {
            if cursor == self.cursor {
                return;
            }
            let why =
                "the journal no longer has the last entry that was read: entries after it may have been removed too";
            sink.report.warn(why.to_owned());
        }
        self.cursor = cursor.or(self.cursor.take());
        let has = |name: &str, value: &str| entry.get(name).is_some_and(|found| found == value);
        if !(has("_PID", &self.own.0) && has("_COMM", &self.own.1)) {
            self.labeller.push(record(entry), clock, sink);
        }
    }
}

/// Returns when the host was booted, in seconds since the Unix epoch.
fn boot_time() -> Option<u64> {
    let statistics = std::fs::read_to_string("/proc/stat").ok()?;
    statistics.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
}

/// Converts a field's value. Bytes that are not printable UTF-8 come as an array of numbers, and a repeated field as an array of values.
fn text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Array(items) => {
            let bytes: Option<Vec<u8>> = items.iter().map(|item| u8::try_from(item.as_u64()?).ok()).collect();
            let repeated = || items.into_iter().filter_map(text).collect::<Vec<_>>().join("\n");
            Some(bytes.map_or_else(repeated, |bytes| String::from_utf8_lossy(&bytes).into_owned()))
        }
        Value::Null => None,
        other @ (Value::Bool(_) | Value::Number(_) | Value::Object(_)) => Some(other.to_string()),
    }
}

fn record(mut entry: Entry) -> RawRecord {
    let mut record = RawRecord::default();
    record.service = SERVICE.iter().find_map(|name| entry.get(*name)?.as_str()).map(SharedText::from);
    let mut take = |name: &str| entry.remove(name).and_then(text);
    let nanos = take("__REALTIME_TIMESTAMP").and_then(|micros| micros.parse::<i64>().ok()?.checked_mul(1_000));
    record.time = nanos.map_or(ParsedTime::Absent, ParsedTime::At);
    record.text = take("MESSAGE").unwrap_or_default().into();
    record.labels.extend(take("_HOSTNAME").map(|host| (SharedText::from_static("host"), host.into())));
    let fields = entry.into_iter().filter(|(name, _)| !name.starts_with("__"));
    record.fields = fields.filter_map(|(name, value)| Some((name.into(), text(value)?.into()))).collect();
    record
}
