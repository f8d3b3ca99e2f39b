//! Writes the segment and the snapshot of a seal, and registers them once they are durable.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_core::block::BlockFormat;
use millpond_core::cluster::ClusterState;
use millpond_core::entry::{BundleMeta, GroupMembership, RaftPosition, SegmentMeta, ShardSnapshot};
use millpond_core::id::{Offset, RaftIndex, ShardId};
use millpond_core::shard::{SealJob, SealedBlock};
use millpond_core::storage::disk::Disk;
use millpond_core::storage::segment::{Segment, SegmentWriter};
use millpond_core::storage::segment_list::{ListEntry, SegmentList};
use millpond_core::storage::snapshot::{self, StoredMetadataSnapshot};

use super::replace::splice_segments;
use super::{DroppedSegments, ShardStateMachine, StateMachine, StateMachineError};

/// The state captured for a seal, from which its segment and snapshot are written in the background.
#[derive(Debug)]
pub enum SealInput {
    /// A shard's head and state at the Raft entry that ordered the seal.
    Shard(Arc<SealJob>),
    /// The metadata group's state, which needs only a snapshot.
    Metadata {
        /// The last entry applied to `cluster`.
        position: RaftPosition,
        cluster: Arc<ClusterState>,
    },
}

impl SealInput {
    /// Returns the last entry that the seal covers.
    pub fn through(&self) -> RaftIndex {
        match self {
            Self::Shard(job) => job.position().index,
            Self::Metadata { position, .. } => position.index,
        }
    }

    pub fn shard(&self) -> ShardId {
        match self {
            Self::Shard(job) => job.shard(),
            Self::Metadata { .. } => ShardId::METADATA,
        }
    }

    /// Returns the first and last offset of the records that this seal writes to a segment.
    pub fn head(&self) -> Option<(Offset, Offset)> {
        if let Self::Shard(job) = self { job.offsets() } else { None }
    }

    /// Returns the first and last offset of the older segments to compact.
    pub fn compaction(&self) -> Option<(Offset, Offset)> {
        if let Self::Shard(job) = self { job.compaction() } else { None }
    }

    /// Returns the lowest offset that retention had not dropped at the seal.
    pub fn first_offset(&self) -> Offset {
        match self {
            Self::Shard(job) => job.first_offset(),
            Self::Metadata { .. } => Offset(0),
        }
    }

    /// Returns the lowest offset that was neither dropped nor in the tier at the seal.
    pub fn first_local(&self) -> Offset {
        if let Self::Shard(job) = self { job.first_local() } else { Offset(0) }
    }

    /// Encodes the sealed records, verifies them and writes them as a segment. Blocking.
    pub fn write_segment(
        &self,
        disk: &Arc<dyn Disk>,
        format: BlockFormat,
    ) -> Result<WrittenSegments, StateMachineError> {
        let Self::Shard(job) = self else { return Ok(WrittenSegments::default()) };
        let Some((from, _)) = job.offsets() else { return Ok(WrittenSegments::default()) };
        let mut writer = SegmentWriter::create(&**disk, job.shard(), from)?;
        let proof = job.encode(format, |SealedBlock { bytes, summary, streams }| {
            writer.push(&bytes, summary, &streams).map_err(StateMachineError::from)
        })?;
        let Some(proof) = proof else { return Ok(WrittenSegments::default()) };
        let meta = writer.finish(proof.digest)?;
        let segment = Segment::open(&**disk, job.shard(), &meta)?;
        Ok(WrittenSegments { segment: Some(Arc::new(segment)), compacted: None })
    }

    /// Writes the snapshot durably and deletes older ones. `members` is the membership at the seal. Blocking.
    pub fn write_snapshot(
        &self,
        disk: &Arc<dyn Disk>,
        manifest: SegmentManifest,
        members: &GroupMembership,
    ) -> Result<(), StateMachineError> {
        let conf = members.encode();
        match self {
            Self::Shard(job) => {
                let SegmentManifest { segments, mut bundles } = manifest;
                bundles.retain(|bundle| bundle.span.to >= job.first_local());
                snapshot::write(&**disk, &ShardSnapshot { bundles, ..job.snapshot(segments) }, &conf)?;
            }
            Self::Metadata { position, cluster } => {
                let (position, state) = (*position, cluster.encode().into());
                snapshot::write_metadata(&**disk, &StoredMetadataSnapshot { position, conf, state })?;
            }
        }
        Ok(snapshot::remove_older(&**disk, self.shard(), self.through())?)
    }
}

/// The segments and bundles of a shard, for its next snapshot. Empty for the metadata group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentManifest {
    segments: Vec<SegmentMeta>,
    bundles: Vec<BundleMeta>,
}

impl SegmentManifest {
    /// Returns the offset below which files may be deleted if the replica needs the records from `first` on. A leader may have bundled
    /// differently, so `first` can lie within a bundle, which keeps all its segments.
    pub fn first_needed(&self, first: Offset) -> Offset {
        self.bundles.iter().find(|bundle| bundle.span.overlaps((first, first))).map_or(first, |bundle| bundle.span.from)
    }
}

