//! Manages the files in the WAL directory: files in use, spares, and the reserve for a full disk. This module does not know about records.
//!
//! `wal/NNNNNNNN.seg` is either in use or a spare, as determined by the chain of headers. `wal/reserve-1` and `wal/reserve-2` are small
//! spares. One is for records that must not fail on a full disk. The other is kept for recovery, which always needs a file to rewrite the
//! tail into, and frees one by doing so. `wal/new` is a file under construction. Every other file has its full size and a durable header.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use millpond_base::limits;

use super::WalOptions;
use super::format::{RECORDS_AT, VERSIONS, WalFileHeader, WalHeaderError};
use crate::disk::{Disk, DiskFile, OpenMode, is_full, remove_if_exists};
use crate::error::{StorageError, io_error};

pub(super) const WAL_DIR: &str = "wal";
const NEW_FILE: &str = "wal/new";
const RESERVES: [&str; 2] = ["wal/reserve-1", "wal/reserve-2"];

/// An open, preallocated WAL file: in use, spare, or reserved for a full disk.
#[derive(Debug)]
pub(super) struct PreallocatedWalFile {
    pub(super) name: String,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) capacity: u64,
    /// Whether this is one of the small WAL files reserved for a full disk, even if it is in use.
    pub(super) reserved: bool,
}

/// The preallocated WAL files that are not in use: spares, and those reserved for a full disk.
#[derive(Debug)]
pub(super) struct WalFilePool {
    disk: Arc<dyn Disk>,
    options: WalOptions,
    next: u64,
    spares: VecDeque<PreallocatedWalFile>,
    reserves: Vec<PreallocatedWalFile>,
}

impl WalFilePool {
    /// Opens the directory and every `.seg` file in it, and reads their headers.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        options: WalOptions,
    ) -> Result<(Self, Vec<(PreallocatedWalFile, WalFileHeader)>), StorageError> {
        disk.create_dir(WAL_DIR).map_err(io_error("create", WAL_DIR))?;
        // A killed process may have left renames that are not durable yet.
        disk.sync_dir(WAL_DIR).map_err(io_error("sync", WAL_DIR))?;
        let mut found = Vec::new();
        let mut next = 1;
        for name in disk.list(WAL_DIR).map_err(io_error("list", WAL_DIR))? {
            let path = format!("{WAL_DIR}/{name}");
            if let Some(number) = name.strip_suffix(".seg").and_then(|number| number.parse::<u64>().ok()) {
                next = next.max(number + 1);
                found.push(open_wal_file(&*disk, path)?);
            } else if path == NEW_FILE {
                disk.remove(NEW_FILE).map_err(io_error("remove", NEW_FILE))?;
            }
        }
        let mut files = Self { disk, options, next, spares: VecDeque::new(), reserves: Vec::new() };
        for name in RESERVES {
            let reserve = files.open_reserve(name)?;
            files.reserves.extend(reserve);
        }
        Ok((files, found))
    }

    /// Opens an existing reserve file. Deletes it if its size or header is wrong.
    fn open_reserve(&self, name: &str) -> Result<Option<PreallocatedWalFile>, StorageError> {
        let file = match self.disk.open(name, OpenMode::ReadWrite) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error("open", name)(error)),
        };
        let capacity = file.len().map_err(io_error("get the size of", name))?;
        let mut sector = [0; RECORDS_AT as usize];
        let valid = capacity == self.options.reserve_bytes
            && file.read_at(0, &mut sector).is_ok()
            && WalFileHeader::decode(&sector).is_ok();
        if valid {
            return Ok(Some(PreallocatedWalFile { name: name.to_owned(), file, capacity, reserved: true }));
        }
        self.disk.remove(name).map_err(io_error("remove", name))?;
        Ok(None)
    }

    /// Returns the sizes of the spare WAL files, in the order in which `take` returns them.
    pub(super) fn capacities(&self) -> impl Iterator<Item = u64> {
        self.spares.iter().map(|spare| spare.capacity)
    }

    /// Returns whether both WAL files reserved for a full disk are available.
    pub(super) fn reserve_is_complete(&self) -> bool {
        self.reserves.len() == RESERVES.len()
    }

    pub(super) fn take(&mut self) -> Option<PreallocatedWalFile> {
        self.spares.pop_front()
    }

    /// Returns a file for recovery that can hold `bytes` bytes of records: a spare, a new file, or a reserve file, even the last one.
    /// Returns `None` if the disk is full.
    pub(super) fn take_for_recovery(&mut self, bytes: u64) -> Result<Option<PreallocatedWalFile>, StorageError> {
        if RECORDS_AT + bytes <= self.options.file_bytes && (!self.spares.is_empty() || self.add_spare()?) {
            return Ok(self.take());
        }
        self.take_reserve(bytes, 0)
    }

    /// Durably renames a reserve file to a `.seg` name and returns it, if it can hold `bytes` bytes of records and at least `left` reserve
    /// files remain afterwards.
    pub(super) fn take_reserve(
        &mut self,
        bytes: u64,
        left: usize,
    ) -> Result<Option<PreallocatedWalFile>, StorageError> {
        if self.reserves.len() <= left || RECORDS_AT + bytes > self.options.reserve_bytes {
            return Ok(None);
        }
        let Some(mut file) = self.reserves.pop() else { return Ok(None) };
        let reserve = std::mem::replace(&mut file.name, self.next_name());
        self.rename(&reserve, &file.name)?;
        Ok(Some(file))
    }

    /// Preallocates a spare WAL file. Returns `false` if the disk is full.
    pub(super) fn add_spare(&mut self) -> Result<bool, StorageError> {
        let name = self.next_name();
        let Some(file) = self.create(&name, self.options.file_bytes)? else { return Ok(false) };
        self.spares.push_back(PreallocatedWalFile { name, file, capacity: self.options.file_bytes, reserved: false });
        Ok(true)
    }

    /// Creates any missing reserve files. Returns `false` if the disk is full.
    pub(super) fn restore_reserve(&mut self) -> Result<bool, StorageError> {
        while let Some(name) = self.reserve_name() {
            let capacity = self.options.reserve_bytes;
            let Some(file) = self.create(name, capacity)? else { return Ok(false) };
            self.reserves.push(PreallocatedWalFile { name: name.to_owned(), file, capacity, reserved: true });
        }
        Ok(true)
    }

    /// Returns the name of a WAL file that should be reserved for a full disk but is not available, if any.
    fn reserve_name(&self) -> Option<&'static str> {
        RESERVES.into_iter().find(|name| self.reserves.iter().all(|reserve| reserve.name != *name))
    }

    /// Takes back a file that is no longer needed. It becomes a spare or a reserve file, or is deleted.
    pub(super) fn recycle(&mut self, mut file: PreallocatedWalFile) -> Result<(), StorageError> {
        if file.capacity == self.options.file_bytes && self.spares.len() < limits::WAL_SPARE_FILES_MAX {
            file.reserved = false;
            self.spares.push_back(file);
            return Ok(());
        }
        let reserve = self.reserve_name().filter(|_| file.capacity == self.options.reserve_bytes);
        if let Some(name) = reserve {
            self.rename(&file.name, name)?;
            self.reserves.push(PreallocatedWalFile { name: name.to_owned(), reserved: true, ..file });
            return Ok(());
        }
        self.remove(&file)
    }

    pub(super) fn remove(&self, file: &PreallocatedWalFile) -> Result<(), StorageError> {
        self.disk.remove(&file.name).map_err(io_error("remove", &file.name))?;
        self.sync_dir()
    }

    /// Deletes the spares, and replaces the reserve files one at a time, so that recovery always finds one.
    pub(super) fn replace_unused(&mut self) -> Result<(), StorageError> {
        while let Some(spare) = self.spares.pop_front() {
            self.remove(&spare)?;
        }
        for name in RESERVES {
            if let Some(at) = self.reserves.iter().position(|reserve| reserve.name == name) {
                let reserve = self.reserves.remove(at);
                self.remove(&reserve)?;
            }
            self.restore_reserve()?;
        }
        Ok(())
    }

    pub(super) fn sync_dir(&self) -> Result<(), StorageError> {
        self.disk.sync_dir(WAL_DIR).map_err(io_error("sync", WAL_DIR))
    }

    fn next_name(&mut self) -> String {
        self.next += 1;
        format!("{WAL_DIR}/{:08}.seg", self.next - 1)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), StorageError> {
        self.disk.rename(from, to).map_err(io_error("rename", from))?;
        self.sync_dir()
    }

    /// Creates a preallocated file with an empty header, synced before it gets its name. Returns `None` if the disk is full.
    fn create(&self, name: &str, capacity: u64) -> Result<Option<Arc<dyn DiskFile>>, StorageError> {
        let made = self.disk.open(NEW_FILE, OpenMode::CreateNew).and_then(|file| {
            file.allocate(capacity)?;
            file.write_at(0, &[&WalFileHeader::default().encode()])?;
            file.sync()?;
            Ok(file)
        });
        match made {
            Ok(file) => {
                self.rename(NEW_FILE, name)?;
                Ok(Some(file))
            }
            Err(error) if is_full(&error) => {
                remove_if_exists(&*self.disk, NEW_FILE).map_err(io_error("remove", NEW_FILE))?;
                Ok(None)
            }
            Err(error) => Err(io_error("create", NEW_FILE)(error)),
        }
    }
}

