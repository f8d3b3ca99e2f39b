//! One log: a text that only grows, and that rotation moves from file to file.
//!
//! This file keeps track of where the text is. `reading.rs` reads it.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::content::{Content, End, Examiner, Undecided, first_text};
use super::copies::CopyCheck;
use super::identity::{Beginning, FileId, Mark, SECOND, Stamp, read_at};
use super::inflater::Inflater;
use super::limits::{FINGERPRINT_BYTES, LINE_QUIET_TIME, MISSING_SURVEYS_MIN, MISSING_TIME_MAX, ROTATED_QUIET_TIME};
use super::position::Position;
use super::reading::Parser;
use super::report::Report;

/// Why a log cannot be read from its file.
#[derive(Debug)]
pub(super) enum Fault {
    /// The file is no longer at its path.
    Moved,
    /// The file no longer has the text.
    Replaced,
    Unreadable(io::Error),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound { Self::Moved } else { Self::Unreadable(error) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whereabouts {
    /// The position has been loaded, and its file not checked yet.
    Unchecked,
    Found,
    /// The file is there, but reading it fails.
    Unreadable,
    /// The text has been missing since this time, and during this many surveys.
    Missing {
        since: Instant,
        surveys: u8,
    },
}

pub(super) struct Log {
    pub(super) position: Position,
    /// Whether the position has changed since the last batch.
    pub(super) is_dirty: bool,
    /// The index of the source, or `None` if the settings no longer select the log. It is then tracked but not read.
    pub(super) source: Option<usize>,
    pub(super) path: PathBuf,
    /// The directory and the root of the name, which it shares with the files that it can be copied to.
    pub(super) family: PathBuf,
    pub(super) whereabouts: Whereabouts,
    /// Whether the file is in a directory that is watched.
    pub(super) is_listed: bool,
    pub(super) is_deleted: bool,
    /// Whether the file has a date in its name, and there is one with a later date.
    pub(super) is_superseded: bool,
    /// Whether the file has been checked since the restart. If not, it may have had more text than the position knows.
    pub(super) was_found: bool,
    /// Whether the file has bytes that have not been looked at.
    pub(super) has_news: bool,
    /// Whether the bytes after the last line break have been taken as a line.
    pub(super) is_tail_taken: bool,
    pub(super) copy_check: CopyCheck,
    pub(super) changed_at: Instant,
    pub(super) file: Option<Arc<File>>,
    pub(super) inflater: Option<Box<Inflater>>,
    pub(super) parser: Option<Box<Parser>>,
}

impl Log {
    pub(super) fn new(position: Position, source: Option<usize>, now: Instant) -> Self {
        Self {
            path: PathBuf::from(&position.path),
            position,
            is_dirty: false,
            source,
            family: PathBuf::new(),
            whereabouts: Whereabouts::Unchecked,
            is_listed: false,
            is_deleted: false,
            is_superseded: false,
            was_found: false,
            has_news: false,
            is_tail_taken: false,
            copy_check: CopyCheck::Due,
            changed_at: now,
            file: None,
            inflater: None,
            parser: None,
        }
    }

    pub(super) fn is_found(&self) -> bool {
        self.whereabouts == Whereabouts::Found
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self.whereabouts, Whereabouts::Missing { .. })
    }

    /// Returns true if the text has been sought for long enough.
    pub(super) fn is_lost(&self, now: Instant) -> bool {
        let Whereabouts::Missing { since, surveys } = self.whereabouts else { return false };
        surveys >= MISSING_SURVEYS_MIN && now.saturating_duration_since(since) >= MISSING_TIME_MAX
    }

    /// Returns true if the text is, or soon will be, in need of another file.
    pub(super) fn is_leaving(&self) -> bool {
        self.is_missing() || self.is_deleted
    }

    /// Returns true if the log must not be read before `copies.rs` has compared it with the others.
    pub(super) fn may_be_copy(&self) -> bool {
        let position = &self.position;
        self.copy_check != CopyCheck::Done
            && position.read_bytes() == 0
            && position.held_bytes() == 0
            && position.beginning.depth() > 0
    }

    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.changed_at)
    }

    /// Returns true if the text is not expected to grow.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.position.is_archive
            || (self.position.is_rotated || self.is_superseded) && self.silence(now) >= LINE_QUIET_TIME
    }

    pub(super) fn wants_reading(&self, now: Instant) -> bool {
        self.has_unread_text(now) && !self.may_be_copy()
    }

    fn has_unread_text(&self, now: Instant) -> bool {
        let has_tail =
            || !self.is_tail_taken && self.position.unread_bytes() > 0 && self.is_over(now) && !self.position.is_binary;
        self.is_found() && self.source.is_some() && (self.has_news || has_tail())
    }

    /// Returns the file, opening it if necessary.
    pub(super) fn open(&mut self) -> Result<Arc<File>, Fault> {
        let file = match self.file.take() {
            Some(file) => file,
            None => Arc::new(self.position.id.ok_or(Fault::Replaced)?.open(&self.path)?),
        };
        Ok(Arc::clone(self.file.insert(file)))
    }

    /// Runs `step` on the file, and leaves that open only if it was.
    pub(super) fn with_file<T>(
        &mut self,
        step: impl FnOnce(&mut Self, &Arc<File>) -> Result<T, Fault>,
    ) -> Result<T, Undecided> {
        let was_open = self.file.is_some();
        let result = self.open().and_then(|file| step(self, &file));
        self.file.take_if(|_| !was_open);
        result.map_err(|_| Undecided::Changing)
    }

    /// Returns the mark at the known end of the text.
    pub(super) fn end(&mut self, examiner: &mut Examiner, now: Instant) -> Result<Mark, Undecided> {
        let Some(id) = self.position.id.filter(|_| self.position.is_archive) else {
            return self.with_file(|log, file| Ok(Mark::of_file(file, log.position.start, log.position.end)?));
        };
        let archive = examiner.content(&self.path, id, now)?;
        Ok(examiner.end(&archive, now)?.mark)
    }

    /// Returns true if the text has the marked bytes at the mark's offset.
    pub(super) fn has(&mut self, mark: Mark, examiner: &mut Examiner, now: Instant) -> Result<bool, Undecided> {
        match self.position.id.filter(|_| self.position.is_archive) {
            // An archive that has been deleted can only be compared by its length.
            Some(_) if !self.is_listed => Ok(self.position.end == mark.offset),
            Some(id) => {
                let archive = examiner.content(&self.path, id, now)?;
                examiner.has(&archive, mark, now)
            }
            None => self.with_file(|log, file| {
                let has_it = mark.is_in_file(file)?;
                // If the file has just been truncated, the answer is about another text.
                log.verify().map(|()| has_it)
            }),
        }
    }

    /// Returns the unread bytes that a copy lacks if it ends at `end`.
    pub(super) fn unread_after(&self, end: Mark) -> u64 {
        self.position.end.saturating_sub(end.offset.max(self.position.mark.offset))
    }

    pub(super) fn report_loss_after(&self, end: Mark, report: &mut Report) {
        if let lost @ 1.. = self.unread_after(end) {
            report.lose(&self.position.origin, lost, "they were written after rotation had copied the file");
        }
    }

    /// Continues a missing log, whose text this unread one has up to `end`.
    pub(super) fn succeed(&mut self, original: Self, end: Mark, report: &mut Report) {
        let (own, read) = (std::mem::take(&mut self.position), original.position);
        report.counters.rotations += u64::from(!read.is_rotated);
        self.position = Position {
            origin: read.origin,
            is_rotated: true,
            not_before: read.not_before.min(own.not_before),
            mark: if read.mark.offset > end.offset { end } else { read.mark },
            encoding: read.encoding,
            is_in_long_line: read.is_in_long_line,
            table_header: read.table_header,
            held: read.held,
            ..own
        };
        (self.source, self.parser) = (original.source, original.parser);
        (self.has_news, self.is_dirty) = (self.position.unread_bytes() > 0, true);
    }

    /// Records the name under which the file was found.
    pub(super) fn rename(&mut self, path: Option<&PathBuf>, is_rotated: bool, now: Instant, report: &mut Report) {
        if let Some(path) = path.filter(|path| path.as_os_str() != self.path.as_os_str()) {
            (self.path, self.position.path, self.is_dirty) = (path.clone(), path.to_string_lossy().into_owned(), true);
        }
        if self.position.is_rotated != is_rotated {
            report.counters.rotations += u64::from(is_rotated);
            // The writer may now flush its buffer, however long it has been silent.
            (self.position.is_rotated, self.is_dirty, self.changed_at) = (is_rotated, true, now);
        }
    }

    /// Continues in another file, which has the text up to `end`.
    pub(super) fn move_to(&mut self, content: &Content, end: End, now: Instant) {
        let position = &mut self.position;
        if position.read_bytes() == 0 {
            position.mark = Mark::after(&[], content.start);
        } else if position.mark.offset > end.mark.offset {
            position.mark = end.mark;
        }
        position.start = content.start.min(position.mark.offset);
        (position.id, position.stamp, position.end) = (Some(content.id), content.stamp, end.mark.offset);
        (position.is_archive, position.beginning, position.gone_at) =
            (content.is_archive, content.beginning.clone(), None);
        (self.file, self.inflater, self.is_listed, self.is_deleted, self.is_dirty) = (None, None, true, false, true);
        self.note_found(content.stamp, now);
    }

    fn note_found(&mut self, stamp: Stamp, now: Instant) {
        let position = &mut self.position;
        // Some compressors keep only the seconds of a modification time.
        position.not_before = position.not_before.min(stamp.modified - stamp.modified.rem_euclid(SECOND));
        (self.has_news, self.is_tail_taken, self.changed_at) = (position.unread_bytes() > 0, false, now);
        self.is_dirty |= position.gone_at.take().is_some();
        (position.stamp, self.whereabouts, self.was_found) = (stamp, Whereabouts::Found, true);
    }

    /// Checks whether the file has changed, and if so whether it still has the text. Returns true if it has shrunk.
    pub(super) fn poll(&mut self, now: Instant) -> Result<bool, Fault> {
        let metadata = self.metadata()?;
        let (stamp, before) = (Stamp::of(&metadata), self.position.stamp);
        self.is_deleted = metadata.nlink() == 0;
        if stamp == before && self.is_found() {
            return Ok(false);
        }
        if self.position.is_archive && stamp != before {
            return Err(Fault::Replaced);
        }
        if !self.position.is_archive {
            // The size was taken first, so it belongs to the text that is verified.
            self.verify()?;
            self.position.end = stamp.size;
        }
        self.note_found(stamp, now);
        Ok(stamp.size < before.size)
    }

    fn metadata(&self) -> Result<Metadata, Fault> {
        let metadata = self.file.as_ref().map_or_else(|| self.path.metadata(), |file| file.metadata())?;
        let is_same = self.position.id.is_some_and(|id| id.may_be(FileId::of(&metadata)));
        if is_same { Ok(metadata) } else { Err(Fault::Moved) }
    }

    /// Checks that an uncompressed file still has the text, and extends the known beginning.
    pub(super) fn verify(&mut self) -> Result<(), Fault> {
        let (file, position) = (self.open()?, &mut self.position);
        let (start, text) = if position.beginning.depth() == 0 {
            first_text(&file, false, FINGERPRINT_BYTES)?
        } else {
            (position.start, read_at(&file, position.start, FINGERPRINT_BYTES)?)
        };
        let beginning = Beginning::of(&text);
        if !beginning.extends(&position.beginning) || position.read_bytes() > 0 && !position.mark.is_in_file(&file)? {
            return Err(Fault::Replaced);
        }
        if position.read_bytes() == 0 {
            position.mark = Mark::after(&[], start);
        }
        if start <= position.mark.offset {
            (position.start, position.beginning) = (start, beginning);
        }
        Ok(())
    }

    /// Stops using the file until a survey finds the text again.
    pub(super) fn fail(&mut self, fault: Fault, now: Instant, report: &mut Report) {
        let missing =
            if self.is_missing() { self.whereabouts } else { Whereabouts::Missing { since: now, surveys: 0 } };
        self.inflater = None;
        match fault {
            Fault::Moved => (self.whereabouts, self.file, self.is_listed) = (missing, None, false),
            Fault::Replaced => {
                self.position.vacated = self.position.id.take().map(|id| id.inode);
                (self.whereabouts, self.file, self.is_listed, self.is_dirty) = (missing, None, false, true);
            }
            Fault::Unreadable(error) => {
                report.warn(format!("cannot read {}: {error}; retrying", self.path.display()));
                self.whereabouts = Whereabouts::Unreadable;
            }
        }
    }

    /// Returns true if holding the file open no longer protects anything. `is_scarce` says that other files need descriptors.
    pub(super) fn can_close(&self, now: Instant, is_scarce: bool) -> bool {
        let patience = match self.position {
            _ if self.source.is_none() || self.position.is_binary => Duration::ZERO,
            Position { is_archive: true, .. } => Duration::ZERO,
            _ if self.is_deleted || is_scarce && self.is_listed => LINE_QUIET_TIME,
            Position { is_rotated: true, .. } => ROTATED_QUIET_TIME,
            _ => return false,
        };
        !self.has_unread_text(now) && self.silence(now) >= patience
    }
}
