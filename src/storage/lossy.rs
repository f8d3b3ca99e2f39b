//! An in-memory disk that loses and tears unsynced writes, deterministically from a seed. Simulations, tests and benchmarks use it. It does not
//! interpret the files.
//!
//! For each file it keeps the durable content and the writes since the last sync. For each directory it keeps the durable entries and the
//! changes since the last sync. On a crash, each write is independently lost, kept, cut short at a sector boundary, or torn (each 512-byte
//! sector is independently kept or lost). Each directory change is independently lost or kept. This uses all the freedom that the contract
//! of [`super::disk`] allows, which is more than any real disk does.
//!
//! It needs a lock, because a `Disk` is shared and its calls mutate it.

#![expect(
    clippy::disallowed_types,
    reason = "all holders of a disk's files share the disk; the lock models the device"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use millpond_base::random::SeededRng;

use super::disk::{Disk, DiskFile, OpenMode};

const SECTOR_BYTES: usize = 512;

/// An unsynced change to a file's content.
#[derive(Clone, Debug)]
enum UnsyncedFileChange {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl UnsyncedFileChange {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
            Self::Length(length) => content.resize(*length, 0),
        }
    }

    /// Applies the part of this change that survives a crash.
    fn survive(&self, content: &mut Vec<u8>, rng: &mut SeededRng) {
        let Self::Write { offset, bytes } = self else {
            if rng.below(2) == 0 {
                self.apply(content);
            }
            return;
        };
        let fate = rng.below(4);
        let kept = rng.below(bytes.len() as u64 / SECTOR_BYTES as u64 + 1);
        let mut at = 0;
        while at < bytes.len() {
            let end = (at + SECTOR_BYTES - (offset + at) % SECTOR_BYTES).min(bytes.len());
            let sector = (at / SECTOR_BYTES) as u64;
            let keep = match fate {
                0 => false,
                1 => true,
                2 => sector < kept,
                _ => rng.below(2) == 0,
            };
            if keep {
                Self::Write { offset: offset + at, bytes: bytes[at..end].to_vec() }.apply(content);
            }
            at = end;
        }
    }
}

#[derive(Clone, Debug, Default)]
struct FileContent {
    durable: Vec<u8>,
    current: Vec<u8>,
    changes: Vec<UnsyncedFileChange>,
}

#[derive(Clone, Debug)]
enum UnsyncedDirChange {
    Create { path: String, id: u64 },
    Remove { path: String, id: u64 },
    Rename { from: String, to: String, id: u64 },
}

impl UnsyncedDirChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Create { path, id } => drop(names.insert(path.clone(), *id)),
            Self::Remove { path, id } => {
                if names.get(path) == Some(id) {
                    names.remove(path);
                }
            }
            Self::Rename { from, to, id } => {
                if names.get(from) == Some(id) {
                    names.remove(from);
                }
                names.insert(to.clone(), *id);
            }
        }
    }

    /// Returns the file's path after the change, or its former path for a removal.
    fn path(&self) -> &str {
        match self {
            Self::Create { path, .. } | Self::Remove { path, .. } | Self::Rename { to: path, .. } => path,
        }
    }

    fn dir(&self) -> &str {
        dir_of(self.path())
    }
}

fn dir_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

#[derive(Debug)]
struct LossyDiskState {
    rng: SeededRng,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    dir_changes: Vec<UnsyncedDirChange>,
    contents: BTreeMap<u64, FileContent>,
    next_id: u64,
    /// Incremented by each crash, which invalidates all open files.
    incarnation: u64,
    capacity: u64,
    operations: u64,
    power_off_at: Option<u64>,
    sync_fails_at: Option<u64>,
}

impl LossyDiskState {
    /// Counts a mutating operation. Fails if the power is off.
    fn count_operation(&mut self) -> io::Result<()> {
        self.check_power()?;
        self.operations += 1;
        self.check_power()
    }

