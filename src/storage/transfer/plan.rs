//! Tracks the progress through a source's manifest and decides the next action for each file. It performs no actions itself.

use std::collections::BTreeMap;

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, SegmentMeta};
use millpond_base::id::NodeId;

use super::wire::{ManifestFileId, SnapshotManifest};
use crate::snapshot_transfer::{FileChecksum, PART_SUFFIX, find_bundle};

/// A complete file that is already in the shard's directory. `hash` is set if the local snapshot has it, or once the file has been hashed.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalFile {
    pub(super) bytes: u64,
    pub(super) hash: Option<u128>,
}

/// A partly downloaded file, stored with the `.part` suffix.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartialFile {
    pub(super) bytes: u64,
    /// The hash of the source file that its chunks came from, or `None` if an earlier transfer left it.
    pub(super) source_hash: Option<u128>,
    /// The verified hash, once the file is complete.
    pub(super) hash: Option<u128>,
}

/// A file that a snapshot transfer must obtain, with its expected length and hash.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileToFetch {
    pub(super) file: ManifestFileId,
    pub(super) expected: FileChecksum,
    /// The sum of a segment's record digests. `None` for the snapshot file.
    pub(super) digest: Option<u128>,
}

/// The next step to obtain one file of a snapshot: nothing, hash the local file, or fetch from an offset.
#[derive(Debug)]
pub(super) enum FileFetchAction {
    Nothing,
    Checksum(String),
    FetchFrom(u64),
}

/// A snapshot transfer's progress through the files that one source node listed.
#[derive(Debug)]
pub(super) struct FetchPlan {
    pub(super) source: NodeId,
    /// The source's manifest, without the segments in `kept_bundles`.
    pub(super) manifest: SnapshotManifest,
    /// The local bundles whose records the source has too.
    pub(super) kept_bundles: Vec<BundleMeta>,
    /// The index of the current file. All earlier files are complete.
    pub(super) at: usize,
    /// The total size of the completed files, and of all files in the transfer.
    pub(super) bytes: (u64, u64),
    /// The offset up to which the current file has been requested.
    pub(super) requested: u64,
    /// Received chunks of the current file that are not written yet, by offset.
    pub(super) received: BTreeMap<u64, Bytes>,
}

/// The way in which an existing local file satisfies a manifest entry.
#[derive(Debug)]
pub(super) enum LocalFileMatch {
    /// The local file is identical to the source node's file.
    Identical,
    /// The local segment is an intact, different encoding of the same records.
    Equivalent(SegmentMeta),
}

impl FileToFetch {
    /// Returns whether the local file can be used instead of fetching this one: it is identical, or encodes the same records differently.
    /// Returns `None` otherwise.
    pub(super) fn local_match(&self, local: Option<&LocalFile>, own: Option<&SegmentMeta>) -> Option<LocalFileMatch> {
        let local = local?;
        let found = FileChecksum { bytes: local.bytes, hash: local.hash? };
        if found == self.expected {
            return Some(LocalFileMatch::Identical);
        }
        let own = own.filter(|own| self.digest == Some(own.digest));
        own.filter(|own| found == FileChecksum { bytes: own.bytes, hash: own.hash })
            .map(|own| LocalFileMatch::Equivalent(*own))
    }

    /// Returns the next action for the file `name`.
    pub(super) fn next_action(
        &self,
        local: Option<&LocalFile>,
        own: Option<&SegmentMeta>,
        part: Option<&PartialFile>,
        name: &str,
    ) -> FileFetchAction {
        if self.local_match(local, own).is_some() {
            return FileFetchAction::Nothing;
        }
        let same_records = own.filter(|own| self.digest == Some(own.digest));
        let length_fits = |local: &LocalFile| {
            local.bytes == self.expected.bytes || same_records.is_some_and(|own| own.bytes == local.bytes)
        };
        if local.is_some_and(|local| local.hash.is_none() && length_fits(local)) {
            return FileFetchAction::Checksum(name.to_owned());
        }
        let usable = part.filter(|part| {
            part.bytes <= self.expected.bytes
                && part.source_hash.is_none_or(|of| of == self.expected.hash)
                && part.hash.is_none_or(|hash| hash == self.expected.hash)
        });
        match usable {
            None => FileFetchAction::FetchFrom(0),
            Some(part) if part.hash == Some(self.expected.hash) => FileFetchAction::Nothing,
            Some(part) if part.bytes == self.expected.bytes => {
                FileFetchAction::Checksum(format!("{name}{PART_SUFFIX}"))
            }
            Some(part) => FileFetchAction::FetchFrom(part.bytes),
        }
    }
}

impl FetchPlan {
    pub(super) fn new(source: NodeId, mut manifest: SnapshotManifest, local_bundles: &[BundleMeta]) -> Self {
        let is_shared = |bundle: &&BundleMeta| bundle.span.find_in(&manifest.segments).is_some();
        let kept_bundles: Vec<BundleMeta> = local_bundles.iter().filter(is_shared).copied().collect();
        manifest.segments.retain(|meta| find_bundle(&kept_bundles, meta.offsets()).is_none());
        let bytes = manifest.segments.iter().map(|meta| meta.bytes).fold(manifest.bytes, u64::saturating_add);
        Self { source, manifest, kept_bundles, at: 0, bytes: (0, bytes), requested: 0, received: BTreeMap::new() }
    }

    pub(super) fn files(&self) -> usize {
        self.manifest.segments.len() + 1
    }

    /// Returns the file at index `at`. The segments come first, then the snapshot.
    pub(super) fn target(&self, at: usize) -> Option<FileToFetch> {
        if at == self.manifest.segments.len() {
            return Some(FileToFetch { file: ManifestFileId::Snapshot, expected: self.manifest.file(), digest: None });
        }
        let meta = self.manifest.segments.get(at)?;
        let expected = FileChecksum { bytes: meta.bytes, hash: meta.hash };
        Some(FileToFetch {
            file: ManifestFileId::Segment { from: meta.from, to: meta.to },
            expected,
            digest: Some(meta.digest),
        })
    }

    pub(super) fn name(&self, file: ManifestFileId) -> String {
        file.name(self.manifest.position.index)
    }
}
