//! Runs one backup, up to writing its manifest. Each shard's leader seals the shard. The snapshot's segments that are missing from the
//! store are then read from the leader's node and uploaded. Only the node that runs the backup accesses the store.
//!
//! If a segment on the leader's node does not match the snapshot, it is read from another replica, and the leader's node is asked to scrub
//! it.
//!
//! If a shard's leader changes or fails, the backup of that shard restarts and keeps the segments already uploaded. This module does not
//! know who requested the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond::backup::wire::{ScrubRequest, SealRequest, SealResponse};
use millpond::backup::{BackupAccess, BackupManifest, BackupSegmentEntry, BackupShardEntry, SegmentBackupAction};
use millpond::class::ErrorClass;
use millpond::entry::RaftPosition;
use millpond::id::{ClusterId, NodeId, Offset, ShardId};
use millpond::limits;
use millpond::transfer::repair::{DamagedFile, ReplacementFile, find};
use millpond::transfer::wire::{
    ManifestRequest, ManifestScope, SnapshotChunkRequest, SnapshotManifest, TransferRefusal,
};
use millpond_api::backup::{BackupCounts, BackupReport};
use ractor::concurrency::oneshot;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::previous::{PreviousBackup, PreviousShard};
use super::store::{BackupStore, BackupStoreError};
use super::{retention_entry, seal};
use crate::backup::metrics::BackupMetrics;
use crate::context::NodeContext;
use crate::env::ThreadPoolKind;
use crate::links::{PeerRpcError, RpcFaultCode, RpcMethod};
use crate::shards::transfer::manifest::{self, ManifestError};
use crate::shards::transfer::source;

/// The reason that a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupRunError {
    #[error(transparent)]
    Store(#[from] BackupStoreError),
    #[error("cannot back up {shard}: {why}")]
    Shard {
        shard: ShardId,
        /// The error of the last attempt to back up the shard.
        why: String,
    },
    /// This node's replica of the metadata group is behind, so it may not have the latest tokens and tenant limits.
    #[error(
        "this node is not up to date with the metadata group, so it cannot back up tokens and limits: use another node"
    )]
    Behind,
    #[error("the backup timed out after {:?}", limits::BACKUP_RUN_MAX)]
    TimedOut,
    #[error("the backup was interrupted: {0}")]
    Interrupted(String),
}

impl BackupRunError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Store(error) => error.class(),
            Self::Shard { .. } | Self::Behind | Self::TimedOut | Self::Interrupted(_) => ErrorClass::Retry,
        }
    }
}

/// Identifies one backup run.
#[derive(Clone, Debug)]
pub(super) struct BackupJob {
    pub(super) id: String,
    pub(super) cluster: ClusterId,
    /// The backup's start time, in nanoseconds since the Unix epoch.
    pub(super) began: i64,
}

/// Tracks a backup's progress per shard and publishes the totals in the node's backup status.
#[derive(Clone, Debug)]
pub(super) struct BackupProgress {
    shards: Arc<Mutex<BTreeMap<ShardId, BackupCounts>>>,
    report: Arc<watch::Sender<BackupReport>>,
    shard_count: u64,
}

impl BackupProgress {
    pub(super) fn new(report: Arc<watch::Sender<BackupReport>>, shards: u32) -> Self {
        Self { shards: Arc::default(), report, shard_count: u64::from(shards) }
    }

    pub(super) fn total(&self) -> BackupCounts {
        let shards = self.shards.lock().unwrap_or_else(PoisonError::into_inner);
        let mut total = BackupCounts { shards: self.shard_count, ..BackupCounts::default() };
        for counts in shards.values() {
            total.shards_done += counts.shards_done;
            total.segments += counts.segments;
            total.segments_uploaded += counts.segments_uploaded;
            total.segments_reused += counts.segments_reused;
            total.segments_elsewhere += counts.segments_elsewhere;
            total.bytes += counts.bytes;
            total.bytes_uploaded += counts.bytes_uploaded;
            total.bytes_reused += counts.bytes_reused;
        }
        total
    }

    fn update(&self, shard: ShardId, change: impl FnOnce(&mut BackupCounts)) {
        change(self.shards.lock().unwrap_or_else(PoisonError::into_inner).entry(shard).or_default());
        let total = self.total();
        self.report.send_modify(|report| {
            if let Some(running) = &mut report.running {
                running.counts = total;
            }
        });
    }
}

