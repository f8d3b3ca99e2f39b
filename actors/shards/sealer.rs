//! `shard-N/sealer`: turns the records of one seal into a sealed segment on disk, and older segments into one.
//!
//! Parent: `shard-N`. Its replica gives it one seal at a time. It answers with the segment, and then with the one that older segments
//! became, if the seal asks for that. Encoding, proof and writing run on a worker thread. Merges have a thread of their own, so
//! that no head waits behind one. If a segment is too damaged to be merged, the scrubber is told.
//!
//! On a follower it fetches the leader's blocks and only proves them. It encodes for itself where the leader is slow, gone or wrong.
//!
//! A restart loses the work at hand. The replica gives it out again when a new life of the sealer is there.

use std::sync::{Arc, OnceLock};

use millpond::class::Class;
use millpond::entry::SegmentMeta;
use millpond::id::{Index, NodeId, Offset, ShardId};
use millpond::shard::lifecycle::SealStage;
use millpond::storage::segment::Segment;
use tokio::time::Instant;

use crate::shards::metrics::ShardMetrics;
use crate::env::Lane;
use crate::machine::{self, MachineError, SealWork, Written};
use crate::messages::ReplicaMessage;
use crate::shards::copies::blocks::{self, Fetched};
use crate::shards::scrubber::{ScrubberMessage, Suspect};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::supervision::{Actor, ActorError, Address, Own};

/// What a sealer does.
#[derive(Debug)]
pub enum SealerMessage {
    /// Write the segment of this seal.
    Seal(Order),
    /// Merge these segments, which this seal names.
    Merge(Order, Vec<Arc<Segment>>),
}

/// One seal, as a replica gives it out.
#[derive(Debug)]
pub struct Order {
    /// What was cut.
    pub work: Arc<SealWork>,
    /// The other node that leads the shard, if one does.
    pub leader: Option<NodeId>,
    /// Shared by all orders of this seal.
    pub done: Arc<Done>,
    /// The life of the replica that waits.
    pub reply: Own<ReplicaMessage>,
}

/// What was written for a seal. An order that comes again must not write it again: the leader's bytes may differ from this node's, and
/// the manifest has the hash of the first file.
#[derive(Debug, Default)]
pub struct Done {
    head: OnceLock<Written>,
    merged: OnceLock<Arc<Segment>>,
}

impl Done {
    /// The segment with this first and last offset, once it is written.
    pub fn segment(&self, offsets: (Offset, Offset)) -> Option<Arc<Segment>> {
        let mut written = self.head.get().and_then(Written::head).into_iter().chain(self.merged.get());
        written.find(|segment| (segment.meta().from, segment.meta().to) == offsets).cloned()
    }
}

/// Runs one sealer.
#[derive(Debug)]
pub struct Sealer;

/// What a sealer starts with.
#[derive(Clone, Debug)]
pub struct SealerArguments {
    /// The shard.
    pub shard: ShardId,
    /// Its replica.
    pub replica: Address<ReplicaMessage>,
    /// Looks at what is damaged.
    pub scrubber: Address<ScrubberMessage>,
    /// The shard's folder.
    pub folder: Folder,
    /// Disk, threads, links and counters.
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
        // A replica that is not there yet gives its work out when it has some.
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
        self.folder.run_after(&self.site.env, Lane::Merge, &reply, "merging", fetching, move |fetched| {
            let merged = once(&done.merged, || this.write_merged(through, &segments, fetched)).map_err(|error| {
                told(this.shard, &error);
                // A scrubber that does not run now looks at every file soon after it starts.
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
        self.site.metrics.of::<ShardMetrics>().sealed(written.raw_bytes(), written.bytes(), started.elapsed());
        if written.bytes() > 0 {
            tracing::info!(name: "segment_sealed", %shard, index, bytes = written.bytes(), "segment written");
        } else {
            tracing::debug!(%shard, index, "retention left nothing to write");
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
        self.site.metrics.of::<ShardMetrics>().compacted(bytes, started.elapsed());
        tracing::info!(name: "segments_compacted", %shard, index = through.0, segments = segments.len(), bytes, "segments merged");
        Ok(merged)
    }

    /// The leader's segment, proven and written; `None` where this node has to encode its own.
    fn adopt(&self, offsets: (Offset, Offset), digest: u128, fetched: Fetched) -> Option<Arc<Segment>> {
        let shard = self.shard;
        match machine::adopt(&*self.site.env.disk, shard, offsets, digest, fetched.blocks) {
            Ok(segment) => {
                self.site.metrics.of::<ShardMetrics>().adopted(segment.meta().bytes);
                tracing::debug!(name: "leader_segment_adopted", %shard, "the leader's segment is proven");
                Some(segment)
            }
            Err(error) => {
                tracing::warn!(name: "leader_segment_rejected", %shard, %error, "the leader's segment is not taken, this node encodes its own");
                None
            }
        }
    }
}

/// Writes something unless that was done. The folder lets one piece of work run at a time.
fn once<T: Clone>(done: &OnceLock<T>, write: impl FnOnce() -> Result<T, MachineError>) -> Result<T, MachineError> {
    let written = done.get().cloned().map_or_else(write, Ok)?;
    Ok(done.get_or_init(|| written).clone())
}

/// Says why segments stay as they are. What a disk refuses or has damaged happens; records that do not add up must not.
fn told(shard: ShardId, error: &MachineError) {
    if matches!(error, MachineError::Shard(error) if error.class() == Class::Fatal) {
        tracing::error!(name: "compaction_mismatch", %shard, %error, "a merge does not hold what its segments do, which stay");
    } else {
        tracing::warn!(name: "compaction_failed", %shard, %error, "segments cannot be merged and stay as they are");
    }
}