    fn check_power(&self) -> io::Result<()> {
        match self.power_off_at {
            Some(at) if self.operations >= at => Err(io::Error::other("the power is off")),
            Some(_) | None => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        self.names.values().filter_map(|id| self.contents.get(id)).map(|content| content.current.len() as u64).sum()
    }

    fn id(&self, path: &str) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn change(&mut self, id: u64, change: UnsyncedFileChange) -> io::Result<()> {
        let used = self.used();
        let capacity = self.capacity;
        let content = self.contents.get_mut(&id).expect("an open file's content is kept");
        let length = match &change {
            UnsyncedFileChange::Write { offset, bytes } => (offset + bytes.len()).max(content.current.len()),
            UnsyncedFileChange::Length(length) => *length,
        };
        let grown = length.saturating_sub(content.current.len()) as u64;
        if grown > 0 && used + grown > capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        change.apply(&mut content.current);
        content.changes.push(change);
        Ok(())
    }

    fn change_dir(&mut self, dir_change: UnsyncedDirChange) {
        dir_change.apply(&mut self.names);
        self.dir_changes.push(dir_change);
    }
}

/// An in-memory disk. Clones share the same disk.
#[derive(Clone, Debug)]
pub struct LossyDisk {
    state: Arc<Mutex<LossyDiskState>>,
}

impl LossyDisk {
    /// Creates an empty disk with unlimited capacity. The same seed and the same calls produce the same losses.
    pub fn new(seed: u64) -> Self {
        let state = LossyDiskState {
            rng: SeededRng::new(seed),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dir_changes: Vec::new(),
            contents: BTreeMap::new(),
            next_id: 1,
            incarnation: 0,
            capacity: u64::MAX,
            operations: 0,
            power_off_at: None,
            sync_fails_at: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, LossyDiskState> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Simulates a host crash and reboot: unsynced changes may be lost or torn, open files become invalid and pending faults are cleared.
    pub fn crash(&self) {
        let mut state = self.state();
        let LossyDiskState { rng, contents, dir_changes, durable_names, .. } = &mut *state;
        for content in contents.values_mut() {
            for change in content.changes.drain(..) {
                change.survive(&mut content.durable, rng);
            }
            content.current.clone_from(&content.durable);
        }
        for dir_change in dir_changes.drain(..) {
            if rng.below(2) == 0 {
                dir_change.apply(durable_names);
            }
        }
        state.names = state.durable_names.clone();
        let LossyDiskState { contents, names, .. } = &mut *state;
        contents.retain(|id, _| names.values().any(|named| named == id));
        state.incarnation += 1;
        state.power_off_at = None;
        state.sync_fails_at = None;
    }

    /// Simulates a process crash: open files become invalid, but unsynced changes stay pending.
    pub fn kill(&self) {
        let mut state = self.state();
        state.incarnation += 1;
        state.power_off_at = None;
        state.sync_fails_at = None;
    }

    /// Returns a separate disk with the files whose paths contain `part`, as a crash at this point would leave them.
    #[must_use]
    pub fn crash_image(&self, seed: u64, part: &str) -> Self {
        let image = Self::new(seed);
        {
            let (mut new, state) = (image.state(), self.state());
            let named = |names: &BTreeMap<String, u64>| -> BTreeMap<String, u64> {
                names.iter().filter(|(path, _)| path.contains(part)).map(|(path, id)| (path.clone(), *id)).collect()
            };
            new.names = named(&state.names);
            new.durable_names = named(&state.durable_names);
            new.dir_changes =
                state.dir_changes.iter().filter(|dir_change| dir_change.path().contains(part)).cloned().collect();
            let kept: BTreeSet<u64> = new.names.values().chain(new.durable_names.values()).copied().collect();
            let contents = state.contents.iter().filter(|(id, _)| kept.contains(id));
            new.contents = contents.map(|(id, content)| (*id, content.clone())).collect();
            new.next_id = state.next_id;
        }
        image.crash();
        image
    }

    /// Durably deletes the files whose paths contain `part`.
    pub fn lose(&self, part: &str) {
        let mut state = self.state();
        state.names.retain(|path, _| !path.contains(part));
        state.durable_names.retain(|path, _| !path.contains(part));
        state.dir_changes.retain(|dir_change| !dir_change.path().contains(part));
    }

    /// Cuts the power after `operations` more mutating operations. Every later operation fails until [`LossyDisk::crash`] or
    /// [`LossyDisk::kill`].
    pub fn power_off_after(&self, operations: u64) {
        let mut state = self.state();
        state.power_off_at = Some(state.operations + operations + 1);
    }

    /// Returns whether a scheduled power loss has happened and no crash has followed yet.
    pub fn is_powered_off(&self) -> bool {
        self.state().check_power().is_err()
    }

    /// Cancels pending faults and removes the capacity limit. Data that is already lost stays lost.
    pub fn heal(&self) {
        let mut state = self.state();
        if state.check_power().is_ok() {
            state.power_off_at = None;
        }
        state.sync_fails_at = None;
        state.capacity = u64::MAX;
    }

    /// Returns the sorted paths that contain `part`.
    pub fn paths(&self, part: &str) -> Vec<String> {
        self.state().names.keys().filter(|path| path.contains(part)).cloned().collect()
    }

    /// Returns a separate, fault-free disk with the current content of the files below a directory.
    #[must_use]
    pub fn copy_dir(&self, dir: &str) -> Self {
        let (copy, state) = (Self::new(0), self.state());
        let below = |path: &&String| path.strip_prefix(dir).is_some_and(|rest| rest.starts_with('/'));
        for path in state.names.keys().filter(below) {
            let current = state.contents[&state.names[path]].current.clone();
            let mut state = copy.state();
            let id = state.next_id;
            state.next_id += 1;
            state.names.insert(path.clone(), id);
            state.contents.insert(id, FileContent { durable: current.clone(), current, changes: Vec::new() });
        }
        copy
    }

    /// Fails the first sync after `operations` more mutating operations. The changes that it covered are immediately lost or torn as in a
    /// crash. Reads still return them, and later syncs do not retry them.
    pub fn fail_sync_after(&self, operations: u64) {
        let mut state = self.state();
        state.sync_fails_at = Some(state.operations + operations);
    }

    /// Limits the total size of all files. Growing beyond it fails with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.state().capacity = bytes;
    }

    /// Returns the total size of all files.
    pub fn used_bytes(&self) -> u64 {
        self.state().used()
    }

    /// Returns a file's size, or `None` if it does not exist.
    pub fn file_bytes(&self, path: &str) -> Option<u64> {
        let state = self.state();
        let content = state.contents.get(&state.id(path).ok()?)?;
        Some(content.current.len() as u64)
    }

    /// Returns the number of mutating operations so far.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Durably flips one bit of a file. Returns `false` if the byte does not exist.
    pub fn flip_bit(&self, path: &str, offset: u64, bit: u8) -> bool {
        let mut state = self.state();
        let Ok(id) = state.id(path) else { return false };
        let content = state.contents.get_mut(&id).expect("a named file has content");
        let Ok(at) = usize::try_from(offset) else { return false };
        let mask = 1 << (bit % 8);
        let mut flipped = false;
        for bytes in [&mut content.durable, &mut content.current] {
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= mask;
                flipped = true;
            }
        }
        flipped
    }
}

impl Disk for LossyDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        let id = match mode {
            OpenMode::Read | OpenMode::ReadWrite => {
                state.check_power()?;
                state.id(path)?
            }
            OpenMode::CreateNew => {
                state.count_operation()?;
                if state.names.contains_key(path) {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                let id = state.next_id;
                state.next_id += 1;
                state.contents.insert(id, FileContent::default());
                state.change_dir(UnsyncedDirChange::Create { path: path.to_owned(), id });
                id
            }
        };
        let (incarnation, writable) = (state.incarnation, mode != OpenMode::Read);
        Ok(Arc::new(LossyFile { state: Arc::clone(&self.state), id, incarnation, writable }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let state = self.state();
        state.check_power()?;
        let within = |path: &String| Some(path.strip_prefix(dir)?.strip_prefix('/')?.to_owned());
        Ok(state.names.keys().filter_map(within).filter(|name| !name.contains('/')).collect())
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        self.state().check_power()
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        let id = state.id(path)?;
        state.change_dir(UnsyncedDirChange::Remove { path: path.to_owned(), id });
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        let id = state.id(from)?;
        state.change_dir(UnsyncedDirChange::Rename { from: from.to_owned(), to: to.to_owned(), id });
        Ok(())
    }

    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        let within = |path: &str| path.strip_prefix(from).is_some_and(|rest| rest.starts_with('/'));
        let LossyDiskState { names, durable_names, dir_changes, .. } = &mut *state;
        // Treat the files in the renamed directory as durable, even if unsynced, because nothing reads a directory after it was moved.
        dir_changes.retain(|dir_change| !within(dir_change.path()));
        durable_names.retain(|path, _| !within(path));
        let moved: Vec<String> = names.keys().filter(|path| within(path)).cloned().collect();
        for path in moved {
            let id = names.remove(&path).expect("it was just listed");
            let path = format!("{to}{}", &path[from.len()..]);
            durable_names.insert(path.clone(), id);
            names.insert(path, id);
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state();
        state.count_operation()?;
        let LossyDiskState { dir_changes, durable_names, .. } = &mut *state;
        dir_changes.retain(|dir_change| {
            let synced = dir_change.dir() == dir;
            if synced {
                dir_change.apply(durable_names);
            }
            !synced
        });
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.state();
        state.check_power()?;
        Ok(state.capacity.saturating_sub(state.used()))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let state = self.state();
        state.check_power()?;
        Ok(state.capacity)
    }
}

#[derive(Debug)]
struct LossyFile {
    state: Arc<Mutex<LossyDiskState>>,
    id: u64,
    incarnation: u64,
    writable: bool,
}

impl LossyFile {
    /// Locks the disk state. Fails if this file was opened before a crash.
    fn state(&self) -> io::Result<MutexGuard<'_, LossyDiskState>> {
        let state = self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        if state.incarnation == self.incarnation { Ok(state) } else { Err(io::Error::other("opened before a crash")) }
    }

