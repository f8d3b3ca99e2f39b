//! Snapshot files: the state of one Raft group at one entry, in a redb file that is written once.
//!
//! The path is `shards/<shard>/snapshot-<index>.redb`, or `metadata/snapshot-<index>.redb` for the metadata group. The single table,
//! `values`, maps a u64 key (section << 32 | number) to a u64 xxh3-64 checksum followed by the value. The checksum covers the u32 shard,
//! u64 index, u64 key and the value, so a misplaced value is detected like a corrupt one. It is verified on every read, because redb does
//! not verify reads. All numbers are little-endian. The sections are:
//!
//! ```text
//! 0 header    number 0: u8 version, u32 shard, u64 index, u64 term, u64 next offset, u64 shard time, then the
//!             number of values in sections 1 to 5, u32 each, then u64 first offset
//! 1 conf      the group's configuration as the caller encoded it, in chunks
//! 2 segments  80 bytes per segment that is not in a bundle, as `segment::meta` encodes them
//! 3 keys      the idempotency keys, as the shard encoded them
//! 4 streams   the active streams, as the shard encoded them
//! 5 state     the metadata group's state, in chunks; or in version 3, a shard's bundles, with 92 bytes each:
//!             the span, encoded like a segment, u32 number of segments, u64 length of the bundle's file;
//!             or in version 4, chunks of the MessagePack array [bundles, tier, fence]
//! ```
//!
//! A snapshot has version 4 only if it has a tier or a fence, version 3 if it lists a bundle, and otherwise version 2.
//! Version 1 is read but not written. It has no first
//! offset, which is read as 0 because that version never dropped records.
//!
//! A file is written under a temporary name, synced and renamed, and then its directory is synced, so a file with the final name is
//! complete. It is read through an overlay, so opening it never changes it. This module does not interpret keys, streams, conf or state.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::class::ErrorClass;
use millpond_base::entry::{BundleMeta, RaftPosition, ShardSnapshot};
use millpond_base::id::{Offset, RaftIndex, ShardId, Term};
use millpond_base::limits::{REDB_CACHE_BYTES, SNAPSHOT_VALUE_BYTES_MAX};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use xxhash_rust::xxh3::Xxh3;

use super::disk::{self, Disk, DiskFile, OpenMode, remove_if_exists, remove_unless_leased};
use super::redb_backend::{CopyOnWriteBackend, RedbFileBackend};
use super::segment::{field, meta, shard_dir};

const VALUES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("values");
const VERSION: u8 = 4;
/// The format of snapshots with bundles, but without a tier or a fence.
const VERSION_3: u8 = 3;
/// The format of snapshots without bundles, which every release reads.
const VERSION_2: u8 = 2;
/// The older snapshot format, whose header lacks the first retained offset.
const VERSION_1: u8 = 1;
const HEADER_BYTES_V1: usize = 57;
const HEADER_BYTES: usize = HEADER_BYTES_V1 + 8;
const BUNDLE_BYTES: usize = meta::BYTES + 12;
const SUM_BYTES: usize = 8;

/// An error from a redb file: a snapshot or the node's `meta.redb`.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A disk operation failed.
    #[error("cannot {action} {file}: {source}")]
    Io {
        action: &'static str,
        /// The file or directory, relative to the data directory.
        file: String,
        source: io::Error,
    },
    /// A redb operation failed. If it was a write, the outcome of the commit is unknown.
    #[error("cannot {action} {file}: {source}")]
    Redb {
        action: &'static str,
        /// The path, relative to the data directory.
        file: String,
        source: Box<redb::Error>,
    },
    /// The file is corrupt.
    #[error("{file} is damaged: {part}. It must be copied from another replica")]
    Damaged {
        /// The path, relative to the data directory.
        file: String,
        /// The damaged part or the failed check.
        part: String,
    },
    /// The file was written by a newer version.
    #[error("{file} has format version {found}, but this build reads version {VERSION}: upgrade this node")]
    Version {
        /// The path, relative to the data directory.
        file: String,
        found: u8,
    },
}

