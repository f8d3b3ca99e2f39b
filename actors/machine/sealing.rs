//! Writes the segment and the snapshot of a seal, and registers them once they are durable.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond::cluster::Cluster;
use millpond::entry::{Members, Position, SegmentMeta};
use millpond::id::{Index, Offset, ShardId};
use millpond::shard::{SealJob, SealedBlock};
use millpond::storage::disk::Disk;
use millpond::storage::segment::{Segment, SegmentWriter};
use millpond::storage::snapshot::{self, StoredMetadata};

use super::replacing::put;
use super::{Dropped, Machine, MachineError};

/// The immutable input of the sealer and the snapshotter.
#[derive(Debug)]
pub enum SealWork {
    /// A shard's head and state at the seal entry.
    Shard(Arc<SealJob>),
    /// The metadata group's state, which needs only a snapshot.
    Metadata {
        /// The last entry applied to `cluster`.
        position: Position,
        cluster: Arc<Cluster>,
    },
}

impl SealWork {
    /// Returns the last entry that the seal covers.
    pub fn through(&self) -> Index {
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

    /// Returns the first and last offset of the records that the seal cut.
    pub fn head(&self) -> Option<(Offset, Offset)> {
        if let Self::Shard(job) = self { job.offsets() } else { None }
    }

    /// Returns the first and last offset of the older segments to compact.
    pub fn merge(&self) -> Option<(Offset, Offset)> {
        if let Self::Shard(job) = self { job.merge() } else { None }
    }

    /// Returns the lowest offset that retention had not dropped at the seal.
    pub fn first_offset(&self) -> Offset {
        match self {
            Self::Shard(job) => job.first_offset(),
            Self::Metadata { .. } => Offset(0),
        }
    }

    /// Encodes, verifies and writes the segment. Blocking.
    pub fn write_segment(&self, disk: &Arc<dyn Disk>) -> Result<Written, MachineError> {
        let Self::Shard(job) = self else { return Ok(Written::default()) };
        let Some((from, _)) = job.offsets() else { return Ok(Written::default()) };
        let mut writer = SegmentWriter::create(&**disk, job.shard(), from)?;
        let proof = job.encode(|SealedBlock { bytes, summary, streams }| {
            writer.push(&bytes, summary, &streams).map_err(MachineError::from)
        })?;
        let Some(proof) = proof else { return Ok(Written::default()) };
        let meta = writer.finish(proof.digest)?;
        let segment = Segment::open(&**disk, job.shard(), &meta)?;
        Ok(Written { segment: Some(Arc::new(segment)), merged: None })
    }

    /// Writes the snapshot durably and deletes older ones. `members` is the membership at the seal. Blocking.
    pub fn write_snapshot(
        &self,
        disk: &Arc<dyn Disk>,
        manifest: Vec<SegmentMeta>,
        members: &Members,
    ) -> Result<(), MachineError> {
        let conf = members.encode();
        let shard = match self {
            Self::Shard(job) => {
                snapshot::write(&**disk, &job.snapshot(manifest), &conf)?;
                job.shard()
            }
            Self::Metadata { position, cluster } => {
                let (position, state) = (*position, cluster.encode().into());
                snapshot::write_metadata(&**disk, &StoredMetadata { position, conf, state })?;
                ShardId::METADATA
            }
        };
        Ok(snapshot::remove_older(&**disk, shard, self.through())?)
    }
}

/// The segments that the sealer wrote for one seal.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The sealed head, or `None` if no record arrived since the previous seal.
    segment: Option<Arc<Segment>>,
    /// The compaction output, if the seal requested a compaction and it succeeded.
    merged: Option<Arc<Segment>>,
}

impl Written {
    pub fn of(segment: Arc<Segment>) -> Self {
        Self { segment: Some(segment), merged: None }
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

    /// Checks that these durable segments hold exactly the records that `work` cut and compacted. A snapshot that lists them
    /// replaces those records in the Raft log.
    pub fn assert_covers(&self, work: &SealWork) {
        let (shard, through) = (work.shard(), work.through());
        let [head, merged] = [&self.segment, &self.merged].map(|segment| Some(segment.as_ref()?.meta().offsets()));
        if !millpond::mutant!(RefusedNotSealed) {
            assert_eq!(head, work.head(), "{shard}: the segment of the seal at entry {through} has the wrong offsets");
        }
        assert!(
            merged.is_none() || merged == work.merge(),
            "{shard}: the compaction at entry {through} wrote offsets {merged:?} instead of {:?}",
            work.merge()
        );
    }

    pub fn has_merged(&mut self, merged: Arc<Segment>) {
        self.merged = Some(merged);
    }
}

impl Machine {
    /// Returns the metadata group's current state as a snapshot job, or `None` for a shard.
    pub fn capture_metadata(&self) -> Option<SealWork> {
        let Self::Metadata(machine) = self else { return None };
        Some(SealWork::Metadata { position: machine.applied, cluster: Arc::clone(machine.cluster()) })
    }

    /// Returns the segment list for the next snapshot, including the newly written segments. Also returns the ranges of replaced segments,
    /// whose files may be deleted once that snapshot is durable.
    pub fn manifest(&mut self, written: Option<&Written>) -> (Vec<SegmentMeta>, BTreeSet<(Offset, Offset)>) {
        let Self::Shard(machine) = self else { return (Vec::new(), BTreeSet::new()) };
        let (mut segments, mut replaced) = (machine.segments.clone(), std::mem::take(&mut machine.replaced));
        if let Some(Written { segment, merged }) = written {
            replaced.extend(put(&mut segments, merged.as_slice()));
            segments.extend(segment.clone());
        }
        (segments.iter().map(|segment| *segment.meta()).collect(), replaced)
    }

    /// Completes a seal whose snapshot is durable: serves its segments and removes its records from the head. Also unregisters the segments
    /// that had expired at the seal, and returns their totals.
    pub fn register(&mut self, work: &SealWork, written: Option<Written>) -> Dropped {
        let (shard, through) = (work.shard(), work.through());
        assert!(self.sealed() < through, "{shard}: the seal at entry {through} is not newer than the last snapshot");
        assert!(through <= self.applied(), "{shard}: the snapshot at entry {through} is ahead of the applied state");
        assert!(
            work.first_offset() <= self.first_offset(),
            "{shard}: a seal would delete records that have not expired"
        );
        match self {
            Self::Shard(machine) => {
                let written = written.unwrap_or_default();
                written.assert_covers(work);
                machine.shard.sealed(work.through());
                let Written { segment, merged } = written;
                let [merged, segment] = [merged, segment].map(|written| written.map(|written| machine.share(&written)));
                put(&mut machine.segments, merged.as_slice());
                machine.segments.extend(segment);
                machine.sealed = work.through();
                machine.forget_before(work.first_offset())
            }
            Self::Metadata(machine) => {
                machine.sealed = work.through();
                Dropped::default()
            }
        }
    }
}
