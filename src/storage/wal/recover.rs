//! WAL recovery: finds the chain of files, replays it, truncates a torn tail, and rewrites the rest of the last file into a new one.
//!
//! The previous process may have died with its last group only in the page cache, so reading it back does not prove that it is durable.
//! Everything not known to be durable is therefore rewritten. If the last file holds little data, all of it is rewritten, so that restarts
//! do not grow the WAL. The records are written to a spare and synced, and then its header makes it the end of the chain. A crash before
//! the header is written leaves the old chain, and a crash after it leaves the new one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millpond_base::id::RaftIndex;
use millpond_base::mutant;

use super::files::{PreallocatedWalFile, WAL_DIR, WalFilePool};
use super::format::{RECORDS_AT, VERSIONS, WalFileHeader, WalPosition, WalRecord, WalRecordContext, encode};
use super::index::{EntryLocation, WalIndex};
use super::scan::{ScannedWalRecord, WalScanner};
use super::{PendingFlush, Wal, WalFile, WalOptions, WalRecoveryReport, locate, salt};
use crate::disk::Disk;
use crate::error::{StorageError, io_error};

const BROKEN_CHAIN: &str = "the chain of record checksums is broken";
const BAD_GENERATIONS: &str = "its generation numbers are inconsistent";

pub(super) fn open(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    seed: u64,
) -> Result<(Wal, WalRecoveryReport), StorageError> {
    let (mut files, found) = WalFilePool::open(disk, options)?;
    let mut by_generation: BTreeMap<u64, (PreallocatedWalFile, WalFileHeader)> = BTreeMap::new();
    let mut unused = Vec::new();
    for (file, header) in found {
        if header.generation == 0 {
            unused.push(file);
        } else {
            by_generation.insert(header.generation, (file, header));
        }
    }
    let mut replay = WalReplay::default();
    let mut wal_files = VecDeque::new();
    let mut newest = by_generation.last_key_value().map(|(generation, _)| *generation);
    if mutant!(GenerationIgnored) {
        newest = by_generation.iter().max_by_key(|(_, (file, _))| &file.name).map(|(generation, _)| *generation);
    }
    if let Some((file, header)) = newest.and_then(|newest| by_generation.remove(&newest)) {
        let tail = RecoveredWalTail::scan(file, header, &mut replay.report)?;
        let (mut chain, retained) = chain(&mut by_generation, &tail)?;
        for (file, header, end) in chain.drain(..) {
            replay.replay_file(&file, header, end)?;
            wal_files.push_back(WalFile { file, header, end, chain: 0 });
        }
        write_header(&tail.file, &tail.header)?;
        unused.extend(by_generation.into_values().map(|(file, _)| file));
        unused.drain(..).try_for_each(|file| files.recycle(file))?;
        unused = retained;
        let (old, new) = replay.replay_tail(&mut files, options, tail, seed)?;
        wal_files.extend(old);
        wal_files.push_back(new);
    }
    unused.into_iter().try_for_each(|file| files.recycle(file))?;
    let is_ordered = wal_files.iter().map(|wal_file| wal_file.header.generation).is_sorted();
    assert!(is_ordered, "recovered WAL files must be in generation order");
    let WalReplay { index, mut report } = replay;
    report.files = wal_files.len();
    let ends = index.iter().map(|(owner, log)| (owner, log.last())).collect();
    let (newest_file_generation, first) =
        wal_files.back().map_or((0, 0), |tail| (tail.header.generation, tail.header.first));
    let pending = PendingFlush::default();
    let (first_durable, poisoned) = (first, false);
    let version = wal_files.back().map_or(VERSIONS.0, |tail| tail.header.version);
    let mut wal = Wal {
        options,
        seed,
        files,
        wal_files,
        version,
        newest_file_generation,
        index,
        ends,
        pending,
        first,
        first_durable,
        purge_through: 0,
        purge_round: None,
        poisoned,
    };
    wal.preallocate()?;
    Ok((wal, report))
}

/// A WAL file before the tail, with the end offset of its records.
type FinishedWalFile = (PreallocatedWalFile, WalFileHeader, u64);

