//! The disk side of snapshot transfer: describing the newest snapshot on the source, and installing a received one. This module does not
//! know where the bytes come from or when to transfer.
//!
//! A file in transfer is stored in its shard's directory under its final name plus `.part`. Replica startup neither reads nor deletes such
//! files. [`install`] renames them in this order: rename the segments, sync the directory, rename the snapshot that references them, sync
//! the directory. A crash therefore leaves either the old state or the new one:
//!
//! - If a snapshot has its final name, so do all segments that it references.
//! - An intact segment that the local snapshot references is never replaced with different bytes. Two replicas may encode the same records
//!   differently. If the local segment is intact, it is kept and the new snapshot is rewritten to reference it.
//!
//! Bundles are not transferred. The receiver keeps those of its own whose records the source has too, and lists the other segments singly
//! until it has bundled them itself.
//!
//! Segments that the new state does not reference are deleted when a replica starts from it. Older snapshots are deleted with the next
//! snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, RaftPosition, SegmentMeta, ShardSnapshot, segment_offsets, spans};
use millpond_base::id::{Offset, ShardId};

use super::bundle;
use super::disk::{Disk, DiskFile, OpenMode, is_sync_due, remove_if_exists, remove_unless_leased};
use super::repair::{REPAIR_SUFFIX, remove_part};
use super::segment::{SegmentError, hash_in_chunks, shard_dir};
use super::snapshot::{self, SnapshotError, failed, file_names};

/// The suffix of a partially transferred file.
pub const PART_SUFFIX: &str = ".part";

/// The position and files of the newest snapshot on the node that serves a transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotDescription {
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The length and hash of the snapshot file.
    pub file: FileChecksum,
    /// The segments that the snapshot lists, in offset order.
    pub segments: Vec<SegmentMeta>,
    pub bundles: Vec<BundleMeta>,
}

impl SnapshotDescription {
    /// Lists up to `limit` segments from offset `from`, including those in bundles. A bundle that `is_held` accepts is not read, and its
    /// span stands for its segments. Also returns the offset at which the rest starts.
    ///
    /// # Errors
    /// Fails with the first offset of a bundle that cannot be read.
    pub fn page(
        &self,
        disk: &dyn Disk,
        shard: ShardId,
        from: Offset,
        limit: usize,
        is_held: impl Fn(&SegmentMeta) -> bool,
    ) -> Result<(Vec<SegmentMeta>, Option<Offset>), (Offset, SegmentError)> {
        let mut page = Vec::new();
        for span in spans(&self.segments, &self.bundles).into_iter().filter(|span| span.to >= from) {
            match find_bundle(&self.bundles, span.offsets()) {
                Some(bundle) if !is_held(&span) => {
                    let segments = bundle::segments_of(disk, shard, bundle).map_err(|error| (span.from, error))?;
                    page.extend(segments.into_iter().filter(|meta| meta.to >= from));
                }
                Some(_) | None => page.push(span),
            }
            if let Some(next) = page.get(limit).map(|next| next.from) {
                page.truncate(limit);
                return Ok((page, Some(next)));
            }
        }
        Ok((page, None))
    }
}

/// Returns the bundle, among some in offset order, whose range contains these offsets.
pub(crate) fn find_bundle(bundles: &[BundleMeta], (from, to): (Offset, Offset)) -> Option<&BundleMeta> {
    bundles.get(bundles.partition_point(|bundle| bundle.span.to < to)).filter(|bundle| bundle.span.from <= from)
}

/// A file's length and xxh3-128.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileChecksum {
    pub bytes: u64,
    pub hash: u128,
}

/// The contents of a shard's directory before a transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalShardFiles {
    /// The length of each file, by name, except for bundles and their segments.
    pub files: BTreeMap<String, u64>,
    /// The segments that the newest intact local snapshot lists.
    pub segments: Vec<SegmentMeta>,
    /// The bundles that it lists and whose files exist.
    pub bundles: Vec<BundleMeta>,
}

