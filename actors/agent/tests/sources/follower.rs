//! Runs the sources as the spool does: it keeps each batch's records and positions, and can restart from those positions.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use millpond_agent::sources::{Clock, FileSettings, SourceCounters, SourceSettings, SourceWarning, Sources};
use prost::Message;
use tempfile::TempDir;

#[derive(Message)]
struct Push {
    #[prost(message, repeated, tag = "1")]
    streams: Vec<Stream>,
}

#[derive(Message)]
struct Stream {
    #[prost(string, tag = "1")]
    labels: String,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(message, required, tag = "1")]
    time: Time,
    #[prost(string, tag = "2")]
    line: String,
    #[prost(message, repeated, tag = "3")]
    fields: Vec<Field>,
}

#[derive(Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
}

#[derive(Message)]
struct Field {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) labels: String,
    pub(crate) second: i64,
    pub(crate) line: String,
    pub(crate) fields: BTreeMap<String, String>,
}

pub(crate) struct Follower {
    pub(crate) dir: TempDir,
    pub(crate) settings: SourceSettings,
    pub(crate) saved: BTreeMap<String, Vec<u8>>,
    pub(crate) stored: Vec<Stored>,
    pub(crate) warnings: Vec<SourceWarning>,
    pub(crate) open_files_max: usize,
    sources: Option<Sources>,
    now: Instant,
}

impl Follower {
    /// Follows patterns that are relative to a new directory.
    pub(crate) fn new(patterns: &[&str]) -> Self {
        let dir = tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap();
        let paths = patterns.iter().map(|pattern| format!("{}/{pattern}", dir.path().display())).collect();
        let files = vec![FileSettings { paths, ..FileSettings::default() }];
        let settings = SourceSettings { files, host: Some("here".into()), ..SourceSettings::default() };
        let (saved, stored, warnings) = Default::default();
        Self { dir, settings, saved, stored, warnings, open_files_max: usize::MAX, sources: None, now: Instant::now() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn append(&self, name: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        File::options().create(true).append(true).open(self.path(name)).unwrap().write_all(bytes.as_ref()).unwrap();
    }

    pub(crate) fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    pub(crate) fn copy(&self, from: &str, to: &str) {
        fs::copy(self.path(from), self.path(to)).unwrap();
    }

    pub(crate) fn truncate(&self, name: &str) {
        File::create(self.path(name)).unwrap();
    }

    pub(crate) fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    pub(crate) fn gzipped(&self, name: &str) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&fs::read(self.path(name)).unwrap()).unwrap();
        encoder.finish().unwrap()
    }

    /// Does what `gzip` does.
    pub(crate) fn compress(&self, name: &str) {
        let archive = format!("{name}.gz");
        self.append(&archive, self.gzipped(name));
        self.set_modified(&archive, self.path(name).metadata().unwrap().modified().unwrap());
        self.remove(name);
    }

    pub(crate) fn backdate(&self, name: &str, seconds: u64) {
        self.set_modified(name, SystemTime::now() - Duration::from_secs(seconds));
    }

    fn set_modified(&self, name: &str, time: SystemTime) {
        File::open(self.path(name)).unwrap().set_modified(time).unwrap();
    }

    /// Forgets everything but the saved positions.
    pub(crate) fn crash(&mut self) {
        self.sources = None;
    }

    pub(crate) fn sources(&mut self) -> &mut Sources {
        let sources = self.sources.get_or_insert_with(|| Sources::new(self.settings.clone(), &self.saved).unwrap());
        sources.limit_open_files(self.open_files_max);
        sources
    }

    pub(crate) fn counters(&mut self) -> SourceCounters {
        self.sources().counters()
    }

    fn advance(&mut self, millis: u64) -> Clock {
        self.now += Duration::from_millis(millis);
        Clock { instant: self.now, ..Clock::now() }
    }

    /// Lets time pass and looks for changes without reading, as with a full spool.
    pub(crate) fn discover(&mut self, millis: u64) {
        let clock = self.advance(millis);
        self.sources().discover(clock);
    }

    /// Lets time pass and takes one batch. Returns false if there is none.
    pub(crate) fn step(&mut self, millis: u64) -> bool {
        self.discover(millis);
        self.read(0)
    }

    /// Like [`Self::step`] without looking for changes, as when the process stalls in the middle of a step.
    pub(crate) fn read(&mut self, millis: u64) -> bool {
        let clock = self.advance(millis);
        let (batch, warnings) = (self.sources().read(clock), self.sources().take_warnings());
        self.warnings.extend(warnings);
        let Some(batch) = batch else { return false };
        for (name, position) in batch.positions {
            match position {
                Some(position) => self.saved.insert(name, position),
                None => self.saved.remove(&name),
            };
        }
        let before = self.stored.len();
        if batch.records > 0 {
            let body = snap::raw::Decoder::new().decompress_vec(&batch.body).unwrap();
            for Stream { labels, entries } in Push::decode(&body[..]).unwrap().streams {
                self.stored.extend(entries.into_iter().map(|entry| Stored {
                    labels: labels.clone(),
                    second: entry.time.seconds,
                    line: entry.line,
                    fields: entry.fields.into_iter().map(|field| (field.name, field.value)).collect(),
                }));
            }
        }
        assert_eq!(self.stored.len() - before, batch.records);
        true
    }

    /// Reads all there is, once per second.
    pub(crate) fn run(&mut self, seconds: u64) -> &mut Self {
        for _ in 0..seconds {
            self.step(1_000);
            assert!((0..1_000).any(|_| !self.step(0)), "the sources never come to rest");
        }
        self
    }

    /// Runs until every timeout for records and missing files has passed.
    pub(crate) fn settle(&mut self) -> &mut Self {
        self.run(3);
        for _ in 0..2 {
            self.step(11_000);
            self.run(1);
        }
        self
    }

    pub(crate) fn lines(&self) -> Vec<&str> {
        self.stored.iter().map(|stored| stored.line.as_str()).collect()
    }

    pub(crate) fn sorted_lines(&self) -> Vec<&str> {
        let mut lines = self.lines();
        lines.sort_unstable();
        lines
    }

    pub(crate) fn losses(&self) -> Vec<&str> {
        self.warnings.iter().filter(|warning| warning.is_loss).map(|warning| warning.text.as_str()).collect()
    }

    pub(crate) fn has_warning(&self, part: &str) -> bool {
        self.warnings.iter().any(|warning| warning.text.contains(part))
    }
}

/// Returns the lines with these numbers.
pub(crate) fn numbered(numbers: std::ops::Range<usize>) -> String {
    numbers.map(|number| format!("line {number:07} of the application's log\n")).collect()
}

/// Returns a timestamp that differs for each number.
pub(crate) fn timestamp(number: usize) -> String {
    format!("2026-01-21T{:02}:{:02}:{:02}Z", number / 3_600, number / 60 % 60, number % 60)
}
