//! The `shard-N/bundler` actor: indexes runs of finished segments and combines them into bundles, oldest first.
//!
//! Parent: `shard-N`. The replica notifies it when its segments change. The same work converts the history of an upgraded cluster and of a
//! replica that was just copied. Blocks are read on the compaction thread, without the directory lock, so seals do not wait.
//!
//! A bundle counts once the replica accepts it, and is durable once a snapshot lists it. An idle shard takes no snapshots, so the bundler
//! also adds it to the newest one. A restart before that loses only the work: the replica deletes the unlisted file at startup.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_core::entry::{BundleMeta, SegmentMeta};
use millpond_core::id::{ClusterVersion, Offset, ShardId};
use millpond_core::limits;
use millpond_core::storage::bundle::BundleWriter;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::segment_list::SegmentHandle;
use millpond_core::storage::snapshot_edit;
use ractor::concurrency::oneshot;
use tokio::time::Instant;

use super::scrubber::{GroupFiles, ScrubberMessage, SuspectFile, scrubber_address};
use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::ReplicaMessage;
use crate::runtime::env::ThreadPoolKind;
use crate::runtime::supervision::{AbortOnDrop, Actor, ActorAddress, ActorError, ChildSpec, SelfRef};
use crate::shards::metrics::ShardMetrics;
use crate::shards::state_machine::{self, IndexedBlocks, StateMachineError};

#[derive(Debug)]
pub enum BundlerMessage {
    /// Segments may have become ready to be bundled.
    Check,
    /// The pause after a failure has ended.
    Retry,
    /// A pass over the shard's segments ended, with the bundles that are not in a snapshot yet.
    PassEnded { unsaved: Vec<BundleMeta>, failed: bool },
}

#[derive(Debug)]
pub struct Bundler {
    arguments: GroupFiles,
    /// The running pass, or the timer for the next one after a failure.
    task: Option<AbortOnDrop>,
    /// Whether the segments changed during the running pass.
    is_check_due: bool,
    unsaved: Vec<BundleMeta>,
}

/// Returns the specification of the supervised actor that bundles a shard's segments.
pub fn bundler_spec(context: &NodeContext, shard: ShardId, dir: &GroupDirQueue) -> ChildSpec {
    let arguments = GroupFiles { shard, dir: dir.clone(), context: context.clone() };
    ChildSpec::new::<Bundler>(&bundler_address(context, shard), context.env.knobs.isolated, move || arguments.clone())
}

/// Returns the address of the actor that bundles a shard's segments.
pub fn bundler_address(context: &NodeContext, shard: ShardId) -> ActorAddress<BundlerMessage> {
    context.tree.register(&format!("{shard}/bundler"), Some(&shard.to_string()))
}

impl Actor for Bundler {
    type Message = BundlerMessage;
    type Arguments = GroupFiles;

    async fn pre_start(myself: &SelfRef<BundlerMessage>, arguments: GroupFiles) -> Result<Self, ActorError> {
        let mut state = Self { arguments, task: None, is_check_due: true, unsaved: Vec::new() };
        state.start_pass_if_due(myself);
        Ok(state)
    }

    async fn handle(&mut self, myself: &SelfRef<BundlerMessage>, message: BundlerMessage) -> Result<(), ActorError> {
        match message {
            BundlerMessage::Check => self.is_check_due = true,
            BundlerMessage::Retry => (self.task, self.is_check_due) = (None, true),
            BundlerMessage::PassEnded { unsaved, failed } => {
                let retry = || AbortOnDrop(myself.cast_after(limits::BUNDLE_RETRY, BundlerMessage::Retry));
                self.task = (failed || !unsaved.is_empty()).then(retry);
                self.unsaved = unsaved;
            }
        }
        self.start_pass_if_due(myself);
        Ok(())
    }
}

impl Bundler {
    fn start_pass_if_due(&mut self, myself: &SelfRef<BundlerMessage>) {
        // A snapshot that lists a bundle has a format that older builds cannot read.
        let is_allowed = self.arguments.context.state.cluster().version() >= ClusterVersion::SCALING;
        if self.task.is_none() && is_allowed && std::mem::take(&mut self.is_check_due) {
            let unsaved = std::mem::take(&mut self.unsaved);
            let pass = BundlingPass { myself: myself.clone(), arguments: self.arguments.clone(), unsaved };
            self.task = Some(myself.spawn_task(pass.run()));
        }
    }
}

/// Bundles all segments of a shard that are ready.
struct BundlingPass {
    myself: SelfRef<BundlerMessage>,
    arguments: GroupFiles,
    unsaved: Vec<BundleMeta>,
}

/// The reason that a bundle was not written.
enum BundlingFailure {
    /// The segment that starts at this offset is damaged, or was deleted meanwhile.
    Unreadable(Offset),
    Other(ActorError),
}

impl<E: Into<ActorError>> From<E> for BundlingFailure {
    fn from(why: E) -> Self {
        Self::Other(why.into())
    }
}