impl SnapshotError {
    /// Returns the operating system's error, if that is the cause.
    pub fn io(&self) -> Option<&io::Error> {
        match self {
            Self::Io { source, .. } => Some(source),
            Self::Redb { source, .. } => {
                if let redb::Error::Io(source) = &**source {
                    Some(source)
                } else {
                    None
                }
            }
            Self::Damaged { .. } | Self::Version { .. } => None,
        }
    }

    /// Returns the error class. Damage can be repaired from another replica and a full disk can clear. Other errors need an operator.
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Damaged { .. } => ErrorClass::Retry,
            _ if self.io().is_some_and(disk::is_full) => ErrorClass::Retry,
            Self::Io { .. } | Self::Redb { .. } | Self::Version { .. } => ErrorClass::Fatal,
        }
    }
}

/// A shard's snapshot, with the group's configuration at that point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredShardSnapshot {
    pub snapshot: ShardSnapshot,
    /// The Raft group's encoded membership.
    pub conf: Bytes,
}

/// The metadata group's snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMetadataSnapshot {
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The Raft group's encoded membership.
    pub conf: Bytes,
    /// The encoded cluster metadata.
    pub state: Bytes,
}

/// The result of searching for a group's newest snapshot.
#[derive(Debug)]
pub struct LatestSnapshot<T> {
    /// The newest intact snapshot.
    pub newest: Option<T>,
    /// Newer snapshots that are damaged. If the Raft log was trimmed up to one of these, `newest` is too old to start from.
    pub damaged: Vec<(RaftIndex, SnapshotError)>,
}

/// Durably writes a shard's snapshot, replacing any with the same index.
pub fn write(disk: &dyn Disk, snapshot: &ShardSnapshot, conf: &[u8]) -> Result<(), SnapshotError> {
    let ShardSnapshot { bundles, tier, fence, .. } = snapshot;
    let (version, rest) = if tier.is_empty() && *fence == RaftIndex(0) {
        (if bundles.is_empty() { VERSION_2 } else { VERSION_3 }, encode_list(bundles, BUNDLE_BYTES, encode_bundle))
    } else {
        let rest = rmp_serde::to_vec(&(bundles, tier, fence)).expect("serializing plain data cannot fail");
        (VERSION, chunks(&rest.into()))
    };
    let image = SnapshotFileContents {
        version,
        shard: snapshot.shard,
        position: snapshot.position,
        first_offset: snapshot.first_offset,
        next_offset: snapshot.next_offset,
        time: snapshot.time,
        sections: [
            chunks(&Bytes::copy_from_slice(conf)),
            encode_list(&snapshot.segments, meta::BYTES, meta::encode),
            snapshot.keys.clone(),
            snapshot.streams.clone(),
            rest,
        ],
    };
    image.write(disk)
}

/// Durably writes a snapshot of the metadata group, replacing any with the same index.
pub fn write_metadata(disk: &dyn Disk, snapshot: &StoredMetadataSnapshot) -> Result<(), SnapshotError> {
    let image = SnapshotFileContents {
        version: VERSION_2,
        shard: ShardId::METADATA,
        position: snapshot.position,
        first_offset: Offset(0),
        next_offset: Offset(0),
        time: 0,
        sections: [chunks(&snapshot.conf), Vec::new(), Vec::new(), Vec::new(), chunks(&snapshot.state)],
    };
    image.write(disk)
}

/// Reads and fully verifies a shard's snapshot.
pub fn read(disk: &dyn Disk, shard: ShardId, index: RaftIndex) -> Result<StoredShardSnapshot, SnapshotError> {
    read_from(disk, path(shard, index), shard, index)
}

