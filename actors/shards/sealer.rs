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

use millpond::class::Class;
use millpond::entry::SegmentMeta;
use millpond::id::{Index, NodeId, Offset, ShardId};
use millpond::shard::lifecycle::SealStage;
use millpond::storage::segment::Segment;
use tokio::time::Instant;

use crate::env::Lane;
use crate::machine::{self, MachineError, SealWork, Written};
use crate::messages::ReplicaMessage;
use crate::shards::copies::blocks::{self, Fetched};
use crate::shards::scrubber::{ScrubberMessage, Suspect};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::supervision::{Actor, ActorError, Address, Own};

#[derive(Debug)]
pub enum SealerMessage {
    /// Writes the seal's segment.
    Seal(Order),
    /// Compacts these segments, as the seal requests.
    Merge(Order, Vec<Arc<Segment>>),
}

/// A job for the sealer.
#[derive(Debug)]
pub struct Order {
    pub work: Arc<SealWork>,
    /// The leader's node, if it is known and is not this node.
    pub leader: Option<NodeId>,
    /// Shared by all jobs of this seal.
    pub done: Arc<Done>,
    /// The replica incarnation that waits for the result.
    pub reply: Own<ReplicaMessage>,
}

/// The segments already written for a seal. A repeated job must not write them again: the leader's bytes may differ from this node's, and
/// the manifest has the hash of the first file.
#[derive(Debug, Default)]
pub struct Done {
    head: OnceLock<Written>,
    merged: OnceLock<Arc<Segment>>,
}

impl Done {
    /// Returns the segment with this first and last offset, if it has been written.
    pub fn segment(&self, offsets: (Offset, Offset)) -> Option<Arc<Segment>> {
        let mut written = self.head.get().and_then(Written::head).into_iter().chain(self.merged.get());
        written.find(|segment| (segment.meta().from, segment.meta().to) == offsets).cloned()
    }
}

#[derive(Debug)]
pub struct Sealer;

#[derive(Clone, Debug)]
pub struct SealerArguments {
    pub shard: ShardId,
    pub replica: Address<ReplicaMessage>,
    pub scrubber: Address<ScrubberMessage>,
    pub folder: Folder,
    pub site: Site,
}

impl Actor for Sealer {
    type Message = SealerMessage;
    type Arguments = SealerArguments;
    type State = SealerArguments;

    async fn pre_start(
        &self,
        _: &Own<SealerMessage>,
        arguments: SealerArguments,
    ) -> Result<SealerArguments, ActorError> {
        // A replica that is not running yet has no job to resend.
        let _ = arguments.replica.cast(ReplicaMessage::WorkerStarted(SealStage::Segment));
        let _ = arguments.replica.cast(ReplicaMessage::WorkerStarted(SealStage::Compaction));
        Ok(arguments)
    }

    async fn handle(
        &self,
        myself: &Own<SealerMessage>,
        message: SealerMessage,
        state: &mut SealerArguments,
    ) -> Result<(), ActorError> {
        match message {
            SealerMessage::Seal(order) => {
                myself.detail("sealing through", order.work.through());
                state.seal(order);
            }
            SealerMessage::Merge(order, segments) => {
                myself.detail("merging", format_args!("{} segments", segments.len()));
                state.merge(order, segments);
            }
        }
        Ok(())
    }
}

impl SealerArguments {
    fn seal(&self, order: Order) {
        let (offsets, this) = (order.work.head(), self.clone());
        let (fetching, Order { work, done, reply, .. }) = (self.fetch(&order, offsets), order);
        self.folder.run_after(&self.site.env, Lane::Seal, &reply, "sealing", fetching, move |fetched| {
            let outcome = once(&done.head, || this.write_head(&work, fetched));
            ReplicaMessage::SegmentWritten { through: work.through(), outcome }
        });
    }