/// Runs a backup. The backup exists once this returns `Ok`.
pub(super) async fn run(
    context: &NodeContext,
    store: &BackupStore,
    job: BackupJob,
    progress: &BackupProgress,
) -> Result<BackupManifest, BackupRunError> {
    let making = async {
        if !context.knows_all_shards().await {
            return Err(BackupRunError::Behind);
        }
        let has_lists = BackupManifest::has_lists_at(context.state.cluster().version());
        let now = context.env.clock.now();
        let previous = PreviousBackup::load(store, job.cluster, now, limits::BACKUP_OBJECTS_PER_PASS).await?;
        let previous = &previous;
        let shards = stream::iter((0..context.state.shards().count()).map(ShardId));
        let shards = shards.map(|shard| async move {
            let previous = previous.shard(store, shard).await?;
            let entry = back_up(context, store, shard, &previous, progress).await?;
            Ok::<_, BackupRunError>(if has_lists { previous.write_lists(store, entry).await? } else { entry })
        });
        let shards: Vec<BackupShardEntry> = shards.buffered(limits::BACKUP_SHARDS_AT_ONCE).try_collect().await?;
        let manifest = BackupManifest {
            id: job.id,
            cluster: job.cluster.0,
            name: context.config.cluster.name.as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: context.env.node.0,
            began: job.began,
            ended: context.env.clock.now(),
            retention: Some(retention_entry(&context.config.cluster.retention)),
            shards,
        };
        let access = access(context).await?;
        // The version is read last, because the upgrade may have been finished before some of the segments were sealed.
        store.publish(&manifest, &access, context.state.cluster().version()).await?;
        Ok(manifest)
    };
    tokio::time::timeout(limits::BACKUP_RUN_MAX, making).await.unwrap_or(Err(BackupRunError::TimedOut))
}

/// Returns the cluster's tokens and limits. Waits for the metadata replica to catch up, because a node that has just started or is
/// partitioned would return stale ones.
async fn access(context: &NodeContext) -> Result<BackupAccess, BackupRunError> {
    let follows = || {
        let report = context.state.shards().status(ShardId::METADATA);
        report.is_some_and(|report| report.leader.is_some() && report.applied >= report.committed)
    };
    let deadline = Instant::now() + limits::ACCESS_APPLIED_WITHIN;
    while !follows() {
        if Instant::now() >= deadline {
            return Err(BackupRunError::Behind);
        }
        sleep(limits::ACCESS_APPLIED_POLL).await;
    }
    Ok(BackupAccess::from(context.state.cluster().borrow().access()))
}

/// The reason that an attempt to back up a shard failed.
enum ShardBackupError {
    /// A retry may succeed.
    Retry(String),
    /// A segment file on the source node is missing or does not match the snapshot's manifest.
    Damaged(String),
    /// A retry would not help.
    Fatal(BackupRunError),
}

impl ShardBackupError {
    /// Turns a damaged-file error into a retryable one. For requests that read no segment file.
    fn into_retry(self) -> Self {
        match self {
            Self::Damaged(why) => Self::Retry(why),
            Self::Retry(_) | Self::Fatal(_) => self,
        }
    }
}

impl From<BackupStoreError> for ShardBackupError {
    fn from(error: BackupStoreError) -> Self {
        Self::Fatal(error.into())
    }
}

async fn back_up(
    context: &NodeContext,
    store: &BackupStore,
    shard: ShardId,
    previous: &PreviousShard<'_>,
    progress: &BackupProgress,
) -> Result<BackupShardEntry, BackupRunError> {
    let mut uploaded = BTreeMap::new();
    let (mut why, mut damaged) = (String::new(), 0);
    for _ in 0..limits::BACKUP_SHARD_ATTEMPTS {
        progress.update(shard, |counts| *counts = BackupCounts::default());
        match attempt(context, store, shard, previous, progress, &mut uploaded).await {
            Ok(entry) => return Ok(entry),
            Err(ShardBackupError::Fatal(error)) => return Err(error),
            Err(ShardBackupError::Retry(reason)) => why = reason,
            Err(ShardBackupError::Damaged(reason)) => {
                (why, damaged) = (reason, damaged + 1);
                if damaged == limits::BACKUP_DAMAGED_ATTEMPTS {
                    break;
                }
            }
        }
        tracing::info!(%shard, reason = %why, "retrying the backup of a shard");
        sleep(limits::BACKUP_SHARD_RETRY).await;
    }
    Err(BackupRunError::Shard { shard, why })
}