/// Follows the headers back from the newest WAL file. Returns the earlier files that are needed, oldest first, and the files that are
/// unneeded only according to a group commit marker that may not be durable. The latter must be kept until the new tail's header is
/// durable, but may already be gone.
fn chain(
    files: &mut BTreeMap<u64, (PreallocatedWalFile, WalFileHeader)>,
    tail: &RecoveredWalTail,
) -> Result<(Vec<FinishedWalFile>, Vec<PreallocatedWalFile>), StorageError> {
    let (mut chain, mut retained) = (Vec::new(), Vec::new());
    let mut previous = tail.header.previous;
    while previous.generation >= tail.first_durable && previous.generation != 0 {
        let generation = previous.generation;
        let needed = generation >= tail.first;
        let end = previous.offset;
        match files.remove(&generation) {
            Some((file, header)) => {
                if header.previous.generation >= generation {
                    return Err(bad_generations(&file));
                }
                previous = header.previous;
                if needed { chain.push((file, header, end)) } else { retained.push(file) }
            }
            None if needed => return Err(StorageError::Missing { dir: WAL_DIR, generation }),
            None => break,
        }
    }
    chain.reverse();
    Ok((chain, retained))
}

/// The newest WAL file, after recovery has scanned its records.
#[derive(Debug)]
struct RecoveredWalTail {
    file: PreallocatedWalFile,
    header: WalFileHeader,
    /// The offset at which the file's valid records end.
    end: u64,
    /// The file is known to be durable up to this offset.
    durable: u64,
    /// The sequence number (generation) of the oldest WAL file that is still needed.
    first: u64,
    /// Like `first`, the oldest WAL file still needed, but using only information that is known to be durable.
    first_durable: u64,
}

impl RecoveredWalTail {
    /// Scans the newest WAL file. A record with a bad checksum is corruption if it is below the durable offset, and a torn write otherwise.
    fn scan(
        file: PreallocatedWalFile,
        header: WalFileHeader,
        report: &mut WalRecoveryReport,
    ) -> Result<Self, StorageError> {
        let mut scanner = WalScanner::new(&file, header);
        let (mut durable, mut first, mut first_durable) = (header.durable, header.first, header.first);
        while let Some(found) = scanner.next()? {
            if let WalRecord::Mark { durable: named, first: needed } = found.item {
                // A group commit starts only after the previous one is synced, so finding this marker proves that the previous marker is
                // durable.
                first_durable = first;
                first = first.max(needed);
                if named.generation == header.generation {
                    durable = durable.max(named.offset);
                }
            }
        }
        if first > header.generation || header.generation == u64::MAX {
            return Err(bad_generations(&file));
        }
        let end = scanner.at();
        if scanner.ends_torn()? {
            report.torn_tail = Some((file.name.clone(), end));
        }
        durable = durable.max(scanner.durable_beyond()?);
        if end < durable {
            return Err(StorageError::Damaged { file: file.name.clone(), offset: end, durable, why: BROKEN_CHAIN });
        }
        Ok(Self { file, header, end, durable, first, first_durable })
    }
}

/// The index and statistics that WAL recovery builds as it replays records.
#[derive(Debug, Default)]
struct WalReplay {
    index: WalIndex,
    report: WalRecoveryReport,
}

impl WalReplay {
    fn apply(&mut self, found: &ScannedWalRecord, location: EntryLocation) {
        if mutant!(TruncateIgnored) {
            let log = self.index.get(found.owner);
            let held = |index: RaftIndex| log.is_some_and(|log| log.entries.contains_key(&index.0));
            let again = matches!(found.item, WalRecord::Entry { index, .. } if held(index));
            if again || matches!(found.item, WalRecord::Truncate { .. }) {
                return;
            }
        }
        if !matches!(found.item, WalRecord::Mark { .. }) {
            self.report.records += 1;
            self.index.apply(found.owner, &found.item, location);
        }
    }

    /// Replays a file up to `end`. Everything below `end` was durable.
    fn replay_file(&mut self, file: &PreallocatedWalFile, header: WalFileHeader, end: u64) -> Result<(), StorageError> {
        let mut scanner = WalScanner::new(file, header);
        while scanner.at() < end {
            let Some(found) = scanner.next()? else { break };
            let position = WalPosition { generation: header.generation, offset: found.offset };
            self.apply(&found, locate(position, u64::from(found.length), found.chain));
        }
        if scanner.at() == end {
            return Ok(());
        }
        let (file, offset) = (file.name.clone(), scanner.at());
        Err(StorageError::Damaged { file, offset, durable: end, why: BROKEN_CHAIN })
    }

