//! Runs one backup, up to writing its manifest. Each shard's leader seals the shard. The snapshot's segments that are missing from the
//! store are then read from the leader's node and uploaded. Only the node that runs the backup accesses the store. That node also copies
//! the snapshot's tiered segments from the tier.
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
use millpond_api::backup::{BackupCounts, BackupReport};
use millpond_core::backup::wire::{ExtendedRequest, ScrubRequest, SealRequest, SealResponse, ShardTier};
use millpond_core::backup::{
    BackupAccess, BackupHistory, BackupManifest, BackupSegmentEntry, BackupShardEntry, DeletesAtBackup,
    RestoreProgress, SegmentBackupAction, UnsearchedDeletes, ancestors, chain, inherited_delete_ids, inherited_ends,
    mixed_until, unsearched_restores,
};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{ClusterState, UndecodableObject};
use millpond_core::config::BackupStoreUrl;
use millpond_core::deletion::DeleteRequest;
use millpond_core::entry::RaftPosition;
use millpond_core::id::{ClusterId, ClusterVersion, NodeId, Offset, ShardId};
use millpond_core::kafka::offset_base::OffsetBase;
use millpond_core::limits;
use millpond_core::transfer::repair::{DamagedFile, ReplacementFile, find};
use millpond_core::transfer::wire::{
    ManifestRequest, ManifestScope, SnapshotChunkRequest, SnapshotManifest, TransferRefusal,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::locations::BackupLocation;
use super::previous::{PreviousBackup, PreviousShard};
use super::rollback::{RollbackSign, check_new_key_ring};
use super::store::{BackupStore, BackupStoreError};
use super::tiered::TierSource;
use super::{claims, deletes, locations, peer, retention_entry, seal};
use crate::backup::metrics::BackupMetrics;
use crate::context::NodeContext;
use crate::peers::links::{PeerRpcError, RpcFaultCode, RpcMethod};
use crate::runtime::env::ThreadPoolKind;
use crate::shards::transfer::manifest::{self, ManifestError};
use crate::shards::transfer::source;
use crate::store_ownership::check::OwnershipError;
use crate::tier::FormerTier;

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
    #[error("cannot prepare the store for delete requests: {0}")]
    Deletes(String),
    #[error(transparent)]
    Ownership(#[from] OwnershipError),
    #[error(transparent)]
    Original(#[from] RollbackSign),
    #[error(transparent)]
    Catalogue(#[from] UndecodableObject),
}

/// Fails if a backup would begin to encrypt a store that another cluster may use.
async fn check_encryption(
    context: &NodeContext,
    location: &BackupLocation,
    store: &BackupStore,
) -> Result<(), BackupRunError> {
    location.ownership(context).check_encryption(store.markers()).await?;
    let known = locations::known_urls(&context.state.cluster().current())?;
    let mut urls = known.iter().map(ToString::to_string).chain(context.tier.recorded_url());
    if urls.any(|url| location.url.is(&url)) {
        check_new_key_ring(context, Some(store)).await?;
    }
    Ok(())
}

/// A backup that began at an earlier cluster version has not announced itself, so delete requests could miss it.
fn upgraded_meanwhile() -> BackupRunError {
    BackupRunError::Interrupted("the upgrade of the cluster was finished meanwhile; run it again".to_owned())
}

impl BackupRunError {
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Store(error) => error.class(),
            Self::Catalogue(_) | Self::Ownership(OwnershipError::NotOwned { .. }) => ErrorClass::Refuse,
            Self::Ownership(_)
            | Self::Shard { .. }
            | Self::Behind
            | Self::TimedOut
            | Self::Interrupted(_)
            | Self::Original(_)
            | Self::Deletes(_) => ErrorClass::Retry,
        }
    }
}

/// Identifies one backup run.
#[derive(Clone, Debug)]
pub(super) struct BackupJob {
    pub(super) id: String,
    pub(super) cluster: ClusterId,
    pub(super) url: BackupStoreUrl,
    /// The backup's start time, in nanoseconds since the Unix epoch.
    pub(super) began: i64,
    /// Whether it reuses no object.
    pub(super) is_full: bool,
    pub(super) is_scheduled: bool,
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
    let location = BackupLocation::new(&job.url, context.env.node);
    let (mut is_announced, mut may_have_uploaded) = (false, false);
    let making = async {
        if !context.knows_all_shards().await {
            return Err(BackupRunError::Behind);
        }
        follow_metadata(context).await?;
        if job.is_scheduled {
            claims::check_name(context, |other| job.url.is(other.url.as_str())).await?;
        }
        let mut manifest = BackupManifest {
            id: job.id.clone(),
            cluster: job.cluster.0,
            name: context.config().cluster.name.as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: context.env.node.0,
            began: job.began,
            ended: job.began,
            retention: Some(retention_entry(&context.settled_retention())),
            deletes: None,
            history: None,
            shards: Vec::new(),
        };
        if context.state.cluster().version() >= ClusterVersion::TIERING {
            let cluster = context.current_cluster().await.map_err(|_| BackupRunError::Behind)?;
            let (version, requests) = deletes::requests_of(&cluster).map_err(BackupRunError::Deletes)?;
            manifest.deletes = Some(DeletesAtBackup::of(version, &requests));
            location.check_claims(context, store).await?;
            check_encryption(context, &location, store).await?;
            // The announcement comes first, so that a mistyped URL is not recorded and cannot delay delete requests.
            store.announce(&manifest).await?;
            is_announced = true;
            let is_new = !location.is_recorded(context);
            claims::mark(context, &job.url, context.env.node, store).await?;
            if is_new {
                locations::await_description(context, &job.url).await;
            }
        }
        may_have_uploaded = true;
        let unfinished_restores = context.unfinished_restores().map(|restore| restore.backup).collect();
        manifest.shards = back_up_shards(context, store, &manifest, job.is_full, progress).await?;
        manifest.ended = context.now();
        follow_metadata(context).await?;
        let cluster = context.state.cluster().current();
        let mut access = BackupAccess::of(&cluster)?;
        if cluster.version() >= ClusterVersion::RECOVERY {
            access.waits = Some(context.settings().waits());
            manifest.history = Some(BackupHistory { unfinished_restores, ..history(context, &cluster, &manifest)? });
        }
        // The version is read last, because the upgrade may have been finished before some of the segments were sealed.
        let version = context.state.cluster().version();
        if is_announced {
            location.check_claims(context, store).await?;
            deletes::save_in(context, store).await.map_err(BackupRunError::Deletes)?;
        } else if version >= ClusterVersion::TIERING {
            return Err(upgraded_meanwhile());
        }
        store.publish(&manifest, &access, version).await?;
        Ok(manifest)
    };
    let outcome = tokio::time::timeout(limits::BACKUP_RUN_MAX, making).await.unwrap_or(Err(BackupRunError::TimedOut));
    let withdrawal = withdraw(context, store, &job, outcome.is_err() && may_have_uploaded);
    if is_announced
        && let Some(Err(error)) =
            locations::unless_silent(&context.config(), &job.url, limits::BACKUP_HOLDERS_DEADLINE, withdrawal).await
    {
        tracing::warn!(%error, "cannot remove the announcement of a backup; the next backup will retry");
    }
    outcome
}

fn history(
    context: &NodeContext,
    cluster: &ClusterState,
    manifest: &BackupManifest,
) -> Result<BackupHistory, UndecodableObject> {
    let (catalogue, own) = (cluster.catalogue(), context.tier.directory().filter(|it| !it.is_read_only));
    // Another store may have these requests, and they must not reach the later records that this backup passes on.
    let (mut erased, known) = (catalogue.all::<DeleteRequest>()?, manifest.horizon().deletes);
    erased.retain(|request| !known.may_hold(&request.name, request.version));
    let mut inherited = inherited_delete_ids(catalogue)?;
    inherited.extend(erased.into_iter().map(|request| request.name));
    let restores = catalogue.all::<RestoreProgress>()?;
    let restored_tier = restores.into_iter().find_map(|restore| restore.value.origin?.history?.used_tier);
    Ok(BackupHistory {
        tiers: FormerTier::urls(catalogue)?.into_iter().chain(context.tier.directory_url()).collect(),
        own_directory: own.map(|directory| directory.id.to_string()),
        used_tier: context.tier.recorded_url().or(restored_tier),
        backup_stores: locations::known_urls(cluster)?.iter().map(ToString::to_string).collect(),
        ancestors: ancestors(catalogue)?.iter().map(ToString::to_string).collect(),
        inherited_deletes: inherited.into_iter().collect(),
        inherited_ends: inherited_ends(catalogue)?,
        mixed_until: mixed_until(catalogue)?,
        unsearched: UnsearchedDeletes::of(&unsearched_restores(catalogue)?),
        offset_base: OffsetBase::of(catalogue)?.0,
        waiting_retention: super::waiting_retention(context),
        unfinished_restores: Vec::new(),
    })
}

/// Removes this backup's announcement, and those that interrupted backups have left. A node runs one backup at a time.
async fn withdraw(
    context: &NodeContext,
    store: &BackupStore,
    job: &BackupJob,
    has_orphans: bool,
) -> Result<(), BackupStoreError> {
    store.withdraw(&job.id, has_orphans).await?;
    let is_own = |other: BackupManifest| (other.cluster(), other.node) == (job.cluster, context.env.node.0);
    for (id, age) in store.announced(context.now()).await? {
        if age > limits::BACKUP_SAFETY || store.announcement(&id).await.is_ok_and(is_own) {
            let has_manifest = store.backups().await?.contains(&id) || store.retired(0).await?.contains_key(&id);
            store.withdraw(&id, !has_manifest).await?;
        }
    }
    Ok(())
}

async fn back_up_shards(
    context: &NodeContext,
    store: &BackupStore,
    manifest: &BackupManifest,
    is_full: bool,
    progress: &BackupProgress,
) -> Result<Vec<BackupShardEntry>, BackupRunError> {
    let (has_lists, deletes) =
        (BackupManifest::has_lists_at(context.state.cluster().version()), manifest.deletes.as_ref());
    let now = context.now();
    let previous = &if is_full {
        PreviousBackup::ignored(store).await?
    } else {
        PreviousBackup::load(store, manifest.cluster(), now, limits::BACKUP_OBJECTS_PER_PASS).await?
    };
    let shards = stream::iter((0..context.state.shards().count()).map(ShardId));
    let shards = shards.map(|shard| async move {
        let previous = previous.shard(store, shard, deletes).await?;
        let backup =
            ShardBackup { context, store, shard, previous: &previous, progress, allows_tier: deletes.is_some() };
        let entry = backup.run().await?;
        Ok::<_, BackupRunError>(if has_lists { previous.write_lists(store, entry).await? } else { entry })
    });
    shards.buffered(limits::BACKUP_SHARDS_AT_ONCE).try_collect().await
}

/// Waits for the metadata replica to catch up. A node that has just started or is partitioned has a stale version, tokens and limits.
async fn follow_metadata(context: &NodeContext) -> Result<(), BackupRunError> {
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
    Ok(())
}

/// The reason that an attempt to back up a shard failed.
pub(super) enum ShardBackupError {
    /// A retry may succeed.
    Retry(String),
    /// A segment file on the source node is missing or does not match the snapshot's manifest, or the tier is unavailable. It is retried
    /// only a few times.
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

/// The backup of one shard.
struct ShardBackup<'a> {
    context: &'a NodeContext,
    store: &'a BackupStore,
    shard: ShardId,
    previous: &'a PreviousShard<'a>,
    progress: &'a BackupProgress,
    /// Whether the backup began at cluster version 7.
    allows_tier: bool,
}

/// The segments that earlier attempts uploaded, by the names of the objects that they wanted.
type Uploads = BTreeMap<String, UploadedSegment>;

impl ShardBackup<'_> {
    async fn run(&self) -> Result<BackupShardEntry, BackupRunError> {
        let (shard, mut uploaded) = (self.shard, Uploads::new());
        let (mut why, mut damaged) = (String::new(), 0);
        for _ in 0..limits::BACKUP_SHARD_ATTEMPTS {
            self.progress.update(shard, |counts| *counts = BackupCounts::default());
            match self.attempt(&mut uploaded).await {
                Ok(entry) => return Ok(entry),
                Err(ShardBackupError::Fatal(error)) => return Err(error),
                Err(ShardBackupError::Retry(reason)) => why = reason,
                // Full disks revoke the lease.
                Err(ShardBackupError::Damaged(reason)) if self.context.state.is_blocked_by_full_disks(shard) => {
                    why = reason
                }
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

    async fn attempt(&self, uploaded: &mut Uploads) -> Result<BackupShardEntry, ShardBackupError> {
        let (context, shard) = (self.context, self.shard);
        let leader = context
            .state
            .shards()
            .leader(shard)
            .ok_or_else(|| ShardBackupError::Retry("no leader is known".to_owned()))?;
        let source = BackupSourceNode { context, shard, node: leader };
        // Local segments come first, so that the lease neither expires nor delays erasure while the tier is read.
        let local = self.copy_local(source, uploaded).await;
        source.release().await;
        let LocalCopy { position, tier, tiered, local } = local?;
        let mut segments = Vec::with_capacity(tiered.len() + local.len());
        for step in tiered {
            let upload = |entry| {
                let tier = &tier;
                async move {
                    tier.upload(entry, self.store).await.map(|()| UploadedSegment { entry, from_other_replica: false })
                }
            };
            segments.push(self.copy(step, uploaded, upload).await?);
        }
        segments.extend(local);
        self.progress.update(shard, |counts| counts.shards_done = 1);
        Ok(BackupShardEntry::new(shard, position, segments))
    }

    /// Seals the shard, plans its backup, and copies the segments that are not in the tier.
    async fn copy_local(
        &self,
        source: BackupSourceNode<'_>,
        uploaded: &mut Uploads,
    ) -> Result<LocalCopy<'_>, ShardBackupError> {
        let sealed = source.seal().await?;
        let bundles = sealed.as_ref().and_then(|sealed| sealed.tier.as_ref()).map_or(&[][..], |tier| &tier.bundles);
        let tier = TierSource::new(self.context, self.shard, bundles);
        let mut copy = LocalCopy { position: RaftPosition::default(), tier, tiered: Vec::new(), local: Vec::new() };
        let Some(SealedShard { snapshot, tier, end }) = sealed else { return Ok(copy) };
        copy.position = snapshot.position;
        let mut segments = copy.tier.segments(self.previous).await?;
        segments.extend(snapshot.segments.iter().map(BackupSegmentEntry::from));
        if let Some(ShardTier { first, .. }) = tier {
            if !self.allows_tier {
                return Err(ShardBackupError::Fatal(upgraded_meanwhile()));
            }
            segments = chain(segments, first, end).map_err(|gap| {
                ShardBackupError::Retry(format!("the leader's snapshot has no segment with offset {gap}"))
            })?;
        }
        let steps = self.previous.plan(&segments);
        self.progress.update(self.shard, |counts| {
            (counts.segments, counts.bytes) = (steps.len() as u64, steps.iter().map(|step| entry_of(step).bytes).sum());
        });
        for step in steps {
            if entry_of(&step).bundle == 0 {
                let upload = |entry| source.upload_with_fallback(snapshot.lease, entry, self.store);
                copy.local.push(self.copy(step, uploaded, upload).await?);
            } else {
                copy.tiered.push(step);
            }
        }
        Ok(copy)
    }

    /// Makes sure that the store has a segment, and returns its entry.
    async fn copy<F: Future<Output = Result<UploadedSegment, ShardBackupError>>>(
        &self,
        step: SegmentBackupAction,
        uploaded: &mut Uploads,
        upload: impl FnOnce(BackupSegmentEntry) -> F,
    ) -> Result<BackupSegmentEntry, ShardBackupError> {
        let (entry, fresh, elsewhere) = match step {
            SegmentBackupAction::Reuse(entry) => (entry, false, false),
            SegmentBackupAction::Upload(entry) => {
                // A segment that was tiered since the last attempt needs its exact file.
                let earlier =
                    uploaded.get(&entry.object()).filter(|copied| entry.bundle == 0 || !copied.from_other_replica);
                // Another backup, which may have been interrupted, may have uploaded it recently.
                let stored = || self.store.segment_object(&entry, self.context.now());
                let copied = match earlier.copied() {
                    None if self.previous.may_reuse(&entry)
                        && stored().await?.is_some_and(|it| it.is_reusable_as(&entry)) =>
                    {
                        None
                    }
                    None => Some(upload(entry).await?),
                    earlier => earlier,
                };
                if let Some(copied) = copied.filter(|copied| self.previous.is_damaged(&copied.entry))
                    && let Err(error) = self.store.unmark_damaged(&copied.entry).await
                {
                    tracing::warn!(%error, "a damaged segment was replaced, but every backup uploads it until its mark is gone");
                }
                uploaded.extend(copied.map(|copied| (entry.object(), copied)));
                copied.map_or((entry, false, false), |copied| {
                    (entry.stored_as(&copied.entry), true, copied.from_other_replica)
                })
            }
        };
        self.context.metrics.of::<BackupMetrics>().backed_up(if fresh { "uploaded" } else { "reused" }, entry.bytes);
        self.progress.update(self.shard, |counts| {
            counts.segments_elsewhere += u64::from(elsewhere);
            let (segments, bytes) = if fresh {
                (&mut counts.segments_uploaded, &mut counts.bytes_uploaded)
            } else {
                (&mut counts.segments_reused, &mut counts.bytes_reused)
            };
            *segments += 1;
            *bytes += entry.bytes;
        });
        Ok(entry)
    }
}

/// A shard whose local segments are in the store.
struct LocalCopy<'a> {
    position: RaftPosition,
    tier: TierSource<'a>,
    /// What remains to be done.
    tiered: Vec<SegmentBackupAction>,
    local: Vec<BackupSegmentEntry>,
}

/// A leader's snapshot with every record below `end`.
struct SealedShard {
    snapshot: SnapshotManifest,
    tier: Option<ShardTier>,
    end: Offset,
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
    async fn seal(&self) -> Result<Option<SealedShard>, ShardBackupError> {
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
        let snapshot = whole.map_err(|error| ShardBackupError::Retry(error.to_string()))?;
        Ok(Some(SealedShard { snapshot, tier: sealed.tier, end: sealed.end }))
    }

    /// Ends this backup's lease, during which the node erases nothing.
    async fn release(&self) {
        let request = ExtendedRequest::Release(self.shard);
        // If the node is unreachable or does not support the request, the lease expires.
        drop(peer::call::<()>(self.context, self.node, &request, limits::STORAGE_REPORT_DEADLINE).await);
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
            self.context.state.cluster().current().replica_locations(shard).into_values().collect();
        let others: Vec<NodeId> = replica_nodes.into_iter().filter(|home| *home != node).collect();
        let mut reasons = vec![format!("offsets {from} to {to} on node {node}: {why}")];
        for node in &others {
            let other = Self { node: *node, ..*self };
            let uploaded = other.upload_equivalent(entry, store).await;
            other.release().await;
            match uploaded {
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
    /// segment. It has no records that this backup must lack, because a request stays pending until every replica has erased them.
    async fn upload_equivalent(
        &self,
        entry: BackupSegmentEntry,
        store: &BackupStore,
    ) -> Result<BackupSegmentEntry, ShardBackupError> {
        // An older build rejects a request for a backup's lease, so another node is asked for a replica's.
        let for_backup = self.is_local() || self.context.state.cluster().version() >= ClusterVersion::TIERING;
        let scope = ManifestScope { for_backup, ..ManifestScope::default() };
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
        let (context, node) = (self.context.clone(), self.node);
        let read = move || source::read_leased_chunk(&context, node, request);
        let piece = self.context.env.compute(ThreadPoolKind::Files, read).await;
        let piece = piece.ok_or_else(|| ShardBackupError::Retry("reading a file panicked".to_owned()))?;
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
