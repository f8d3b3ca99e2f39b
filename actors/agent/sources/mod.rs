//! Reads files and the journal into batches, each line exactly once.
//!
//! What is followed is not a file but a *log*: a text that only grows. Rotation moves it from file to file, by renaming, copying or
//! compressing. A log's position says how to recognize the text by content, so it can be found again after any of these, also after a
//! restart. Every batch carries the positions that hold after it. So a caller that saves both atomically can crash at any time.
//!
//! | files | job |
//! |---|---|
//! | `settings`, `host`, `selection`, `glob`, `backlog` | what to read |
//! | `tree`, `names`, `families`, `discovery` | which files there are |
//! | `identity`, `content`, `inflater`, `rotation`, `copies` | which text each file has |
//! | `log`, `position`, `registry` | the state of the logs |
//! | `files`, `reading`, `text`, `assembler` | from bytes to records |
//! | `journal`, `journalctl` | the journal |
//! | `labels`, `batch`, `report` | the output |
//!
//! Everything runs on the caller's thread, except that one thread drains the pipe from `journalctl`.

mod assembler;
mod backlog;
mod batch;
mod content;
mod copies;
mod discovery;
mod families;
mod files;
mod glob;
mod host;
mod identity;
mod inflater;
mod journal;
mod journalctl;
mod labels;
mod limits;
mod log;
mod names;
mod position;
mod reading;
mod registry;
mod report;
mod rotation;
mod selection;
mod settings;
mod text;
mod tree;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

pub use self::batch::Batch;
use self::batch::BatchBuilder;
use self::files::Files;
use self::journal::Journal;
pub use self::limits::POLL_INTERVAL;
pub use self::names::is_rotated_name;
use self::report::Report;
pub use self::report::{SourceCounters, SourceWarning};
use self::selection::Selection;
pub use self::settings::{FileSettings, JournalSettings, SettingsError, SourceSettings, StartAt, StartOptions};

/// The current time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// For intervals.
    pub instant: Instant,
    /// For timestamps.
    pub unix_nanos: i64,
}

impl Clock {
    pub fn now() -> Self {
        let unix_nanos = i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        Self { instant: Instant::now(), unix_nanos }
    }
}

/// Where the sources put what they produce.
#[derive(Default)]
struct Sink {
    batch: BatchBuilder,
    report: Report,
}

/// The files and the journal that an agent reads.
pub struct Sources {
    files: Files,
    journal: Option<Journal>,
    host: String,
    sink: Sink,
    next_poll: Option<Instant>,
    /// Whether the journal goes first in the next batch. It alternates with the files, so that neither starves the other.
    is_journal_first: bool,
}

impl Sources {
    /// Prepares to continue after `saved`, which is the result of applying the positions of all earlier batches.
    pub fn new(settings: SourceSettings, saved: &BTreeMap<String, Vec<u8>>) -> Result<Self, SettingsError> {
        let (host, mut sink) = (settings.host.clone().unwrap_or_else(host::host_name), Sink::default());
        let files = Files::new(Selection::new(&settings)?, saved, &mut sink);
        let journal = match &settings.journal {
            Some(journal) => Some(Journal::new(journal.clone(), settings.labels_with(&journal.labels)?, &host, saved)),
            None => None,
        };
        Ok(Self { files, journal, host, sink, next_poll: None, is_journal_first: false })
    }

    /// Keeps at most this many files open. The default is half of the process's limit, and at most 4,096.
    pub fn limit_open_files(&mut self, most: usize) {
        let limit = &mut self.files.discovery.descriptors.most;
        *limit = most.min(*limit);
    }

    /// Takes over the checkpoint file that `send --follow` of Millpond 0.1 wrote for the path `followed`. Call it before
    /// [`Sources::discover`], and only if there are no saved positions. The next batch has the converted positions.
    pub fn import_checkpoint(&mut self, followed: &Path, json: &[u8]) {
        self.files.import(followed, json, &mut self.sink);
    }

    /// Looks for new data, new files and rotations, as far as that is due. Call it before each [`Sources::read`], and also while no more
    /// can be read: it holds files open, so that rotation cannot delete their unread lines.
    pub fn discover(&mut self, clock: Clock) {
        let is_poll_due = self.next_poll.is_none_or(|next| clock.instant >= next);
        if is_poll_due {
            // A caller that sleeps for one interval must not miss a poll by a hair.
            self.next_poll = Some(clock.instant + POLL_INTERVAL * 9 / 10);
            self.journal.iter_mut().for_each(|journal| journal.poll(clock.instant, &mut self.sink));
        }
        self.files.discover(is_poll_due, clock, &mut self.sink);
    }

    /// Returns the next batch, or `None` if there is nothing to do for [`POLL_INTERVAL`].
    pub fn read(&mut self, clock: Clock) -> Option<Batch> {
        self.is_journal_first = !self.is_journal_first;
        let mut journal = self.journal.as_mut();
        if let Some(journal) = journal.take_if(|_| self.is_journal_first) {
            journal.read(clock, &mut self.sink);
        }
        self.files.read(&self.host, clock, &mut self.sink);
        if let Some(journal) = journal {
            journal.read(clock, &mut self.sink);
        }
        let batch = self.sink.batch.finish()?;
        self.sink.report.counters.records += batch.records as u64;
        self.sink.report.counters.read_bytes += batch.read_bytes;
        Some(batch)
    }

    /// Returns the warnings since the last call. The same text is not repeated.
    pub fn take_warnings(&mut self) -> Vec<SourceWarning> {
        std::mem::take(&mut self.sink.report.warnings)
    }

    pub fn counters(&self) -> SourceCounters {
        let mut counters = self.sink.report.counters;
        self.files.count(&mut counters);
        counters
    }
}