    /// Replays the newest WAL file and copies its possibly unsynced records into a new file. Returns the old file, unless all of it was
    /// copied, and the new one.
    fn replay_tail(
        &mut self,
        files: &mut WalFilePool,
        options: WalOptions,
        tail: RecoveredWalTail,
        seed: u64,
    ) -> Result<(Option<WalFile>, WalFile), StorageError> {
        // A small WAL file is copied whole. This includes one reserved for a full disk, which must be free again for the next restart.
        let is_small = tail.end <= (RECORDS_AT + options.file_bytes / 4).max(options.reserve_bytes);
        let mut from = if is_small { RECORDS_AT } else { tail.durable };
        let mut target = files.take_for_recovery(tail.end - from)?;
        if target.is_none() {
            from = tail.durable;
            target = files.take_for_recovery(tail.end - from)?;
        }
        let file = target.ok_or(StorageError::Full { bytes: tail.end - from })?;
        assert!(from <= tail.durable.max(RECORDS_AT), "every record that is not known to be durable must be rewritten");
        let replaced = from == RECORDS_AT;
        let generation = tail.header.generation + 1;
        let mut header = WalFileHeader {
            version: tail.header.version,
            generation,
            salt: salt(seed, generation),
            first: if replaced && tail.first == tail.header.generation { generation } else { tail.first },
            previous: if replaced {
                tail.header.previous
            } else {
                WalPosition { generation: tail.header.generation, offset: from }
            },
            durable: 0,
        };
        let (records, chain) = self.rewrite(&tail, from, &header)?;
        self.index.check()?;
        header.durable = RECORDS_AT + records.len() as u64;
        publish(&file, &records, &header)?;
        files.sync_dir()?;
        let new = WalFile { file, header, end: header.durable, chain };
        if replaced {
            assert!(!self.index.needs(tail.header.generation), "the replaced tail of the WAL still has live records");
            files.recycle(tail.file)?;
            return Ok((None, new));
        }
        Ok((Some(WalFile { file: tail.file, header: tail.header, end: from, chain: 0 }), new))
    }

    /// Replays the newest WAL file and re-encodes its records from offset `from` for a new file. Returns the encoded bytes and the seed for
    /// the next record's checksum.
    fn rewrite(
        &mut self,
        tail: &RecoveredWalTail,
        from: u64,
        new: &WalFileHeader,
    ) -> Result<(Vec<u8>, u32), StorageError> {
        let mut records = Vec::new();
        let mut chain = new.chain();
        let mut scanner = WalScanner::new(&tail.file, tail.header);
        while scanner.at() < tail.end {
            let Some(found) = scanner.next()? else { break };
            let mut position = WalPosition { generation: tail.header.generation, offset: found.offset };
            let mut continued = found.chain;
            if found.offset >= from && !matches!(found.item, WalRecord::Mark { .. }) {
                position = WalPosition { generation: new.generation, offset: RECORDS_AT + records.len() as u64 };
                continued = chain;
                let payload = if let WalRecord::Entry { .. } = found.item { scanner.payload(&found)? } else { &[] };
                let slot = WalRecordContext { position, salt: new.salt, chain };
                chain = encode(&mut records, slot, found.owner, &found.item, payload);
                records.extend_from_slice(payload);
            }
            self.apply(&found, locate(position, u64::from(found.length), continued));
        }
        // The file was scanned once already, but a faulty disk may return different bytes the second time.
        if scanner.at() != tail.end {
            let (file, offset) = (tail.file.name.clone(), scanner.at());
            return Err(StorageError::Damaged { file, offset, durable: tail.end, why: BROKEN_CHAIN });
        }
        Ok((records, chain))
    }
}

fn bad_generations(file: &PreallocatedWalFile) -> StorageError {
    StorageError::Damaged { file: file.name.clone(), offset: 0, durable: RECORDS_AT, why: BAD_GENERATIONS }
}

/// Syncs the records, and then the header that adds them to the WAL.
fn publish(file: &PreallocatedWalFile, records: &[u8], header: &WalFileHeader) -> Result<(), StorageError> {
    let name = &file.name;
    let end = RECORDS_AT + records.len() as u64;
    assert!(end <= file.capacity, "the rewritten records must fit in the preallocated WAL file");
    assert_eq!(header.durable, end, "the header must cover exactly the rewritten records");
    file.file.write_at(RECORDS_AT, &[records]).map_err(io_error("write", name))?;
    if mutant!(TailUnsynced) && records.len() as u64 <= file.capacity / 4 {
        let header = WalFileHeader { durable: RECORDS_AT, ..*header };
        return file.file.write_at(0, &[&header.encode()]).map_err(io_error("write", name));
    }
    file.file.sync().map_err(io_error("sync", name))?;
    write_header(file, header)
}

/// Writes and syncs a header. This is also needed for a header that was only read, because its writer may have died before syncing it.
fn write_header(file: &PreallocatedWalFile, header: &WalFileHeader) -> Result<(), StorageError> {
    let name = &file.name;
    file.file.write_at(0, &[&header.encode()]).map_err(io_error("write", name))?;
    file.file.sync().map_err(io_error("sync", name))
}
