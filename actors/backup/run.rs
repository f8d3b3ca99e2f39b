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
use millpond::backup::wire::{LookRequest, SealRequest, Sealed};
use millpond::backup::{AccessEntry, Known, Manifest, SegmentEntry, ShardEntry, Step, expire, plan};
use millpond::class::Class;
use millpond::entry::Position;
use millpond::id::{ClusterId, NodeId, Offset, ShardId};
use millpond::limits;
use millpond::transfer::Purpose;
use millpond::transfer::repair::{Offer, Wanted, find};
use millpond::transfer::wire::{ChunkRequest, Manifest as SnapshotManifest, ManifestRequest, Refusal};
use millpond_api::backup::{BackupReport, Counts};
use ractor::concurrency::oneshot;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::store::{Store, StoreError};
use super::{kept, seal};
use crate::env::Lane;
use crate::links::{CallError, FaultCode, Method};
use crate::shards::copies::source;
use crate::site::Site;

/// The reason that a backup failed.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot back up {shard}: {why}")]
    Shard {
        shard: ShardId,
        /// The error of the last attempt.
        why: String,
    },
    /// This node may not have the latest tokens and limits.
    #[error(
        "this node is not up to date with the metadata group, so it cannot back up tokens and limits: use another node"
    )]
    Behind,
    #[error("the backup timed out after {:?}", limits::BACKUP_RUN_MAX)]
    TooLong,
    #[error("the backup was interrupted: {0}")]
    Interrupted(String),
}

impl RunError {
    pub fn class(&self) -> Class {
        match self {
            Self::Store(error) => error.class(),
            Self::Shard { .. } | Self::Behind | Self::TooLong | Self::Interrupted(_) => Class::Retry,
        }
    }
}

/// Identifies one backup run.
#[derive(Clone, Debug)]
pub(super) struct Order {
    pub(super) id: String,
    pub(super) cluster: ClusterId,
    /// Nanoseconds since the Unix epoch.
    pub(super) began: i64,
}

/// Tracks a backup's progress per shard and publishes the totals to the report.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    shards: Arc<Mutex<BTreeMap<ShardId, Counts>>>,
    report: Arc<watch::Sender<BackupReport>>,
    all: u64,
}

impl Tally {
    pub(super) fn new(report: Arc<watch::Sender<BackupReport>>, shards: u32) -> Self {
        Self { shards: Arc::default(), report, all: u64::from(shards) }
    }

