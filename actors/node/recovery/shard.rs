//! Chooses the best surviving replica of a shard, and builds the shard's new files from it.

use millpond_core::block::BlockFormat;
use millpond_core::entry::{SegmentMeta, ShardSnapshot, segment_offsets, spans};
use millpond_core::id::{Offset, RaftIndex, ShardId};
use millpond_core::recovery::{ReplicaError, ShardFiles, SurvivingReplica};
use millpond_core::shard::first_local;
use millpond_core::storage::segment::shard_dir;

use super::error::unless_missing;
use super::staging::Staging;
use super::survivor::Survivor;
use super::{Progress, RecoveryError};
use crate::runtime::supervision::ActorError;
use crate::shards::state_machine::{SealInput, StateMachineError};

#[derive(Debug)]
pub struct ShardPlan {
    /// The number of the survivor whose replica is used, or `None` if the shard starts empty.
    pub source: Option<usize>,
    /// The survivors whose replica has a damaged snapshot.
    pub unreadable: Vec<usize>,
    /// The state at the end of the replica's Raft log, without its idempotency keys and streams, which are large.
    pub state: ShardSnapshot,
    pub files: ShardFiles,
    /// The records that are kept although the replica does not know them to be committed.
    pub unconfirmed: u64,
    /// The highest offset that the shard is known to have reached on any node.
    pub reached: u64,
    /// The offset at which the replica's files begin, if the oldest ones that it lists are gone.
    pub(super) missing_below: Option<Offset>,
    /// The replica's records that are left out because the cluster's retention has evidently dropped them since.
    pub expired: u64,
    /// Whether files or objects may still have some of them. The files are then kept aside.
    pub has_expired_files: bool,
}

impl ShardPlan {
    pub(super) fn new(shard: ShardId, survivors: &mut [Survivor]) -> Result<Self, RecoveryError> {
        let (mut source, mut best, mut unreadable) = (None, SurvivingReplica::empty(), Vec::new());
        for (number, survivor) in survivors.iter_mut().enumerate() {
            match survivor.shard(shard)? {
                Some(replica) if replica.rank() > best.rank() => (source, best) = (Some(number), replica),
                Some(_) => {}
                None => unreadable.push(number),
            }
        }
        let replayed = best.replay(shard, |_| Ok::<_, ReplicaError>(()));
        let (state, unconfirmed) = replayed.map_err(RecoveryError::in_dir(&survivors[source.unwrap_or(0)].dir))?;
        let (reached, state) = (state.next_offset.0, ShardSnapshot { keys: Vec::new(), streams: Vec::new(), ..state });
        let Survivor { disk, dir, .. } = &survivors[source.unwrap_or(0)];
        let names = unless_missing(disk.list(&shard_dir(shard))).map_err(RecoveryError::in_dir(dir))?;
        let files: Vec<_> = names.iter().flatten().filter_map(|name| segment_offsets(name)).collect();
        let missing = spans(&state.segments, &state.bundles)
            .into_iter()
            .take_while(|span| !files.iter().any(|(from, _)| *from == span.from));
        let missing_below = missing.last().map(|span| Offset(span.to.0 + 1));
        Ok(Self {
            source,
            unreadable,
            state,
            files: ShardFiles::default(),
            unconfirmed,
            reached,
            missing_below,
            expired: 0,
            has_expired_files: false,
        })
    }

    pub(super) fn local_bytes(&self) -> u64 {
        spans(&self.state.segments, &self.state.bundles).iter().map(|span| span.bytes).sum()
    }

    pub(super) fn index(&self) -> RaftIndex {
        self.state.position.index
    }

    pub fn has_damage(&self) -> bool {
        !self.unreadable.is_empty() || !self.files.damaged.is_empty() || self.has_expired_files
    }

    pub(super) fn verify(&mut self, survivors: &[Survivor], progress: &mut dyn Progress) -> Result<(), RecoveryError> {
        let Some(source) = self.source else { return Ok(()) };
        let disks: Vec<_> = survivors.iter().map(|survivor| &*survivor.disk).collect();
        let files = ShardFiles::verify(&disks, source, &self.state, &mut |bytes| progress.advance(bytes));
        self.files = files.map_err(RecoveryError::in_dir(&survivors[source].dir))?;
        Ok(())
    }

    /// Puts all of the shard's local records into files in `staging`, and returns the state that lists them.
    pub(super) fn stage(
        &self,
        survivors: &mut [Survivor],
        staging: &Staging,
        progress: &mut dyn Progress,
    ) -> Result<ShardSnapshot, ActorError> {
        let Some(source) = self.source else { return Ok(self.state.clone()) };
        let (shard, dir, mut segments) = (self.state.shard, shard_dir(self.state.shard), self.files.segments.clone());
        staging.disk.create_dir(&dir)?;
        for (name, bytes, holder) in &self.files.intact {
            staging.take_over(&survivors[*holder].dir, &format!("{dir}/{name}"))?;
            progress.advance(*bytes);
        }
        for damaged in &self.files.damaged {
            segments.push(damaged.salvage(shard, &*survivors[source].disk, &*staging.disk)?);
        }
        let replica = survivors[source].shard(shard)?.ok_or("a snapshot has become unreadable")?;
        let (ShardSnapshot { keys, streams, .. }, _) = replica.replay(shard, |job| {
            let written = SealInput::Shard(job).write_segment(&staging.disk, BlockFormat::NEWEST)?;
            segments.extend(written.head().map(|segment| *segment.meta()));
            Ok::<_, StateMachineError>(())
        })?;
        segments.retain(|segment| segment.to >= first_local(&self.state.tier, self.state.first_offset));
        segments.sort_by_key(SegmentMeta::offsets);
        Ok(ShardSnapshot { segments, bundles: self.files.bundles.clone(), keys, streams, ..self.state.clone() })
    }
}