    fn change(&self, change: UnsyncedFileChange) -> io::Result<()> {
        if !self.writable {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let mut state = self.state()?;
        state.count_operation()?;
        state.change(self.id, change)
    }
}

impl DiskFile for LossyFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.state()?;
        state.check_power()?;
        Ok(state.contents.get(&self.id).map_or(0, |content| content.current.len() as u64))
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let state = self.state()?;
        state.check_power()?;
        let current = state.contents.get(&self.id).map_or(&[][..], |content| &content.current);
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = current.get(start..).and_then(|rest| rest.get(..into.len()));
        into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.change(UnsyncedFileChange::Write { offset, bytes: parts.concat() })
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state()?;
        state.count_operation()?;
        let fails = state.sync_fails_at.is_some_and(|at| state.operations > at);
        if fails {
            state.sync_fails_at = None;
        }
        let LossyDiskState { contents, rng, .. } = &mut *state;
        let Some(FileContent { durable, changes, .. }) = contents.get_mut(&self.id) else { return Ok(()) };
        for change in changes.drain(..) {
            if fails { change.survive(durable, rng) } else { change.apply(durable) }
        }
        if fails { Err(io::Error::other("the sync failed")) } else { Ok(()) }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(UnsyncedFileChange::Length(usize::try_from(len).map_err(io::Error::other)?))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let longer = usize::try_from(len.max(self.len()?)).map_err(io::Error::other)?;
        self.change(UnsyncedFileChange::Length(longer))
    }