/// Like [`read`], but from an arbitrary path.
pub(super) fn read_from(
    disk: &dyn Disk,
    path: String,
    shard: ShardId,
    index: RaftIndex,
) -> Result<StoredShardSnapshot, SnapshotError> {
    let image = SnapshotFileContents::read(disk, path.clone(), shard, index)?;
    let [conf, segments, keys, streams, rest] = image.sections;
    let damaged = |part: &str| SnapshotError::Damaged { file: path.clone(), part: part.to_owned() };
    let segments = decode_list(&segments, meta::decode).ok_or_else(|| damaged("segments"))?;
    let rest = match image.version {
        VERSION => rmp_serde::from_slice(&rest.concat()).ok(),
        VERSION_3 => decode_list(&rest, decode_bundle).map(|bundles| (bundles, Vec::new(), RaftIndex(0))),
        _ => Some(Default::default()),
    };
    let (bundles, tier, fence) = rest.ok_or_else(|| damaged("bundles"))?;
    let snapshot = ShardSnapshot {
        shard,
        position: image.position,
        first_offset: image.first_offset,
        next_offset: image.next_offset,
        time: image.time,
        segments,
        bundles,
        tier,
        fence,
        keys,
        streams,
    };
    Ok(StoredShardSnapshot { snapshot, conf: conf.concat().into() })
}

/// Reads and fully verifies a snapshot of the metadata group.
pub fn read_metadata(disk: &dyn Disk, index: RaftIndex) -> Result<StoredMetadataSnapshot, SnapshotError> {
    let image = SnapshotFileContents::read(disk, path(ShardId::METADATA, index), ShardId::METADATA, index)?;
    let [conf, _, _, _, state] = image.sections;
    Ok(StoredMetadataSnapshot { position: image.position, conf: conf.concat().into(), state: state.concat().into() })
}

/// Finds a shard's newest intact snapshot.
pub fn latest(disk: &dyn Disk, shard: ShardId) -> Result<LatestSnapshot<StoredShardSnapshot>, SnapshotError> {
    find_latest(disk, shard, |index| read(disk, shard, index))
}

/// Finds the metadata group's newest intact snapshot.
pub fn latest_metadata(disk: &dyn Disk) -> Result<LatestSnapshot<StoredMetadataSnapshot>, SnapshotError> {
    find_latest(disk, ShardId::METADATA, |index| read_metadata(disk, index))
}

/// Deletes a group's unfinished snapshots and those older than index `registered`. Files that another node is fetching are left for a later
/// call.
pub fn remove_older(disk: &dyn Disk, shard: ShardId, registered: RaftIndex) -> Result<(), SnapshotError> {
    let dir = shard_dir(shard);
    for name in file_names(disk, shard)? {
        let unfinished = name.starts_with("snapshot-") && name.ends_with(".redb.tmp");
        if unfinished || index_of(&name).is_some_and(|index| index < registered) {
            let path = format!("{dir}/{name}");
            remove_unless_leased(disk, &path).map_err(failed("remove", &path))?;
        }
    }
    Ok(())
}

/// Returns a snapshot's path, relative to the data directory.
pub fn path(shard: ShardId, index: RaftIndex) -> String {
    format!("{}/{}", shard_dir(shard), name(index))
}

/// Returns a snapshot's file name within its group's directory.
pub fn name(index: RaftIndex) -> String {
    format!("snapshot-{:020}.redb", index.0)
}

pub(super) fn index_of(name: &str) -> Option<RaftIndex> {
    name.strip_prefix("snapshot-")?.strip_suffix(".redb")?.parse().ok().map(RaftIndex)
}

/// Returns the names of the files in a group's directory.
pub(super) fn file_names(disk: &dyn Disk, shard: ShardId) -> Result<BTreeSet<String>, SnapshotError> {
    let dir = shard_dir(shard);
    Ok(disk.list(&dir).map_err(failed("list", &dir))?.into_iter().collect())
}

