//! The `GROUP/scrubber` actor: finds a replica's damaged files and replaces them with intact ones from other replicas.
//!
//! Parent: `shard-N` or `metadata`. Each round ([`round`]) reads every file in full, and compares the segment digests with those of the
//! other replicas. All scrubbers on a node share one rate limit. Damage that a round or a query finds is repaired
//! immediately, one file at a time. The replacement is downloaded next to the damaged file, and `millpond_core::storage::repair` installs it.
//! Repair works on files only, so neither the local nor the remote replica has to be running.
//!
//! All file access takes the group's directory lock, for short periods. A restart loses the pending repairs, and the round continues near
//! where it was. A query or a later round finds the damage again.

mod round;

use std::collections::{BTreeMap, BTreeSet};

use millpond_api::moves::TransferKind;
use millpond_api::replicas::{ReplicaPhase, ReplicaStatus};
use millpond_core::consensus::RaftRole;
use millpond_core::entry::SegmentMeta;
use millpond_core::id::{NodeId, Offset, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::error::FileError;
use millpond_core::storage::repair::{self, RepairOutcome, SegmentHealth};
use millpond_core::storage::scrub::{FileDamage, scrub_targets};
use millpond_core::storage::segment::shard_dir;
use millpond_core::storage::snapshot_transfer;
use millpond_core::transfer::repair::{DamagedFile, ReplacementFile, replacements};
use millpond_core::transfer::wire::{ManifestRequest, ManifestScope, SnapshotManifest};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::messages::ReplicaMessage;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::{AbortOnDrop, Actor, ActorAddress, ActorError, ChildSpec, SelfRef};
use crate::shards::metrics::{ScrubMetrics, TransferMetrics};
use crate::shards::transfer::fetcher::{
    SnapshotFetchReply, SnapshotFetchRequest, SnapshotFetcherMessage, fetcher_address,
};
use crate::shards::transfer::manifest;

/// A file that may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SuspectFile {
    Snapshot,
    /// The segment that contains this offset, and its bundle.
    Segment(Offset),
}

#[derive(Debug)]
pub enum ScrubberMessage {
    /// Starts a scrub round, which checks every file of the replica for corruption.
    Round,
    /// A scrub round ended, with the number of bytes read.
    RoundEnded(Result<u64, ActorError>),
    /// Checks a file and repairs it if it is damaged.
    Check(SuspectFile),
    /// Checking a file found corruption, and its repair is starting.
    Damaged(FileDamage),
    /// Checking one file for corruption, including any repair, has ended.
    CheckEnded(SuspectFile, Result<FileCheckResult, ActorError>),
    /// Another node's replica has different records at these offsets.
    Diverges(NodeId, (Offset, Offset)),
}

/// The result of checking one file for corruption and repairing it.
#[derive(Debug)]
pub enum FileCheckResult {
    /// There is nothing to repair.
    NothingToRepair,
    /// The segment is intact. The replica should switch to it, in case it has an older file open.
    Intact(SegmentMeta),
    /// The named file was repaired. If it was a segment, the list has the segments that now hold its records.
    Repaired(String, Vec<SegmentMeta>),
    /// No intact snapshot could be fetched, so the local leader was asked to write a new one.
    NewSnapshotRequested,
}

/// The files of a group on this node, which its scrubber, bundler and snapshotter work on.
#[derive(Clone, Debug)]
pub struct GroupFiles {
    pub shard: ShardId,
    pub dir: GroupDirQueue,
    pub context: NodeContext,
}

#[derive(Debug)]
pub struct Scrubber {
    worker: ScrubWorker,
    round: Option<AbortOnDrop>,
    check: Option<AbortOnDrop>,
    waiting: BTreeSet<SuspectFile>,
    /// The time of the last check of each file, to suppress repeated reports from queries.
    checked: BTreeMap<SuspectFile, Instant>,
    /// Damaged files that are not yet repaired.
    damaged: BTreeSet<String>,
    /// The segments, by node and first offset, already reported as having different records on another replica.
    diverging: BTreeSet<(NodeId, Offset)>,
}