/// A fully received snapshot that is not installed yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedSnapshot {
    pub shard: ShardId,
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The segments in the source's manifest, except those in `kept_bundles`.
    pub segments: Vec<SegmentMeta>,
    /// The received files that still have the temporary `.part` suffix. The others already have their final names.
    pub part_files: BTreeSet<String>,
    /// Local segments that are kept instead of the source's segments with the same names.
    pub kept_segments: Vec<SegmentMeta>,
    /// Local bundles that are kept instead of the source's segments with the same records.
    pub kept_bundles: Vec<BundleMeta>,
}

/// A snapshot that has been installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstalledSnapshot {
    /// The last Raft entry in the snapshot.
    pub position: RaftPosition,
    /// The Raft group's encoded membership as of the snapshot.
    pub conf: Bytes,
}

/// The result of installing a received snapshot with [`install`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotInstallOutcome {
    /// The snapshot is installed and durable.
    Done(InstalledSnapshot),
    /// The named file is missing. Nothing was changed.
    MissingFile(String),
    /// The snapshot is damaged or does not match its manifest. Nothing was changed.
    Mismatch(String),
}

/// Describes a group's newest intact snapshot, if any. Reads the whole snapshot file.
pub fn describe_newest(disk: &dyn Disk, shard: ShardId) -> Result<Option<SnapshotDescription>, SnapshotError> {
    let Some(stored) = snapshot::latest(disk, shard)?.newest else { return Ok(None) };
    let ShardSnapshot { position, segments, bundles, .. } = stored.snapshot;
    let file = checksum_file(disk, shard, &snapshot::name(position.index))?;
    Ok(file.map(|file| SnapshotDescription { position, file, segments, bundles }))
}

/// Returns whether a snapshot's file and the files that it lists exist.
pub fn all_files_exist(disk: &dyn Disk, shard: ShardId, snapshot: &SnapshotDescription) -> Result<bool, SnapshotError> {
    let names = file_names(disk, shard)?;
    let listed = snapshot.segments.iter().map(SegmentMeta::name).chain(snapshot.bundles.iter().map(BundleMeta::name));
    Ok(listed.chain([snapshot::name(snapshot.position.index)]).all(|name| names.contains(&name)))
}

/// Reads a chunk of a file. Returns `None` if the file does not exist or is too short.
pub fn read_chunk(disk: &dyn Disk, path: &str, offset: u64, len: usize) -> Result<Option<Bytes>, SnapshotError> {
    let file = match disk.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open", path)(error)),
    };
    let mut chunk = vec![0; len];
    match file.read_at(offset, &mut chunk) {
        Ok(()) => Ok(Some(chunk.into())),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}

/// Lists a group's files and the segments of its newest snapshot.
pub fn list_local(disk: &dyn Disk, shard: ShardId) -> Result<LocalShardFiles, SnapshotError> {
    let (dir, names) = (shard_dir(shard), file_names(disk, shard)?);
    let newest =
        snapshot::latest(disk, shard)?.newest.map(|stored| (stored.snapshot.segments, stored.snapshot.bundles));
    let (segments, mut bundles) = newest.unwrap_or_default();
    bundles.retain(|bundle| names.contains(&bundle.name()));
    let is_bundled = |name: &String| {
        name.ends_with(".bundle")
            || segment_offsets(name).is_some_and(|offsets| find_bundle(&bundles, offsets).is_some())
    };
    let mut files = BTreeMap::new();
    for name in names.into_iter().filter(|name| !is_bundled(name)) {
        let path = format!("{dir}/{name}");
        let file = disk.open(&path, OpenMode::Read).map_err(failed("open", &path))?;
        files.insert(name, file.len().map_err(failed("get the size of", &path))?);
    }
    Ok(LocalShardFiles { files, segments, bundles })
}

