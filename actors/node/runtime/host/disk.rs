//! The data directory on the host's file system.
//!
//! The directory is locked, because two processes would corrupt each other's WAL. Paths are relative and limited to the characters that
//! `millpond_core::storage::disk` allows, so external input cannot name a file outside the directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use millpond_core::class::ErrorClass;
use millpond_core::limits;
use millpond_core::storage::disk::{Disk, DiskFile, OpenMode};
use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::Errno;
use thiserror::Error;

use super::descriptors;
use super::faults::FaultFiles;
use super::open_files::FileDescriptorCache;

const LOCK: &str = "lock";
/// The kernel's limit on the number of buffers in one vectored write.
const PARTS_MAX: usize = 1_024;
/// The buffer used to zero-fill a file if the file system does not support `fallocate`.
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

/// The reason that a data directory cannot be used.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// Another process holds the data directory's lock.
    #[error("the data directory {dir} is in use by process {holder}: stop it, or give this node its own directory")]
    InUse {
        dir: PathBuf,
        /// The process id in the lock file.
        holder: String,
    },
    /// The directory cannot be created or opened.
    #[error("cannot use the data directory {dir}: {source}")]
    Unusable { dir: PathBuf, source: io::Error },
}

impl DataDirError {
    pub fn class(&self) -> ErrorClass {
        ErrorClass::Fatal
    }
}

/// A data directory, locked by this process until the value is dropped.
#[derive(Debug)]
pub struct DataDirDisk {
    root: PathBuf,
    /// A cache of descriptors for the files that are opened read-only.
    open_files: FileDescriptorCache,
    /// The lock file, which keeps the data directory locked until it is dropped.
    _lock: File,
    faults: Option<FaultFiles>,
}

impl DataDirDisk {
    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// Returns [`DataDirError::InUse`] if another process holds the lock, and [`DataDirError::Unusable`] for any other failure.
    pub fn open(root: &Path) -> Result<Self, DataDirError> {
        let unusable = |source| DataDirError::Unusable { dir: root.to_owned(), source };
        fs::create_dir_all(root).map_err(unusable)?;
        let path = root.join(LOCK);
        let mut options = OpenOptions::new();
        let mut lock = options.read(true).write(true).create(true).truncate(false).open(&path).map_err(unusable)?;
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let holder = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                return Err(DataDirError::InUse { dir: root.to_owned(), holder });
            }
            Err(error) => return Err(unusable(error.into())),
        }
        // The process id only improves an error message, and must not keep a node on a full disk from starting.
        let _ = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
        let kind = rustix::fs::fstatfs(&lock).map(|system| system.f_type as u32);
        if let Some(system) = kind.ok().and_then(copy_on_write_name) {
            tracing::warn!(
                system,
                "the data directory is on a copy-on-write file system, which cannot reserve space for a full disk: keep 10% of it \
                 free, or use ext4 or XFS"
            );
        }
        let max_open = (descriptors::raise() / limits::SEGMENTS_OPEN_SHARE).clamp(1, limits::SEGMENTS_OPEN_MAX);
        Ok(Self { root: root.to_owned(), open_files: FileDescriptorCache::new(max_open), _lock: lock, faults: None })
    }

    #[must_use]
    pub fn with_faults(self, faults: Option<FaultFiles>) -> Self {
        Self { faults, ..self }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Resolves a subdirectory's path. The empty string means the data directory itself.
    fn dir(&self, dir: &str) -> io::Result<PathBuf> {
        if dir.is_empty() { Ok(self.root.clone()) } else { self.path(dir) }
    }

    fn path(&self, path: &str) -> io::Result<PathBuf> {
        let named = |part: &str| {
            !part.is_empty()
                && !part.starts_with('.')
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'.')
        };
        if path.split('/').all(named) {
            return Ok(self.root.join(path));
        }
        Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{path:?} is not a valid path in a data directory")))
    }
}

/// Returns the file system's name if it is copy-on-write. Preallocating a file does not guarantee space for writes on such a system.
fn copy_on_write_name(kind: u32) -> Option<&'static str> {
    match kind {
        0x9123_683e => Some("btrfs"),
        0x2fc1_2fc1 => Some("ZFS"),
        0xca45_1a4e => Some("bcachefs"),
        _ => None,
    }
}