fn find_latest<T>(
    disk: &dyn Disk,
    shard: ShardId,
    read: impl Fn(RaftIndex) -> Result<T, SnapshotError>,
) -> Result<LatestSnapshot<T>, SnapshotError> {
    let mut indexes: Vec<RaftIndex> = file_names(disk, shard)?.iter().filter_map(|name| index_of(name)).collect();
    indexes.sort_unstable();
    let mut damaged = Vec::new();
    for index in indexes.into_iter().rev() {
        match read(index) {
            Ok(snapshot) => return Ok(LatestSnapshot { newest: Some(snapshot), damaged }),
            Err(error @ SnapshotError::Damaged { .. }) => damaged.push((index, error)),
            Err(error) => return Err(error),
        }
    }
    Ok(LatestSnapshot { newest: None, damaged })
}

/// The stored form of a snapshot: its header fields and sections 1 to 5.
struct SnapshotFileContents {
    version: u8,
    shard: ShardId,
    position: RaftPosition,
    first_offset: Offset,
    next_offset: Offset,
    time: u64,
    sections: [Vec<Bytes>; 5],
}

impl SnapshotFileContents {
    fn write(&self, disk: &dyn Disk) -> Result<(), SnapshotError> {
        let dir = shard_dir(self.shard);
        disk.create_dir(&dir).map_err(failed("create", &dir))?;
        create_file(disk, &dir, &path(self.shard, self.position.index), |database| {
            let transaction = database.begin_write()?;
            {
                let mut table = transaction.open_table(VALUES)?;
                let mut put = |key: u64, value: &[u8]| -> Result<(), redb::Error> {
                    let sum = self.sum(key, value);
                    table.insert(key, [&sum.to_le_bytes(), value].concat().as_slice())?;
                    Ok(())
                };
                put(0, &self.header())?;
                for (section, values) in (1_u64..).zip(&self.sections) {
                    for (number, value) in (0_u64..).zip(values) {
                        put(section << 32 | number, value)?;
                    }
                }
            }
            transaction.commit()?;
            Ok(())
        })
    }

    fn header(&self) -> Vec<u8> {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        header.push(self.version);
        header.extend_from_slice(&self.shard.0.to_le_bytes());
        for number in [self.position.index.0, self.position.term.0, self.next_offset.0, self.time] {
            header.extend_from_slice(&number.to_le_bytes());
        }
        for section in &self.sections {
            let values = u32::try_from(section.len()).expect("a snapshot has far fewer than 2^32 values of 60 KiB");
            header.extend_from_slice(&values.to_le_bytes());
        }
        header.extend_from_slice(&self.first_offset.0.to_le_bytes());
        assert_eq!(header.len(), HEADER_BYTES, "a snapshot header of another size could not be read back");
        header
    }

    fn sum(&self, key: u64, value: &[u8]) -> u64 {
        value_sum(self.shard, self.position.index, key, value)
    }

    fn read(disk: &dyn Disk, path: String, shard: ShardId, index: RaftIndex) -> Result<Self, SnapshotError> {
        let file = disk.open(&path, OpenMode::Read).map_err(failed("open", &path))?;
        let overlay = CopyOnWriteBackend::new(file).map_err(failed("open", &path))?;
        // redb trusts its file, so a damaged one may cause a panic as well as wrong results.
        let read = catch_unwind(AssertUnwindSafe(|| {
            let database = redb::Builder::new().set_cache_size(REDB_CACHE_BYTES).create_with_backend(overlay)?;
            Self::read_values(&database, shard, index)
        }));
        let damaged = |part: String| SnapshotError::Damaged { file: path.clone(), part };
        match read {
            Ok(Ok(Ok(image))) => Ok(image),
            Ok(Ok(Err(SnapshotDecodeError::Version(found)))) => Err(SnapshotError::Version { file: path, found }),
            Ok(Ok(Err(SnapshotDecodeError::Value(key)))) => {
                Err(damaged(format!("value {} of section {}", key & 0xffff_ffff, key >> 32)))
            }
            Ok(Err(error)) => Err(damaged(error.to_string())),
            Err(_) => Err(damaged("redb cannot read it".to_owned())),
        }
    }

