//! A node's write-ahead log (WAL): all changes to every replica's Raft log and hard state, in one sequence, made durable by group commit.
//!
//! `format` describes the bytes. The WAL is a chain of files, in which each header identifies the previous file and its end. New records go
//! to the last file, the tail. When that is full, a spare file becomes the tail. The oldest file is recycled once it has no live records. A
//! small amount of live data is first rewritten at the tail.
//!
//! Each use of a file has an increasing sequence number, its *generation*. Each group commit starts with a *mark*, a record that states the
//! durable position and the oldest generation still needed.
//!
//! Invariants:
//! - Each group is written and synced before the next one starts. So any position that a group's mark calls durable really was.
//! - A file is fully durable before the next file's header is written. Only the last file can have a torn tail.
//! - Once a durable mark says that a file is not needed, it is never read again. Only such files are reused or deleted.
//! - Records update the in-memory index only once they are durable, through the same code as in recovery.
//! - After a failed write or sync, every call fails, because the state on disk is unknown.
//!
//! This module does not interpret entries, decide when a shard seals, or know who waits for a commit.

mod files;
mod format;
mod index;
mod maintenance;
mod recover;
mod scan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::entry::{HardState, RaftEntry, RaftPosition, RecoveredRaftLog};
use millpond_base::id::{RaftIndex, ReplicaId, ShardId};
use millpond_base::{limits, mutant, random};

use self::files::{PreallocatedWalFile, WalFilePool};
use self::format::{
    MARK_BYTES, RECORD_BYTES, RECORDS_AT, RaftLogId, VERSIONS, WalFileHeader, WalPosition, WalRecord, WalRecordContext,
    encode,
};
use self::index::{EntryLocation, WalIndex};
use crate::disk::Disk;
use crate::error::{StorageError, io_error};

/// Payloads up to this size are copied next to their record headers, because a short copy is cheaper than another buffer in a vectored
/// write.
const COPY_BYTES_MAX: usize = 1 << 10;

/// The size limits of a WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// The size of one WAL file. Must be less than 4 GiB.
    pub file_bytes: u64,
    /// The limit on the total size of the WAL files. Above half of it, shards that pin the oldest file are reported. Above the limit,
    /// [`WalMaintenanceReport::over_limit`] is set. At 125% of it, [`Wal::can_admit`] returns `false`.
    pub bytes_max: u64,
    /// The size of each of the two files reserved for a full disk. Must be less than a WAL file. To restart on a full disk, the last group
    /// must fit in one of them.
    pub reserve_bytes: u64,
    /// The maximum live bytes in the oldest file that are rewritten in order to free it. At most a quarter of `reserve_bytes`.
    pub pin_bytes_max: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            file_bytes: limits::WAL_FILE_BYTES,
            bytes_max: limits::WAL_BYTES_MAX,
            reserve_bytes: limits::WAL_RESERVE_BYTES,
            pin_bytes_max: limits::WAL_PIN_BYTES_MAX,
        }
    }
}

impl WalOptions {
    /// Checks that the limits are consistent.
    ///
    /// # Errors
    /// Returns [`StorageError::Options`] with the offending option.
    pub fn validate(&self) -> Result<(), StorageError> {
        let least = RECORDS_AT + 8 * MARK_BYTES;
        let checks = [
            (self.file_bytes <= u64::from(u32::MAX), "file_bytes", self.file_bytes, "it must be below 4 GiB"),
            (self.reserve_bytes >= least, "reserve_bytes", self.reserve_bytes, "it must hold a few records"),
            (
                self.reserve_bytes < self.file_bytes,
                "reserve_bytes",
                self.reserve_bytes,
                "it must be less than file_bytes",
            ),
            (
                self.bytes_max / 4 >= self.file_bytes,
                "bytes_max",
                self.bytes_max,
                "it must be at least four times file_bytes",
            ),
            (
                self.pin_bytes_max <= self.reserve_bytes / 4,
                "pin_bytes_max",
                self.pin_bytes_max,
                "it must be at most a quarter of reserve_bytes",
            ),
        ];
        match checks.into_iter().find(|check| !check.0) {
            Some((_, name, value, why)) => Err(StorageError::Options { name, value, why }),
            None => Ok(()),
        }
    }
}

