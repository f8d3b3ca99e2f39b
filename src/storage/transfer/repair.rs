//! Selects the files to fetch from a peer to replace a damaged one, and compares the segments of two replicas. This module does no I/O.

use millpond_base::entry::{RaftPosition, SegmentMeta, segments_within};
use millpond_base::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_base::limits::TRANSFER_CHUNK_BYTES;

use super::wire::{ManifestFileId, SnapshotChunkRequest, SnapshotManifest};
use crate::snapshot_transfer::FileChecksum;

/// A damaged local file that needs a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamagedFile {
    /// A segment, as the newest local snapshot describes it. Another replica may encode its records differently.
    Segment(SegmentMeta),
    /// The snapshot at this Raft index. Only a snapshot at the same index can replace it, because the Raft log continues from there.
    Snapshot(RaftIndex),
}

/// A file on another node that can replace a damaged local file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacementFile {
    Segment(SegmentMeta),
    Snapshot(RaftPosition, FileChecksum),
}

impl ReplacementFile {
    /// Returns the file's identifier in requests to the source.
    #[must_use]
    pub const fn file(&self) -> ManifestFileId {
        match self {
            Self::Segment(meta) => ManifestFileId::Segment { from: meta.from, to: meta.to },
            Self::Snapshot(..) => ManifestFileId::Snapshot,
        }
    }

    /// Returns the file's final local name.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Segment(meta) => meta.name(),
            Self::Snapshot(position, _) => ManifestFileId::Snapshot.name(position.index),
        }
    }

    #[must_use]
    pub const fn bytes(&self) -> u64 {
        match self {
            Self::Segment(meta) => meta.bytes,
            Self::Snapshot(_, checksum) => checksum.bytes,
        }
    }

    /// Returns the chunk requests that cover the file, in order.
    pub fn chunk_requests(
        &self,
        shard: ShardId,
        lease: u64,
    ) -> impl Iterator<Item = SnapshotChunkRequest> + Send + use<> {
        let (file, bytes, chunk) = (self.file(), self.bytes(), TRANSFER_CHUNK_BYTES as u64);
        (0..bytes.div_ceil(chunk)).map(move |at| {
            let offset = at * chunk;
            let length = u32::try_from(chunk.min(bytes - offset)).expect("a chunk's length fits in u32");
            SnapshotChunkRequest { shard, lease, file, offset, length }
        })
    }
}

/// Finds an exact replacement for `wanted` in a source's manifest.
///
/// # Errors
/// Returns a description of why the source has none.
pub fn find(source: NodeId, manifest: &SnapshotManifest, wanted: &DamagedFile) -> Result<ReplacementFile, String> {
    match wanted {
        DamagedFile::Segment(own) => {
            let theirs = manifest.segments.iter().find(|meta| (meta.from, meta.to) == (own.from, own.to));
            match theirs {
                Some(theirs) if theirs.digest == own.digest => Ok(ReplacementFile::Segment(*theirs)),
                Some(_) => Err(format!("{} on node {source} has different records", own.name())),
                None => Err(format!("node {source} has no {}", own.name())),
            }
        }
        DamagedFile::Snapshot(index) if manifest.position.index == *index => {
            Ok(ReplacementFile::Snapshot(manifest.position, manifest.file()))
        }
        DamagedFile::Snapshot(index) => {
            let found = manifest.position.index;
            Err(format!(
                "the newest snapshot of node {source} is through index {found}, but the one through {index} is needed"
            ))
        }
    }
}

/// Selects the files to fetch from a source to replace a damaged file. If the two replicas compacted differently, this may be several
/// segments or one larger one. The whole range between two segment boundaries that both replicas share is then replaced.
///
/// # Errors
/// Returns a description of why the source has no replacement.
pub fn replacements(
    source: NodeId,
    manifest: &SnapshotManifest,
    wanted: &DamagedFile,
) -> Result<Vec<ReplacementFile>, String> {
    let exact = find(source, manifest, wanted);
    let (DamagedFile::Segment(own), Err(why)) = (wanted, &exact) else {
        return exact.map(|replacement| vec![replacement]);
    };
    let theirs = || manifest.segments.iter().filter(|meta| meta.overlaps(own.offsets()));
    let all = SegmentMeta::joined(theirs());
    let holds_more = all.is_some_and(|all| {
        all.from <= own.from && own.to <= all.to && (all.offsets() != own.offsets() || all.digest == own.digest)
    });
    if holds_more { Ok(theirs().copied().map(ReplacementFile::Segment).collect()) } else { Err(why.clone()) }
}