    fn read_values(
        database: &Database,
        shard: ShardId,
        index: RaftIndex,
    ) -> Result<Result<Self, SnapshotDecodeError>, redb::Error> {
        let table = database.begin_read()?.open_table(VALUES)?;
        let value = |key: u64| -> Result<Result<Bytes, SnapshotDecodeError>, redb::Error> {
            let stored = table.get(key)?;
            let stored = stored.as_ref().map_or(&[][..], |stored| stored.value());
            Ok(verified(stored, |value| value_sum(shard, index, key, value)).ok_or(SnapshotDecodeError::Value(key)))
        };
        let header = match value(0)? {
            Ok(header) => header,
            Err(fault) => return Ok(Err(fault)),
        };
        let Some((mut image, counts)) = Self::from_header(&header) else {
            let found = header.first().copied().unwrap_or_default();
            let known = (VERSION_1..=VERSION).contains(&found);
            return Ok(Err(if known { SnapshotDecodeError::Value(0) } else { SnapshotDecodeError::Version(found) }));
        };
        if (image.shard, image.position.index) != (shard, index) {
            return Ok(Err(SnapshotDecodeError::Value(0)));
        }
        for ((section, values), count) in (1_u64..).zip(&mut image.sections).zip(counts) {
            for number in 0..u64::from(count) {
                match value(section << 32 | number)? {
                    Ok(value) => values.push(value),
                    Err(fault) => return Ok(Err(fault)),
                }
            }
        }
        Ok(Ok(image))
    }

    fn from_header(header: &[u8]) -> Option<(Self, [u32; 5])> {
        let first_offset = match (header.first(), header.len()) {
            (Some(&(VERSION_2..=VERSION)), HEADER_BYTES) => Offset(u64::from_le_bytes(field(header, HEADER_BYTES_V1))),
            (Some(&VERSION_1), HEADER_BYTES_V1) => Offset(0),
            _ => return None,
        };
        let number = |at: usize| u64::from_le_bytes(field(header, 5 + at * 8));
        let counts = std::array::from_fn(|section| u32::from_le_bytes(field(header, 37 + section * 4)));
        let image = Self {
            version: header[0],
            shard: ShardId(u32::from_le_bytes(field(header, 1))),
            position: RaftPosition { index: RaftIndex(number(0)), term: Term(number(1)) },
            first_offset,
            next_offset: Offset(number(2)),
            time: number(3),
            sections: std::array::from_fn(|_| Vec::new()),
        };
        Some((image, counts))
    }
}

/// The reason why a snapshot file cannot be read.
enum SnapshotDecodeError {
    Value(u64),
    Version(u8),
}

/// Atomically creates a redb file: fills it under a temporary name, syncs it, renames it and syncs its directory.
pub(super) fn create_file(
    disk: &dyn Disk,
    dir: &str,
    path: &str,
    fill: impl FnOnce(&Database) -> Result<(), redb::Error>,
) -> Result<(), SnapshotError> {
    let temporary = format!("{path}.tmp");
    remove_if_exists(disk, &temporary).map_err(failed("remove", &temporary))?;
    let file = disk.open(&temporary, OpenMode::CreateNew).map_err(failed("create", &temporary))?;
    let database = database_on(file.clone(), &temporary)?;
    fill(&database).map_err(redb_error("write", &temporary))?;
    drop(database);
    file.sync().map_err(failed("sync", &temporary))?;
    disk.rename(&temporary, path).map_err(failed("rename", &temporary))?;
    disk.sync_dir(dir).map_err(failed("sync", dir))
}

/// Opens a file as a writable redb database, initializing it if it is empty.
pub(super) fn database_on(file: Arc<dyn DiskFile>, path: &str) -> Result<Database, SnapshotError> {
    redb::Builder::new()
        .set_cache_size(REDB_CACHE_BYTES)
        .create_with_backend(RedbFileBackend(file))
        .map_err(|error| redb_error("open", path)(error.into()))
}