/// A change to one replica's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftLogOp {
    /// Removes the entries from `truncate_from` onwards, then appends `entries`, which must be contiguous and may be empty. Existing
    /// entries at or after the first new entry are always removed.
    Append {
        /// The first index to remove.
        truncate_from: Option<RaftIndex>,
        entries: Vec<RaftEntry>,
        /// The new hard state, if it changed.
        hard_state: Option<HardState>,
    },
    /// Removes a prefix of entries that a snapshot covers.
    Trim {
        /// The last entry to remove.
        through: RaftPosition,
    },
    /// Records an installed snapshot: removes all entries, and the Raft log continues after `at`.
    Install {
        /// The last entry in the snapshot.
        at: RaftPosition,
        hard_state: HardState,
    },
}

/// Statistics of one flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalFlushStats {
    /// Bytes written.
    pub bytes: u64,
    /// The number of WAL records written, excluding the marker that starts each group commit.
    pub records: u64,
    /// The number of disk syncs: one, plus one for each new WAL file. Zero if nothing was pending.
    pub syncs: u64,
}

/// Statistics of WAL recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalRecoveryReport {
    /// The number of WAL files in use.
    pub files: usize,
    /// The number of WAL records read, excluding the marker that starts each group commit.
    pub records: u64,
    /// The file and offset at which a torn tail was truncated. Nothing after it had been acknowledged.
    pub torn_tail: Option<(String, u64)>,
}

/// Whether the WAL has space for all writes, or only for small ones because the disk is full or the WAL is far above its size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalSpaceStatus {
    /// All writes are accepted.
    Ample,
    /// Only small consensus records are accepted. The node must store no records and transfer leadership.
    ReserveOnly,
}

/// The result of WAL maintenance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalMaintenanceReport {
    /// The shards whose entries keep the oldest WAL file from being recycled while the WAL is above half of its limit, largest first. They
    /// should be sealed and trimmed.
    pub pinning: Vec<ShardId>,
    /// The WAL's size. See [`Wal::bytes`].
    pub bytes: u64,
    /// Whether the WAL exceeds its limit. If so, entries are no longer retained for absent replicas.
    pub over_limit: bool,
    /// The number of files that were freed.
    pub recycled: usize,
    pub space: WalSpaceStatus,
}

/// A WAL file in use. Its end offset and running checksum (`chain`) include records that are not flushed yet.
#[derive(Debug)]
struct WalFile {
    file: PreallocatedWalFile,
    header: WalFileHeader,
    end: u64,
    chain: u32,
}

impl WalFile {
    fn remaining(&self) -> u64 {
        self.file.capacity.saturating_sub(self.end)
    }
}

/// The pending write to one WAL file.
#[derive(Debug)]
struct PendingWalWrite {
    generation: u64,
    at: u64,
    /// A buffer for the small pieces of the write: record headers, group commit markers and short payloads.
    scratch: Vec<u8>,
    parts: Vec<WalWriteBuffer>,
}

#[derive(Debug)]
enum WalWriteBuffer {
    Scratch(Range<usize>),
    Payload(Bytes),
}

impl PendingWalWrite {
    fn new(generation: u64, at: u64) -> Self {
        Self { generation, at, scratch: Vec::new(), parts: Vec::new() }
    }

    /// Adds the bytes of the `scratch` buffer from offset `from` onwards to the pending write.
    fn push_scratch(&mut self, from: usize) {
        let to = self.scratch.len();
        match self.parts.last_mut() {
            Some(WalWriteBuffer::Scratch(range)) if range.end == from => range.end = to,
            Some(_) | None => self.parts.push(WalWriteBuffer::Scratch(from..to)),
        }
    }

    fn push_payload(&mut self, payload: Bytes) {
        if payload.len() <= COPY_BYTES_MAX {
            let from = self.scratch.len();
            self.scratch.extend_from_slice(&payload);
            self.push_scratch(from);
        } else {
            self.parts.push(WalWriteBuffer::Payload(payload));
        }
    }

    fn slices(&self) -> Vec<&[u8]> {
        self.parts.iter().map(|part| self.slice(part)).collect()
    }

    fn slice<'a>(&'a self, part: &'a WalWriteBuffer) -> &'a [u8] {
        match part {
            WalWriteBuffer::Scratch(range) => &self.scratch[range.clone()],
            WalWriteBuffer::Payload(payload) => payload,
        }
    }
}