async fn attempt(
    context: &NodeContext,
    store: &BackupStore,
    shard: ShardId,
    previous: &PreviousShard<'_>,
    progress: &BackupProgress,
    uploaded: &mut BTreeMap<String, UploadedSegment>,
) -> Result<BackupShardEntry, ShardBackupError> {
    let leader =
        context.state.shards().leader(shard).ok_or_else(|| ShardBackupError::Retry("no leader is known".to_owned()))?;
    let source = BackupSourceNode { context, shard, node: leader };
    let (position, steps) = match source.seal().await? {
        Some(snapshot) => {
            let steps = previous.plan(&snapshot.segments);
            (snapshot.position, steps.into_iter().map(|step| (step, snapshot.lease)).collect())
        }
        None => (RaftPosition::default(), Vec::new()),
    };
    progress.update(shard, |counts| {
        let entries = || steps.iter().map(|(step, _)| entry_of(step));
        (counts.segments, counts.bytes) = (steps.len() as u64, entries().map(|entry| entry.bytes).sum());
    });
    let mut segments = Vec::with_capacity(steps.len());
    for (step, lease) in &steps {
        let (entry, fresh, elsewhere) = match step {
            SegmentBackupAction::Reuse(entry) => (*entry, false, false),
            SegmentBackupAction::Upload(entry)
                if !uploaded.contains_key(&entry.object()) && is_already_stored(context, store, entry).await? =>
            {
                (*entry, false, false)
            }
            SegmentBackupAction::Upload(entry) => {
                let object = entry.object();
                let copied = match uploaded.get(&object) {
                    Some(copied) => *copied,
                    None => source.upload_with_fallback(*lease, *entry, store).await?,
                };
                uploaded.insert(object, copied);
                (copied.entry, true, copied.from_other_replica)
            }
        };
        context.metrics.of::<BackupMetrics>().backed_up(if fresh { "uploaded" } else { "reused" }, entry.bytes);
        progress.update(shard, |counts| {
            counts.segments_elsewhere += u64::from(elsewhere);
            let (segments, bytes) = if fresh {
                (&mut counts.segments_uploaded, &mut counts.bytes_uploaded)
            } else {
                (&mut counts.segments_reused, &mut counts.bytes_reused)
            };
            *segments += 1;
            *bytes += entry.bytes;
        });
        segments.push(entry);
    }
    progress.update(shard, |counts| counts.shards_done = 1);
    Ok(BackupShardEntry::new(shard, position, segments))
}

/// Returns true if another backup, which may have been interrupted, uploaded this segment recently.
async fn is_already_stored(
    context: &NodeContext,
    store: &BackupStore,
    entry: &BackupSegmentEntry,
) -> Result<bool, BackupStoreError> {
    let object = store.segment_object(entry, context.env.clock.now()).await?;
    Ok(object.is_some_and(|object| object.is_reusable_as(entry)))
}

fn entry_of(step: &SegmentBackupAction) -> &BackupSegmentEntry {
    match step {
        SegmentBackupAction::Reuse(entry) | SegmentBackupAction::Upload(entry) => entry,
    }
}

/// A segment that was uploaded to the store.
#[derive(Clone, Copy)]
struct UploadedSegment {
    entry: BackupSegmentEntry,
    /// Whether the segment was read from a replica other than the leader.
    from_other_replica: bool,
}

/// A local or remote node to read a shard from. The leader is tried first.
#[derive(Clone, Copy)]
struct BackupSourceNode<'a> {
    context: &'a NodeContext,
    shard: ShardId,
    node: NodeId,
}

