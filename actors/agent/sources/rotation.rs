//! Decides what each unknown file in a family is. There are three answers, tried in this order:
//!
//! 1. It has the text of a log that lost its file, as after `copytruncate` or compression. The log continues there.
//! 2. It is a copy, perhaps unfinished, of a log that still has its file. It is left alone and examined again later.
//! 3. It has a new text, such as a file that was written and rotated while the agent was down. It becomes a log, which `copies.rs`
//!    compares with those of other families.
//!
//! If several files begin with all that was read of a log, the choice between them does not matter: the same lines remain to be read.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use super::Clock;
use super::backlog::Backlog;
use super::content::{Content, End, Examiner, Undecided};
use super::families::Member;
use super::identity::{SECOND, Stamp};
use super::limits::FILES_MAX;
use super::log::{Log, Whereabouts};
use super::names;
use super::position::Position;
use super::registry::Registry;
use super::report::Report;
use super::selection::Selection;

/// How much later than the last write to a file its incomplete copy can have been finished.
const COPY_DELAY_MAX: i64 = 2 * SECOND;
/// A file that is shorter than a position must match at least 16 bytes of its beginning.
const SHORTER_DEPTH_MIN: usize = 5;

/// What a family still waits for.
#[derive(Debug, Default)]
pub(super) struct Pending {
    /// An archive is being decompressed.
    pub(super) is_scanning: bool,
    /// A file is changing or unreadable.
    pub(super) is_undecided: bool,
    /// Copies and empty files, to be examined again when they change.
    pub(super) watched: Vec<(PathBuf, Stamp)>,
    pub(super) unreadable: u64,
}

/// A file that no log has.
struct Stranger<'m> {
    member: &'m Member,
    content: Content,
    /// Whether it is read if its text is new.
    is_wanted: bool,
    is_settled: bool,
}

pub(super) struct Resolver<'r> {
    pub(super) logs: &'r mut Registry,
    pub(super) examiner: &'r mut Examiner,
    pub(super) selection: &'r Selection,
    pub(super) report: &'r mut Report,
    pub(super) backlog: &'r mut Backlog,
    /// When each pattern was first used.
    pub(super) since: &'r [Option<i64>],
    pub(super) clock: Clock,
    pub(super) family: &'r Path,
    /// The family's logs.
    pub(super) keys: Vec<u64>,
    pub(super) pending: Pending,
    /// How many of them are looking for their text.
    pub(super) seekers: usize,
}