/// The writes and index changes that wait for the next flush.
#[derive(Debug, Default)]
struct PendingFlush {
    groups: Vec<PendingWalWrite>,
    changes: Vec<(RaftLogId, WalRecord, EntryLocation)>,
    /// The sequence number (generation) of the oldest WAL file that is still needed, as this flush will record it.
    first: u64,
}

/// A node's write-ahead log. It has a single owner, and every call may block.
#[derive(Debug)]
pub struct Wal {
    options: WalOptions,
    seed: u64,
    files: WalFilePool,
    /// The WAL files in use, oldest first. The last one is the tail, which receives new records.
    wal_files: VecDeque<WalFile>,
    /// The WAL format version that new records require. If the current file has an older version, a new file is started.
    version: u32,
    newest_file_generation: u64,
    index: WalIndex,
    /// The last index of each Raft log, including pending changes.
    ends: BTreeMap<RaftLogId, RaftIndex>,
    pending: PendingFlush,
    /// The sequence number (generation) of the oldest WAL file that is still needed.
    first: u64,
    /// The oldest needed WAL file generation that is durably recorded on disk. Only older files may be recycled.
    first_durable: u64,
    /// Files up to this generation may hold deleted data, so they are deleted instead of recycled.
    purge_through: u64,
    purge_round: Option<u64>,
    poisoned: bool,
}