impl BackupSourceNode<'_> {
    fn is_local(&self) -> bool {
        self.node == self.context.env.node
    }

    /// Asks the leader to snapshot all acknowledged records and to protect the files from deletion with a lease. Returns `None` if the
    /// shard is empty.
    async fn seal(&self) -> Result<Option<SnapshotManifest>, ShardBackupError> {
        let sealed = if self.is_local() {
            seal::seal_and_lease(self.context, self.node, self.shard)
                .await
                .map_err(|refusal| attempt_error(refusal).into_retry())?
        } else {
            let body = SealRequest { shard: self.shard }.encode();
            let call = self.context.links.call(self.node, RpcMethod::Seal, body, limits::BACKUP_SEAL_DEADLINE);
            let answer = call.await.map_err(|error| from_call_error(error).into_retry())?;
            SealResponse::decode(&answer).map_err(|error| ShardBackupError::Retry(error.to_string()))?
        };
        let read = |bytes: &serde_bytes::ByteBuf| SnapshotManifest::decode(bytes);
        let manifest = sealed.manifest.as_ref().map(read).transpose();
        let manifest = manifest.map_err(|error| ShardBackupError::Retry(error.to_string()))?;
        let Some(first) = manifest else {
            let is_empty = sealed.end == Offset(0);
            return if is_empty {
                Ok(None)
            } else {
                Err(ShardBackupError::Retry("the leader returned no snapshot".to_owned()))
            };
        };
        let request = ManifestRequest { shard: self.shard, keep: true, scope: ManifestScope::for_backup() };
        let whole = manifest::fetch_rest(self.context, self.node, request, first).await;
        whole.map(Some).map_err(|error| ShardBackupError::Retry(error.to_string()))
    }

    /// Uploads a segment from the leader's node. Falls back to other replicas if the leader's file does not match its manifest.
    async fn upload_with_fallback(
        &self,
        lease: u64,
        entry: BackupSegmentEntry,
        store: &BackupStore,
    ) -> Result<UploadedSegment, ShardBackupError> {
        let why = match self.upload(lease, entry, store).await {
            Ok(()) => return Ok(UploadedSegment { entry, from_other_replica: false }),
            Err(ShardBackupError::Damaged(why)) => why,
            Err(attempt_error) => return Err(attempt_error),
        };
        let (shard, node, from, to) = (self.shard, self.node, entry.from, entry.to);
        tracing::warn!(%shard, node = node.0, from, to, reason = %why, "segment is damaged on the leader; trying other replicas");
        self.request_scrub(Offset(from)).await;
        let replica_nodes: BTreeSet<NodeId> =
            self.context.state.cluster().borrow().replica_locations(shard).into_values().collect();
        let others: Vec<NodeId> = replica_nodes.into_iter().filter(|home| *home != node).collect();
        let mut reasons = vec![format!("offsets {from} to {to} on node {node}: {why}")];
        for node in &others {
            match (Self { node: *node, ..*self }).upload_equivalent(entry, store).await {
                Ok(entry) => {
                    tracing::info!(%shard, node = node.0, from, to, "read the segment from another replica");
                    return Ok(UploadedSegment { entry, from_other_replica: true });
                }
                Err(ShardBackupError::Retry(why) | ShardBackupError::Damaged(why)) => {
                    reasons.push(format!("node {node}: {why}"))
                }
                Err(ShardBackupError::Fatal(error)) => return Err(ShardBackupError::Fatal(error)),
            }
        }
        if others.is_empty() {
            return Err(ShardBackupError::Damaged(format!("{}; no other node has a replica", reasons.join("; "))));
        }
        Err(ShardBackupError::Retry(reasons.join("; ")))
    }

    /// Asks the source node to scrub (verify and repair) one of its segments.
    async fn request_scrub(&self, offset: Offset) {
        if self.is_local() {
            return seal::scrub_segment(self.context, self.shard, offset);
        }
        let body = ScrubRequest { shard: self.shard, offset }.encode();
        let call = self.context.links.call(self.node, RpcMethod::Seal, body, limits::TRANSFER_MANIFEST_DEADLINE);
        // If the node is unreachable or does not support the request, its scrubber finds the damage later.
        drop(call.await);
    }

    /// Uploads the source node's segment that has the same records as the leader's `entry`. Its bytes may differ. Returns the uploaded
    /// segment.
    async fn upload_equivalent(
        &self,
        entry: BackupSegmentEntry,
        store: &BackupStore,
    ) -> Result<BackupSegmentEntry, ShardBackupError> {
        // An older build rejects a request for a backup's lease, so another node is asked for a replica's.
        let scope = ManifestScope { for_backup: self.is_local(), ..ManifestScope::default() };
        let request = ManifestRequest { shard: self.shard, keep: true, scope };
        let manifest = manifest::fetch(self.context, self.node, request).await.map_err(|error| match error {
            ManifestError::Call(error) => from_call_error(error),
            ManifestError::Refused(refusal) => attempt_error(refusal),
            ManifestError::Invalid(error) => ShardBackupError::Retry(error.to_string()),
        })?;
        let ReplacementFile::Segment(theirs) =
            find(self.node, &manifest, &DamagedFile::Segment(entry.meta())).map_err(ShardBackupError::Damaged)?
        else {
            return Err(ShardBackupError::Damaged("the node has no such segment".to_owned()));
        };
        let entry = BackupSegmentEntry::from(&theirs);
        self.upload(manifest.lease, entry, store).await?;
        Ok(entry)
    }

    /// Uploads a segment from the source node to the store.
    async fn upload(&self, lease: u64, entry: BackupSegmentEntry, store: &BackupStore) -> Result<(), ShardBackupError> {
        let mut upload = store.upload(entry).await?;
        let requests = ReplacementFile::Segment(entry.meta()).chunk_requests(self.shard, lease);
        let mut pieces =
            stream::iter(requests.map(|request| self.fetch_chunk(request))).buffered(limits::TRANSFER_CHUNKS_IN_FLIGHT);
        while let Some(piece) = pieces.next().await {
            upload.push(&piece?).await?;
        }
        match upload.finish().await {
            Err(BackupStoreError::HashMismatch { .. }) => {
                Err(ShardBackupError::Damaged("the file's hash does not match its manifest".to_owned()))
            }
            finished => Ok(finished?),
        }
    }

    /// Fetches one chunk of a file. Retries after a delay if the node is overloaded.
    async fn fetch_chunk(&self, request: SnapshotChunkRequest) -> Result<Bytes, ShardBackupError> {
        let mut why = String::new();
        for _ in 0..limits::TRANSFER_ROUNDS_MAX {
            sleep(self.context.transfers.reserve(u64::from(request.length))).await;
            if self.is_local() {
                return self.read_local_chunk(request).await;
            }
            let call =
                self.context.links.call(self.node, RpcMethod::Chunk, request.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            match call.await {
                Ok(piece) if piece.len() == request.length as usize => return Ok(piece),
                Ok(_) => {
                    return Err(ShardBackupError::Retry("received a chunk with the wrong length".to_owned()));
                }
                Err(error) if is_busy(&error) => why = error.to_string(),
                Err(error) => return Err(from_call_error(error)),
            }
            sleep(limits::TRANSFER_RETRY).await;
        }
        Err(ShardBackupError::Retry(why))
    }

    async fn read_local_chunk(&self, request: SnapshotChunkRequest) -> Result<Bytes, ShardBackupError> {
        let (reply, piece) = oneshot();
        let (context, node) = (self.context.clone(), self.node);
        // Sending the chunk fails only if the backup was abandoned, so the error is ignored.
        let work = move || drop(reply.send(source::read_leased_chunk(&context, node, request)));
        self.context.env.blocking.run(ThreadPoolKind::Files, Box::new(work));
        let piece = piece.await.map_err(|_| ShardBackupError::Retry("reading a file panicked".to_owned()))?;
        piece.map_err(attempt_error)
    }
}

