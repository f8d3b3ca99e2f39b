//! All logs, by the number that names each saved position. No two logs have the same file.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Index, IndexMut};
use std::time::Instant;

use super::batch::BatchBuilder;
use super::families::Member;
use super::identity::{FileId, Inode};
use super::log::Log;
use super::report::Report;
use super::selection::Selection;

/// The start of the names of the logs' positions.
pub(super) const POSITION_PREFIX: &str = "file:";

#[derive(Default)]
pub(super) struct Registry {
    logs: BTreeMap<u64, Log>,
    /// The log that last had each inode.
    owners: HashMap<Inode, u64>,
    next_key: u64,
    removed: Vec<u64>,
}

impl Index<u64> for Registry {
    type Output = Log;

    fn index(&self, key: u64) -> &Log {
        &self.logs[&key]
    }
}

impl IndexMut<u64> for Registry {
    fn index_mut(&mut self, key: u64) -> &mut Log {
        self.logs.get_mut(&key).expect("keys are taken from the registry")
    }
}

impl Registry {
    pub(super) fn len(&self) -> usize {
        self.logs.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Log)> {
        self.logs.iter().map(|(key, log)| (*key, log))
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Log> {
        self.logs.values_mut()
    }

    pub(super) fn get(&self, key: u64) -> Option<&Log> {
        self.logs.get(&key)
    }

    pub(super) fn get_mut(&mut self, key: u64) -> Option<&mut Log> {
        self.logs.get_mut(&key)
    }

    /// Returns two different logs.
    pub(super) fn pair(&mut self, one: u64, other: u64) -> Option<(&mut Log, &mut Log)> {
        let mut between = self.logs.range_mut(one.min(other)..=one.max(other)).map(|(_, log)| log);
        let (low, high) = (between.next()?, between.next_back()?);
        Some(if one < other { (low, high) } else { (high, low) })
    }

    /// Adds a saved log, or with `None` removes a position that cannot be decoded.
    pub(super) fn load(&mut self, key: u64, log: Option<Log>) {
        self.next_key = self.next_key.max(key.saturating_add(1));
        match log {
            Some(log) => {
                self.logs.insert(key, log);
                self.claim(key);
            }
            None => self.removed.push(key),
        }
    }

    pub(super) fn insert(&mut self, log: Log) -> u64 {
        let key = self.next_key;
        self.load(key, Some(Log { is_dirty: true, ..log }));
        key
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<Log> {
        self.removed.push(key);
        self.logs.remove(&key)
    }

    /// Returns the log that may be in a file.
    pub(super) fn owner(&self, id: FileId) -> Option<u64> {
        let is_there = |key: &u64| self.logs.get(key).and_then(|log| log.position.id).is_some_and(|own| own.may_be(id));
        self.owners.get(&id.inode).copied().filter(is_there)
    }

    pub(super) fn has(&self, id: FileId) -> bool {
        self.owner(id).is_some()
    }

    fn claim(&mut self, key: u64) {
        let Some(id) = self[key].position.id else { return };
        if let Some(earlier) = self.owners.insert(id.inode, key).filter(|earlier| *earlier != key)
            && let Some(earlier) = self.logs.get_mut(&earlier)
            && earlier.position.id.take_if(|own| own.inode == id.inode).is_some()
        {
            earlier.is_dirty = true;
        }
        if self.owners.len() > 2 * self.logs.len() {
            self.owners = self.logs.iter().filter_map(|(key, log)| Some((log.position.id?.inode, *key))).collect();
        }
    }

    /// Records that a log is in a listed file.
    pub(super) fn place(
        &mut self,
        key: u64,
        member: &Member,
        selection: &Selection,
        now: Instant,
        report: &mut Report,
    ) {
        let log = &mut self[key];
        if let Some((origin, pattern)) = member.origin.as_ref().filter(|_| log.source.is_none()) {
            (log.position.origin, log.source, log.is_dirty) =
                (origin.clone(), Some(selection.patterns[*pattern].source), true);
        }
        let is_current =
            member.is_current && member.origin.as_ref().is_some_and(|(origin, _)| *origin == log.position.origin);
        log.rename(Some(&member.path), !is_current, now, report);
        (log.position.id, log.is_listed) = (Some(member.id), true);
        self.claim(key);
    }

    /// Adds the positions that have changed to the batch.
    pub(super) fn save(&mut self, batch: &mut BatchBuilder) {
        let name = |key: u64| format!("{POSITION_PREFIX}{key}");
        batch.positions.extend(self.removed.drain(..).map(|key| (name(key), None)));
        for (key, log) in &mut self.logs {
            if std::mem::take(&mut log.is_dirty) {
                batch.positions.push((name(*key), Some(log.position.encode())));
            }
        }
    }
}