impl Wal {
    /// Opens or creates the WAL in the disk's `wal` directory. All recovered records are durable on return, including those that an earlier
    /// process wrote but did not sync.
    ///
    /// `seed` must be a new random value for each call. It distinguishes this use of a file from an earlier one that a crash left partly
    /// written.
    ///
    /// # Errors
    /// Returns [`StorageError::Damaged`], [`StorageError::Missing`] or [`StorageError::Hole`] if durable data is lost, and
    /// [`StorageError::Full`] if there is no space to rewrite the tail. In these cases nothing is changed and the call can be repeated.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: WalOptions,
        seed: u64,
    ) -> Result<(Self, WalRecoveryReport), StorageError> {
        options.validate()?;
        recover::open(disk, options, seed)
    }

    /// Returns the sequence number (generation) of the newest WAL file on the disk, or 0 if nothing was ever written. Returns `None` if
    /// there are no WAL files. A WAL that was opened once always has files, and its generation never decreases.
    ///
    /// # Errors
    /// Returns [`StorageError::Io`] if the directory cannot be read.
    pub fn newest_generation_on(disk: &dyn Disk) -> Result<Option<u64>, StorageError> {
        files::newest_generation(disk)
    }

    /// Returns the sequence number (generation) of the newest WAL file. See [`Wal::newest_generation_on`].
    pub fn newest_file_generation(&self) -> u64 {
        self.newest_file_generation
    }

    /// Queues a change for the next flush. Only short payloads are copied. Any new files are allocated here, so that `flush` cannot fail on
    /// a full disk.
    ///
    /// # Errors
    /// - [`StorageError::Full`] if the disk is full. Nothing was queued. Changes of at most `WAL_RESERVE_OP_BYTES_MAX` bytes try the
    ///   reserve first.
    /// - [`StorageError::TooLarge`] if an entry does not fit in a WAL file.
    /// - [`StorageError::Poisoned`] or [`StorageError::Io`].
    ///
    /// # Panics
    /// Panics if the entries are not contiguous with the Raft log, or a trim goes beyond its end.
    pub fn append(&mut self, shard: ShardId, replica: ReplicaId, op: RaftLogOp) -> Result<(), StorageError> {
        self.check_not_poisoned()?;
        let owner = (shard, replica);
        let end = self.ends.get(&owner).copied().unwrap_or_default();
        let (items, end) = records_of(op, end);
        let bytes: u64 = items.iter().map(|(item, payload)| record_bytes(item, payload)).sum();
        let records = items.into_iter().map(|(item, payload)| (owner, item, payload)).collect();
        self.queue_records(records, bytes <= limits::WAL_RESERVE_OP_BYTES_MAX)?;
        self.ends.insert(owner, end);
        Ok(())
    }

    /// Requires at least this format version for all later records. Older builds then refuse the data directory instead of misreading it.
    pub fn require_version(&mut self, version: u32) {
        assert!(version <= VERSIONS.1, "unsupported WAL version {version}");
        self.version = self.version.max(version);
    }

    /// Queues the removal of a replica's whole Raft log, after the replica has left this node.
    ///
    /// # Errors
    /// The same as for [`Wal::append`].
    pub fn forget(&mut self, shard: ShardId, replica: ReplicaId) -> Result<(), StorageError> {
        self.check_not_poisoned()?;
        self.queue_records(vec![((shard, replica), WalRecord::Forget, Bytes::new())], true)?;
        self.ends.remove(&(shard, replica));
        Ok(())
    }

    /// Makes all queued changes durable with one vectored write and one sync, plus one of each per new WAL file.
    ///
    /// # Errors
    /// After [`StorageError::Io`], the state on disk is unknown and the process must exit. All later calls return
    /// [`StorageError::Poisoned`].
    pub fn flush(&mut self) -> Result<WalFlushStats, StorageError> {
        self.check_not_poisoned()?;
        if self.pending.groups.is_empty() {
            assert!(self.pending.changes.is_empty(), "a queued record is not part of any pending write");
            return Ok(WalFlushStats::default());
        }
        let pending = std::mem::take(&mut self.pending);
        assert!(pending.first >= self.first_durable, "a mark must not need a WAL file that may already be recycled");
        let mut flushed = WalFlushStats { records: pending.changes.len() as u64, ..WalFlushStats::default() };
        for group in &pending.groups {
            let written = self.write(group);
            flushed.bytes += self.poison_on_error(written)?;
            flushed.syncs += 1;
        }
        for (owner, item, location) in &pending.changes {
            if let (WalRecord::Truncate { from }, Some(log)) = (item, self.index.get(*owner)) {
                let trimmed = log.trimmed.index;
                assert!(*from > trimmed, "cannot truncate from {from}: entries through {trimmed} are in a snapshot");
            }
            self.index.apply(*owner, item, *location);
        }
        self.first_durable = pending.first;
        Ok(flushed)
    }

    /// Flushes, then loads a replica's Raft log and hard state for its actor's start. A torn group can leave the commit index ahead of the
    /// entries, so it is clamped to the last entry.
    ///
    /// # Errors
    /// Returns [`StorageError::Damaged`] if an entry is corrupt, or an error of [`Wal::flush`].
    pub fn load(&mut self, shard: ShardId, replica: ReplicaId) -> Result<RecoveredRaftLog, StorageError> {
        self.flush()?;
        let owner = (shard, replica);
        let Some(log) = self.index.get(owner) else { return Ok(RecoveredRaftLog::default()) };
        let expected = log.last().0 - log.trimmed.index.0;
        assert_eq!(log.entries.len() as u64, expected, "the Raft log of {shard}, replica {replica}, has a gap");
        let mut hard_state = log.hard_state;
        hard_state.commit = hard_state.commit.clamp(log.trimmed.index, log.last());
        let entries = log.entries.iter().map(|(index, location)| self.read_entry(owner, RaftIndex(*index), location));
        Ok(RecoveredRaftLog { hard_state, trimmed: log.trimmed, entries: entries.collect::<Result<_, _>>()? })
    }

    /// Reads and verifies the durable entries `from..to` of the shard's newest replica. Returns at least one entry, and stops once the
    /// payloads reach `bytes_max`.
    ///
    /// # Errors
    /// Returns [`StorageError::EntryUnavailable`] if entry `from` is not in the WAL, and [`StorageError::Damaged`] if an entry is corrupt.
    pub fn read(
        &self,
        shard: ShardId,
        from: RaftIndex,
        to: RaftIndex,
        bytes_max: usize,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        self.check_not_poisoned()?;
        let newest = self.index.iter().filter(|(owner, _)| owner.0 == shard).last();
        let not_held = |replica| StorageError::EntryUnavailable { shard, replica, index: from };
        let (owner, log) = newest.ok_or_else(|| not_held(ReplicaId(0)))?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (index, location) in log.entries.range(from.0..to.0.max(from.0)) {
            if bytes >= bytes_max && !entries.is_empty() {
                break;
            }
            let entry = self.read_entry(owner, RaftIndex(*index), location)?;
            let follows = entries.last().is_none_or(|last: &RaftEntry| last.index.0 + 1 == *index);
            assert!(follows, "the Raft log of {shard} has a gap before entry {index}");
            bytes += entry.payload.len();
            entries.push(entry);
        }
        let held = entries.first().is_some_and(|entry| entry.index == from);
        if held { Ok(entries) } else { Err(not_held(owner.1)) }
    }

    /// Returns every replica that has a durable Raft log.
    pub fn stored_replicas(&self) -> Vec<(ShardId, ReplicaId)> {
        self.index.iter().map(|(owner, _)| owner).collect()
    }

    /// Returns the total size of the WAL files in use, excluding spares and the reserve.
    pub fn bytes(&self) -> u64 {
        self.wal_files.iter().map(|wal_file| wal_file.file.capacity).sum()
    }

    /// Returns whether the WAL has space for all writes or only for small ones. Space that is free on the disk counts only after
    /// [`Wal::maintain`] or a write has preallocated it.
    pub fn space(&self) -> WalSpaceStatus {
        if self.can_admit(0) { WalSpaceStatus::Ample } else { WalSpaceStatus::ReserveOnly }
    }

    /// Returns whether the WAL can accept `bytes` more bytes of entries. They must fit in existing files with a third of a file to spare
    /// for the entries that are on their way, the files reserved for a full disk must be unused, and the WAL must stay within 125% of its
    /// size limit.
    pub fn can_admit(&self, bytes: u64) -> bool {
        let free = self.free_bytes().saturating_sub(self.options.file_bytes / 3);
        let bound = self.options.bytes_max.saturating_add(self.options.bytes_max / 4);
        self.check_not_poisoned().is_ok()
            && self.files.reserve_is_complete()
            && bytes.saturating_add(MARK_BYTES) <= free
            && self.bytes().saturating_add(bytes) <= bound
    }

    /// Returns the free bytes in the current WAL file and the preallocated spare files, excluding the files reserved for a full disk.
    fn free_bytes(&self) -> u64 {
        let tail = self.wal_files.back().filter(|tail| !tail.file.reserved).map_or(0, WalFile::remaining);
        let spare = |capacity: u64| capacity.saturating_sub(RECORDS_AT + MARK_BYTES);
        tail + self.files.capacities().map(spare).sum::<u64>()
    }

    fn check_not_poisoned(&self) -> Result<(), StorageError> {
        if self.poisoned { Err(StorageError::Poisoned) } else { Ok(()) }
    }

    /// Poisons the WAL if `outcome` is an error, because the state on disk is then unknown.
    fn poison_on_error<T>(&mut self, outcome: Result<T, StorageError>) -> Result<T, StorageError> {
        self.poisoned |= outcome.is_err();
        outcome
    }

    fn write(&self, group: &PendingWalWrite) -> Result<u64, StorageError> {
        let wal_file = self.wal_file(group.generation).expect("a pending write targets a WAL file in use");
        let slices = group.slices();
        let bytes: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        assert_eq!(group.at + bytes, wal_file.end, "a write must contain every record queued for its WAL file");
        assert!(group.at == 0 || group.at >= wal_file.header.durable, "a write must not overwrite durable records");
        let name = &wal_file.file.name;
        if mutant!(AckBeforeSync) {
            self.wal_files.iter().try_for_each(|wal_file| wal_file.file.file.sync()).map_err(io_error("sync", name))?;
        }
        wal_file.file.file.write_at(group.at, &slices).map_err(io_error("write", name))?;
        if !mutant!(AckBeforeSync) {
            wal_file.file.file.sync().map_err(io_error("sync", name))?;
        }
        Ok(bytes)
    }

    fn wal_file(&self, generation: u64) -> Option<&WalFile> {
        let at = self.wal_files.binary_search_by_key(&generation, |wal_file| wal_file.header.generation).ok()?;
        self.wal_files.get(at)
    }

    fn read_entry(
        &self,
        owner: RaftLogId,
        index: RaftIndex,
        location: &EntryLocation,
    ) -> Result<RaftEntry, StorageError> {
        let wal_file = self.wal_file(location.generation).expect("a WAL file with live entries is never freed");
        let offset = u64::from(location.offset);
        let read = scan::read_record(&wal_file.file, offset, location.length, location.chain);
        match read.map_err(io_error("read", &wal_file.file.name))? {
            Some((record, of, WalRecord::Entry { index: found, term, kind })) if of == owner && found == index => {
                Ok(RaftEntry { index, term, kind, payload: Bytes::from(record).slice(RECORD_BYTES..) })
            }
            Some(_) | None => {
                let (file, durable) = (wal_file.file.name.clone(), wal_file.end);
                Err(StorageError::Damaged { file, offset, durable, why: "an entry does not match its checksum" })
            }
        }
    }

    /// Queues either all of the records or none of them.
    fn queue_records(&mut self, records: Vec<(RaftLogId, WalRecord, Bytes)>, small: bool) -> Result<(), StorageError> {
        let sizes: Vec<u64> = records.iter().map(|(_, item, payload)| record_bytes(item, payload)).collect();
        match self.allocate_space(&sizes, small) {
            Err(error @ (StorageError::Full { .. } | StorageError::TooLarge { .. })) => return Err(error),
            made => self.poison_on_error(made)?,
        }
        for ((owner, item, payload), bytes) in records.into_iter().zip(sizes) {
            self.queue_record(owner, item, payload, bytes, small);
        }
        Ok(())
    }

    /// Allocates files until records of these sizes can be written in sequence.
    fn allocate_space(&mut self, sizes: &[u64], small: bool) -> Result<(), StorageError> {
        let bytes_max = self.options.file_bytes - RECORDS_AT - MARK_BYTES;
        if let Some(bytes) = sizes.iter().copied().find(|bytes| *bytes > bytes_max) {
            return Err(StorageError::TooLarge { bytes, bytes_max });
        }
        while !self.fits(sizes, small) {
            if self.files.add_spare()? {
                continue;
            }
            let bytes = sizes.iter().sum::<u64>();
            let reserve = if small { self.files.take_reserve(MARK_BYTES + bytes, 1)? } else { None };
            let Some(file) = reserve else { return Err(StorageError::Full { bytes }) };
            self.rotate(file);
        }
        Ok(())
    }

    /// Returns whether records of these sizes fit in the current WAL file and the spare files. Must mirror `queue_record`.
    fn fits(&self, sizes: &[u64], small: bool) -> bool {
        let mut spares = self.files.capacities();
        let mut remaining = self.tail_free_bytes(small);
        for bytes in sizes {
            while *bytes > remaining {
                let Some(capacity) = spares.next() else { return false };
                remaining = capacity.saturating_sub(RECORDS_AT + MARK_BYTES);
            }
            remaining -= bytes;
        }
        true
    }

    /// Returns the record bytes that still fit in the current WAL file, allowing for a group commit marker. A file reserved for a full disk
    /// accepts only small changes.
    fn tail_free_bytes(&self, small: bool) -> u64 {
        let takes = |tail: &&WalFile| tail.header.version >= self.version && (small || !tail.file.reserved);
        let Some(tail) = self.wal_files.back().filter(takes) else { return 0 };
        tail.remaining().saturating_sub(if self.group_is_open() { 0 } else { MARK_BYTES })
    }

    fn group_is_open(&self) -> bool {
        !self.pending.groups.is_empty()
    }

    fn queue_record(&mut self, owner: RaftLogId, item: WalRecord, payload: Bytes, bytes: u64, small: bool) {
        while bytes > self.tail_free_bytes(small) {
            let file = self.files.take().expect("space was allocated beforehand");
            self.rotate(file);
        }
        if !self.group_is_open() {
            self.open_group();
        }
        self.encode_record(owner, item, payload);
    }

    /// Makes `file` the WAL file that receives new records, and queues its header and first group commit marker.
    fn rotate(&mut self, file: PreallocatedWalFile) {
        let previous = self.end();
        assert!(previous.generation <= self.newest_file_generation, "WAL generations must increase");
        assert!(file.capacity >= RECORDS_AT + MARK_BYTES, "a WAL file must have space for its header and a mark");
        self.newest_file_generation += 1;
        if self.wal_files.is_empty() {
            self.first = self.newest_file_generation;
        }
        let header = WalFileHeader {
            version: self.version,
            generation: self.newest_file_generation,
            salt: salt(self.seed, self.newest_file_generation),
            first: self.first,
            previous,
            durable: RECORDS_AT,
        };
        let mut group = PendingWalWrite::new(self.newest_file_generation, 0);
        group.scratch.extend_from_slice(&header.encode());
        group.push_scratch(0);
        if !self.group_is_open() {
            self.pending.first = self.first;
        }
        self.pending.groups.push(group);
        self.wal_files.push_back(WalFile { file, header, end: RECORDS_AT, chain: header.chain() });
        self.mark(previous);
    }

    /// Starts a group commit in the current WAL file, beginning with its marker record.
    fn open_group(&mut self) {
        assert!(!self.group_is_open(), "a WAL file gets at most one write per flush");
        let end = self.end();
        self.pending.first = self.first;
        self.pending.groups.push(PendingWalWrite::new(end.generation, end.offset));
        self.mark(end);
    }

    /// Returns the end of the WAL, including pending records.
    fn end(&self) -> WalPosition {
        let position = |tail: &WalFile| WalPosition { generation: tail.header.generation, offset: tail.end };
        self.wal_files.back().map_or_else(WalPosition::default, position)
    }

    fn mark(&mut self, durable: WalPosition) {
        let first = self.pending.first;
        assert!(first <= self.end().generation, "a mark must not declare the tail of the WAL unneeded");
        self.encode_record((ShardId(0), ReplicaId(0)), WalRecord::Mark { durable, first }, Bytes::new());
    }

    /// Encodes one record into the pending group commit, at the end of the current WAL file.
    fn encode_record(&mut self, owner: RaftLogId, item: WalRecord, payload: Bytes) {
        let position = self.end();
        let tail = self.wal_files.back_mut().expect("a group is open");
        let group = self.pending.groups.last_mut().expect("a group is open");
        let chain = tail.chain;
        let length = record_bytes(&item, &payload);
        assert_eq!(group.generation, position.generation, "the open group must belong to the tail of the WAL");
        assert!(tail.end + length <= tail.file.capacity, "a record must fit in the preallocated WAL file");
        let from = group.scratch.len();
        let slot = WalRecordContext { position, salt: tail.header.salt, chain };
        tail.chain = encode(&mut group.scratch, slot, owner, &item, &payload);
        tail.end += length;
        group.push_scratch(from);
        if !payload.is_empty() {
            group.push_payload(payload);
        }
        if !matches!(item, WalRecord::Mark { .. }) {
            self.pending.changes.push((owner, item, locate(position, length, chain)));
        }
    }
}