/// Writes a chunk of a `.part` file at `offset`, first truncating any data beyond `offset`. At offset 0 the file is recreated, with space
/// reserved for its final size `bytes`.
///
/// The file is not durable until [`checksum_file`] is called. It is synced periodically, so that the final sync is short.
pub fn append(
    disk: &dyn Disk,
    shard: ShardId,
    name: &str,
    bytes: u64,
    offset: u64,
    chunk: &[u8],
) -> Result<(), SnapshotError> {
    let dir = shard_dir(shard);
    let path = format!("{dir}/{name}{PART_SUFFIX}");
    let file = if offset == 0 {
        disk.create_dir(&dir).map_err(failed("create", &dir))?;
        remove_if_exists(disk, &path).map_err(failed("remove", &path))?;
        let file = disk.open(&path, OpenMode::CreateNew).map_err(failed("create", &path))?;
        file.reserve(bytes).map_err(failed("reserve space for", &path))?;
        file
    } else {
        disk.open(&path, OpenMode::ReadWrite).map_err(failed("open", &path))?
    };
    let len = file.len().map_err(failed("get the size of", &path))?;
    if len < offset {
        return Err(failed("append to", &path)(io::ErrorKind::UnexpectedEof.into()));
    }
    if len > offset {
        file.set_len(offset).map_err(failed("truncate", &path))?;
    }
    file.write_at(offset, &[chunk]).map_err(failed("write", &path))?;
    if is_sync_due(offset, chunk.len()) {
        sync(disk, &*file, &path)?;
    }
    Ok(())
}

/// Syncs a `.part` file. Deletes it if the sync fails, because its content on disk is then unknown.
fn sync(disk: &dyn Disk, file: &dyn DiskFile, path: &str) -> Result<(), SnapshotError> {
    if let Err(error) = file.sync() {
        remove_if_exists(disk, path).map_err(failed("remove", path))?;
        return Err(failed("sync", path)(error));
    }
    Ok(())
}

/// Returns a file's length and hash, or `None` if it does not exist. If `name` ends in `.part`, the file is synced first.
pub fn checksum_file(disk: &dyn Disk, shard: ShardId, name: &str) -> Result<Option<FileChecksum>, SnapshotError> {
    let path = format!("{}/{name}", shard_dir(shard));
    let copy = name.ends_with(PART_SUFFIX);
    let file = match disk.open(&path, if copy { OpenMode::ReadWrite } else { OpenMode::Read }) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open", &path)(error)),
    };
    if copy {
        sync(disk, &*file, &path)?;
    }
    let bytes = file.len().map_err(failed("get the size of", &path))?;
    let hash = hash_in_chunks(bytes, |at, into| file.read_at(at, into)).map_err(failed("read", &path))?;
    Ok(Some(FileChecksum { bytes, hash }))
}

/// Durably installs a fully received snapshot and deletes the leftovers of other transfers. The caller needs exclusive access to the
/// directory. Segments that the snapshot does not reference are kept until the replica starts from it.
pub fn install(disk: &dyn Disk, incoming: &ReceivedSnapshot) -> Result<SnapshotInstallOutcome, SnapshotError> {
    let (shard, index) = (incoming.shard, incoming.position.index);
    let (dir, snapshot_name) = (shard_dir(shard), snapshot::name(index));
    let current_name = |name: &str| {
        if incoming.part_files.contains(name) { format!("{name}{PART_SUFFIX}") } else { name.to_owned() }
    };
    let names = file_names(disk, shard)?;
    let needed = incoming.segments.iter().map(SegmentMeta::name).chain([snapshot_name.clone()]);
    let needed = needed.chain(incoming.kept_bundles.iter().map(BundleMeta::name));
    if let Some(lacking) = needed.map(|name| current_name(&name)).find(|name| !names.contains(name)) {
        return Ok(SnapshotInstallOutcome::MissingFile(lacking));
    }
    let read = snapshot::read_from(disk, format!("{dir}/{}", current_name(&snapshot_name)), shard, index);
    let mut stored = match read {
        Ok(stored) => stored,
        Err(error @ SnapshotError::Damaged { .. }) => return Ok(SnapshotInstallOutcome::Mismatch(error.to_string())),
        Err(error) => return Err(error),
    };
    if stored.snapshot.position != incoming.position || !has_same_records(&stored.snapshot, incoming) {
        let why = format!("the received snapshot through index {index} does not match its manifest");
        return Ok(SnapshotInstallOutcome::Mismatch(why));
    }
    let reused = reused_segments(disk, incoming)?;
    let rename_part = |name: &str| {
        let (from, to) = (format!("{dir}/{name}{PART_SUFFIX}"), format!("{dir}/{name}"));
        disk.rename(&from, &to).map_err(failed("rename", &from))
    };
    for name in incoming.part_files.iter().filter(|name| **name != snapshot_name) {
        rename_part(name)?;
    }
    disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
    let own: BTreeMap<_, _> = incoming.kept_segments.iter().map(|meta| (meta.offsets(), *meta)).collect();
    let entry = |meta: &SegmentMeta| {
        let kept = reused.get(&meta.offsets()).filter(|current| current.digest == meta.digest);
        *kept.or_else(|| own.get(&meta.offsets())).unwrap_or(meta)
    };
    let segments: Vec<_> = incoming.segments.iter().map(entry).collect();
    if (&stored.snapshot.segments, &stored.snapshot.bundles) != (&segments, &incoming.kept_bundles) {
        (stored.snapshot.segments, stored.snapshot.bundles) = (segments, incoming.kept_bundles.clone());
        snapshot::write(disk, &stored.snapshot, &stored.conf)?;
    } else if incoming.part_files.contains(&snapshot_name) {
        rename_part(&snapshot_name)?;
        disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
    }
    remove_part_files(disk, shard)?;
    Ok(SnapshotInstallOutcome::Done(InstalledSnapshot { position: incoming.position, conf: stored.conf }))
}

