//! The file `ballast`, which holds disk space for the writes that start a node and free a full disk.
//!
//! A write that finds the disk full shrinks the ballast by what it needs, and tries again. Releasing all of it at once would give the space
//! to whichever program filled the disk. The WAL has its own reserve, and downloads and caches can wait.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use millpond_core::limits;
use millpond_core::storage::disk::{Disk, DiskFile, OpenMode, is_full};

pub const FILE: &str = "ballast";

/// A data directory with a ballast. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BallastedDisk {
    disk: Arc<dyn Disk>,
    bytes: u64,
    /// Keeps a refill from taking the space that was just released for a write.
    resizing: Arc<Mutex<()>>,
}

/// Opens a file whose content does not matter, creating it if necessary.
pub(super) fn open_or_create(disk: &dyn Disk, path: &str) -> io::Result<Arc<dyn DiskFile>> {
    match disk.open(path, OpenMode::ReadWrite) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.open(path, OpenMode::CreateNew),
        opened => opened,
    }
}

impl BallastedDisk {
    /// The ballast has `bytes` bytes after [`Self::refill`], or less on a small disk.
    pub fn new(disk: Arc<dyn Disk>, bytes: u64) -> Self {
        let bytes = disk.total_bytes().map_or(bytes, |total| bytes.min(total / limits::BALLAST_DISK_DIVISOR));
        Self { disk, bytes, resizing: Arc::default() }
    }

    /// Grows the ballast as far as there is space.
    pub fn refill(&self) -> io::Result<()> {
        let _resizing = self.resizing.lock().unwrap_or_else(PoisonError::into_inner);
        let file = open_or_create(&*self.disk, FILE)?;
        let len = file.len()?;
        let spare = self.disk.free_bytes()?.saturating_sub(limits::BALLAST_STEP_BYTES);
        let wanted = self.bytes.min(len.saturating_add(spare));
        if wanted > len { file.allocate(wanted) } else { Ok(()) }
    }

    /// Returns the size down to which writes to a file may shrink the ballast, or `None` if they may not.
    fn floor(&self, path: &str) -> Option<u64> {
        if [".redb", ".redb.tmp", ".redb.part", ".bundle.tmp"].iter().any(|end| path.ends_with(end)) {
            Some(0)
        } else {
            // A segment must leave space for the snapshot that follows it.
            path.ends_with(".blocks.tmp").then_some(self.bytes / 2)
        }
    }

    /// Runs an operation that needs about `bytes` bytes and can be repeated.
    fn with_space<T>(&self, floor: Option<u64>, bytes: u64, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        let mut outcome = operation();
        while let Some(floor) = floor
            && outcome.as_ref().is_err_and(is_full)
        {
            let _resizing = self.resizing.lock().unwrap_or_else(PoisonError::into_inner);
            if !self.release(floor, bytes).unwrap_or(false) {
                break;
            }
            outcome = operation();
        }
        outcome
    }

    /// Returns false if there was nothing to release.
    fn release(&self, floor: u64, bytes: u64) -> io::Result<bool> {
        let file = self.disk.open(FILE, OpenMode::ReadWrite)?;
        let len = file.len()?;
        if len > floor {
            file.set_len(floor.max(len.saturating_sub(bytes + limits::BALLAST_STEP_BYTES)))?;
        }
        Ok(len > floor)
    }
}

impl Disk for BallastedDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let floor = self.floor(path).filter(|_| mode != OpenMode::Read);
        let file = self.with_space(floor, 0, || self.disk.open(path, mode))?;
        Ok(if floor.is_some() { Arc::new(BallastedFile { file, disk: self.clone(), floor }) } else { file })
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.with_space(Some(0), 0, || self.disk.create_dir(dir))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.with_space(Some(0), 0, || self.disk.rename(from, to))
    }

    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename_dir(from, to)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.disk.total_bytes()
    }
}

#[derive(Debug)]
struct BallastedFile {
    file: Arc<dyn DiskFile>,
    disk: BallastedDisk,
    floor: Option<u64>,
}

impl DiskFile for BallastedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.disk.with_space(self.floor, bytes, || self.file.write_at(offset, parts))
    }

    // A failed sync must never be repeated.
    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.with_space(self.floor, 0, || self.file.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.disk.with_space(self.floor, 0, || self.file.allocate(len))
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.disk.with_space(self.floor, 0, || self.file.reserve(len))
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::storage::lossy::LossyDisk;

    use super::*;

    #[test]
    fn on_a_full_disk_a_segment_gets_half_of_the_ballast_a_snapshot_the_rest_and_a_download_nothing() {
        let inner = LossyDisk::new(1);
        let disk = BallastedDisk::new(Arc::new(inner.clone()), 4 << 20);
        disk.refill().unwrap();
        let fits = |path, mebibytes: usize| {
            inner.set_capacity(inner.used_bytes());
            disk.open(path, OpenMode::CreateNew).and_then(|file| file.write_at(0, &[&vec![1; mebibytes << 20]])).is_ok()
        };
        assert!(!fits("a.blocks.part", 1));
        assert!(fits("a.blocks.tmp", 2) && !fits("b.blocks.tmp", 1));
        assert!(fits("a.redb.tmp", 2) && !fits("b.redb.tmp", 1));
    }
}
