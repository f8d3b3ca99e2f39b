//! Keeps the logs in step with the file system: finds new files, and follows logs from file to file.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::backlog::Backlog;
use super::content::Examiner;
use super::copies::CopyFinder;
use super::families::{Families, Member};
use super::identity::{FileId, Inode, Stamp};
use super::limits::{
    ACTIVE_TIME, ALWAYS_ACTIVE_FILES_MAX, FULL_SURVEY_INTERVAL, OPEN_FILES_MAX, SURVEY_INTERVAL, SURVEY_PAUSE_PER_FILE,
};
use super::log::{Fault, Log, Whereabouts};
use super::registry::Registry;
use super::report::Report;
use super::rotation::{Pending, Resolver};
use super::selection::Selection;
use super::tree::Tree;
use super::{Clock, Sink, names};

/// The start of the names under which the time is saved at which each pattern was first used.
const SINCE_PREFIX: &str = "since:";
/// Modification times lag behind the clock by up to one tick of the kernel.
const TICK_NANOS: i64 = 10_000_000;

/// The file descriptors that logs may hold.
pub(super) struct Descriptors {
    pub(super) open: usize,
    pub(super) most: usize,
}

impl Descriptors {
    /// Runs `step`, and closes the log's file afterwards if it was opened beyond the limit.
    pub(super) fn lend<T>(&mut self, log: &mut Log, step: impl FnOnce(&mut Log) -> T) -> T {
        let was_open = log.file.is_some();
        let result = step(log);
        log.file.take_if(|_| !was_open && self.open >= self.most && log.inflater.is_none());
        self.open = (self.open + usize::from(log.file.is_some())).saturating_sub(usize::from(was_open));
        result
    }
}

pub(super) struct Discovery {
    pub(super) selection: Selection,
    pub(super) descriptors: Descriptors,
    /// When each pattern was first used. Rotated files that it does not select are read only if they were written later.
    since: Vec<Option<i64>>,
    /// The files that this process writes its own log to. Reading them could go on forever.
    own_files: Vec<Inode>,
    backlog: Backlog,
    tree: Tree,
    examiner: Examiner,
    families: HashMap<PathBuf, Vec<Member>>,
    pending: HashMap<PathBuf, Pending>,
    /// The families in which a log has lost its file since the last survey.
    disturbed: HashSet<PathBuf>,
    /// Whether new logs wait for the next survey, because their originals may be in a disturbed family. Never twice in a row.
    defers_copies: bool,
    next_survey: Option<Instant>,
    next_full_survey: Option<Instant>,
}