/// Returns the current entries of the local segments that a transfer did not fetch. The eraser may have rewritten one since it was listed.
fn reused_segments(
    disk: &dyn Disk,
    incoming: &ReceivedSnapshot,
) -> Result<BTreeMap<(Offset, Offset), SegmentMeta>, SnapshotError> {
    let local = list_local(disk, incoming.shard)?;
    let is_reused = |meta: &SegmentMeta| {
        !incoming.part_files.contains(&meta.name()) && local.files.get(&meta.name()) == Some(&meta.bytes)
    };
    // The bundler may then have put it in a new bundle. If that cannot be read, the scrubber corrects the entry.
    let new_bundles = local.bundles.iter().filter(|bundle| !incoming.kept_bundles.contains(bundle));
    let bundled = new_bundles.flat_map(|meta| bundle::segments_of(disk, incoming.shard, meta).unwrap_or_default());
    let bundled = bundled.filter(|meta| !incoming.part_files.contains(&meta.name()));
    Ok(local.segments.into_iter().filter(is_reused).chain(bundled).map(|meta| (meta.offsets(), meta)).collect())
}

/// Returns whether the files to be installed hold exactly the records that the received snapshot lists, however the two are bundled.
fn has_same_records(snapshot: &ShardSnapshot, incoming: &ReceivedSnapshot) -> bool {
    let ranges = |spans: Vec<SegmentMeta>| -> Vec<_> {
        let runs = spans.chunk_by(|a, b| a.to.0.checked_add(1) == Some(b.from.0));
        runs.filter_map(SegmentMeta::joined).map(|run| (run.offsets(), run.digest)).collect()
    };
    ranges(spans(&snapshot.segments, &snapshot.bundles)) == ranges(spans(&incoming.segments, &incoming.kept_bundles))
}

/// Deletes all files of a group whose replica was removed. Returns `false` if leased files remain for a later call.
pub fn clear(disk: &dyn Disk, shard: ShardId) -> Result<bool, SnapshotError> {
    let (dir, names_before) = (shard_dir(shard), file_names(disk, shard)?);
    for name in &names_before {
        let path = format!("{dir}/{name}");
        remove_unless_leased(disk, &path).map_err(failed("remove", &path))?;
    }
    if !names_before.is_empty() {
        disk.sync_dir(&dir).map_err(failed("sync", &dir))?;
    }
    Ok(file_names(disk, shard)?.is_empty())
}

/// Deletes the leftovers of unfinished transfers, except the scrubber's repair files, which it deletes itself.
pub fn remove_part_files(disk: &dyn Disk, shard: ShardId) -> Result<(), SnapshotError> {
    let repair_suffix = format!("{REPAIR_SUFFIX}{PART_SUFFIX}");
    for name in
        file_names(disk, shard)?.iter().filter(|name| name.ends_with(PART_SUFFIX) && !name.ends_with(&repair_suffix))
    {
        remove_part(disk, shard, name)?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
