//! The `shard-N/sealer` actor: writes the records of a seal as a segment, and compacts older segments.
//!
//! Parent: `shard-N`. The replica sends it one job at a time. Encoding, verification and writing run on a worker thread. Compactions have
//! their own thread, so that no head waits behind one. A damaged compaction input is reported to the scrubber.
//!
//! On a follower, it fetches the leader's blocks and only verifies them. It encodes its own if the leader is slow or unreachable, or if
//! verification fails.
//!
//! A restart loses the current job. The replica sends it again when the sealer has restarted.

use std::sync::{Arc, OnceLock};

use millpond_core::class::ErrorClass;
use millpond_core::entry::SegmentMeta;
use millpond_core::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_core::shard::block_format;
use millpond_core::shard::lifecycle::SealStage;
use millpond_core::storage::segment::Segment;
use millpond_core::storage::segment_list::SegmentHandle;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::ReplicaMessage;
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::{Actor, ActorError, SelfRef};
use crate::shards::metrics::ShardMetrics;
use crate::shards::replica_address;
use crate::shards::scrubber::{ScrubberMessage, SuspectFile, scrubber_address};
use crate::shards::state_machine::{self, SealInput, StateMachineError, WrittenSegments};
use crate::shards::transfer::blocks::{self, FetchedBlocks};

#[derive(Debug)]
pub enum SealerMessage {
    /// Writes a shard's in-memory records, up to a seal entry in the Raft log, to a segment file.
    Seal(SealerJob),
    /// Compacts these segments into one, as the seal's Raft entry requests.
    Compact(SealerJob, Vec<Arc<SegmentHandle>>),
}

/// A request to write or compact the segments for one seal entry of the Raft log.
#[derive(Debug)]
pub struct SealerJob {
    pub work: Arc<SealInput>,
    /// The leader's node, if it is known and is not this node.
    pub leader: Option<NodeId>,
    /// The segments already written for this seal, shared by all its jobs so that a retry does not write them again.
    pub done: Arc<SealResultCache>,
    /// The replica actor that waits for the result.
    pub reply: SelfRef<ReplicaMessage>,
}

/// The segments already written for a seal. A repeated job must not write them again: the leader's bytes may differ from this node's, and
/// the manifest has the hash of the first file.
#[derive(Debug, Default)]
pub struct SealResultCache {
    head: OnceLock<WrittenSegments>,
    compacted: OnceLock<Arc<Segment>>,
}

impl SealResultCache {
    /// Returns the segment with this first and last offset, if it has been written.
    pub fn segment(&self, offsets: (Offset, Offset)) -> Option<Arc<Segment>> {
        let mut written = self.head.get().and_then(WrittenSegments::head).into_iter().chain(self.compacted.get());
        written.find(|segment| segment.meta().offsets() == offsets).cloned()
    }
}

#[derive(Clone, Debug)]
pub struct Sealer {
    pub shard: ShardId,
    pub dir: GroupDirQueue,
    pub context: NodeContext,
}

impl Actor for Sealer {
    type Message = SealerMessage;
    type Arguments = Self;

    async fn pre_start(_: &SelfRef<SealerMessage>, arguments: Self) -> Result<Self, ActorError> {
        let replica = replica_address(&arguments.context, arguments.shard);
        // Tell the replica to resend any job that was lost. A replica that is not running yet has none.
        let _ = replica.cast(ReplicaMessage::WorkerStarted(SealStage::Segment));
        let _ = replica.cast(ReplicaMessage::WorkerStarted(SealStage::Compaction));
        Ok(arguments)
    }

    async fn handle(&mut self, myself: &SelfRef<SealerMessage>, message: SealerMessage) -> Result<(), ActorError> {
        match message {
            SealerMessage::Seal(order) => {
                myself.detail("sealing through", order.work.through());
                self.seal(order);
            }
            SealerMessage::Compact(order, segments) => {
                myself.detail("merging", format_args!("{} segments", segments.len()));
                self.compact(order, segments);
            }
        }
        Ok(())
    }
}

impl Sealer {
    fn seal(&self, order: SealerJob) {
        let (offsets, this) = (order.work.head(), self.clone());
        let (fetching, SealerJob { work, done, reply, .. }) = (self.fetch(&order, offsets), order);
        self.dir.run_after(&self.context.env, ThreadPoolKind::Seal, &reply, "sealing", fetching, move |fetched| {
            let outcome = once(&done.head, || this.write_head(&work, fetched));
            ReplicaMessage::SegmentWritten { through: work.through(), outcome }
        });
    }

    fn compact(&self, order: SealerJob, segments: Vec<Arc<SegmentHandle>>) {
        let (offsets, through, this) = (order.work.compaction(), order.work.through(), self.clone());
        // The leader's output may have records that this replica has already erased.
        let is_erasing = !self.context.state.deletes().active().is_ok_and(|deletes| deletes.erasing.is_empty());
        let (fetching, SealerJob { done, reply, .. }) = (self.fetch(&order, offsets.filter(|_| !is_erasing)), order);
        self.dir.run_after(
            &self.context.env,
            ThreadPoolKind::Compaction,
            &reply,
            "compaction",
            fetching,
            move |fetched| {
                let result =
                    once(&done.compacted, || this.write_compacted(through, &segments, fetched)).map_err(|error| {
                        log_compaction_failure(this.shard, &error);
                        // Report a damaged input segment to the scrubber for repair. If the scrubber is not running, it finds the damage
                        // soon after it starts.
                        let scrubber = || scrubber_address(&this.context, this.shard);
                        error.damaged_offset().inspect(|offset| {
                            drop(scrubber().cast(ScrubberMessage::Check(SuspectFile::Segment(*offset))))
                        })
                    });
                ReplicaMessage::CompactionEnded { through, result }
            },
        );
    }