fn locate(position: WalPosition, length: u64, chain: u32) -> EntryLocation {
    let narrow = |number| u32::try_from(number).expect("a WAL file is smaller than 4 GiB");
    EntryLocation { generation: position.generation, offset: narrow(position.offset), length: narrow(length), chain }
}

fn record_bytes(item: &WalRecord, payload: &Bytes) -> u64 {
    (RECORD_BYTES + item.inline_bytes() + payload.len()) as u64
}

/// Derives a salt that differs for each use of a file (splitmix64).
fn salt(seed: u64, generation: u64) -> u64 {
    random::mix(seed.wrapping_add(generation.wrapping_mul(random::INCREMENT)))
}

/// Converts a change to WAL records and returns them with the Raft log's new last index. The hard state comes first, so that recovery never
/// finds entries of a term that the hard state does not know.
fn records_of(op: RaftLogOp, end: RaftIndex) -> (Vec<(WalRecord, Bytes)>, RaftIndex) {
    let bare = |item| (item, Bytes::new());
    match op {
        RaftLogOp::Append { truncate_from, entries, hard_state } => {
            let mut items: Vec<_> = hard_state.map(|state| bare(WalRecord::HardState(state))).into_iter().collect();
            let first = entries.first().map(|entry| entry.index);
            let cut = truncate_from.into_iter().chain(first).min().filter(|from| *from <= end);
            items.extend(cut.map(|from| bare(WalRecord::Truncate { from })));
            let mut end = cut.map_or(end, |from| RaftIndex(from.0.saturating_sub(1)));
            for RaftEntry { index, term, kind, payload } in entries {
                assert_eq!(index.0, end.0 + 1, "appended entries must be contiguous with the Raft log");
                end = index;
                items.push((WalRecord::Entry { index, term, kind }, payload));
            }
            (items, end)
        }
        RaftLogOp::Trim { through } => {
            assert!(through.index <= end, "cannot trim through {through:?}: the Raft log ends at {end}");
            (vec![bare(WalRecord::Trim(through))], end)
        }
        RaftLogOp::Install { at, hard_state } => (vec![bare(WalRecord::Install { at, hard_state })], at.index),
    }
}
