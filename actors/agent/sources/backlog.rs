//! Decides which new logs start at their end, by the settings `start_at` and `ignore_older`.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;

use super::families::Member;
use super::limits::SKIPPED_NAMES_MAX;
use super::position::Position;
use super::selection::Selection;
use super::settings::StartAt;
use super::{Clock, Sink};

/// The start of the saved names of files that were there at the first start and have no log yet, such as archives that wait for a scan.
const EXISTING_PREFIX: &str = "existing:";

fn saved_name(member: &Member, modified: i64) -> String {
    format!("{EXISTING_PREFIX}{}:{modified}", member.id.inode.1)
}

#[derive(Default)]
struct SkippedFiles {
    count: usize,
    bytes: u64,
    names: String,
}

pub(super) struct Backlog {
    /// The sources that start at the end, until their first survey is over.
    starting: HashSet<usize>,
    existing: HashSet<String>,
    /// The names that were followed before. What they got during an outage is read, whichever source now selects them.
    followed: HashSet<String>,
    /// What has not been reported yet, by reason.
    skipped: BTreeMap<&'static str, SkippedFiles>,
}

impl Backlog {
    /// `is_new` says whether a source is used for the first time.
    pub(super) fn new(
        selection: &Selection,
        saved: &BTreeMap<String, Vec<u8>>,
        followed: &[&str],
        is_new: impl Fn(usize) -> bool,
    ) -> Self {
        let starts_at_end = |source: &usize| selection.sources[*source].start.start_at == Some(StartAt::End);
        Self {
            starting: (0..selection.sources.len()).filter(starts_at_end).filter(|source| is_new(*source)).collect(),
            existing: saved.keys().filter(|name| name.starts_with(EXISTING_PREFIX)).cloned().collect(),
            followed: followed.iter().map(|name| (*name).to_owned()).collect(),
            skipped: BTreeMap::new(),
        }
    }

    /// Returns why the text that a file has now is not read. `since` has the time at which each pattern was first used.
    pub(super) fn reason_to_skip(
        &self,
        member: &Member,
        modified: i64,
        selection: &Selection,
        since: &[Option<i64>],
        clock: Clock,
    ) -> Option<&'static str> {
        let (origin, pattern) = member.origin.as_ref()?;
        let source = selection.patterns[*pattern].source;
        if self.existed_at_first_start(source, origin, &saved_name(member, modified)) {
            return Some("existed at the first start");
        }
        let age = i64::try_from(selection.sources[source].start.ignore_older?.as_nanos()).ok()?;
        // What was written during an outage is read, however long that lasted.
        (modified < clock.unix_nanos.saturating_sub(age).min(since[*pattern]?)).then_some("are too old")
    }

    fn existed_at_first_start(&self, source: usize, origin: &str, saved_name: &str) -> bool {
        self.starting.contains(&source) && !self.followed.contains(origin) || self.existing.contains(saved_name)
    }

    pub(super) fn note_skipped(&mut self, position: &Position, reason: &'static str) {
        if position.read_bytes() == 0 {
            return;
        }
        let files = self.skipped.entry(reason).or_default();
        (files.count, files.bytes) = (files.count + 1, files.bytes + position.read_bytes());
        if files.count <= SKIPPED_NAMES_MAX {
            let _ = write!(files.names, " {}", position.path);
        }
    }

    /// Reports what was skipped, and saves which files are still to be skipped. `unknown` are the listed files that have no log.
    pub(super) fn settle<'m>(
        &mut self,
        unknown: impl Iterator<Item = &'m Member>,
        selection: &Selection,
        sink: &mut Sink,
    ) {
        for (reason, SkippedFiles { count, bytes, names }) in std::mem::take(&mut self.skipped) {
            let more = if count > SKIPPED_NAMES_MAX { " ..." } else { "" };
            sink.report.warn(format!(
                "skipped {bytes} bytes in files that {reason} ({count}); only their new lines are read:{names}{more}"
            ));
        }
        if self.starting.is_empty() && self.existing.is_empty() {
            return self.followed.clear();
        }
        let remaining = unknown.filter(|member| member.is_selected).filter_map(|member| {
            let (name, (origin, pattern)) = (saved_name(member, member.modified), member.origin.as_ref()?);
            self.existed_at_first_start(selection.patterns[*pattern].source, origin, &name).then_some(name)
        });
        let remaining: HashSet<String> = remaining.collect();
        let changed = remaining.symmetric_difference(&self.existing);
        sink.batch.positions.extend(changed.map(|name| (name.clone(), remaining.contains(name).then(|| vec![1]))));
        (self.existing, self.starting, self.followed) = (remaining, HashSet::new(), HashSet::new());
    }
}