/// Returns the sequence number (generation) of the newest WAL file, or 0 if nothing was ever written. Returns `None` if there are no WAL
/// files, because the directory was emptied or its file system is not mounted.
pub(super) fn newest_generation(disk: &dyn Disk) -> Result<Option<u64>, StorageError> {
    let mut newest_generation = None;
    for name in disk.list(WAL_DIR).map_err(io_error("list", WAL_DIR))? {
        let path = format!("{WAL_DIR}/{name}");
        if name.ends_with(".seg") {
            // A damaged file could be the newest. Opening the WAL reports the damage.
            let generation = open_wal_file(disk, path).map_or(u64::MAX, |(_, header)| header.generation);
            newest_generation = newest_generation.max(Some(generation));
        } else if RESERVES.contains(&path.as_str()) {
            newest_generation = newest_generation.max(Some(0));
        }
    }
    Ok(newest_generation)
}

fn open_wal_file(disk: &dyn Disk, name: String) -> Result<(PreallocatedWalFile, WalFileHeader), StorageError> {
    let file = disk.open(&name, OpenMode::ReadWrite).map_err(io_error("open", &name))?;
    let capacity = file.len().map_err(io_error("get the size of", &name))?;
    let mut sector = [0; RECORDS_AT as usize];
    if capacity >= RECORDS_AT {
        file.read_at(0, &mut sector).map_err(io_error("read", &name))?;
    }
    match WalFileHeader::decode(&sector) {
        Ok(header) => Ok((PreallocatedWalFile { name, file, capacity, reserved: false }, header)),
        Err(WalHeaderError::Version(found)) => Err(StorageError::Version { file: name, found, read: VERSIONS.1 }),
        Err(WalHeaderError::Damaged) => {
            let why = "its header does not match its checksum";
            Err(StorageError::Damaged { file: name, offset: 0, durable: RECORDS_AT, why })
        }
    }
}
