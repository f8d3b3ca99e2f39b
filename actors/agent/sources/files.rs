//! The followed files. They are read in rounds of one chunk each, so that a busy file cannot starve the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::path::Path;
use std::time::Instant;

use millpond_base::limits::READ_BYTES_MAX;

use super::discovery::Discovery;
use super::identity::FileId;
use super::limits::{
    CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, GONE_FILES_MAX, GONE_NANOS_MAX, HELD_BYTES_MAX, OPEN_ARCHIVES_MAX, ROUND_BYTES,
};
use super::log::{Log, Whereabouts};
use super::position::Position;
use super::reading::Turn;
use super::registry::{POSITION_PREFIX, Registry};
use super::report::SourceCounters;
use super::selection::{Selection, absolute, without_parents};
use super::{Clock, Sink, names};

pub(super) struct Files {
    logs: Registry,
    pub(super) discovery: Discovery,
    /// The positions that wait for the first call that tells the time. Imported ones have no number yet.
    loaded: Vec<(Option<u64>, Position)>,
    /// The logs that still have a turn in this round.
    round: VecDeque<u64>,
    /// The logs with open records, by their origin, if another log of that origin starts in this round.
    predecessors: HashMap<String, Vec<u64>>,
    chunk_bytes: usize,
    /// The bytes of open records in all logs.
    held_bytes: usize,
}

/// Orders the logs of one origin from the oldest to the newest.
fn age(log: &Log) -> impl Ord + '_ {
    let position = &log.position;
    (
        !position.is_rotated,
        position.stamp.modified,
        Reverse(names::counter(names::file_name(&position.path))),
        &position.path,
    )
}

impl Files {
    pub(super) fn new(selection: Selection, saved: &BTreeMap<String, Vec<u8>>, sink: &mut Sink) -> Self {
        let (mut logs, mut loaded) = (Registry::default(), Vec::new());
        for (name, bytes) in saved {
            let Some(key) = name.strip_prefix(POSITION_PREFIX).and_then(|key| key.parse().ok()) else { continue };
            match Position::decode(bytes) {
                Some(position) => loaded.push((Some(key), position)),
                None => {
                    sink.report.warn(format!(
                        "the saved position `{name}` cannot be decoded: its file is read from the start"
                    ));
                    logs.load(key, None);
                }
            }
        }
        let origins = loaded.iter().map(|(_, position)| position.origin.as_str());
        let discovery = Discovery::new(selection, saved, origins, sink);
        let (round, predecessors) = Default::default();
        Self { logs, discovery, loaded, round, predecessors, chunk_bytes: CHUNK_BYTES_MAX, held_bytes: 0 }
    }

    pub(super) fn import(&mut self, followed: &Path, json: &[u8], sink: &mut Sink) {
        let whole = absolute(&std::path::absolute(followed).unwrap_or_else(|_| followed.to_owned()));
        let (base, rest) = without_parents(&whole, Path::new("/"));
        let origin = absolute(&base.join(rest));
        let path = followed.canonicalize().map_or_else(|_| origin.clone(), |path| path.to_string_lossy().into_owned());
        let Some(positions) = Position::of_checkpoint(json, &origin, &path) else {
            return sink
                .report
                .warn(format!("the checkpoint of {origin} cannot be decoded: the file is read from the start"));
        };
        for position in positions {
            // A rotated file can be in the checkpoints of both its names.
            match self.loaded.iter_mut().find(|(_, known)| known.id == position.id) {
                Some((_, known)) if known.mark.offset < position.mark.offset => *known = position,
                Some(_) => {}
                None => self.loaded.push((None, position)),
            }
        }
    }

    pub(super) fn discover(&mut self, is_poll_due: bool, clock: Clock, sink: &mut Sink) {
        for (key, mut position) in std::mem::take(&mut self.loaded) {
            // A reboot can change the number of a device.
            if let Some((id, found)) = position.id.as_mut().zip(Path::new(&position.path).metadata().ok())
                && FileId::of(&found).inode.1 == id.inode.1
            {
                id.inode = FileId::of(&found).inode;
            }
            let source = self.discovery.selection.source_of(&position.origin);
            let log = Log::new(position, source, clock.instant);
            match key {
                Some(key) => self.logs.load(key, Some(log)),
                None => drop(self.logs.insert(log)),
            }
        }
        self.discovery.run(&mut self.logs, is_poll_due, clock, sink);
    }

    /// Reads until the batch is full or the files are exhausted, and adds the positions after that.
    pub(super) fn read(&mut self, host: &str, clock: Clock, sink: &mut Sink) {
        while !sink.batch.is_full() {
            if let Some(key) = self.round.pop_front() {
                self.take_turn(key, host, clock, sink);
                continue;
            }
            self.plan_round(clock.instant);
            self.end_silent_logs(host, clock, sink);
            if self.round.is_empty() {
                break;
            }
        }
        self.logs.save(&mut sink.batch);
    }