fn sync_dir_at(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

impl Disk for DataDirDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => return self.open_files.open(self.path(path)?),
            OpenMode::ReadWrite => drop(options.write(true)),
            OpenMode::CreateNew => drop(options.write(true).create_new(true)),
        }
        Ok(Arc::new(DataDirFile { file: options.open(self.path(path)?)?, faults: self.faults.clone() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.dir(dir)?) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names = Vec::new();
        for entry in entries {
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        let mut path = self.dir(dir)?;
        fs::create_dir_all(&path)?;
        while path != self.root && path.pop() {
            sync_dir_at(&path)?;
        }
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let path = self.path(path)?;
        self.open_files.pin_before_unlink(&path)?;
        fs::remove_file(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (self.path(from)?, self.path(to)?);
        self.open_files.pin_before_unlink(&from)?;
        self.open_files.pin_before_unlink(&to)?;
        fs::rename(from, to)
    }

    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (self.path(from)?, self.path(to)?);
        self.open_files.pin_before_unlink(&from)?;
        match fs::rename(&from, &to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            renamed => renamed?,
        }
        [to, from].iter().filter_map(|path| path.parent()).try_for_each(sync_dir_at)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        sync_dir_at(&self.dir(dir)?)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let system = rustix::fs::statvfs(&self.root)?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    fn total_bytes(&self) -> io::Result<u64> {
        let system = rustix::fs::statvfs(&self.root)?;
        // Like `df`, exclude the blocks reserved for root.
        let blocks = system.f_blocks.saturating_sub(system.f_bfree).saturating_add(system.f_bavail);
        Ok(blocks.saturating_mul(system.f_frsize))
    }
}

#[derive(Debug)]
struct DataDirFile {
    file: File,
    faults: Option<FaultFiles>,
}

impl DataDirFile {
    /// Writes all slices with as few system calls as the kernel allows.
    fn write_slices(&self, mut offset: u64, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        while !slices.is_empty() {
            let some = &slices[..slices.len().min(PARTS_MAX)];
            match rustix::io::pwritev(&self.file, some, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    offset += written as u64;
                    IoSlice::advance_slices(&mut slices, written);
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl DiskFile for DataDirFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let mut slices: Vec<IoSlice<'_>> =
            parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
        self.write_slices(offset, &mut slices)
    }

    fn sync(&self) -> io::Result<()> {
        self.faults.iter().for_each(FaultFiles::delay_sync);
        self.file.sync_data()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            Ok(()) => return Ok(()),
            Err(Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
        let mut at = self.len()?;
        while at < len {
            let zeros = &ZEROS[..usize::try_from(len - at).unwrap_or(ZEROS.len()).min(ZEROS.len())];
            self.file.write_all_at(zeros, at)?;
            at += zeros.len() as u64;
        }
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        match rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, len) {
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use millpond_core::entry::{HardState, RaftEntry, RaftEntryKind};
    use millpond_core::id::{RaftIndex, ReplicaId, ShardId, Term};
    use millpond_core::storage::wal::{RaftLogOp, Wal, WalOptions, WalSpaceStatus};

    use super::*;

    /// A child that another test has forked shares the lock until it executes its program.
    fn wait_for_release(dir: &Path) {
        let lock = File::open(dir.join(LOCK)).unwrap();
        for operation in [FlockOperation::LockExclusive, FlockOperation::Unlock] {
            rustix::fs::flock(&lock, operation).unwrap();
        }
    }

    #[test]
    fn copy_on_write_file_systems_are_detected() {
        assert_eq!(copy_on_write_name(0x9123_683e), Some("btrfs"));
        assert_eq!(copy_on_write_name(0xef53), None, "ext4");
    }

    #[test]
    fn reserve_allocates_blocks_without_changing_the_length() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DataDirDisk::open(dir.path()).unwrap();
        let file = disk.open("file", OpenMode::CreateNew).unwrap();
        file.reserve(1 << 20).unwrap();
        file.write_at(0, &[b"abc"]).unwrap();
        let blocks = std::os::unix::fs::MetadataExt::blocks(&fs::metadata(dir.path().join("file")).unwrap());
        assert!(file.len().unwrap() == 3 && blocks * 512 >= 1 << 20, "{blocks} blocks of 512 bytes");
    }

    #[test]
    fn a_locked_directory_cannot_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DataDirDisk::open(dir.path()).unwrap();
        let error = DataDirDisk::open(dir.path()).unwrap_err();
        assert!(error.to_string().contains(&format!("in use by process {}", std::process::id())), "{error}");
        drop(disk);
        wait_for_release(dir.path());
        DataDirDisk::open(dir.path()).unwrap();
    }

    #[test]
    fn a_path_cannot_escape_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DataDirDisk::open(dir.path()).unwrap();
        for path in ["../x", "/etc/passwd", "wal/../../x", "", "a//b", ".hidden", "sp ace"] {
            let error = disk.open(path, OpenMode::CreateNew).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{path}");
        }
    }

    #[test]
    fn vectored_writes_and_file_operations_work() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DataDirDisk::open(dir.path()).unwrap();
        disk.create_dir("a/b").unwrap();
        let file = disk.open("a/b/c", OpenMode::CreateNew).unwrap();
        let bytes: Vec<[u8; 3]> = (0..3_000_u32).map(|at| [at as u8, (at >> 8) as u8, 0xff]).collect();
        let mut parts: Vec<&[u8]> = bytes.iter().map(|part| &part[..]).collect();
        parts.insert(5, &[]);
        file.write_at(7, &parts).unwrap();
        file.sync().unwrap();
        let mut read = vec![0; 9_000];
        file.read_at(7, &mut read).unwrap();
        assert_eq!(read, bytes.concat());
        assert_eq!(file.read_at(8, &mut read).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        disk.rename("a/b/c", "a/b/d").unwrap();
        disk.sync_dir("a/b").unwrap();
        assert_eq!(disk.list("a/b").unwrap(), ["d"]);
        assert!(disk.list("none").unwrap().is_empty() && disk.free_bytes().unwrap() > 0);
        assert!(disk.total_bytes().unwrap() > disk.free_bytes().unwrap());
        disk.rename_dir("a", "c").unwrap();
        disk.rename_dir("a", "c").unwrap();
        assert_eq!(disk.list("c/b").unwrap(), ["d"]);
        disk.rename_dir("c", "a").unwrap();
        disk.remove("a/b/d").unwrap();
        assert_eq!(disk.remove("a/b/d").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_wal_is_recovered_from_a_real_directory() {
        let dir = tempfile::tempdir().unwrap();
        let options =
            WalOptions { file_bytes: 1 << 20, bytes_max: 8 << 20, reserve_bytes: 64 << 10, pin_bytes_max: 4 << 10 };
        let (shard, replica) = (ShardId(3), ReplicaId(1));
        let open = |seed| {
            let disk = DataDirDisk::open(dir.path()).unwrap();
            Wal::open(Arc::new(disk), options, seed).unwrap().0
        };
        let mut wal = open(1);
        let entry = |index| RaftEntry {
            index: RaftIndex(index),
            term: Term(1),
            kind: RaftEntryKind::Normal,
            payload: Bytes::from(vec![index as u8; 10_000]),
        };
        let hard_state = HardState { term: Term(1), vote: Some(replica), commit: RaftIndex(150) };
        let entries: Vec<RaftEntry> = (1..=200).map(entry).collect();
        for group in entries.chunks(10) {
            let op = RaftLogOp::Append { truncate_from: None, entries: group.to_vec(), hard_state: Some(hard_state) };
            wal.append(shard, replica, op).unwrap();
            assert!(wal.flush().unwrap().bytes < 10 * 10_500);
            assert_eq!(wal.maintain().unwrap().space, WalSpaceStatus::Ample);
        }
        drop(wal);
        wait_for_release(dir.path());
        let recovered = open(2).load(shard, replica).unwrap();
        assert_eq!(recovered.entries, entries);
        assert_eq!(recovered.hard_state.commit, RaftIndex(150));
    }
}
