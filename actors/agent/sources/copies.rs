//! Recognizes a copy whose name does not show its original, such as `archive/old.log`.
//!
//! Such a file becomes a log, so it is held open. Before it is first read, it is compared with the logs of other families:
//!
//! - If one has lost its file and this is its text, the new log takes over that position.
//! - If one still has all of this text, the new log waits, because rotation is about to truncate or delete the original.
//!
//! Equal bytes alone prove nothing: files share banners and headers, and jobs repeat their output. Without more evidence, the file is read.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use super::content::{Examiner, Undecided, first_text};
use super::identity::{FileId, Mark, SECOND, Stamp};
use super::limits::{BANNER_BYTES_MAX, COPY_WAIT, COPY_WAIT_MAX, FINGERPRINT_BYTES, ORIGINALS_MAX, OWN_FAMILY_SURVEYS};
use super::log::{Log, Whereabouts};
use super::registry::Registry;
use super::report::Report;
use super::selection::FileSource;
use super::text::Encoding;
use super::{Clock, names};

/// Files that are created within this time may get the same lines from one program. `Position::not_before` is rounded to seconds.
const TWIN_DELAY_MAX: i64 = 2 * SECOND;

/// How far an unread log has been compared with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyCheck {
    Due,
    /// Growth up to `goal`, the length that the original had at first, restarts the wait. So a slow copy can finish, and a file that gets
    /// the same lines as another does not wait forever.
    Waiting {
        since: Instant,
        goal: u64,
    },
    Done,
}

pub(super) struct CopyFinder<'c> {
    pub(super) logs: &'c mut Registry,
    pub(super) examiner: &'c mut Examiner,
    pub(super) sources: &'c [FileSource],
    pub(super) report: &'c mut Report,
    pub(super) clock: Clock,
}