/// Strips the checksum from a stored value. Returns `None` if it does not match.
pub(super) fn verified(stored: &[u8], sum: impl FnOnce(&[u8]) -> u64) -> Option<Bytes> {
    let (found, value) = stored.split_first_chunk::<SUM_BYTES>()?;
    (sum(value).to_le_bytes() == *found).then(|| Bytes::copy_from_slice(value))
}

fn value_sum(shard: ShardId, index: RaftIndex, key: u64, value: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&shard.0.to_le_bytes());
    hash.update(&index.0.to_le_bytes());
    hash.update(&key.to_le_bytes());
    hash.update(value);
    hash.digest()
}

pub(super) fn failed<'a>(action: &'static str, file: &'a str) -> impl FnOnce(io::Error) -> SnapshotError + 'a {
    move |source| SnapshotError::Io { action, file: file.to_owned(), source }
}

pub(super) fn redb_error<'a>(action: &'static str, file: &'a str) -> impl FnOnce(redb::Error) -> SnapshotError + 'a {
    move |source| SnapshotError::Redb { action, file: file.to_owned(), source: Box::new(source) }
}

fn chunks(bytes: &Bytes) -> Vec<Bytes> {
    bytes.chunks(SNAPSHOT_VALUE_BYTES_MAX).map(|chunk| bytes.slice_ref(chunk)).collect()
}

/// Encodes items of `item_bytes` each as values that hold whole items.
fn encode_list<T>(items: &[T], item_bytes: usize, encode: impl Fn(&T, &mut Vec<u8>)) -> Vec<Bytes> {
    let value = |chunk: &[T]| {
        let mut out = Vec::with_capacity(chunk.len() * item_bytes);
        chunk.iter().for_each(|item| encode(item, &mut out));
        out.into()
    };
    items.chunks(SNAPSHOT_VALUE_BYTES_MAX / item_bytes).map(value).collect()
}

fn decode_list<T, const N: usize>(values: &[Bytes], decode: impl Fn(&[u8; N]) -> T) -> Option<Vec<T>> {
    let mut items = Vec::new();
    for value in values {
        let (stored, []) = value.as_chunks() else { return None };
        items.extend(stored.iter().map(&decode));
    }
    Some(items)
}

fn encode_bundle(bundle: &BundleMeta, out: &mut Vec<u8>) {
    meta::encode(&bundle.span, out);
    out.extend_from_slice(&bundle.segments.to_le_bytes());
    out.extend_from_slice(&bundle.file_bytes.to_le_bytes());
}

