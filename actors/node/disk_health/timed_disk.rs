//! Reports file operations to the node's health. A disk can hang or fail in reads, or in some directories, while the WAL's syncs succeed.

use std::io;
use std::sync::Arc;

use millpond_core::health::DiskLatency;
use millpond_core::limits;
use millpond_core::storage::disk::{Disk, DiskFile, OpenMode, is_unreadable};
use tokio::time::Instant;

use crate::context::state::NodeState;

/// A disk or one of its files.
#[derive(Debug)]
pub struct Timed<T> {
    pub inner: T,
    pub node_state: NodeState,
}

impl<T> Timed<T> {
    fn time<R>(&self, operation: impl FnOnce(&T) -> R) -> R {
        self.node_state.health().time_operation(|| operation(&self.inner))
    }
}

// Allocating and freeing space take as long as the file is large, so they are not timed.
impl<D: Disk> Disk for Timed<D> {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Timed { inner: self.time(|disk| disk.open(path, mode))?, node_state: self.node_state.clone() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.time(|disk| disk.list(dir))
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.time(|disk| disk.create_dir(dir))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.time(|disk| disk.rename(from, to))
    }

    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()> {
        self.time(|disk| disk.rename_dir(from, to))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.time(|disk| disk.sync_dir(dir))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.inner.free_bytes()
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.inner.total_bytes()
    }
}

impl DiskFile for Timed<Arc<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let slow_from = Instant::now() + limits::DISK_SLOW_READ + DiskLatency::allowance(into.len() as u64);
        let read = self.time(|file| file.read_at(offset, into));
        if read.as_ref().is_err_and(is_unreadable) || Instant::now() > slow_from {
            self.node_state.health().note_bad_read();
        }
        read
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.time(|file| file.write_at(offset, parts))
    }

    fn sync(&self) -> io::Result<()> {
        self.time(|file| file.sync())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.inner.allocate(len)
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.inner.reserve(len)
    }
}
