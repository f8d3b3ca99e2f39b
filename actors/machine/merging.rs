//! Merges: which segments of a shard should become one, and how that one is written.

use std::sync::Arc;

use millpond::entry::segments_within;
use millpond::id::{Offset, ShardId};
use millpond::shard::{self, SealedBlock};
use millpond::storage::disk::Disk;
use millpond::storage::segment::{self, Segment, SegmentWriter};

use super::sealing::SealWork;
use super::{Machine, MachineError};

impl Machine {
    /// The segment that holds this record could not be read to be merged.
    pub fn cannot_merge(&mut self, offset: Offset) {
        let Self::Shard(machine) = self else { return };
        let holds = |segment: &&Arc<Segment>| segment.meta().from <= offset && offset <= segment.meta().to;
        machine.unreadable.extend(machine.segments.iter().find(holds).map(|segment| segment.meta().from));
    }

    /// The segments that a seal asks to be merged. `None` where it asks for none, they are one already, or one of them cannot
    /// be read: then they stay as they are.
    pub fn to_merge(&self, work: &SealWork) -> Option<Vec<Arc<Segment>>> {
        let (Self::Shard(machine), SealWork::Shard(job)) = (self, work) else { return None };
        let within = segments_within(&machine.segments, job.merge()?, |segment| segment.meta())?;
        let segments = &machine.segments[within];
        (segments.len() > 1 && segments.iter().all(|segment| !segment.is_lost())).then(|| segments.to_vec())
    }
}

/// Writes one segment of the records of several and proves it; blocking. Those stay as they are.
///
/// # Errors
/// What the disk or the proof says; nothing is to be registered then, and nothing is left of it.
pub fn merge(disk: &Arc<dyn Disk>, shard: ShardId, segments: &[Arc<Segment>]) -> Result<Arc<Segment>, MachineError> {
    let of: Vec<_> = segments.iter().map(|segment| (*segment.meta(), segment.blocks().len())).collect();
    let from = of.first().map_or(Offset(0), |(first, _)| first.from);
    let mut writer = SegmentWriter::create(&**disk, shard, from)?;
    let read = |segment: usize, block: usize| segments[segment].read(block).map_err(MachineError::from);
    let merged = shard::merge(shard, &of, read, |SealedBlock { bytes, summary, streams }| {
        writer.push(&bytes, summary, &streams).map_err(MachineError::from)
    });
    let merged = merged.and_then(|proof| {
        let meta = writer.finish(proof.digest)?;
        Ok(Arc::new(Segment::open(&**disk, shard, &meta)?))
    });
    if merged.is_err() {
        segment::remove_unfinished(&**disk, shard, from)?;
    }
    merged
}
