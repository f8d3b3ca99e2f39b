//! The disk abstraction. Production uses a directory of files. The simulation and the tests use a disk that loses and tears unsynced
//! writes.
//!
//! Every implementation follows this contract, and `storage` relies on it:
//! - Paths are relative to the data directory and consist of ASCII letters, digits, `-`, `.` and `/`.
//! - Any part of a `write_at` may be lost, kept or torn until `sync` of that file returns `Ok`.
//! - Creating, removing or renaming a file may be lost until `sync_dir` of its directory returns `Ok`.
//! - A file that is being transferred may be leased. `remove` then fails with `ResourceBusy` and changes nothing.
//! - After `sync` fails, the file's unsynced content is permanently unknown. The caller must not retry.
//! - All calls block. Only the WAL thread and worker threads make them.

use std::fmt;
use std::io;
use std::sync::Arc;

use millpond_base::limits::FILE_SYNC_BYTES;

/// Returns whether the error means that the disk is full or the user's quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns true if a read failed on the medium. That is how a bad sector shows, and on btrfs and ZFS a wrong checksum.
pub fn is_unreadable(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    error.raw_os_error() == Some(EIO)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and writing.
    ReadWrite,
    /// Creates a file, failing if it exists.
    CreateNew,
}

/// A data directory on a disk.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Opens or creates a file.
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Returns the sorted names in a directory, or an empty list if it does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Creates a directory and its parents unless they exist. Durable on return.
    fn create_dir(&self, dir: &str) -> io::Result<()>;
    /// Removes a file. Fails with `NotFound` if it does not exist and `ResourceBusy` if it is leased.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// Renames a file, replacing the destination if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Renames a directory, or does nothing if it does not exist. Durable on return.
    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes the creations, removals and renames in a directory durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Returns the number of bytes that can still be written.
    fn free_bytes(&self) -> io::Result<u64>;
    /// Returns the free bytes plus the bytes in use by any program.
    fn total_bytes(&self) -> io::Result<u64>;
}

/// Returns whether a large, sequentially written file should be synced after writing `len` bytes at `offset`. Periodic syncs keep each sync
/// short.
pub(super) fn is_sync_due(offset: u64, len: usize) -> bool {
    offset / FILE_SYNC_BYTES < (offset + len as u64) / FILE_SYNC_BYTES
}

/// Removes a file if it exists.
pub fn remove_if_exists(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Removes a file if it exists, unless a lease protects it for a transfer to another node.
pub(super) fn remove_unless_leased(disk: &dyn Disk, path: &str) -> io::Result<()> {
    match remove_if_exists(disk, path) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        outcome => outcome,
    }
}

/// An open file. Dropping it closes it.
pub trait DiskFile: Send + Sync + fmt::Debug {
    fn len(&self) -> io::Result<u64>;
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Fills `into` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()>;
    /// Writes the byte slices contiguously, starting at `offset`.
    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()>;
    /// Makes all writes and the length durable (fdatasync).
    fn sync(&self) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Extends the file to `len` and allocates its blocks, so that writes below `len` cannot fail on a full disk.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Preallocates blocks up to `len` without changing the length, if the file system supports it.
    ///
    /// An ext4 journal commit waits for the data of blocks allocated since the last commit, which delays every sync of other files too. It
    /// does not wait for preallocated blocks.
    fn reserve(&self, len: u64) -> io::Result<()>;
}