/// Returns the offset ranges of the local segments and bundle spans whose records differ on the other replica. In that case one replica has
/// diverged from what the group committed. A range is compared only if it ends at segment boundaries there too.
#[must_use]
pub fn diverging_segments(own: &[SegmentMeta], theirs: &[SegmentMeta]) -> Vec<(Offset, Offset)> {
    let diverges = |own: &&SegmentMeta| {
        segments_within(theirs, own.offsets(), |meta| meta).is_some() && own.find_in(theirs).is_none()
    };
    own.iter().filter(diverges).map(SegmentMeta::offsets).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use millpond_base::id::Term;

    const PEER: NodeId = NodeId(2);

    fn meta(from: u64, to: u64, digest: u128) -> SegmentMeta {
        SegmentMeta {
            from: Offset(from),
            to: Offset(to),
            bytes: 7,
            hash: 9,
            digest,
            min_timestamp: 0,
            max_timestamp: 1,
            raw_bytes: 1,
        }
    }

    fn manifest(segments: Vec<SegmentMeta>) -> SnapshotManifest {
        SnapshotManifest {
            next: None,
            lease: 1,
            position: RaftPosition { index: RaftIndex(40), term: Term(2) },
            bytes: 5,
            hash: 6,
            segments,
        }
    }

    #[test]
    fn a_replacement_needs_the_same_records_but_not_the_same_bytes() {
        let own = meta(10, 19, 3);
        let theirs = SegmentMeta { bytes: 900, hash: 1, ..own };
        let has = manifest(vec![meta(0, 9, 1), theirs]);
        assert_eq!(find(PEER, &has, &DamagedFile::Segment(own)), Ok(ReplacementFile::Segment(theirs)));
        let other = find(PEER, &has, &DamagedFile::Segment(meta(10, 19, 4))).unwrap_err();
        assert!(other.contains("different records"), "{other}");
        let none = find(PEER, &has, &DamagedFile::Segment(meta(10, 18, 3))).unwrap_err();
        assert!(none.contains("has no"), "{none}");
    }

    #[test]
    fn different_compaction_replaces_the_range_between_common_boundaries() {
        let has = manifest(vec![meta(0, 9, 1), meta(10, 39, 6), meta(40, 49, 4), meta(50, 59, 5)]);
        let of = |from, to, digest| {
            let offers = replacements(PEER, &has, &DamagedFile::Segment(meta(from, to, digest)))?;
            Ok::<_, String>(offers.iter().map(ReplacementFile::name).collect::<Vec<_>>())
        };
        let names = |at: &[usize]| Ok(at.iter().map(|at| has.segments[*at].name()).collect());
        assert_eq!(of(0, 9, 1), names(&[0]));
        assert_eq!(of(20, 29, 2), names(&[1]), "only the source has compacted");
        assert_eq!(of(40, 59, 9), names(&[2, 3]), "only this node has compacted");
        assert_eq!(of(30, 49, 9), names(&[1, 2]));
        assert!(of(40, 59, 8).unwrap_err().contains("has no"), "the records differ");
        assert!(of(0, 9, 2).unwrap_err().contains("different records"));
        assert!(of(50, 69, 5).unwrap_err().contains("has no"), "the source covers only part of the range");
    }

    #[test]
    fn only_a_snapshot_at_the_same_index_is_a_replacement() {
        let has = manifest(Vec::new());
        let replacement = find(PEER, &has, &DamagedFile::Snapshot(RaftIndex(40))).unwrap();
        assert_eq!(replacement, ReplacementFile::Snapshot(has.position, FileChecksum { bytes: 5, hash: 6 }));
        assert!(find(PEER, &has, &DamagedFile::Snapshot(RaftIndex(39))).unwrap_err().contains("through index 40"));
    }

    proptest! {
        #[test]
        fn chunk_requests_cover_the_file_once_and_in_order(bytes in 1..3_000_000_u64) {
            let replacement = ReplacementFile::Segment(SegmentMeta { bytes, ..meta(0, 9, 1) });
            let mut end = 0;
            for request in replacement.chunk_requests(ShardId(3), 8) {
                prop_assert_eq!(request.offset, end);
                prop_assert_eq!(SnapshotChunkRequest::decode(&request.encode()).unwrap(), Some(request));
                end += u64::from(request.length);
            }
            prop_assert_eq!(end, bytes);
        }

        #[test]
        fn every_segment_with_equal_offsets_and_different_records_is_found(
            own in prop::collection::btree_map(0..30_u64, (0..2_u64, 0..2_u128), 0..20),
            theirs in prop::collection::btree_map(0..30_u64, (0..2_u64, 0..2_u128), 0..20),
        ) {
            let metas = |of: &BTreeMap<u64, (u64, u128)>| -> Vec<SegmentMeta> {
                of.iter().map(|(at, (longer, digest))| meta(at * 10, at * 10 + 5 + longer, *digest)).collect()
            };
            let (own, theirs) = (metas(&own), metas(&theirs));
            let differs = |a: &&SegmentMeta| {
                theirs.iter().any(|b| (a.from, a.to) == (b.from, b.to) && a.digest != b.digest)
            };
            let expected: Vec<_> = own.iter().filter(differs).map(|meta| (meta.from, meta.to)).collect();
            prop_assert_eq!(diverging_segments(&own, &theirs), expected);
        }
    }
}