fn is_busy(error: &PeerRpcError) -> bool {
    match error {
        PeerRpcError::Overloaded(_) | PeerRpcError::Timeout(_) => true,
        PeerRpcError::Fault { fault, .. } => fault.code == RpcFaultCode::Overloaded,
        PeerRpcError::Unreachable(_) | PeerRpcError::TooLarge(_) => false,
    }
}

fn attempt_error(refusal: TransferRefusal) -> ShardBackupError {
    match refusal {
        TransferRefusal::NoSnapshot => ShardBackupError::Retry("the source node has no snapshot".to_owned()),
        TransferRefusal::Gone => {
            ShardBackupError::Damaged("the source node no longer has the complete file".to_owned())
        }
        TransferRefusal::Busy => ShardBackupError::Retry("the source node is busy".to_owned()),
        TransferRefusal::Failed(why) => ShardBackupError::Damaged(why),
    }
}

fn from_call_error(error: PeerRpcError) -> ShardBackupError {
    match error {
        PeerRpcError::Fault { fault, .. } if fault.code == RpcFaultCode::Application => {
            attempt_error(TransferRefusal::decode(&fault.detail))
        }
        PeerRpcError::Fault { .. }
        | PeerRpcError::Overloaded(_)
        | PeerRpcError::Timeout(_)
        | PeerRpcError::Unreachable(_)
        | PeerRpcError::TooLarge(_) => ShardBackupError::Retry(error.to_string()),
    }
}