impl BundlingPass {
    async fn run(mut self) {
        let (shard, context) = (self.arguments.shard, self.arguments.context.clone());
        let mut unreadable = BTreeSet::new();
        let mut outcome = self.save().await;
        while outcome.is_ok() && self.next_segments(&unreadable).await.is_some() {
            let _permit = context.bundling_permit.acquire().await.expect("the semaphore is never closed");
            // Other shards may have held the permit for long, so choose the segments again.
            let Some(segments) = self.next_segments(&unreadable).await else { break };
            outcome = match self.bundle(segments).await {
                Ok(()) => self.save().await,
                Err(BundlingFailure::Other(why)) => Err(why),
                Err(BundlingFailure::Unreadable(offset)) => {
                    // The scrubber repairs it, after which the replica asks for another pass.
                    let _ =
                        scrubber_address(&context, shard).cast(ScrubberMessage::Check(SuspectFile::Segment(offset)));
                    unreadable.insert(offset);
                    Ok(())
                }
            };
        }
        if let Err(why) = &outcome {
            context.metrics.of::<ShardMetrics>().bundle_failures.inc();
            self.myself.detail("bundle", format_args!("failed: {why}"));
            tracing::warn!(%shard, reason = %why, "cannot bundle segments; will retry");
        }
        // A failed send is harmless: a restarted bundler starts a new pass.
        let _ = self.myself.cast(BundlerMessage::PassEnded { unsaved: self.unsaved, failed: outcome.is_err() });
    }

    /// Returns the segments of the next bundle, or `None` if there are none or the replica is not serving.
    async fn next_segments(&self, unreadable: &BTreeSet<Offset>) -> Option<Vec<Arc<SegmentHandle>>> {
        let GroupFiles { shard, context, .. } = &self.arguments;
        let (reply, view) = oneshot();
        context
            .state
            .shards()
            .replica(*shard)?
            .cast(ReplicaMessage::Read { linearizable: false, reply: reply.into() })
            .ok()?;
        let view = view.await.ok()?.ok()?;
        state_machine::next_bundle(&view, &super::compaction_policy(context), |meta| !unreadable.contains(&meta.from))
    }

    /// Writes a bundle and offers it to the replica.
    async fn bundle(&mut self, segments: Vec<Arc<SegmentHandle>>) -> Result<(), BundlingFailure> {
        let (shard, context, started) = (self.arguments.shard, &self.arguments.context, Instant::now());
        context.state.disk().check_space()?;
        let metas: Vec<SegmentMeta> = segments.iter().map(|segment| *segment.meta()).collect();
        let mut writer = BundleWriter::new(shard, metas);
        for (number, segment) in segments.iter().enumerate() {
            self.myself.detail("bundle", format_args!("indexing {}", segment.meta().name()));
            // Keep one file open throughout, because a repair may replace it with one that has other blocks.
            let (from, handle) = (segment.meta().from, Arc::clone(segment));
            let segment = self.read(from, move || Ok(handle.open()?)).await?;
            for first in (0..segment.blocks().len()).step_by(limits::BUNDLE_BLOCKS_PER_JOB) {
                let (blocks, segment) =
                    (first..segment.blocks().len().min(first + limits::BUNDLE_BLOCKS_PER_JOB), Arc::clone(&segment));
                let IndexedBlocks { streams, keys } =
                    self.read(from, move || state_machine::index_blocks(shard, &segment, blocks)).await?;
                writer = self
                    .with_dir_lock(move |disk| Ok(writer.add(disk, number, &streams, &keys).map(|()| writer)?))
                    .await?;
            }
        }
        let bundle = self.with_dir_lock(move |disk| Ok(writer.finish(disk)?)).await?;
        let (reply, accepted) = oneshot();
        if let Some(replica) = context.state.shards().replica(shard) {
            // If the replica is not running, the reply is dropped.
            let _ = replica.cast(ReplicaMessage::Bundled { bundle, segments, reply: reply.into() });
        }
        if accepted.await != Ok(true) {
            return Err(format!("the segments of {} changed while it was written", bundle.name()).into());
        }
        context.metrics.of::<ShardMetrics>().bundled(bundle.segments);
        self.myself.detail("bundle", format_args!("wrote {}", bundle.name()));
        let (segments, bytes, seconds) = (bundle.segments, bundle.file_bytes, started.elapsed().as_secs_f64());
        tracing::info!(name: "segments_bundled", %shard, segments, bytes, seconds, "segments bundled");
        self.unsaved.push(bundle);
        Ok(())
    }

    /// Runs a job that reads the segment that starts at offset `from`.
    async fn read<T: Send + 'static>(
        &self,
        from: Offset,
        work: impl FnOnce() -> Result<T, StateMachineError> + Send + 'static,
    ) -> Result<T, BundlingFailure> {
        let outcome = self.arguments.context.env.compute(ThreadPoolKind::Compaction, work).await;
        match outcome.ok_or_else(|| "indexing a segment panicked".to_owned())? {
            Ok(read) => Ok(read),
            Err(StateMachineError::Segment(error)) if error.is_damage() => Err(BundlingFailure::Unreadable(from)),
            Err(error) => Err(error.into()),
        }
    }

    /// Adds the unsaved bundles to the newest snapshot. That changes its hash, so it waits while another node is fetching the snapshot.
    async fn save(&mut self) -> Result<(), ActorError> {
        let (shard, transfers) = (self.arguments.shard, &self.arguments.context.transfers);
        if self.unsaved.is_empty() || transfers.leases().has_lease_on(transfers.now(), shard) {
            return Ok(());
        }
        let bundles = self.unsaved.clone();
        self.with_dir_lock(move |disk| Ok(snapshot_edit::add_bundles(disk, shard, &bundles)?)).await?;
        self.unsaved.clear();
        Ok(())
    }

    async fn with_dir_lock<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> Result<T, StateMachineError> + Send + 'static,
    ) -> Result<T, ActorError> {
        let GroupFiles { dir, context, .. } = &self.arguments;
        dir.run_and_wait(&context.env, &self.myself, work).await
    }
}