/// Returns the specification of the supervised actor that finds and repairs a Raft group's damaged files.
pub fn scrubber_spec(context: &NodeContext, shard: ShardId, dir: &GroupDirQueue) -> ChildSpec {
    let arguments = GroupFiles { shard, dir: dir.clone(), context: context.clone() };
    ChildSpec::new::<Scrubber>(&scrubber_address(context, shard), context.env.knobs.isolated, move || arguments.clone())
}

/// Returns the address of the actor that finds and repairs a Raft group's damaged files.
pub fn scrubber_address(context: &NodeContext, shard: ShardId) -> ActorAddress<ScrubberMessage> {
    context.tree.register(&format!("{shard}/scrubber"), Some(&shard.to_string()))
}

impl Actor for Scrubber {
    type Message = ScrubberMessage;
    type Arguments = GroupFiles;

    async fn pre_start(myself: &SelfRef<ScrubberMessage>, arguments: GroupFiles) -> Result<Self, ActorError> {
        drop(myself.cast_after(limits::SCRUB_FIRST_AFTER, ScrubberMessage::Round));
        Ok(Self {
            worker: ScrubWorker { myself: myself.clone(), arguments },
            round: None,
            check: None,
            waiting: BTreeSet::new(),
            checked: BTreeMap::new(),
            damaged: BTreeSet::new(),
            diverging: BTreeSet::new(),
        })
    }

    async fn handle(&mut self, myself: &SelfRef<ScrubberMessage>, message: ScrubberMessage) -> Result<(), ActorError> {
        match message {
            ScrubberMessage::Round => {
                let (worker, clear) = (self.worker.clone(), self.check.is_none());
                let round = async move { ScrubberMessage::RoundEnded(worker.scrub_all_files(clear).await) };
                self.round = Some(AbortOnDrop(myself.cast_when(round)));
            }
            ScrubberMessage::RoundEnded(outcome) => {
                match outcome {
                    Ok(bytes) => myself.detail("round", format_args!("verified {bytes} bytes")),
                    Err(why) => {
                        myself.detail("round", format_args!("incomplete: {why}"));
                        tracing::warn!(shard = %self.shard(), reason = %why, "scrub round could not check all files");
                    }
                }
                drop(myself.cast_after(limits::SCRUB_PAUSE, ScrubberMessage::Round));
            }
            ScrubberMessage::Check(suspect) => self.suspect(suspect),
            ScrubberMessage::Damaged(damage) => self.damaged(damage),
            ScrubberMessage::CheckEnded(suspect, outcome) => self.checked(suspect, outcome),
            ScrubberMessage::Diverges(node, offsets) => self.diverges(node, offsets),
        }
        Ok(())
    }
}

impl Scrubber {
    fn shard(&self) -> ShardId {
        self.worker.arguments.shard
    }

    fn suspect(&mut self, suspect: SuspectFile) {
        self.checked.retain(|_, at| at.elapsed() < limits::SUSPECT_AGAIN_AFTER);
        if self.checked.contains_key(&suspect) || self.waiting.len() >= limits::SUSPECTS_MAX {
            return;
        }
        self.waiting.insert(suspect);
        self.start_next_check();
    }

    /// Starts checking the next waiting file, unless a check is running.
    fn start_next_check(&mut self) {
        if self.check.is_some() {
            return;
        }
        let Some(suspect) = self.waiting.pop_first() else { return };
        let worker = self.worker.clone();
        let check = async move { ScrubberMessage::CheckEnded(suspect, worker.check(suspect).await) };
        self.check = Some(AbortOnDrop(self.worker.myself.cast_when(check)));
    }

    fn damaged(&mut self, damage: FileDamage) {
        let (shard, FileDamage { file, at, why }) = (self.shard(), damage);
        self.worker.myself.detail("repair", format_args!("{file} is damaged"));
        // A file whose repair fails is checked repeatedly. Report it only once.
        if self.damaged.len() < limits::SUSPECTS_MAX && !self.damaged.contains(&file) {
            self.worker.arguments.context.metrics.of::<ScrubMetrics>().damaged.inc();
            tracing::warn!(%shard, file = %file, offset = at, error = %why, "a file is damaged");
            self.damaged.insert(file);
        }
    }