    /// Gives a turn to each log with unread text. A log does not start before the older ones of its origin have been read.
    fn plan_round(&mut self, now: Instant) {
        let mut ready: Vec<(u64, &Log)> = self.logs.iter().filter(|(_, log)| log.wants_reading(now)).collect();
        ready.sort_by(|(_, one), (_, other)| {
            one.position.origin.cmp(&other.position.origin).then_with(|| age(one).cmp(&age(other)))
        });
        let mut archives = ready.iter().filter(|(_, log)| log.inflater.is_some()).count();
        self.predecessors.clear();
        for of_origin in ready.chunk_by(|(_, one), (_, other)| one.position.origin == other.position.origin) {
            for (rank, (key, log)) in of_origin.iter().enumerate() {
                let (is_new, needs_decoder) =
                    (log.position.read_bytes() == 0, log.position.is_archive && log.inflater.is_none());
                if is_new && rank > 0 || needs_decoder && archives >= OPEN_ARCHIVES_MAX {
                    continue;
                }
                archives += usize::from(needs_decoder);
                self.round.push_back(*key);
                if is_new {
                    self.predecessors.insert(log.position.origin.clone(), Vec::new());
                }
            }
        }
        self.chunk_bytes = (ROUND_BYTES / self.round.len().max(1)).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX) & !1;
        self.held_bytes = 0;
        for (key, log) in self.logs.iter().filter(|(_, log)| log.position.held_bytes() > 0) {
            self.held_bytes += log.position.held_bytes();
            let is_earlier = log.is_missing() || log.position.is_rotated && !log.has_news;
            if let Some(predecessors) = self.predecessors.get_mut(&log.position.origin).filter(|_| is_earlier) {
                predecessors.push(key);
            }
        }
    }

    fn take_turn(&mut self, key: u64, host: &str, clock: Clock, sink: &mut Sink) {
        let Some(log) = self.logs.get_mut(key).filter(|log| log.wants_reading(clock.instant)) else { return };
        let mut turn = Turn { sources: &self.discovery.selection.sources, host, clock, sink };
        if log.position.read_bytes() == 0 {
            for earlier in self.predecessors.remove(&log.position.origin).unwrap_or_default() {
                if self.logs.get_mut(earlier).is_some()
                    && let Some((earlier, log)) = self.logs.pair(earlier, key)
                {
                    earlier.hand_over(log, &mut turn);
                }
            }
        }
        let log = &mut self.logs[key];
        let held_max = if self.held_bytes > HELD_BYTES_MAX { CHUNK_BYTES_MIN } else { READ_BYTES_MAX };
        let before = log.position.held_bytes();
        let read = self.discovery.descriptors.lend(log, |log| log.read(self.chunk_bytes, held_max, &mut turn));
        self.held_bytes = (self.held_bytes + log.position.held_bytes()).saturating_sub(before);
        if let Err(fault) = read {
            self.discovery.fail(log, fault, clock.instant, &mut sink.report);
        }
    }

    /// Releases the records that have been silent for long enough, and gives up the logs that have been missing for too long.
    fn end_silent_logs(&mut self, host: &str, clock: Clock, sink: &mut Sink) {
        let (mut turn, now) = (Turn { sources: &self.discovery.selection.sources, host, clock, sink }, clock.instant);
        let mut gone = 0;
        for log in self.logs.values_mut() {
            if turn.sink.batch.is_full() {
                return;
            }
            if log.position.gone_at.is_some() {
                gone += 1;
            } else if log.is_lost(now) {
                give_up(log, &mut turn);
                gone += 1;
            } else if log.position.held_bytes() > 0
                && !log.wants_reading(now)
                && !self.predecessors.contains_key(&log.position.origin)
            {
                log.release(false, &mut turn);
            }
        }
        if gone > 0 {
            self.forget_gone_logs(gone, clock.unix_nanos);
        }
    }

    fn forget_gone_logs(&mut self, count: usize, now: i64) {
        let gone =
            self.logs.iter().filter_map(|(key, log)| Some((log.position.gone_at?, key, log.position.read_bytes())));
        let is_useless =
            |(gone_at, _, read): &(i64, u64, u64)| *read == 0 || now.saturating_sub(*gone_at) > GONE_NANOS_MAX;
        let mut gone: Vec<_> = gone.filter(|log| count > GONE_FILES_MAX || is_useless(log)).collect();
        gone.sort_unstable();
        for (rank, log) in gone.iter().enumerate() {
            if rank + GONE_FILES_MAX < count || is_useless(log) {
                self.logs.remove(log.1);
            }
        }
    }

    pub(super) fn count(&self, counters: &mut SourceCounters) {
        counters.skipped_files = self.discovery.unreadable_files();
        for (_, log) in self.logs.iter().filter(|(_, log)| log.source.is_some() && !log.is_missing()) {
            counters.open_files += u64::from(log.file.is_some());
            if log.position.is_binary || log.whereabouts == Whereabouts::Unreadable {
                counters.skipped_files += 1;
            } else {
                counters.files += 1;
                counters.unread_bytes += log.position.unread_bytes();
            }
        }
    }
}

/// Ends a log whose text has not turned up, and reports what it took along.
fn give_up(log: &mut Log, turn: &mut Turn<'_>) {
    log.release(true, turn);
    let (position, report) = (&mut log.position, &mut turn.sink.report);
    if log.source.is_some() && !position.is_binary {
        if position.unread_bytes() > 0 {
            report.lose(
                &position.path,
                position.unread_bytes(),
                "the file was deleted or truncated before they were read",
            );
        } else if !log.was_found && !position.is_rotated {
            report.counters.lost_files += 1;
            let why = "was deleted, truncated or moved away while it was not followed: any lines that were added before that are lost. \
                       If rotation moves it to another directory, follow that too";
            report.warn(format!("{} {why}", position.path));
        }
    }
    (position.gone_at, position.held, position.end) =
        (Some(turn.clock.unix_nanos), Default::default(), position.mark.offset);
    (log.parser, log.is_dirty) = (None, true);
}