/// The segments that the sealer wrote for one seal.
#[derive(Clone, Debug, Default)]
pub struct WrittenSegments {
    /// The segment with the head's records, or `None` if no record arrived since the previous seal.
    segment: Option<Arc<Segment>>,
    /// The compaction output, if the seal requested a compaction and it succeeded.
    compacted: Option<Arc<Segment>>,
}

impl WrittenSegments {
    pub fn from_head(segment: Arc<Segment>) -> Self {
        Self { segment: Some(segment), compacted: None }
    }

    /// Returns the segment that the head was written to.
    pub fn head(&self) -> Option<&Arc<Segment>> {
        self.segment.as_ref()
    }

    /// Returns the uncompressed size of the sealed records.
    pub fn raw_bytes(&self) -> u64 {
        self.segment.as_ref().map_or(0, |segment| segment.meta().raw_bytes)
    }

    /// Returns the file size of the head's segment.
    pub fn bytes(&self) -> u64 {
        self.segment.as_ref().map_or(0, |segment| segment.meta().bytes)
    }

    /// Checks that these durable segments hold exactly the records that `work` sealed and compacted. A snapshot that lists them replaces
    /// those records in the Raft log.
    pub fn assert_covers(&self, work: &SealInput) {
        let (shard, through) = (work.shard(), work.through());
        let [head, merged] = [&self.segment, &self.compacted].map(|segment| Some(segment.as_ref()?.meta().offsets()));
        if !millpond_core::mutant!(RefusedNotSealed) {
            assert_eq!(head, work.head(), "{shard}: the segment of the seal at entry {through} has the wrong offsets");
        }
        assert!(
            merged.is_none() || merged == work.compaction(),
            "{shard}: the compaction at entry {through} wrote offsets {merged:?} instead of {:?}",
            work.compaction()
        );
    }

    pub fn set_compacted(&mut self, merged: Arc<Segment>) {
        self.compacted = Some(merged);
    }
}

impl StateMachine {
    /// Returns the metadata group's current state as a snapshot job, or `None` for a shard.
    pub fn capture_metadata(&self) -> Option<SealInput> {
        let Self::Metadata(state_machine) = self else { return None };
        Some(SealInput::Metadata { position: state_machine.applied, cluster: Arc::clone(state_machine.cluster()) })
    }

    /// Returns the segment list for the next snapshot, including the newly written segments. Also returns the ranges of replaced segments,
    /// whose files may be deleted once that snapshot is durable.
    pub fn manifest(&mut self, written: Option<&WrittenSegments>) -> (SegmentManifest, BTreeSet<(Offset, Offset)>) {
        let Self::Shard(state_machine) = self else { return Default::default() };
        let (list, mut replaced) = state_machine.segments_with(written.unwrap_or(&WrittenSegments::default()));
        replaced.append(&mut state_machine.replaced);
        let segments = list.iter().filter_map(ListEntry::as_segment).map(|segment| *segment.meta()).collect();
        let bundles = list.iter().filter_map(ListEntry::as_bundle).map(|bundle| *bundle.meta()).collect();
        (SegmentManifest { segments, bundles }, replaced)
    }

    /// Completes a seal whose snapshot is durable: queries now read its records from the new segments instead of memory. Also removes the
    /// segments that had expired by then from the shard, and returns their number and size.
    pub fn register(&mut self, work: &SealInput, written: Option<WrittenSegments>) -> DroppedSegments {
        let (shard, through) = (work.shard(), work.through());
        assert!(self.sealed() < through, "{shard}: the seal at entry {through} is not newer than the last snapshot");
        assert!(through <= self.applied(), "{shard}: the snapshot at entry {through} is ahead of the applied state");
        assert!(
            work.first_offset() <= self.first_offset(),
            "{shard}: a seal would delete records that have not expired"
        );
        match self {
            Self::Shard(state_machine) => {
                let written = written.unwrap_or_default();
                written.assert_covers(work);
                state_machine.shard.release_sealed(work.through());
                (state_machine.segments, _) = state_machine.segments_with(&written);
                state_machine.sealed = work.through();
                state_machine.unregister_below(work.first_offset(), work.first_local())
            }
            Self::Metadata(state_machine) => {
                state_machine.sealed = work.through();
                DroppedSegments::default()
            }
        }
    }
}

impl ShardStateMachine {
    /// Returns the segment list as it is after a seal, and the ranges of the segments that its compaction replaces.
    fn segments_with(&self, written: &WrittenSegments) -> (SegmentList, BTreeSet<(Offset, Offset)>) {
        let mut list = self.segments.clone();
        let compacted = written.compacted.as_ref().map(|segment| *segment.meta());
        let replaced = splice_segments(&mut list, &self.opener, compacted.as_slice());
        if let Some(segment) = &written.segment {
            list.push(ListEntry::Segment(self.opener.segment(*segment.meta())));
        }
        (list, replaced)
    }
}