impl Discovery {
    /// `origins` are the followed names of the saved logs.
    pub(super) fn new<'o>(
        selection: Selection,
        saved: &BTreeMap<String, Vec<u8>>,
        origins: impl Iterator<Item = &'o str>,
        sink: &mut Sink,
    ) -> Self {
        let time = |(name, time): (&String, &Vec<u8>)| {
            Some((name.strip_prefix(SINCE_PREFIX)?.to_owned(), i64::from_be_bytes(time[..].try_into().ok()?)))
        };
        let mut times: HashMap<String, i64> = saved.iter().filter_map(time).collect();
        let mut since: Vec<_> = selection.patterns.iter().map(|pattern| times.get(&pattern.text).copied()).collect();
        for pattern in &selection.patterns {
            times.remove(&pattern.text);
        }
        sink.batch.positions.extend(times.keys().map(|text| (format!("{SINCE_PREFIX}{text}"), None)));
        // A source whose patterns were edited, or expanded differently by a shell, is not new.
        let used = selection.patterns.iter().zip(&since).filter(|(_, since)| since.is_some());
        let used: HashSet<usize> = used.map(|(pattern, _)| pattern.source).collect();
        let origins: Vec<&str> = origins.collect();
        let backlog = Backlog::new(&selection, saved, &origins, |source| times.is_empty() && !used.contains(&source));
        // A new pattern that selects known logs replaces an old one, so what was rotated in between is still wanted.
        if let Some(replaced) = times.into_values().max() {
            for index in origins.iter().filter_map(|origin| selection.pattern_of(origin)) {
                since[index].get_or_insert(replaced);
            }
        }
        let outputs = [std::io::stdout().as_fd().try_clone_to_owned(), std::io::stderr().as_fd().try_clone_to_owned()];
        let own_files = outputs.into_iter().flatten().filter_map(|output| std::fs::File::from(output).metadata().ok());
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let most = limit
            .and_then(|limit| usize::try_from(limit / 2).ok())
            .map_or(OPEN_FILES_MAX, |half| half.min(OPEN_FILES_MAX));
        Self {
            since,
            backlog,
            selection,
            descriptors: Descriptors { open: 0, most },
            own_files: own_files.map(|metadata| FileId::of(&metadata).inode).collect(),
            tree: Tree::default(),
            examiner: Examiner::default(),
            families: HashMap::new(),
            pending: HashMap::new(),
            disturbed: HashSet::new(),
            defers_copies: false,
            next_survey: None,
            next_full_survey: None,
        }
    }

    /// Returns the number of selected files that have no log because they cannot be read.
    pub(super) fn unreadable_files(&self) -> u64 {
        self.pending.values().map(|pending| pending.unreadable).sum()
    }

    /// Takes a log off its file, and has its family examined soon.
    pub(super) fn fail(&mut self, log: &mut Log, fault: Fault, now: Instant, report: &mut Report) {
        if !matches!(fault, Fault::Unreadable(_)) {
            self.disturbed.insert(log.family.clone());
        }
        self.descriptors.lend(log, |log| log.fail(fault, now, report));
    }

    /// Does what is due. `is_poll_due` says that active files are to be checked.
    pub(super) fn run(&mut self, logs: &mut Registry, is_poll_due: bool, clock: Clock, sink: &mut Sink) {
        let (now, is_first) = (clock.instant, self.next_survey.is_none());
        let is_survey_due = self.next_survey.is_none_or(|next| now >= next);
        if is_first {
            self.start(clock, sink);
        }
        if is_poll_due || is_survey_due {
            self.poll(logs, is_survey_due, now, &mut sink.report);
        }
        let is_due = |pending: &Pending| {
            let has_changed =
                |(path, stamp): &(PathBuf, Stamp)| path.metadata().is_ok_and(|found| Stamp::of(&found) != *stamp);
            pending.is_scanning || is_survey_due && (pending.is_undecided || pending.watched.iter().any(has_changed))
        };
        let mut due: HashSet<PathBuf> =
            self.pending.iter().filter(|(_, pending)| is_due(pending)).map(|(family, _)| family.clone()).collect();
        let is_surveying = is_survey_due || is_poll_due && !self.disturbed.is_empty();
        if is_surveying {
            self.survey(logs, &mut due, clock, &mut sink.report);
        }
        self.examiner.renew_budget();
        if is_first || !due.is_empty() {
            self.resolve(logs, &due, clock, &mut sink.report);
            let unknown = self.families.values().flatten().filter(|member| !logs.has(member.id));
            self.backlog.settle(unknown, &self.selection, sink);
        }
        if is_surveying {
            self.defers_copies = !self.defers_copies && !self.disturbed.is_empty();
        }
        if !self.defers_copies {
            let (examiner, sources) = (&mut self.examiner, &self.selection.sources);
            CopyFinder { logs, examiner, sources, report: &mut sink.report, clock }.run(is_surveying);
        }
        if is_first {
            self.warn_of_unmatched_patterns(&mut sink.report);
        }
    }

    fn start(&mut self, clock: Clock, sink: &mut Sink) {
        for (since, pattern) in self.since.iter_mut().zip(&self.selection.patterns) {
            let time = *since.get_or_insert(clock.unix_nanos - TICK_NANOS);
            sink.batch.positions.push((format!("{SINCE_PREFIX}{}", pattern.text), Some(time.to_be_bytes().into())));
        }
    }

    fn warn_of_unmatched_patterns(&self, report: &mut Report) {
        let origins = self.families.values().flatten().filter_map(|member| member.origin.as_ref());
        let matched: HashSet<usize> = origins.map(|(_, pattern)| self.selection.patterns[*pattern].source).collect();
        for source in (0..self.selection.sources.len()).filter(|source| !matched.contains(source)) {
            let patterns = self.selection.patterns.iter().filter(|pattern| pattern.source == source);
            let texts: Vec<&str> = patterns.map(|pattern| pattern.text.as_str()).collect();
            let hint = if self.selection.sources[source].is_literal {
                "for a directory, use `millpond agent`"
            } else {
                "or all are excluded"
            };
            report.warn(format!("no file matches {} yet ({hint}); waiting", texts.join(" or ")));
        }
    }

    /// Checks the active files for changes, or with `is_all` every file, and closes those that need not be held.
    fn poll(&mut self, logs: &mut Registry, is_all: bool, now: Instant, report: &mut Report) {
        let (is_all, is_scarce) =
            (is_all || logs.len() <= ALWAYS_ACTIVE_FILES_MAX, self.descriptors.open >= self.descriptors.most);
        for log in logs.values_mut() {
            let is_there = matches!(log.whereabouts, Whereabouts::Found | Whereabouts::Unreadable);
            if !is_there || !is_all && log.silence(now) >= ACTIVE_TIME {
                continue;
            }
            if !log.is_found() || log.source.is_some() && !(log.position.is_archive && log.position.is_rotated) {
                self.check(log, now, report);
            }
            if log.file.is_some() && log.is_found() && log.can_close(now, is_scarce) {
                self.descriptors.lend(log, |log| (log.file, log.inflater) = (None, None));
                if !log.is_listed || log.is_deleted {
                    self.fail(log, Fault::Moved, now, report);
                }
            }
            if log.file.is_none() && log.position.is_rotated && log.position.held_bytes() == 0 && !log.has_news {
                log.parser = None;
            }
        }
    }

    fn check(&mut self, log: &mut Log, now: Instant, report: &mut Report) {
        match self.descriptors.lend(log, |log| log.poll(now)) {
            // A copy that was left alone may now be all that remains of some lines.
            Ok(true) => drop(self.disturbed.insert(log.family.clone())),
            Ok(false) => {}
            Err(fault) => self.fail(log, fault, now, report),
        }
    }

    /// Lists the directories that have changed, finds each log's file by its inode, and adds the affected families to `due`.
    fn survey(&mut self, logs: &mut Registry, due: &mut HashSet<PathBuf>, clock: Clock, report: &mut Report) {
        let now = clock.instant;
        for log in logs.values_mut() {
            if let Whereabouts::Missing { surveys, .. } = &mut log.whereabouts {
                *surveys = surveys.saturating_add(1);
            }
        }
        let is_full = self.next_full_survey.is_none_or(|next| now >= next);
        if is_full {
            self.next_full_survey = Some(now + FULL_SURVEY_INTERVAL);
        }
        if is_full || !self.disturbed.is_empty() {
            let directories: HashSet<&Path> = self.disturbed.iter().filter_map(|family| family.parent()).collect();
            let is_disturbed = |path: &Path| path.ancestors().take(2).any(|directory| directories.contains(directory));
            self.tree.invalidate(|path| is_full || is_disturbed(path));
            // The copy of a log can be in another family.
            due.extend(self.pending.keys().cloned());
        }
        due.extend(self.disturbed.drain());
        self.next_survey = Some(now + SURVEY_INTERVAL);
        if !self.tree.has_changed() {
            return;
        }
        let present = logs.iter().filter(|(_, log)| log.position.gone_at.is_none());
        let known = present.filter_map(|(_, log)| log.path.parent()).map(Path::to_owned).collect();
        let listed = self.tree.refresh(&self.selection, known, clock.unix_nanos, report);
        let families = Families::new(&self.tree, &self.selection);
        let members = families.members(&logs.iter().map(|(_, log)| log.position.origin.as_str()).collect());
        self.next_survey = Some(now + SURVEY_INTERVAL.max(SURVEY_PAUSE_PER_FILE * members.len() as u32));
        let was_listed = |path: &Path| path.parent().is_some_and(|directory| listed.contains(directory));
        logs.values_mut().for_each(|log| log.is_listed = false);
        // Of several hard links, a log takes the selected one.
        for is_selected in [true, false] {
            for (_, member) in members.iter().filter(|(_, member)| member.is_selected == is_selected) {
                if let Some(key) = logs.owner(member.id).filter(|key| !logs[*key].is_listed) {
                    logs.place(key, member, &self.selection, now, report);
                }
            }
        }
        let mut used = HashSet::new();
        for log in logs.values_mut() {
            log.family = families.family_of(&log.path);
            used.insert(log.family.clone());
            if was_listed(&log.path) || !log.is_listed && !log.is_missing() {
                due.insert(log.family.clone());
            }
        }
        used.extend(members.iter().filter(|(_, member)| member.origin.is_some()).map(|(family, _)| family.clone()));
        let ids: HashSet<FileId> = members.iter().map(|(_, member)| member.id).collect();
        self.examiner.forget_unless(|id| ids.contains(id));
        self.pending.retain(|family, _| used.contains(family));
        self.families.clear();
        for (family, member) in members.into_iter().filter(|(family, _)| used.contains(family)) {
            if was_listed(&member.path) {
                due.insert(family.clone());
            }
            self.families.entry(family).or_default().push(member);
        }
    }

    fn resolve(&mut self, logs: &mut Registry, due: &HashSet<PathBuf>, clock: Clock, report: &mut Report) {
        let now = clock.instant;
        let mut keys: HashMap<&PathBuf, Vec<u64>> = HashMap::new();
        for (key, log) in logs.iter() {
            if let Some(family) = due.get(&log.family) {
                keys.entry(family).or_default().push(key);
            }
        }
        for key in keys.values().flatten() {
            let log = &mut logs[*key];
            if log.is_listed || log.file.is_some() {
                self.check(log, now, report);
            } else if !log.is_missing() {
                log.fail(Fault::Moved, now, report);
            }
            if !log.is_listed && log.is_found() {
                log.rename(None, true, now, report);
            }
        }
        // If a file has changed since the listing, so may the others. That family is examined after the next listing.
        for family in due.iter().filter(|family| !self.disturbed.contains(*family)) {
            let members = self.families.get(family).map_or(&[][..], Vec::as_slice);
            let keys = keys.remove(family).unwrap_or_default();
            let is_wanted = |member: &Member| is_wanted(member, &self.since, &self.own_files);
            let (examiner, selection, pending) = (&mut self.examiner, &self.selection, Pending::default());
            let (backlog, since) = (&mut self.backlog, &self.since);
            let pending = Resolver {
                logs,
                examiner,
                selection,
                report,
                backlog,
                since,
                clock,
                family,
                keys,
                pending,
                seekers: 0,
            }
            .resolve(members, is_wanted);
            mark_superseded(logs, members, now);
            if pending.is_scanning || pending.is_undecided || !pending.watched.is_empty() {
                self.pending.insert(family.clone(), pending);
            } else {
                self.pending.remove(family);
            }
        }
        // Hold the files with unread text, in case they are deleted before their turn.
        self.descriptors.open = logs.iter().filter(|(_, log)| log.file.is_some()).count();
        for log in logs.values_mut().filter(|log| log.file.is_none() && log.is_found() && log.source.is_some()) {
            let is_worth_holding = log.has_news || !log.position.is_rotated && log.silence(now).is_zero();
            if is_worth_holding
                && self.descriptors.open < self.descriptors.most
                && let Err(fault) = self.descriptors.lend(log, Log::open)
            {
                self.fail(log, fault, now, report);
            }
        }
    }
}

/// Returns true if a file is read if its text is new.
fn is_wanted(member: &Member, since: &[Option<i64>], own_files: &[Inode]) -> bool {
    let is_recent = |(_, pattern): &(String, usize)| {
        member.is_selected || since[*pattern].is_some_and(|since| member.modified >= since)
    };
    member.origin.as_ref().is_some_and(is_recent) && !own_files.contains(&member.id.inode)
}

/// Marks the logs of a program that rotates by starting a file with a new date in its name.
fn mark_superseded(logs: &mut Registry, members: &[Member], now: Instant) {
    let is_dated = |member: &&Member| {
        member.is_current && member.path.file_name().is_some_and(|name| names::has_date(&name.to_string_lossy()))
    };
    let mut dated: Vec<&Member> = members.iter().filter(is_dated).collect();
    dated.sort_by_key(|member| member.path.as_os_str());
    for member in dated.iter().rev().skip(1) {
        if let Some(log) = logs.owner(member.id).and_then(|key| logs.get_mut(key)).filter(|log| !log.is_superseded) {
            (log.is_superseded, log.changed_at) = (true, now);
        }
    }
}