    fn checked(&mut self, suspect: SuspectFile, outcome: Result<FileCheckResult, ActorError>) {
        self.check = None;
        if self.checked.len() < limits::SUSPECTS_MAX {
            self.checked.insert(suspect, Instant::now());
        }
        let (shard, metrics) = (self.shard(), self.worker.arguments.context.metrics.of::<ScrubMetrics>());
        match outcome {
            Ok(FileCheckResult::NothingToRepair) => {}
            Ok(FileCheckResult::Intact(segment)) => self.worker.serve_from(vec![segment]),
            Ok(FileCheckResult::NewSnapshotRequested) => {
                metrics.repair_ended("renewed");
                tracing::info!(%shard, "requested a new snapshot to replace a corrupt one");
                drop(self.worker.myself.cast_after(limits::REPAIR_RETRY, ScrubberMessage::Check(suspect)));
            }
            Ok(FileCheckResult::Repaired(file, segments)) => {
                metrics.repair_ended("repaired");
                self.worker.myself.detail("repair", format_args!("{file} is repaired"));
                tracing::info!(%shard, file = %file, "a damaged file was repaired");
                self.damaged.remove(&file);
                if segments.is_empty() {
                    self.worker.notify_replica(ReplicaMessage::SnapshotRepaired);
                } else {
                    self.worker.serve_from(segments);
                }
            }
            Err(why) => {
                metrics.repair_ended("failed");
                self.worker.myself.detail("repair", format_args!("failed: {why}"));
                tracing::error!(%shard, reason = %why, "cannot repair a damaged file; will retry");
                drop(self.worker.myself.cast_after(limits::REPAIR_RETRY, ScrubberMessage::Check(suspect)));
            }
        }
        self.start_next_check();
    }

    fn diverges(&mut self, node: NodeId, (from, to): (Offset, Offset)) {
        if self.diverging.insert((node, from)) {
            let worker = &self.worker;
            worker.arguments.context.metrics.of::<ScrubMetrics>().divergence.inc();
            worker.myself.detail("diverges", format_args!("offsets {from} to {to} from node {node}"));
            let shard = worker.arguments.shard;
            tracing::error!(%shard, node = node.0, from = from.0, to = to.0, "replicas have different records at the same offsets");
        }
    }
}

/// Does the file and network work of checking and repairing one replica's files.
#[derive(Clone, Debug)]
struct ScrubWorker {
    myself: SelfRef<ScrubberMessage>,
    arguments: GroupFiles,
}