fn decode_bundle(stored: &[u8; BUNDLE_BYTES]) -> BundleMeta {
    BundleMeta {
        span: meta::decode(&field(stored, 0)),
        segments: u32::from_le_bytes(field(stored, meta::BYTES)),
        file_bytes: u64::from_le_bytes(field(stored, meta::BYTES + 4)),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use redb::ReadableTable;

    use super::*;
    use crate::lossy::LossyDisk;
    use millpond_base::entry::SegmentMeta;

    const SHARD: ShardId = ShardId(2);

    fn snapshot(index: u64, chunks: usize) -> ShardSnapshot {
        let meta = |at: u64| SegmentMeta {
            from: Offset(at * 10),
            to: Offset(at * 10 + 9),
            bytes: 5,
            hash: u128::MAX - u128::from(at),
            digest: 3,
            min_timestamp: -1,
            max_timestamp: 1,
            raw_bytes: at,
        };
        ShardSnapshot {
            tier: Vec::new(),
            fence: RaftIndex(0),
            shard: SHARD,
            position: RaftPosition { index: RaftIndex(index), term: Term(3) },
            first_offset: Offset(0),
            next_offset: Offset(8_000),
            time: 99,
            segments: (0..800).map(meta).collect(),
            bundles: Vec::new(),
            keys: vec![Bytes::from(vec![7; SNAPSHOT_VALUE_BYTES_MAX]); chunks],
            streams: vec![Bytes::from_static(b"streams")],
        }
    }

    fn bytes_of(disk: &LossyDisk, path: &str) -> Vec<u8> {
        let file = disk.open(path, OpenMode::Read).unwrap();
        let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
        file.read_at(0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_snapshot_round_trips_and_reading_does_not_change_the_file() {
        let disk = LossyDisk::new(1);
        let written = snapshot(5, 3);
        write(&disk, &written, b"conf").unwrap();
        disk.crash();
        let before = bytes_of(&disk, &path(SHARD, RaftIndex(5)));
        let found = latest(&disk, SHARD).unwrap();
        assert!(found.damaged.is_empty());
        assert_eq!(found.newest, Some(StoredShardSnapshot { snapshot: written, conf: Bytes::from_static(b"conf") }));
        assert_eq!(bytes_of(&disk, &path(SHARD, RaftIndex(5))), before);
    }

    /// Returns a file's values by section and number, without their checksums.
    fn values(disk: &LossyDisk, path: &str) -> BTreeMap<(u64, u64), Vec<u8>> {
        let overlay = CopyOnWriteBackend::new(disk.open(path, OpenMode::Read).unwrap()).unwrap();
        let database = redb::Builder::new().create_with_backend(overlay).unwrap();
        let table = database.begin_read().unwrap().open_table(VALUES).unwrap();
        let value = |(key, value): (redb::AccessGuard<'_, u64>, redb::AccessGuard<'_, &[u8]>)| {
            ((key.value() >> 32, key.value() & 0xffff_ffff), value.value()[SUM_BYTES..].to_vec())
        };
        table.iter().unwrap().map(|entry| value(entry.unwrap())).collect()
    }

    #[test]
    fn the_stored_values_match_the_documented_format() {
        let disk = LossyDisk::new(1);
        let mut written = snapshot(5, 1);
        written.segments.truncate(2);
        written.segments.remove(0);
        written.first_offset = Offset(10);
        write(&disk, &written, b"conf").unwrap();
        let values = values(&disk, &path(SHARD, RaftIndex(5)));
        let hex = |key| values[&key].iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let header = "02 02000000 0500000000000000 0300000000000000 401f000000000000 6300000000000000 \
                    01000000 01000000 01000000 01000000 00000000 0a00000000000000";
        assert_eq!(hex((0, 0)), header.replace(' ', ""));
        assert_eq!(values[&(1, 0)], b"conf");
        let segment = "0a00000000000000 1300000000000000 0500000000000000 feffffffffffffffffffffffffffffff \
                       03000000000000000000000000000000 ffffffffffffffff 0100000000000000 0100000000000000";
        assert_eq!(hex((2, 0)), segment.replace(' ', ""));
        assert_eq!((values[&(3, 0)].len(), &values[&(4, 0)][..]), (SNAPSHOT_VALUE_BYTES_MAX, &b"streams"[..]));
        assert_eq!(values.len(), 5);
    }

    #[test]
    fn a_version_1_snapshot_has_first_offset_zero() {
        let disk = LossyDisk::new(1);
        let (index, written) = (RaftIndex(5), snapshot(5, 0));
        write(&disk, &written, b"conf").unwrap();
        let path = path(SHARD, index);
        let database = database_on(disk.open(&path, OpenMode::ReadWrite).unwrap(), &path).unwrap();
        let transaction = database.begin_write().unwrap();
        let mut table = transaction.open_table(VALUES).unwrap();
        let mut header = table.get(0).unwrap().unwrap().value()[SUM_BYTES..].to_vec();
        header[0] = VERSION_1;
        header.truncate(HEADER_BYTES_V1);
        let sum = value_sum(SHARD, index, 0, &header).to_le_bytes();
        table.insert(0, [&sum[..], &header].concat().as_slice()).unwrap();
        drop(table);
        transaction.commit().unwrap();
        drop(database);
        assert_eq!(read(&disk, SHARD, index).unwrap().snapshot, written);
    }

    #[test]
    fn a_metadata_snapshot_round_trips_with_a_state_of_several_chunks() {
        let disk = LossyDisk::new(2);
        assert_eq!(latest_metadata(&disk).unwrap().newest, None);
        let written = StoredMetadataSnapshot {
            position: RaftPosition { index: RaftIndex(9), term: Term(1) },
            conf: Bytes::new(),
            state: (0..200_000_u32).map(|at| at.to_le_bytes()[0]).collect::<Vec<u8>>().into(),
        };
        write_metadata(&disk, &written).unwrap();
        assert_eq!(latest_metadata(&disk).unwrap().newest, Some(written));
    }

    #[test]
    fn latest_returns_the_newest_intact_snapshot_and_reports_the_damaged_one() {
        let disk = LossyDisk::new(3);
        for index in [4, 12, 30] {
            write(&disk, &snapshot(index, 0), b"").unwrap();
        }
        let file = disk.open(&path(SHARD, RaftIndex(30)), OpenMode::ReadWrite).unwrap();
        file.write_at(0, &[&[0; 8192]]).unwrap();
        let found = latest(&disk, SHARD).unwrap();
        assert_eq!(found.newest.unwrap().snapshot.position.index, RaftIndex(12));
        assert_eq!(found.damaged[0].0, RaftIndex(30));
        remove_older(&disk, SHARD, RaftIndex(12)).unwrap();
        assert!(matches!(read(&disk, SHARD, RaftIndex(4)), Err(SnapshotError::Io { .. })));
        read(&disk, SHARD, RaftIndex(12)).unwrap();
    }

    #[test]
    fn a_snapshot_renamed_to_another_index_is_damaged() {
        let disk = LossyDisk::new(4);
        write(&disk, &snapshot(4, 0), b"").unwrap();
        disk.rename(&path(SHARD, RaftIndex(4)), &path(SHARD, RaftIndex(5))).unwrap();
        assert!(matches!(read(&disk, SHARD, RaftIndex(5)), Err(SnapshotError::Damaged { .. })));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn a_crash_while_writing_leaves_the_old_or_the_new_snapshot(seed in any::<u64>(), after in 0_u64..60) {
            let disk = LossyDisk::new(seed);
            write(&disk, &snapshot(1, 0), b"old").unwrap();
            disk.power_off_after(after);
            let done = write(&disk, &snapshot(2, 1), b"new").is_ok();
            disk.crash();
            let found = latest(&disk, SHARD).unwrap();
            prop_assert!(found.damaged.is_empty());
            let index = found.newest.unwrap().snapshot.position.index;
            prop_assert!(index == RaftIndex(2) || !done && index == RaftIndex(1));
            write(&disk, &snapshot(2, 1), b"new").unwrap();
        }

        #[test]
        fn a_bit_flip_is_detected_or_harmless(seed in any::<u64>(), flips in prop::collection::vec(any::<u64>(), 8)) {
            let disk = LossyDisk::new(seed);
            let written = StoredShardSnapshot { snapshot: snapshot(6, 2), conf: Bytes::from_static(b"conf") };
            write(&disk, &written.snapshot, &written.conf).unwrap();
            let path = path(SHARD, RaftIndex(6));
            let len = bytes_of(&disk, &path).len() as u64;
            for flip in flips {
                let (offset, bit) = ((flip >> 3) % len.min(300_000), u8::try_from(flip % 8).unwrap());
                disk.flip_bit(&path, offset, bit);
                if let Ok(read) = read(&disk, SHARD, RaftIndex(6)) {
                    prop_assert!(read == written);
                }
                disk.flip_bit(&path, offset, bit);
            }
        }
    }
}