impl Resolver<'_> {
    /// Examines the members that no log has. `is_wanted` says which are read if their text is new.
    pub(super) fn resolve(mut self, members: &[Member], is_wanted: impl Fn(&Member) -> bool) -> Pending {
        let is_searching =
            self.keys.iter().any(|key| self.logs[*key].is_leaving() && self.logs[*key].position.gone_at.is_none());
        let unknown: Vec<_> = members
            .iter()
            .filter(|member| !self.logs.has(member.id))
            .map(|member| (member, is_wanted(member)))
            .collect();
        let mut strangers = Vec::new();
        for (member, is_wanted) in unknown.into_iter().filter(|(_, is_wanted)| *is_wanted || is_searching) {
            match self.examiner.content(&member.path, member.id, self.clock.instant) {
                Ok(content) => strangers.push(Stranger { member, content, is_wanted, is_settled: false }),
                Err(error) if is_wanted => self.postpone(&member.path, error.into()),
                Err(_) => {}
            }
        }
        self.add_distant_relatives(members, &strangers);
        let mut seekers = self.keys.clone();
        seekers.retain(|key| self.logs[*key].is_leaving());
        self.seekers = seekers.iter().filter(|key| self.logs[**key].position.gone_at.is_none()).count();
        // A deleted file that is still open is read to its end, unless it was not rotated but replaced with a longer version.
        let was_rotated = strangers.iter().any(|stranger| stranger.is_wanted && stranger.member.has_rotated_name);
        seekers.retain(|key| self.logs[*key].is_missing() || !was_rotated);
        // The more has been read of a log, the fewer files can match it, so it chooses first. A shorter file is the last resort.
        seekers.sort_by_key(|key| Reverse((self.logs[*key].position.read_bytes(), self.logs[*key].position.end)));
        let mut doubtful = Vec::new();
        for may_be_shorter in [false, true] {
            seekers.retain(|key| !self.seek(*key, &mut strangers, may_be_shorter, &mut doubtful));
        }
        doubtful.into_iter().for_each(|index| strangers[index].is_settled = true);
        // Originals come before their copies.
        strangers.sort_by_key(|stranger| {
            (stranger.member.has_rotated_name, stranger.content.is_archive, Reverse(stranger.content.stamp.size))
        });
        for stranger in strangers.iter().filter(|stranger| stranger.is_wanted && !stranger.is_settled) {
            if let Err(why) = self.admit(stranger) {
                self.postpone(&stranger.member.path, why);
            }
        }
        self.pending
    }

    /// Adds the logs of other families that the strangers may come from, if this family has no original of its own. Rotation can move a
    /// file to another directory.
    fn add_distant_relatives(&mut self, members: &[Member], strangers: &[Stranger<'_>]) {
        let is_archive = |id| strangers.iter().any(|stranger| stranger.content.id == id && stranger.content.is_archive);
        if strangers.is_empty() || members.iter().any(|member| !member.has_rotated_name && !is_archive(member.id)) {
            return;
        }
        let may_come_from = |log: &Log, Stranger { content, is_wanted, .. }: &Stranger<'_>| {
            let position = &log.position;
            let is_namesake = || {
                log.family.file_name() == self.family.file_name()
                    && (log.is_leaving() || !position.is_rotated && !position.is_archive)
            };
            *is_wanted
                && position.beginning.depth() > 0
                && content.beginning.agrees_with(&position.beginning)
                && is_namesake()
        };
        let is_relative =
            |log: &Log| strangers.iter().any(|stranger| may_come_from(log, stranger)) && log.family != self.family;
        self.keys.extend(self.logs.iter().filter(|(_, log)| is_relative(log)).map(|(key, _)| key));
    }

    fn postpone(&mut self, path: &Path, why: Undecided) {
        match why {
            Undecided::Scanning => self.pending.is_scanning = true,
            Undecided::Changing => self.pending.is_undecided = true,
            Undecided::Unreadable(error) => {
                (self.pending.is_undecided, self.pending.unreadable) = (true, self.pending.unreadable + 1);
                self.report.warn(format!("cannot read {}: {error}; retrying", path.display()));
            }
        }
    }

    /// Moves a log to the longest file that has its text. Returns false if there is certainly none. If the choice has to wait, the files
    /// that could be chosen are added to `doubtful`.
    fn seek(
        &mut self,
        key: u64,
        strangers: &mut [Stranger<'_>],
        may_be_shorter: bool,
        doubtful: &mut Vec<usize>,
    ) -> bool {
        let (mut found, mut undecided) = (Vec::new(), Vec::new());
        for (index, stranger) in strangers.iter().enumerate().filter(|(_, stranger)| !stranger.is_settled) {
            match self.has_text_of(key, stranger, may_be_shorter) {
                Ok(end) => found.extend(end.map(|end| (index, end))),
                Err(why) => {
                    self.postpone(&stranger.member.path, why);
                    undecided.push(index);
                }
            }
        }
        let log = &mut self.logs[key];
        if !undecided.is_empty() {
            if log.is_missing() {
                log.whereabouts = Whereabouts::Missing { since: self.clock.instant, surveys: 0 };
            }
            // A file that is shorter than the position may turn out to be the only copy.
            let is_alike = |stranger: &Stranger<'_>| stranger.content.beginning.agrees_with(&log.position.beginning);
            let may_be_chosen =
                |index: &usize| strangers[*index].member.has_rotated_name && is_alike(&strangers[*index]);
            doubtful.extend(
                (0..strangers.len())
                    .filter(may_be_chosen)
                    .chain(found.iter().map(|(index, _)| *index))
                    .chain(undecided),
            );
            return true;
        }
        // If files begin alike, the log may continue in another's text. That loses nothing, but its length says nothing either.
        let is_certain = found.len() == 1 && self.seekers == 1;
        let best = found.into_iter().max_by_key(|(index, end)| {
            (strangers[*index].member.has_rotated_name, end.mark.offset, !strangers[*index].content.is_archive)
        });
        let Some((index, end)) = best else { return false };
        let Stranger { member, content, is_settled, .. } = &mut strangers[index];
        *is_settled = true;
        if log.source.is_some() && log.position.gone_at.is_none() && !log.position.is_binary {
            if end.is_damaged {
                self.report.lose(&member.path.to_string_lossy(), log.unread_after(end.mark), "the archive is damaged");
            } else if is_certain {
                log.report_loss_after(end.mark, self.report);
            }
        }
        log.family = self.family.to_owned();
        log.move_to(content, end, self.clock.instant);
        self.logs.place(key, member, self.selection, self.clock.instant, self.report);
        true
    }

    /// Returns the end of a file if it has the text of a log that is missing or deleted.
    fn has_text_of(
        &mut self,
        key: u64,
        stranger: &Stranger<'_>,
        may_be_shorter: bool,
    ) -> Result<Option<End>, Undecided> {
        let (log, content) = (&self.logs[key], &stranger.content);
        let position = &log.position;
        // Programs begin each new file alike, so a file under the log's own name needs more proof than one with a rotated name.
        let is_successor = !stranger.member.has_rotated_name || content.path == log.path && !position.is_rotated;
        let needs_proof = is_successor && !content.is_archive || position.gone_at.is_some();
        let is_known = position.beginning.depth() > 0;
        let is_plausible = position.is_distinctive() || !needs_proof && content.stamp.modified >= position.not_before;
        if !is_plausible
            || position.read_bytes() == 0 && (!is_known || content.beginning.depth() == 0)
            || is_known && (content.start != position.start || !content.beginning.agrees_with(&position.beginning))
            || position.gone_at.is_some() && !stranger.is_wanted
            || !(log.is_missing() || is_successor && content.stamp.size >= position.end)
        {
            return Ok(None);
        }
        let end = self.examiner.end(content, self.clock.instant)?;
        let has_text = if end.mark.offset >= position.mark.offset {
            let was_complete = position.is_archive && content.path != log.path;
            (!was_complete || end.mark.offset == position.end)
                && self.examiner.has(content, position.mark, self.clock.instant)?
        } else {
            // Lines that are written between the copy and the truncation can have been read, although the copy lacks them.
            let written = position.not_before..=position.stamp.modified.saturating_add(COPY_DELAY_MAX);
            // Without a truncation the last write is known, and a shorter file that was created after it is the next one, not a copy.
            let is_next = position.vacated.is_none()
                && !content.is_archive
                && content.id.birth.is_some_and(|birth| birth >= position.stamp.modified);
            may_be_shorter
                && !needs_proof
                && !is_next
                && position.beginning.depth().min(content.beginning.depth()) >= SHORTER_DEPTH_MIN
                && (written.contains(&content.stamp.modified) || end.is_damaged)
        };
        // A file that begins alike can be the copy of another log, which is going to read it.
        Ok((has_text && !self.is_copy(stranger.member, content, end, Some(key))?).then_some(end))
    }

    /// Starts a log for a file, unless it is a copy.
    fn admit(&mut self, Stranger { member, content, .. }: &Stranger<'_>) -> Result<(), Undecided> {
        let Some((origin, pattern)) = member.origin.as_ref().filter(|_| !self.logs.has(member.id)) else {
            return Ok(());
        };
        let end = self.examiner.end(content, self.clock.instant)?;
        if self.is_copy(member, content, end, None)? {
            self.pending.watched.push((content.path.clone(), content.stamp));
            return Ok(());
        }
        if self.logs.len() >= FILES_MAX {
            self.report.warn(format!("more than {FILES_MAX} files are selected: the others are not read"));
            return Ok(());
        }
        let skipped =
            self.backlog.reason_to_skip(member, content.stamp.modified, self.selection, self.since, self.clock);
        if end.is_damaged && skipped.is_none() {
            self.report.lose(&member.path.to_string_lossy(), 0, "the archive is damaged");
        }
        let birth = content.id.birth.map_or(0, |birth| birth - birth.rem_euclid(SECOND));
        let mut position = Position {
            origin: origin.clone(),
            not_before: birth,
            is_rotated: !member.is_current,
            ..Position::default()
        };
        // A program does not notice a truncation, so it does not repeat a table's header or a byte order mark.
        if let Some(earlier) =
            self.keys.iter().rev().find(|key| self.logs[**key].position.vacated == Some(content.id.inode))
        {
            let earlier = &self.logs[*earlier].position;
            (position.table_header, position.encoding) = (earlier.table_header.clone(), earlier.encoding);
        }
        let mut log = Log::new(position, Some(self.selection.patterns[*pattern].source), self.clock.instant);
        log.family = self.family.to_owned();
        log.move_to(content, end, self.clock.instant);
        if let Some(reason) = skipped {
            log.rename(Some(&member.path), !member.is_current, self.clock.instant, self.report);
            log.skip_to(end.mark, &self.selection.sources, self.clock)?;
            self.backlog.note_skipped(&log.position, reason);
        }
        let key = self.logs.insert(log);
        self.logs.place(key, member, self.selection, self.clock.instant, self.report);
        self.keys.push(key);
        Ok(())
    }

    /// Returns true if an archive or a file with a rotated name has nothing that the file of some log but `except` does not have.
    fn is_copy(
        &mut self,
        member: &Member,
        content: &Content,
        end: End,
        except: Option<u64>,
    ) -> Result<bool, Undecided> {
        if !member.has_rotated_name && !content.is_archive {
            return Ok(false);
        }
        if content.beginning.depth() == 0 && !end.is_damaged {
            return Ok(true);
        }
        let lineage = names::lineage(&member.path.file_name().unwrap_or_default().to_string_lossy());
        for key in self.keys.clone().into_iter().filter(|key| Some(*key) != except) {
            let log = &mut self.logs[key];
            let position = &log.position;
            // Files such as `10.0.0.1.log` and `10.0.0.2.log` are in one family, but never copies of each other.
            let is_related = content.is_archive
                || position.is_archive
                || member.origin.as_ref().is_some_and(|(origin, _)| *origin == position.origin)
                || [&position.path, &position.origin]
                    .iter()
                    .any(|path| lineage[1..].iter().any(|name| name == names::without_ending(names::file_name(path))));
            let is_alike = position.beginning.depth() == 0
                || content.start == position.start && content.beginning.agrees_with(&position.beginning);
            if log.is_missing() || !is_related || !is_alike || content.stamp.modified < position.not_before {
                continue;
            }
            if log.has(end.mark, self.examiner, self.clock.instant)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