    pub(super) fn total(&self) -> Counts {
        let shards = self.shards.lock().unwrap_or_else(PoisonError::into_inner);
        let mut total = Counts { shards: self.all, ..Counts::default() };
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

    fn change(&self, shard: ShardId, change: impl FnOnce(&mut Counts)) {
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
pub(super) async fn run(site: &Site, store: &Store, order: Order, tally: &Tally) -> Result<Manifest, RunError> {
    let making = async {
        let newest = store.newest(order.cluster).await?;
        let known = Known::new(newest.as_ref(), store.segments(site.env.clock.now()).await?);
        let shards = stream::iter((0..site.board.shards()).map(ShardId));
        let shards = shards.map(|shard| back_up(site, store, shard, &known, tally));
        let shards: Vec<ShardEntry> = shards.buffered(limits::BACKUP_SHARDS_AT_ONCE).try_collect().await?;
        let manifest = Manifest {
            id: order.id,
            cluster: order.cluster.0,
            name: site.config.cluster.name.as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: site.env.node.0,
            began: order.began,
            ended: site.env.clock.now(),
            retention: Some(kept(&site.config.cluster.retention)),
            shards,
        };
        store.publish(&manifest, &access(site).await?).await?;
        Ok(manifest)
    };
    tokio::time::timeout(limits::BACKUP_RUN_MAX, making).await.unwrap_or(Err(RunError::TooLong))
}

/// Returns the cluster's tokens and limits. Waits for the metadata replica to catch up, because a node that has just started or is
/// partitioned would return stale ones.
async fn access(site: &Site) -> Result<AccessEntry, RunError> {
    let follows = || {
        let standing = site.board.standing(ShardId::METADATA);
        standing.is_some_and(|standing| standing.leader.is_some() && standing.applied >= standing.committed)
    };
    let deadline = Instant::now() + limits::ACCESS_APPLIED_WITHIN;
    while !follows() {
        if Instant::now() >= deadline {
            return Err(RunError::Behind);
        }
        sleep(limits::ACCESS_APPLIED_POLL).await;
    }
    Ok(AccessEntry::from(site.board.cluster().borrow().access()))
}

/// Retires all but the newest `keep` backups of a cluster and deletes objects that are no longer needed.
pub(super) async fn clear(site: &Site, store: &Store, cluster: ClusterId, keep: u64) -> Result<(), StoreError> {
    let catalogue = store.catalogue(site.env.clock.now()).await?;
    let expiry = expire(&catalogue, cluster, usize::try_from(keep).unwrap_or(usize::MAX));
    for id in &expiry.retire {
        tracing::info!(%id, "retiring an old backup");
        store.retire(id).await?;
    }
    for object in &expiry.files {
        store.drop_segment(object).await?;
    }
    for id in &expiry.forget {
        store.forget(id).await?;
    }
    Ok(())
}

/// The reason that an attempt to back up a shard failed.
enum Hitch {
    /// A retry may succeed.
    Again(String),
    /// A node's file is missing or does not match its manifest.
    Unfit(String),
    /// A retry would not help.
    End(RunError),
}

impl Hitch {
    /// Turns `Unfit` into `Again`, for a request that does not concern a file.
    fn again(self) -> Self {
        match self {
            Self::Unfit(why) => Self::Again(why),
            Self::Again(_) | Self::End(_) => self,
        }
    }
}

impl From<StoreError> for Hitch {
    fn from(error: StoreError) -> Self {
        Self::End(error.into())
    }
}

async fn back_up(
    site: &Site,
    store: &Store,
    shard: ShardId,
    known: &Known,
    tally: &Tally,
) -> Result<ShardEntry, RunError> {
    let mut uploaded = BTreeMap::new();
    let (mut why, mut unfit) = (String::new(), 0);
    for _ in 0..limits::BACKUP_SHARD_ATTEMPTS {
        tally.change(shard, |counts| *counts = Counts::default());
        match attempt(site, store, shard, known, tally, &mut uploaded).await {
            Ok(entry) => return Ok(entry),
            Err(Hitch::End(error)) => return Err(error),
            Err(Hitch::Again(reason)) => why = reason,
            Err(Hitch::Unfit(reason)) => {
                (why, unfit) = (reason, unfit + 1);
                if unfit == limits::BACKUP_UNFIT_ATTEMPTS {
                    break;
                }
            }
        }
        tracing::info!(%shard, reason = %why, "retrying the backup of a shard");
        sleep(limits::BACKUP_SHARD_RETRY).await;
    }
    Err(RunError::Shard { shard, why })
}

async fn attempt(
    site: &Site,
    store: &Store,
    shard: ShardId,
    known: &Known,
    tally: &Tally,
    uploaded: &mut BTreeMap<String, Copied>,
) -> Result<ShardEntry, Hitch> {
    let leader = site.board.leader(shard).ok_or_else(|| Hitch::Again("no leader is known".to_owned()))?;
    let source = Source { site, shard, node: leader };
    let (position, steps) = match source.seal().await? {
        Some(snapshot) => {
            let steps = plan(shard, &snapshot.segments, known);
            (snapshot.position, steps.into_iter().map(|step| (step, snapshot.lease)).collect())
        }
        None => (Position::default(), Vec::new()),
    };
    tally.change(shard, |counts| {
        let entries = || steps.iter().map(|(step, _)| entry_of(step));
        (counts.segments, counts.bytes) = (steps.len() as u64, entries().map(|entry| entry.bytes).sum());
    });
    let mut segments = Vec::with_capacity(steps.len());
    for (step, lease) in &steps {
        let (entry, fresh, elsewhere) = match step {
            Step::Reuse(entry) => (*entry, false, false),
            Step::Upload(entry) => {
                let object = entry.object();
                let copied = match uploaded.get(&object) {
                    Some(copied) => *copied,
                    None => source.copy(*lease, *entry, store).await?,
                };
                uploaded.insert(object, copied);
                (copied.entry, true, copied.elsewhere)
            }
        };
        site.metrics.backed_up(if fresh { "uploaded" } else { "reused" }, entry.bytes);
        tally.change(shard, |counts| {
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
    tally.change(shard, |counts| counts.shards_done = 1);
    Ok(ShardEntry::new(shard, position, segments))
}

fn entry_of(step: &Step) -> &SegmentEntry {
    match step {
        Step::Reuse(entry) | Step::Upload(entry) => entry,
    }
}

/// A segment that was uploaded to the store.
#[derive(Clone, Copy)]
struct Copied {
    entry: SegmentEntry,
    /// Whether it was read from a replica other than the leader.
    elsewhere: bool,
}

/// A local or remote node to read a shard from. The leader is tried first.
#[derive(Clone, Copy)]
struct Source<'a> {
    site: &'a Site,
    shard: ShardId,
    node: NodeId,
}

impl Source<'_> {
    fn is_here(&self) -> bool {
        self.node == self.site.env.node
    }

    /// Asks the leader to snapshot all acknowledged records and lease the files. Returns `None` if the shard is empty.
    async fn seal(&self) -> Result<Option<SnapshotManifest>, Hitch> {
        let sealed = if self.is_here() {
            seal::sealed(self.site, self.node, self.shard).await.map_err(|refusal| hitch(refusal).again())?
        } else {
            let body = SealRequest { shard: self.shard }.encode();
            let call = self.site.links.call(self.node, Method::Seal, body, limits::BACKUP_SEAL_DEADLINE);
            let answer = call.await.map_err(|error| failed(error).again())?;
            Sealed::decode(&answer).map_err(|error| Hitch::Again(error.to_string()))?
        };
        let read = |bytes: &serde_bytes::ByteBuf| SnapshotManifest::decode(bytes);
        let manifest = sealed.manifest.as_ref().map(read).transpose();
        let manifest = manifest.map_err(|error| Hitch::Again(error.to_string()))?;
        match (&manifest, sealed.end) {
            (None, end) if end > Offset(0) => Err(Hitch::Again("the leader returned no snapshot".to_owned())),
            _ => Ok(manifest),
        }
    }

    /// Uploads a segment from the leader's node. Falls back to other replicas if the leader's file does not match its manifest.
    async fn copy(&self, lease: u64, entry: SegmentEntry, store: &Store) -> Result<Copied, Hitch> {
        let why = match self.read(lease, entry, store).await {
            Ok(()) => return Ok(Copied { entry, elsewhere: false }),
            Err(Hitch::Unfit(why)) => why,
            Err(hitch) => return Err(hitch),
        };
        let (shard, node, from, to) = (self.shard, self.node, entry.from, entry.to);
        tracing::warn!(%shard, node = node.0, from, to, reason = %why, "segment is damaged on the leader; trying other replicas");
        self.report(Offset(from)).await;
        let homes: BTreeSet<NodeId> = self.site.board.cluster().borrow().homes(shard).into_values().collect();
        let others: Vec<NodeId> = homes.into_iter().filter(|home| *home != node).collect();
        let mut whys = vec![format!("offsets {from} to {to} on node {node}: {why}")];
        for node in &others {
            match (Self { node: *node, ..*self }).read_same(entry, store).await {
                Ok(entry) => {
                    tracing::info!(%shard, node = node.0, from, to, "read the segment from another replica");
                    return Ok(Copied { entry, elsewhere: true });
                }
                Err(Hitch::Again(why) | Hitch::Unfit(why)) => whys.push(format!("node {node}: {why}")),
                Err(Hitch::End(error)) => return Err(Hitch::End(error)),
            }
        }
        if others.is_empty() {
            return Err(Hitch::Unfit(format!("{}; no other node has a replica", whys.join("; "))));
        }
        Err(Hitch::Again(whys.join("; ")))
    }

    /// Asks the source node to scrub one of its segments.
    async fn report(&self, offset: Offset) {
        if self.is_here() {
            return seal::look(self.site, self.shard, offset);
        }
        let body = LookRequest { shard: self.shard, offset }.encode();
        let call = self.site.links.call(self.node, Method::Seal, body, limits::TRANSFER_MANIFEST_DEADLINE);
        // If the node is unreachable or does not support the request, its scrubber finds the damage later.
        drop(call.await);
    }

    /// Uploads this node's segment with the same records as the leader's `entry`. Its bytes may differ. Returns the uploaded segment.
    async fn read_same(&self, entry: SegmentEntry, store: &Store) -> Result<SegmentEntry, Hitch> {
        let manifest = if self.is_here() {
            let (reply, manifest) = oneshot();
            let (site, node, shard) = (self.site.clone(), self.node, self.shard);
            // A panic drops the sender, which the receiver detects.
            let work = move || drop(reply.send(source::newest(&site, node, Purpose::Backup, shard)));
            self.site.env.blocking.run(Lane::Files, Box::new(work));
            let manifest = manifest.await.map_err(|_| Hitch::Again("reading a snapshot panicked".to_owned()))?;
            manifest.map_err(hitch)?
        } else {
            let body = ManifestRequest { shard: self.shard, keep: true }.encode();
            let call = self.site.links.call(self.node, Method::Manifest, body, limits::TRANSFER_MANIFEST_DEADLINE);
            let answer = call.await.map_err(failed)?;
            SnapshotManifest::decode(&answer).map_err(|error| Hitch::Again(error.to_string()))?
        };
        let Offer::Segment(theirs) =
            find(self.node, &manifest, &Wanted::Segment(entry.meta())).map_err(Hitch::Unfit)?
        else {
            return Err(Hitch::Unfit("the node has no such segment".to_owned()));
        };
        let entry = SegmentEntry::from(&theirs);
        self.read(manifest.lease, entry, store).await?;
        Ok(entry)
    }

    /// Uploads a segment from the source node to the store.
    async fn read(&self, lease: u64, entry: SegmentEntry, store: &Store) -> Result<(), Hitch> {
        let mut upload = store.upload(entry).await?;
        let questions = Offer::Segment(entry.meta()).questions(self.shard, lease);
        let mut pieces =
            stream::iter(questions.map(|question| self.piece(question))).buffered(limits::TRANSFER_CHUNKS_IN_FLIGHT);
        while let Some(piece) = pieces.next().await {
            upload.push(&piece?).await?;
        }
        match upload.finish().await {
            Err(StoreError::Altered { .. }) => {
                Err(Hitch::Unfit("the file's hash does not match its manifest".to_owned()))
            }
            finished => Ok(finished?),
        }
    }

    /// Fetches one chunk of a file. Retries after a delay if the node is overloaded.
    async fn piece(&self, request: ChunkRequest) -> Result<Bytes, Hitch> {
        let mut why = String::new();
        for _ in 0..limits::TRANSFER_ROUNDS_MAX {
            sleep(self.site.transfers.reserve(u64::from(request.length))).await;
            if self.is_here() {
                return self.piece_here(request).await;
            }
            let call =
                self.site.links.call(self.node, Method::Chunk, request.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            match call.await {
                Ok(piece) if piece.len() == request.length as usize => return Ok(piece),
                Ok(_) => {
                    return Err(Hitch::Again("received a chunk with the wrong length".to_owned()));
                }
                Err(error) if is_busy(&error) => why = error.to_string(),
                Err(error) => return Err(failed(error)),
            }
            sleep(limits::TRANSFER_RETRY).await;
        }
        Err(Hitch::Again(why))
    }

    async fn piece_here(&self, request: ChunkRequest) -> Result<Bytes, Hitch> {
        let (reply, piece) = oneshot();
        let (site, node) = (self.site.clone(), self.node);
        // If the receiver is gone, the backup was abandoned.
        let work = move || drop(reply.send(source::piece(&site, node, request)));
        self.site.env.blocking.run(Lane::Files, Box::new(work));
        let piece = piece.await.map_err(|_| Hitch::Again("reading a file panicked".to_owned()))?;
        piece.map_err(hitch)
    }
}

fn is_busy(error: &CallError) -> bool {
    match error {
        CallError::Overloaded(_) | CallError::Timeout(_) => true,
        CallError::Fault { fault, .. } => fault.code == FaultCode::Overloaded,
        CallError::Unreachable(_) | CallError::TooLarge(_) => false,
    }
}

fn hitch(refusal: Refusal) -> Hitch {
    match refusal {
        Refusal::NoSnapshot => Hitch::Again("the source node has no snapshot".to_owned()),
        Refusal::Gone => Hitch::Unfit("the source node no longer has the complete file".to_owned()),
        Refusal::Busy => Hitch::Again("the source node is busy".to_owned()),
        Refusal::Failed(why) => Hitch::Unfit(why),
    }
}

fn failed(error: CallError) -> Hitch {
    match error {
        CallError::Fault { fault, .. } if fault.code == FaultCode::Application => hitch(Refusal::decode(&fault.detail)),
        CallError::Fault { .. }
        | CallError::Overloaded(_)
        | CallError::Timeout(_)
        | CallError::Unreachable(_)
        | CallError::TooLarge(_) => Hitch::Again(error.to_string()),
    }
}