    fn merge(&self, order: Order, segments: Vec<Arc<Segment>>) {
        let (offsets, through, this) = (order.work.merge(), order.work.through(), self.clone());
        let (fetching, Order { done, reply, .. }) = (self.fetch(&order, offsets), order);
        self.folder.run_after(&self.site.env, Lane::Merge, &reply, "compaction", fetching, move |fetched| {
            let merged = once(&done.merged, || this.write_merged(through, &segments, fetched)).map_err(|error| {
                told(this.shard, &error);
                // A scrubber that is not running checks every file soon after it starts.
                error
                    .damaged()
                    .inspect(|offset| drop(this.scrubber.cast(ScrubberMessage::Look(Suspect::Segment(*offset)))))
            });
            ReplicaMessage::Merged { through, merged }
        });
    }

    fn fetch(&self, order: &Order, offsets: Option<(Offset, Offset)>) -> impl Future<Output = Option<Fetched>> + use<> {
        let (site, shard, leader, waiting) = (self.site.clone(), self.shard, order.leader, order.reply.clone());
        let offsets = offsets.filter(|offsets| order.done.segment(*offsets).is_none());
        async move { blocks::fetch(&site, leader?, shard, offsets?, &waiting).await }
    }

    fn write_head(&self, work: &SealWork, fetched: Option<Fetched>) -> Result<Written, MachineError> {
        let (started, shard, index) = (Instant::now(), self.shard, work.through().0);
        let adopted = fetched.and_then(|fetched| {
            let SealWork::Shard(job) = work else { return None };
            let adopted = self.adopt(job.offsets()?, job.digest().ok()?, fetched).map(Written::of);
            adopted.or_else(|| millpond::mutant!(RefusedNotSealed).then(Written::default))
        });
        let written = adopted.map_or_else(|| work.write_segment(&self.site.env.disk), Ok)?;
        self.site.metrics.sealed(written.raw_bytes(), written.bytes(), started.elapsed());
        if written.bytes() > 0 {
            tracing::info!(name: "segment_sealed", %shard, index, bytes = written.bytes(), "segment written");
        } else {
            tracing::debug!(%shard, index, "no records to seal; no segment written");
        }
        Ok(written)
    }

    fn write_merged(
        &self,
        through: Index,
        segments: &[Arc<Segment>],
        fetched: Option<Fetched>,
    ) -> Result<Arc<Segment>, MachineError> {
        let (started, shard) = (Instant::now(), self.shard);
        let all = SegmentMeta::joined(segments.iter().map(|segment| segment.meta()));
        let adopted = all.zip(fetched).and_then(|(all, fetched)| self.adopt((all.from, all.to), all.digest, fetched));
        let merged = adopted.map_or_else(|| machine::merge(&self.site.env.disk, shard, segments), Ok)?;
        let bytes = merged.meta().bytes;
        self.site.metrics.merged(bytes, started.elapsed());
        tracing::info!(name: "segments_compacted", %shard, index = through.0, segments = segments.len(), bytes, "segments compacted");
        Ok(merged)
    }

    /// Verifies and writes the leader's segment. Returns `None` if this node must encode its own.
    fn adopt(&self, offsets: (Offset, Offset), digest: u128, fetched: Fetched) -> Option<Arc<Segment>> {
        let shard = self.shard;
        match machine::adopt(&*self.site.env.disk, shard, offsets, digest, fetched.blocks) {
            Ok(segment) => {
                self.site.metrics.adopted(segment.meta().bytes);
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
fn once<T: Clone>(done: &OnceLock<T>, write: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
    let written = done.get().cloned().map_or_else(write, Ok)?;
    Ok(done.get_or_init(|| written).clone())
}

/// Logs a failed compaction. Disk errors and damaged files are expected, but output that fails verification is a bug.
fn told(shard: ShardId, error: &MachineError) {
    if matches!(error, MachineError::Shard(error) if error.class() == Class::Fatal) {
        tracing::error!(name: "compaction_mismatch", %shard, %error, "compaction output does not match its inputs; keeping the inputs");
    } else {
        tracing::warn!(name: "compaction_failed", %shard, %error, "compaction failed; keeping the input segments");
    }
}