impl CopyFinder<'_> {
    /// Checks the new logs, and with `is_all` also those that wait.
    pub(super) fn run(mut self, is_all: bool) {
        let is_due = |log: &Log| log.may_be_copy() && log.is_found() && (is_all || log.copy_check == CopyCheck::Due);
        let mut due: Vec<u64> = self.logs.iter().filter(|(_, log)| is_due(log)).map(|(key, _)| key).collect();
        if due.is_empty() {
            return;
        }
        let started = self.logs.iter().filter(|(_, log)| log.position.read_bytes() > 0);
        let origins: HashSet<&str> = started.map(|(_, log)| log.position.origin.as_str()).collect();
        let successors: HashSet<u64> =
            due.iter().copied().filter(|key| origins.contains(self.logs[*key].position.origin.as_str())).collect();
        // Originals come before their copies.
        due.sort_by_key(|key| {
            let position = &self.logs[*key].position;
            (Reverse(position.end), position.is_archive, position.id.and_then(|id| id.birth))
        });
        for (key, alike) in due.iter().zip(self.alike(&due)) {
            self.logs[*key].copy_check = self.check(*key, alike, successors.contains(key));
        }
    }

    /// Returns for each of `due` the missing logs whose beginning it has, and the other logs that have its beginning.
    fn alike(&self, due: &[u64]) -> Vec<Vec<u64>> {
        let slots = |log: &Log, is_missing: bool, is_last_only: bool| -> Vec<(bool, u32)> {
            let hashes = log.position.beginning.hashes().iter().rev();
            hashes.take(if is_last_only { 1 } else { usize::MAX }).map(|hash| (is_missing, *hash)).collect()
        };
        let wanted = |key: &u64| [slots(&self.logs[*key], true, false), slots(&self.logs[*key], false, true)].concat();
        let mut index: HashMap<_, Vec<u64>> = due.iter().flat_map(wanted).map(|slot| (slot, Vec::new())).collect();
        let mut logs: Vec<_> =
            self.logs.iter().filter(|(_, log)| log.source.is_some() && !log.position.is_binary).collect();
        logs.sort_by_key(|(_, log)| (log.may_be_copy(), Reverse(log.position.stamp.modified)));
        for (key, log) in logs {
            for slot in slots(log, log.is_missing(), log.is_missing()) {
                if let Some(keys) = index.get_mut(&slot).filter(|keys| keys.len() < ORIGINALS_MAX) {
                    keys.push(key);
                }
            }
        }
        due.iter().map(|key| wanted(key).iter().flat_map(|slot| &index[slot]).copied().collect()).collect()
    }

    /// `is_successor` says that another text has been written under the log's name.
    fn check(&mut self, key: u64, mut alike: Vec<u64>, is_successor: bool) -> CopyCheck {
        let (log, now) = (&self.logs[key], self.clock.instant);
        let is_candidate = |other: &Log| {
            (other.is_missing() || other.is_found() && !other.may_be_copy())
                && other.family != log.family
                && other.position.origin != log.position.origin
                && other.position.start == log.position.start
        };
        alike.retain(|other| self.logs.get(*other).is_some_and(is_candidate));
        alike.sort_by_key(|other| Reverse((self.logs[*other].is_missing(), self.logs[*other].position.read_bytes())));
        let (since, goal) = match log.copy_check {
            CopyCheck::Waiting { since, goal } if log.position.end <= goal => (since.max(log.changed_at), goal),
            CopyCheck::Waiting { since, goal } => (since, goal),
            CopyCheck::Due | CopyCheck::Done => {
                (now, alike.iter().map(|other| self.logs[*other].position.end).max().unwrap_or(0))
            }
        };
        let (waiting, waited) = (CopyCheck::Waiting { since, goal }, now.saturating_duration_since(since));
        for original in alike {
            let outcome = if self.logs[original].is_missing() {
                self.take_over(key, original, waiting, is_successor)
            } else {
                self.wait_for(key, original, waiting, waited)
            };
            match (outcome, self.logs.get_mut(original).map(|log| &mut log.whereabouts)) {
                (Ok(Some(check)), _) => return check,
                // The mark of a missing log stays, so this scan ends.
                (Err(Undecided::Scanning), Some(Whereabouts::Missing { since, .. })) => {
                    *since = now;
                    return CopyCheck::Due;
                }
                (Err(_), _) if waited < COPY_WAIT => return waiting,
                (Ok(None) | Err(_), _) => {}
            }
        }
        CopyCheck::Done
    }

    /// Compares a new log with one that has its file. Returns `None` if that is no reason to leave it unread.
    fn wait_for(
        &mut self,
        key: u64,
        original: u64,
        waiting: CopyCheck,
        waited: Duration,
    ) -> Result<Option<CopyCheck>, Undecided> {
        let end = self.logs[key].end(self.examiner, self.clock.instant)?;
        if !self.logs[original].has(end, self.examiner, self.clock.instant)? {
            return Ok(None);
        }
        // Small files that appear together are often equal, and should not hold each other up.
        let length = self.logs[key].position.unread_bytes();
        let (is_small, is_new) = (length <= FINGERPRINT_BYTES as u64, self.logs[original].position.read_bytes() == 0);
        if is_small
            && is_new
            && self.logs[original].position.end == end.offset
            && !self.has_times(key, original, length)?
        {
            return Ok(None);
        }
        let (copy, earlier) = (&self.logs[key].position, &self.logs[original]);
        let is_read = earlier.position.mark.offset >= end.offset || !earlier.has_news;
        let is_leaving = earlier.is_deleted || !earlier.is_listed;
        if waited < COPY_WAIT || is_leaving && (waited < COPY_WAIT_MAX || !is_read) {
            return Ok(Some(waiting));
        }
        // The original stays. A file that was made later, of many records with the same timestamps, is a snapshot of it.
        let twins_until = earlier.position.not_before.saturating_add(TWIN_DELAY_MAX);
        let is_later = copy.is_archive || copy.id.and_then(|id| id.birth).is_some_and(|birth| birth > twins_until);
        let is_quiet = self.logs[key].silence(self.clock.instant) >= COPY_WAIT;
        if !(is_later && is_quiet && !is_small && self.has_times(key, original, length)?) {
            return Ok(None);
        }
        if !is_read {
            return Ok(Some(waiting));
        }
        self.logs[key].skip_to(end, self.sources, self.clock)?;
        let [copy, original] = [key, original].map(|key| &self.logs[key].position.path);
        self.report.warn(format!("{copy} is skipped: it is a copy of {original}"));
        Ok(Some(CopyCheck::Done))
    }

    /// Continues a missing log in a new one. Returns `None` if that may have another text.
    fn take_over(
        &mut self,
        key: u64,
        original: u64,
        waiting: CopyCheck,
        is_successor: bool,
    ) -> Result<Option<CopyCheck>, Undecided> {
        let end = self.logs[key].end(self.examiner, self.clock.instant)?;
        if !self.has_text_of(key, original, end, is_successor)? {
            return Ok(None);
        }
        if matches!(self.logs[original].whereabouts, Whereabouts::Missing { surveys: ..OWN_FAMILY_SURVEYS, .. }) {
            return Ok(Some(waiting));
        }
        if let Some(original) = self.logs.remove(original) {
            original.report_loss_after(end, self.report);
            self.logs[key].succeed(original, end, self.report);
        }
        Ok(Some(CopyCheck::Done))
    }

    fn has_text_of(&mut self, key: u64, original: u64, end: Mark, is_successor: bool) -> Result<bool, Undecided> {
        let (copy, log) = (&self.logs[key].position, &self.logs[original]);
        let position = &log.position;
        let (mark, read, beginning) = (position.mark, position.read_bytes(), position.beginning.length());
        let is_timely = position.gone_at.is_none() && copy.stamp.modified >= position.not_before;
        let is_rotation = is_timely && (copy.is_archive || !is_successor && was_truncated_after(log, copy.stamp));
        if position.is_archive && end.offset != position.end {
            return Ok(false);
        }
        if end.offset < mark.offset {
            // Lines were read between the copy and the truncation, so only the beginnings can be compared.
            let is_plausible = is_rotation && beginning == FINGERPRINT_BYTES as u64;
            return Ok(is_plausible && self.has_times(key, original, beginning)?);
        }
        let is_whole = position.is_distinctive() || end.offset == position.end;
        let is_evident = is_rotation && (is_whole || copy.is_archive && names::mentions(&copy.path, &position.origin))
            || copy.is_archive && position.is_distinctive() && end.offset == position.end
            || (is_timely || copy.is_archive) && read > BANNER_BYTES_MAX as u64;
        Ok(self.logs[key].has(mark, self.examiner, self.clock.instant)?
            && (is_evident || self.has_times(key, original, read.max(beginning))?))
    }

    /// Returns true if the records in the first `length` bytes of a log have different timestamps, which a banner does not.
    fn has_times(&mut self, key: u64, original: u64, length: u64) -> Result<bool, Undecided> {
        let (is_archive, length) = (self.logs[key].position.is_archive, length.min(BANNER_BYTES_MAX as u64) as usize);
        let (_, text) = self.logs[key].with_file(|_, file| Ok(first_text(file, is_archive, length)?))?;
        let original = &self.logs[original];
        let (Some(source), Ok(encoding)) = (original.source, Encoding::of(&text)) else { return Ok(false) };
        let mut reader =
            self.sources[source].parsing.reader(Path::new(&original.position.origin), self.clock.unix_nanos);
        reader.feed(encoding.whole_lines(&text));
        reader.end();
        let times = std::iter::from_fn(|| reader.next_entry()).flatten().map(|entry| entry.record.time);
        let mut times = times.filter_map(|time| time.in_order(time.likely_order()));
        Ok(times.next().is_some_and(|first| times.any(|time| time != first)))
    }
}

/// Returns true if a missing log's file is still there, and was last changed after `copy`.
fn was_truncated_after(log: &Log, copy: Stamp) -> bool {
    log.path.metadata().is_ok_and(|found| {
        log.position.vacated == Some(FileId::of(&found).inode) && Stamp::of(&found).modified >= copy.modified
    })
}