    fn reserve(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with(content: &[u8]) -> (LossyDisk, Arc<dyn DiskFile>) {
        let disk = LossyDisk::new(3);
        let file = disk.open("a/b", OpenMode::CreateNew).unwrap();
        file.write_at(0, &[content]).unwrap();
        (disk, file)
    }

    fn read(disk: &LossyDisk) -> Vec<u8> {
        let file = disk.open("a/b", OpenMode::Read).unwrap();
        let mut content = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut content).unwrap();
        content
    }

    #[test]
    fn synced_data_survives_every_crash() {
        let (disk, file) = disk_with(&[7; 5_000]);
        file.sync().unwrap();
        disk.sync_dir("a").unwrap();
        for _ in 0..10 {
            disk.crash();
            assert_eq!(read(&disk), [7; 5_000]);
        }
        assert!(file.len().is_err(), "a file opened before a crash is invalid");
    }

    #[test]
    fn an_unsynced_write_is_lost_kept_or_torn_per_sector() {
        let mut fates = BTreeSet::new();
        for seed in 0..600 {
            let disk = LossyDisk::new(seed);
            let file = disk.open("a/b", OpenMode::CreateNew).unwrap();
            file.allocate(2_048).unwrap();
            file.sync().unwrap();
            disk.sync_dir("a").unwrap();
            file.write_at(0, &[&[1; 2_048]]).unwrap();
            disk.crash();
            let content = read(&disk);
            let sectors: Vec<u8> = content.chunks(512).map(|sector| sector[0]).collect();
            assert!(content.chunks(512).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
            fates.insert(sectors);
        }
        assert_eq!(fates.len(), 16, "every combination of sectors");
    }

    #[test]
    fn an_unsynced_file_creation_may_be_lost() {
        let lost = (0..50).filter(|seed| {
            let disk = LossyDisk::new(*seed);
            disk.open("a/b", OpenMode::CreateNew).unwrap();
            disk.crash();
            disk.list("a").unwrap().is_empty()
        });
        assert!((5..45).contains(&lost.count()));
    }

    #[test]
    fn a_later_sync_does_not_recover_a_failed_sync() {
        let gone = (0..50).filter(|seed| {
            let disk = LossyDisk::new(*seed);
            let file = disk.open("a/b", OpenMode::CreateNew).unwrap();
            disk.sync_dir("a").unwrap();
            file.write_at(0, &[&[1; 100]]).unwrap();
            disk.fail_sync_after(0);
            file.sync().unwrap_err();
            file.sync().unwrap();
            assert_eq!(read(&disk), [1; 100], "reads return data that is not durable");
            disk.crash();
            read(&disk).is_empty()
        });
        assert!((5..45).contains(&gone.count()));
    }

    #[test]
    fn power_loss_and_a_full_disk_occur_at_the_configured_points() {
        let (disk, file) = disk_with(&[1; 100]);
        disk.set_capacity(150);
        assert_eq!((disk.free_bytes().unwrap(), disk.total_bytes().unwrap()), (50, 150));
        assert_eq!(file.allocate(151).unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.write_at(100, &[&[2; 50]]).unwrap();
        disk.power_off_after(1);
        file.write_at(0, &[&[3; 10]]).unwrap();
        assert!(file.write_at(0, &[&[4; 10]]).is_err() && disk.list("a").is_err() && disk.is_powered_off());
        disk.heal();
        assert!(disk.is_powered_off(), "only a crash restores the power");
        disk.crash();
        assert!(disk.list("a").is_ok());
    }
}