impl ScrubWorker {
    /// Runs `work` while holding the group's directory lock.
    async fn with_dir_lock<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk, ShardId) -> Result<T, FileError> + Send + 'static,
    ) -> Result<T, ActorError> {
        let GroupFiles { shard, ref dir, ref context } = self.arguments;
        dir.run_and_wait(&context.env, &self.myself, move |disk| work(disk, shard)).await
    }

    /// Returns the other nodes that have a replica of the group.
    fn sources(&self) -> Vec<NodeId> {
        let GroupFiles { shard, context, .. } = &self.arguments;
        let homes: BTreeSet<NodeId> =
            context.state.cluster().current().replica_locations(*shard).into_values().collect();
        homes.into_iter().filter(|node| *node != context.env.node).take(limits::TRANSFER_SOURCES_MAX).collect()
    }

    async fn manifest(&self, node: NodeId, keep: bool, scope: ManifestScope) -> Result<SnapshotManifest, ActorError> {
        let request = ManifestRequest { shard: self.arguments.shard, keep, scope };
        manifest::fetch(&self.arguments.context, node, request)
            .await
            .map_err(|error| format!("node {node}: {error}").into())
    }

    async fn check(&self, suspect: SuspectFile) -> Result<FileCheckResult, ActorError> {
        match suspect {
            SuspectFile::Snapshot => self.check_snapshot().await,
            SuspectFile::Segment(offset) => self.check_segment(offset).await,
        }
    }

    fn damaged(&self, damage: &FileDamage) {
        // A failed send is harmless: a restarted scrubber finds the damaged file again.
        let _ = self.myself.cast(ScrubberMessage::Damaged(damage.clone()));
    }

    async fn check_segment(&self, offset: Offset) -> Result<FileCheckResult, ActorError> {
        match self.with_dir_lock(move |disk, shard| repair::check_segment(disk, shard, offset)).await? {
            SegmentHealth::Unreferenced => Ok(FileCheckResult::NothingToRepair),
            SegmentHealth::Intact(meta) => Ok(FileCheckResult::Intact(meta)),
            SegmentHealth::Reencoded(meta) => {
                let segments =
                    self.with_dir_lock(move |disk, shard| repair::update_snapshot_entry(disk, shard, &meta)).await?;
                Ok(FileCheckResult::Repaired(format!("{}/{}", shard_dir(self.arguments.shard), meta.name()), segments))
            }
            SegmentHealth::BundleDamaged(segments, damage) => {
                self.damaged(&damage);
                let segments =
                    self.with_dir_lock(move |disk, shard| repair::dissolve_bundle(disk, shard, segments)).await?;
                Ok(FileCheckResult::Repaired(damage.file, segments))
            }
            SegmentHealth::Damaged(meta, damage) => {
                self.damaged(&damage);
                let _import = self.arguments.context.transfers.begin_import(self.arguments.shard);
                let segments = self.fetch_replacement(DamagedFile::Segment(meta)).await?;
                // The replica must stop reading the old file before the import counts as finished.
                self.serve_from(segments.clone());
                Ok(FileCheckResult::Repaired(damage.file, segments))
            }
        }
    }

    async fn check_snapshot(&self) -> Result<FileCheckResult, ActorError> {
        let files = self.with_dir_lock(|disk, shard| Ok(scrub_targets(disk, shard)?)).await?;
        let Some((index, damage)) = files.damaged else { return Ok(FileCheckResult::NothingToRepair) };
        self.damaged(&damage);
        let _import = self.arguments.context.transfers.begin_import(self.arguments.shard);
        match self.fetch_replacement(DamagedFile::Snapshot(index)).await {
            Ok(_) => Ok(FileCheckResult::Repaired(damage.file, Vec::new())),
            Err(_) if self.request_new_snapshot(index) => Ok(FileCheckResult::NewSnapshotRequested),
            Err(_) if self.is_stuck() => {
                self.fetch_newer_snapshot(index).await?;
                Ok(FileCheckResult::Repaired(damage.file, Vec::new()))
            }
            Err(why) => Err(why),
        }
    }

    /// Returns true if the local replica is not serving. Only then must a newer snapshot be fetched in place of a damaged one, because a
    /// serving replica will soon write its own.
    fn is_stuck(&self) -> bool {
        let GroupFiles { shard, context, .. } = &self.arguments;
        context.state.shards().status(*shard).is_some_and(|status| status.phase != ReplicaPhase::Serving)
    }

    /// Fetches a newer snapshot and its segments, for the replica to restart from.
    async fn fetch_newer_snapshot(&self, damaged: RaftIndex) -> Result<(), ActorError> {
        let GroupFiles { shard, context, .. } = &self.arguments;
        let (notify, message) = oneshot::channel();
        let reply = SnapshotFetchReply::new(move |outcome| drop(notify.send(outcome)));
        let request = SnapshotFetchRequest { at_least: damaged, sources: self.sources(), reply };
        // If the snapshot fetcher is not running, the request is dropped, which reports the download as failed.
        let _ = fetcher_address(context, *shard).cast(SnapshotFetcherMessage::Fetch(request));
        message.await.map_err(|_| "the transfer was interrupted")?.map(|_| ())
    }

    /// If the local replica leads a shard, requests a seal so that all replicas write a new snapshot. Returns true if it did.
    fn request_new_snapshot(&self, damaged: RaftIndex) -> bool {
        let GroupFiles { shard, context, .. } = &self.arguments;
        let leads = |status: ReplicaStatus| status.role == RaftRole::Leader && status.applied >= damaged;
        let leads = *shard != ShardId::METADATA && context.state.shards().status(*shard).is_some_and(leads);
        let replica = context.state.shards().replica(*shard).filter(|_| leads);
        replica.is_some_and(|replica| replica.cast(ReplicaMessage::Seal { force_trim: false }).is_ok())
    }

    /// Replaces a damaged file with an intact one from any node that has it.
    async fn fetch_replacement(&self, wanted: DamagedFile) -> Result<Vec<SegmentMeta>, ActorError> {
        let mut failed = "there is no other node to copy from".into();
        for round in 0..limits::TRANSFER_ROUNDS_MAX {
            if round > 0 {
                sleep(limits::TRANSFER_RETRY).await;
            }
            for node in self.sources() {
                match self.fetch_replacement_from(node, &wanted).await {
                    Ok(segments) => return Ok(segments),
                    Err(why) => failed = why,
                }
            }
        }
        Err(failed)
    }

    async fn fetch_replacement_from(&self, node: NodeId, wanted: &DamagedFile) -> Result<Vec<SegmentMeta>, ActorError> {
        let manifest = self.manifest(node, true, ManifestScope::default()).await?;
        let offers = replacements(node, &manifest, wanted)?;
        let _slot =
            self.arguments.context.transfers.slots().acquire_owned().await.expect("the semaphore is never closed");
        let mut segments = Vec::new();
        for offer in offers {
            self.download(node, manifest.lease, &offer).await?;
            match offer {
                ReplacementFile::Segment(meta) => segments.push(meta),
                ReplacementFile::Snapshot(position, fits) => {
                    let install = move |disk: &dyn Disk, shard| repair::install_snapshot(disk, shard, position, fits);
                    return match self.with_dir_lock(install).await? {
                        RepairOutcome::Done(()) => Ok(Vec::new()),
                        RepairOutcome::Rejected(why) => Err(format!("from node {node}: {why}").into()),
                    };
                }
            }
        }
        match self.with_dir_lock(move |disk, shard| repair::install_segments(disk, shard, &segments)).await? {
            RepairOutcome::Done(segments) => Ok(segments),
            RepairOutcome::Rejected(why) => Err(format!("from node {node}: {why}").into()),
        }
    }

    /// Downloads a replacement file from another node, next to the damaged files that it will replace.
    async fn download(&self, node: NodeId, lease: u64, offer: &ReplacementFile) -> Result<(), ActorError> {
        let context = &self.arguments.context;
        let name = repair::replacement_name(&offer.name());
        let progress = context.transfers.progress().begin(self.arguments.shard, TransferKind::Repair);
        for request in offer.chunk_requests(self.arguments.shard, lease) {
            progress.update(node, request.offset, offer.bytes());
            sleep(context.transfers.reserve(u64::from(request.length))).await;
            let call = context.links.call(node, RpcMethod::Chunk, request.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            let piece = call.await?;
            if piece.len() != request.length as usize {
                return Err(format!("node {node} sent {} bytes instead of {}", piece.len(), request.length).into());
            }
            context.metrics.of::<TransferMetrics>().transferred("fetched", piece.len() as u64);
            let (name, bytes, offset) = (name.clone(), offer.bytes(), request.offset);
            self.with_dir_lock(move |disk, shard| {
                Ok(snapshot_transfer::append(disk, shard, &name, bytes, offset, &piece)?)
            })
            .await?;
        }
        Ok(())
    }

    /// Switches the local replica to these segment files.
    fn serve_from(&self, segments: Vec<SegmentMeta>) {
        self.notify_replica(ReplicaMessage::Repaired(segments));
    }

    fn notify_replica(&self, message: ReplicaMessage) {
        let GroupFiles { shard, context, .. } = &self.arguments;
        if let Some(replica) = context.state.shards().replica(*shard) {
            // A failed send is harmless: a replica that is not running opens the repaired files when it starts.
            let _ = replica.cast(message);
        }
    }
}

#[cfg(test)]
mod tests;