    fn fetch(
        &self,
        order: &SealerJob,
        offsets: Option<(Offset, Offset)>,
    ) -> impl Future<Output = Option<FetchedBlocks>> + use<> {
        let (context, shard, leader, waiting) = (self.context.clone(), self.shard, order.leader, order.reply.clone());
        let offsets = offsets.filter(|offsets| order.done.segment(*offsets).is_none());
        async move { blocks::fetch(&context, leader?, shard, offsets?, &waiting).await }
    }

    fn write_head(
        &self,
        work: &SealInput,
        fetched: Option<FetchedBlocks>,
    ) -> Result<WrittenSegments, StateMachineError> {
        let (started, shard, index) = (Instant::now(), self.shard, work.through().0);
        let adopted = fetched.and_then(|fetched| {
            let SealInput::Shard(job) = work else { return None };
            let adopted =
                self.write_leader_segment(job.offsets()?, job.digest().ok()?, fetched).map(WrittenSegments::from_head);
            adopted.or_else(|| millpond_core::mutant!(RefusedNotSealed).then(WrittenSegments::default))
        });
        let format = block_format(self.context.state.cluster().version());
        let written = adopted.map_or_else(|| work.write_segment(&self.context.env.disk, format), Ok)?;
        self.context.metrics.of::<ShardMetrics>().sealed(written.raw_bytes(), written.bytes(), started.elapsed());
        if written.bytes() > 0 {
            tracing::info!(name: "segment_sealed", %shard, index, bytes = written.bytes(), "segment written");
        } else {
            tracing::debug!(%shard, index, "no records to seal; no segment written");
        }
        Ok(written)
    }

    fn write_compacted(
        &self,
        through: RaftIndex,
        segments: &[Arc<SegmentHandle>],
        fetched: Option<FetchedBlocks>,
    ) -> Result<Arc<Segment>, StateMachineError> {
        let (started, shard) = (Instant::now(), self.shard);
        // The inputs are deleted soon, while queries may still have to read them.
        let segments = &segments.iter().map(|segment| segment.pin()).collect::<Result<Vec<_>, _>>()?;
        let all = SegmentMeta::joined(segments.iter().map(|segment| segment.meta()));
        let adopted =
            all.zip(fetched).and_then(|(all, fetched)| self.write_leader_segment(all.offsets(), all.digest, fetched));
        let format = block_format(self.context.state.cluster().version());
        let merged =
            adopted.map_or_else(|| state_machine::compact(&self.context.env.disk, shard, format, segments), Ok)?;
        let bytes = merged.meta().bytes;
        self.context.metrics.of::<ShardMetrics>().compacted(bytes, started.elapsed());
        tracing::info!(name: "segments_compacted", %shard, index = through.0, segments = segments.len(), bytes, "segments compacted");
        Ok(merged)
    }

    /// Verifies and writes the leader's segment. Returns `None` if this node must encode its own.
    fn write_leader_segment(
        &self,
        offsets: (Offset, Offset),
        digest: u128,
        fetched: FetchedBlocks,
    ) -> Option<Arc<Segment>> {
        let shard = self.shard;
        match state_machine::write_leader_segment(&*self.context.env.disk, shard, offsets, digest, fetched.blocks) {
            Ok(segment) => {
                self.context.metrics.of::<ShardMetrics>().adopted_bytes.inc_by(segment.meta().bytes);
                tracing::debug!(name: "leader_segment_adopted", %shard, "verified the leader's segment");
                Some(segment)
            }
            Err(error) => {
                tracing::warn!(name: "leader_segment_rejected", %shard, %error, "rejected the leader's segment; encoding it locally");
                None
            }
        }
    }
}

/// Calls `write` unless its result is cached. There is no race, because the directory lock admits one job at a time.
fn once<T: Clone>(
    done: &OnceLock<T>,
    write: impl FnOnce() -> Result<T, StateMachineError>,
) -> Result<T, StateMachineError> {
    let written = done.get().cloned().map_or_else(write, Ok)?;
    Ok(done.get_or_init(|| written).clone())
}

/// Logs a failed compaction. Disk errors and damaged files are expected, but output that fails verification is a bug.
fn log_compaction_failure(shard: ShardId, error: &StateMachineError) {
    if matches!(error, StateMachineError::Shard(error) if error.class() == ErrorClass::Fatal) {
        tracing::error!(name: "compaction_mismatch", %shard, %error, "compaction output does not match its inputs; keeping the inputs");
    } else {
        tracing::warn!(name: "compaction_failed", %shard, %error, "compaction failed; keeping the input segments");
    }
}
