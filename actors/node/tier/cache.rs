//! The cache of downloaded ranges, in the directory `cache` of the data directory.
//!
//! Each range is a file, whose name and checksum only the table in memory knows. Files are never synced and may be deleted at any time:
//! one that does not match its checksum is a miss. A node starts with an empty cache. Blocks are evicted before indexes, each least
//! recently used first, and everything is evicted while the disk is filling.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::storage::disk::{Disk, OpenMode};
use millpond_core::storage::tier::{TierRead, shard_prefix};
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use super::locked;
use super::metrics::TierMetrics;
use crate::context::state::NodeState;
use crate::runtime::env::{Env, ThreadPoolKind};

const DIR: &str = "cache";

/// An object, and the start and end of a range.
pub(super) type Key = (Arc<str>, u64, u64);
/// The eviction order: whether it is an index, and the time of its last use.
type Rank = (bool, u64);

#[derive(Clone, Copy, Debug)]
struct CachedFile {
    number: u64,
    checksum: u64,
    rank: Rank,
}

#[derive(Debug, Default)]
struct Table {
    files: BTreeMap<Key, CachedFile>,
    by_rank: BTreeMap<Rank, Key>,
    bytes: u64,
    /// A counter for file names and times of use.
    clock: u64,
    /// Increases whenever the cache is cleared.
    epoch: u64,
    /// The bytes that wait to be written.
    queued: usize,
}

impl Table {
    /// Removes a range, and returns its file's number.
    fn remove(&mut self, key: &Key) -> Option<u64> {
        let file = self.files.remove(key)?;
        self.by_rank.remove(&file.rank);
        self.bytes -= key.2 - key.1;
        Some(file.number)
    }

    fn insert(&mut self, key: Key, number: u64, checksum: u64, is_index: bool) {
        self.clock += 1;
        let rank = (is_index, self.clock);
        self.bytes += key.2 - key.1;
        self.by_rank.insert(rank, key.clone());
        self.files.insert(key, CachedFile { number, checksum, rank });
    }

    /// Returns a range's file and marks it as used.
    fn touch(&mut self, key: &Key) -> Option<CachedFile> {
        let file = *self.files.get(key)?;
        self.remove(key);
        self.insert(key.clone(), file.number, file.checksum, file.rank.0);
        Some(file)
    }

    /// Returns the read from which to take `read`: that of its region if that is cached or often used, and otherwise itself.
    fn source(&self, read: &TierRead) -> TierRead {
        let Some(region) = read.region.clone().filter(|_| !self.files.contains_key(&key(read))) else {
            return read.clone();
        };
        let at = |start| (Arc::clone(&read.object), start, 0);
        let is_often_used =
            self.files.range(at(region.start)..at(region.end)).count() >= limits::TIER_INDEX_REGION_PAGES;
        let whole = TierRead { range: region, ..read.clone() };
        if is_often_used || self.files.contains_key(&key(&whole)) { whole } else { read.clone() }
    }

    /// Removes ranges until the rest fit, and returns their files' numbers.
    fn evict(&mut self, capacity: u64) -> Vec<u64> {
        let mut evicted = Vec::new();
        while (self.bytes > capacity || self.files.len() > limits::TIER_CACHE_FILES_MAX)
            && let Some(key) = self.by_rank.values().next().cloned()
        {
            evicted.extend(self.remove(&key));
        }
        evicted
    }
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct TierCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    capacity: u64,
    env: Env,
    state: NodeState,
    metrics: Arc<TierMetrics>,
    table: Mutex<Table>,
    /// Held while a file is added or the directory is emptied. True once the files of earlier runs are deleted.
    is_prepared: Mutex<bool>,
}

pub(super) fn key(read: &TierRead) -> Key {
    (Arc::clone(&read.object), read.range.start, read.range.end)
}

fn path(number: u64) -> String {
    format!("{DIR}/{number}")
}

fn remove_all(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list(DIR)?;
    for name in &names {
        match disk.remove(&format!("{DIR}/{name}")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    if names.is_empty() { Ok(()) } else { disk.sync_dir(DIR) }
}

impl TierCache {
    pub(super) fn new(capacity: u64, env: Env, state: NodeState, metrics: Arc<TierMetrics>) -> Self {
        Self(Arc::new(Shared { capacity, env, state, metrics, table: Mutex::default(), is_prepared: Mutex::default() }))
    }

    fn capacity(&self) -> u64 {
        if self.0.state.disk().is_filling() { 0 } else { self.0.capacity }
    }

    fn spawn(&self, work: impl FnOnce(&Self) + Send + 'static) {
        let this = self.clone();
        self.0.env.blocking.run(ThreadPoolKind::Files, Box::new(move || work(&this)));
    }

    /// Returns the value to pass to [`TierCache::insert`] for a download that begins now.
    pub(super) fn epoch(&self) -> u64 {
        locked(&self.0.table).epoch
    }

    /// Returns the read from which to take each of `reads`.
    pub(super) fn sources(&self, reads: &[TierRead]) -> Vec<TierRead> {
        // A region that does not fit would be downloaded for every lookup.
        let (fits, table) = (self.capacity() >= limits::TIER_INDEX_REGION_BYTES, locked(&self.0.table));
        reads.iter().map(|read| if fits { table.source(read) } else { read.clone() }).collect()
    }

    /// Returns the reads that the cache has, with their bytes, and the others.
    pub(super) async fn get(&self, reads: Vec<TierRead>) -> (Vec<(TierRead, Bytes)>, Vec<TierRead>) {
        let files: Vec<_> = {
            let mut table = locked(&self.0.table);
            reads.iter().map(|read| Some((key(read), table.touch(&key(read))?))).collect()
        };
        let (done, loaded) = oneshot::channel();
        if files.iter().any(Option::is_some) {
            let load =
                |this: &Self, file: Option<(Key, CachedFile)>| file.and_then(|(key, file)| this.load(&key, file));
            self.spawn(move |this| drop(done.send(files.into_iter().map(|file| load(this, file)).collect::<Vec<_>>())));
        } else {
            drop(done);
        }
        let (mut loaded, mut found, mut missing) =
            (loaded.await.unwrap_or_default().into_iter(), Vec::new(), Vec::new());
        for read in reads {
            match loaded.next().flatten() {
                Some(bytes) => found.push((read, bytes)),
                None => missing.push(read),
            }
        }
        (found, missing)
    }

    fn load(&self, key: &Key, file: CachedFile) -> Option<Bytes> {
        let mut bytes = vec![0; (key.2 - key.1) as usize];
        let read =
            self.0.env.disk.open(&path(file.number), OpenMode::Read).and_then(|file| file.read_at(0, &mut bytes));
        if read.is_ok() && xxh3_64(&bytes) == file.checksum {
            return Some(bytes.into());
        }
        let removed = locked(&self.0.table).remove(key);
        self.delete(removed);
        None
    }

    /// Adds a downloaded range in the background, unless too much is waiting to be written.
    pub(super) fn insert(&self, epoch: u64, read: &TierRead, bytes: Bytes) {
        let mut table = locked(&self.0.table);
        if read.bytes() > self.capacity() || table.queued > limits::TIER_CACHE_WRITE_BYTES_MAX {
            return;
        }
        table.queued += bytes.len();
        table.clock += 1;
        let (key, is_index, number) = (key(read), read.is_index, table.clock);
        drop(table);
        self.spawn(move |this| {
            if let Err(error) = this.write(epoch, key, is_index, number, &bytes) {
                tracing::debug!(%error, "cannot write to the cache of tiered data");
                this.delete([number]);
            }
            locked(&this.0.table).queued -= bytes.len();
        });
    }

    fn write(&self, epoch: u64, key: Key, is_index: bool, number: u64, bytes: &[u8]) -> io::Result<()> {
        let (disk, mut is_prepared) = (&*self.0.env.disk, locked(&self.0.is_prepared));
        if epoch != self.epoch() {
            return Ok(());
        }
        if !*is_prepared {
            remove_all(disk)?;
            *is_prepared = true;
        }
        let create = || disk.open(&path(number), OpenMode::CreateNew);
        create().or_else(|_| disk.create_dir(DIR).and_then(|()| create()))?.write_at(0, &[bytes])?;
        let (checksum, mut table) = (xxh3_64(bytes), locked(&self.0.table));
        let replaced = table.remove(&key);
        table.insert(key, number, checksum, is_index);
        let evicted = table.evict(self.capacity());
        drop(table);
        self.delete(evicted.into_iter().chain(replaced));
        Ok(())
    }

    /// Deletes files that the table no longer lists. Blocking.
    fn delete(&self, numbers: impl IntoIterator<Item = u64>) {
        // A file that cannot be deleted now is deleted when the cache is next cleared.
        numbers.into_iter().for_each(|number| drop(self.0.env.disk.remove(&path(number))));
        self.0.metrics.cache_resized(locked(&self.0.table).bytes);
    }

    pub(super) fn trim(&self) {
        let evicted = locked(&self.0.table).evict(self.capacity());
        if !evicted.is_empty() {
            self.spawn(|this| this.delete(evicted));
        }
        if self.0.is_prepared.try_lock().is_ok_and(|is_prepared| !*is_prepared) {
            self.spawn(|this| {
                let mut is_prepared = locked(&this.0.is_prepared);
                *is_prepared = *is_prepared || remove_all(&*this.0.env.disk).is_ok();
            });
        }
    }

    /// Removes everything of one shard.
    pub(super) fn forget(&self, shard: ShardId) {
        let (prefix, mut table) = (format!("{}/", shard_prefix(shard)), locked(&self.0.table));
        let keys: Vec<Key> = table.files.keys().filter(|key| key.0.starts_with(&prefix)).cloned().collect();
        let removed: Vec<u64> = keys.iter().filter_map(|key| table.remove(key)).collect();
        drop(table);
        self.spawn(|this| this.delete(removed));
    }

    /// Durably deletes all files.
    pub(super) async fn clear(&self) -> Result<(), String> {
        let (done, cleared) = oneshot::channel();
        self.spawn(|this| {
            let mut is_prepared = locked(&this.0.is_prepared);
            let mut table = locked(&this.0.table);
            table.epoch += 1;
            table.evict(0);
            drop(table);
            let removed = remove_all(&*this.0.env.disk);
            *is_prepared = removed.is_ok();
            this.0.metrics.cache_resized(0);
            drop(done.send(removed));
        });
        let removed = cleared.await.map_err(|_| "clearing the cache panicked".to_owned())?;
        removed.map_err(|error| format!("cannot clear the cache of tiered data: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_comes_from_its_region_once_several_others_are_cached_and_for_as_long_as_that_is() {
        let page = |at| TierRead { object: "index".into(), range: at..at + 1, is_index: true, region: Some(100..200) };
        let mut table = Table::default();
        for at in [99, 200].into_iter().chain((100..).take(limits::TIER_INDEX_REGION_PAGES)) {
            assert_eq!(table.source(&page(150)), page(150));
            table.insert(key(&page(at)), at, 0, true);
        }
        assert_eq!([100, 150].map(|at| table.source(&page(at)).range), [100..101, 100..200]);
        table.insert(key(&table.source(&page(150))), 0, 0, true);
        table.evict(100);
        assert_eq!(table.source(&page(100)).range, 100..200);
    }

    #[test]
    fn blocks_are_evicted_before_indexes_and_the_least_recently_used_first() {
        let (mut table, key) =
            (Table::default(), |number: u64| -> Key { ("object".into(), 10 * number, 10 * number + 10) });
        for (number, is_index) in [(0, true), (1, false), (2, false), (3, false)] {
            table.insert(key(number), number, 0, is_index);
        }
        table.touch(&key(1));
        assert_eq!(table.evict(25), [2, 3]);
        assert_eq!(table.evict(0), [1, 0]);
        assert_eq!(table.bytes, 0);
    }
}
