//! The `GROUP/fetcher` actor: downloads a group's newest snapshot from other nodes into the group's directory.
//!
//! Parent: `shard-N` or `metadata`. It runs one transfer at a time, within the node's rate limit, and reports the result to the requester.
//! File I/O runs on worker threads. The state machine `millpond_core::transfer::SnapshotTransfer` makes the decisions.
//!
//! A restart fails the current transfer. Files already downloaded are kept, and the next transfer resumes from them. If none
//! follows, as when the replica catches up from another leader's log, they are deleted.

use std::fmt;
use std::sync::Arc;

use millpond_api::moves::TransferKind;
use millpond_api::status::DiskWatermark;
use millpond_core::health::RecordIntake;
use millpond_core::id::{NodeId, RaftIndex, ShardId};
use millpond_core::limits;
use millpond_core::storage::cleanup;
use millpond_core::storage::snapshot::SnapshotError;
use millpond_core::storage::snapshot_transfer::{self, InstalledSnapshot};
use millpond_core::transfer::wire::{
    ManifestFileId, ManifestRequest, ManifestScope, SnapshotChunkRequest, TransferRefusal,
};
use millpond_core::transfer::{Effect, Event, FetchFailure, SnapshotTransfer};
use tokio::sync::OwnedSemaphorePermit;

use super::manifest::{self, ManifestError};
use crate::context::NodeContext;
use crate::context::group_dir::GroupDirQueue;
use crate::context::progress::DownloadProgressHandle;
use crate::context::transfers::ImportGuard;
use crate::peers::links::{PeerRpcError, RpcFaultCode, RpcMethod};
use crate::runtime::supervision::{Actor, ActorAddress, ActorError, ChildSpec, SelfRef};
use crate::shards::metrics::TransferMetrics;

#[derive(Debug)]
pub enum SnapshotFetcherMessage {
    /// Downloads a snapshot. If the running download is recent enough, its result goes to this request instead of the earlier one.
    /// Otherwise this request waits, replacing any other waiting request.
    Fetch(SnapshotFetchRequest),
    /// The node's limit on concurrent transfers now allows this one to start.
    SlotAcquired(OwnedSemaphorePermit),
    /// An I/O operation of a transfer ended.
    IoEnded {
        /// The transfer's sequence number.
        number: u64,
        event: Event,
    },
    /// A file operation panicked on a worker thread. Contains its name, for the supervision tree.
    Panicked(&'static str),
    Tick {
        /// The transfer's sequence number.
        number: u64,
    },
    /// Deletes the downloaded files, unless a transfer has begun after the one with this sequence number.
    Discard {
        number: u64,
    },
    Discarded(Result<(), SnapshotError>),
}

/// The reply handle for a snapshot download. If it is dropped unused, it reports an error.
pub struct SnapshotFetchReply(Option<FetchCallback>);

type FetchCallback = Box<dyn FnOnce(Result<InstalledSnapshot, ActorError>) + Send>;

impl SnapshotFetchReply {
    /// Replies through a callback, which is called once and must not block.
    pub fn new(notify: impl FnOnce(Result<InstalledSnapshot, ActorError>) + Send + 'static) -> Self {
        Self(Some(Box::new(notify)))
    }

    fn send(mut self, outcome: Result<InstalledSnapshot, ActorError>) {
        self.send_once(outcome);
    }

    fn send_once(&mut self, outcome: Result<InstalledSnapshot, ActorError>) {
        if let Some(notify) = self.0.take() {
            notify(outcome);
        }
    }
}

impl fmt::Debug for SnapshotFetchReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FetchReply")
    }
}

impl Drop for SnapshotFetchReply {
    fn drop(&mut self) {
        self.send_once(Err("the transfer was interrupted or replaced by another request".into()));
    }
}

#[derive(Clone, Debug)]
pub struct SnapshotFetcherArguments {
    pub shard: ShardId,
    /// The lock on the group's directory, held while files get their final names.
    pub dir: GroupDirQueue,
    /// The lock on the partially downloaded files. Only this group's fetcher uses it, and it survives restarts of that actor.
    pub parts: GroupDirQueue,
    pub context: NodeContext,
}

#[derive(Debug)]
pub struct SnapshotFetcher {
    myself: SelfRef<SnapshotFetcherMessage>,
    arguments: SnapshotFetcherArguments,
    /// The sequence number of the latest transfer since this actor started.
    number: u64,
    running: Option<RunningSnapshotFetch>,
    waiting: Option<SnapshotFetchRequest>,
}

#[derive(Debug)]
pub struct SnapshotFetchRequest {
    /// The snapshot must cover at least this entry.
    pub at_least: RaftIndex,
    /// The nodes to try, in order.
    pub sources: Vec<NodeId>,
    pub reply: SnapshotFetchReply,
}

#[derive(Debug)]
struct RunningSnapshotFetch {
    request: SnapshotFetchRequest,
    fetch: SnapshotTransfer,
    progress_report: DownloadProgressHandle,
    _import: ImportGuard,
    /// The permit under the node's limit on concurrent transfers. The transfer does not start until it has one.
    slot: Option<OwnedSemaphorePermit>,
}

/// Returns the specification of the supervised actor that downloads a Raft group's snapshots.
pub fn fetcher_spec(context: &NodeContext, shard: ShardId, dir: &GroupDirQueue) -> ChildSpec {
    let arguments =
        SnapshotFetcherArguments { shard, dir: dir.clone(), parts: GroupDirQueue::default(), context: context.clone() };
    ChildSpec::new::<SnapshotFetcher>(&fetcher_address(context, shard), context.env.knobs.isolated, move || {
        arguments.clone()
    })
}

/// Returns the address of the actor that downloads a Raft group's snapshots.
pub fn fetcher_address(context: &NodeContext, shard: ShardId) -> ActorAddress<SnapshotFetcherMessage> {
    context.tree.register(&format!("{shard}/fetcher"), Some(&shard.to_string()))
}

impl Actor for SnapshotFetcher {
    type Message = SnapshotFetcherMessage;
    type Arguments = SnapshotFetcherArguments;

    async fn pre_start(
        myself: &SelfRef<SnapshotFetcherMessage>,
        arguments: SnapshotFetcherArguments,
    ) -> Result<Self, ActorError> {
        let fetcher = Self { myself: myself.clone(), arguments, number: 0, running: None, waiting: None };
        fetcher.discard_later();
        Ok(fetcher)
    }

    async fn handle(
        &mut self,
        _: &SelfRef<SnapshotFetcherMessage>,
        message: SnapshotFetcherMessage,
    ) -> Result<(), ActorError> {
        match message {
            SnapshotFetcherMessage::Fetch(request) => self.request(request),
            SnapshotFetcherMessage::SlotAcquired(slot) => {
                if let Some(running) = &mut self.running {
                    running.slot = Some(slot);
                    self.tick();
                }
            }
            SnapshotFetcherMessage::IoEnded { number, event } => {
                if number == self.number {
                    self.advance(event);
                }
            }
            SnapshotFetcherMessage::Panicked(what) => return Err(format!("{what} panicked").into()),
            SnapshotFetcherMessage::Tick { number } => {
                if number == self.number {
                    self.tick();
                }
            }
            SnapshotFetcherMessage::Discard { number } => {
                if number == self.number && self.running.is_none() {
                    self.discard();
                }
            }
            SnapshotFetcherMessage::Discarded(Ok(())) => {}
            SnapshotFetcherMessage::Discarded(Err(error)) => {
                tracing::warn!(shard = %self.arguments.shard, %error, "cannot delete an unfinished transfer; will retry");
                self.discard_later();
            }
        }
        Ok(())
    }
}

impl SnapshotFetcher {
    fn request(&mut self, mut request: SnapshotFetchRequest) {
        request.sources.retain(|source| *source != self.arguments.context.env.node);
        request.sources.truncate(limits::TRANSFER_SOURCES_MAX);
        if request.sources.is_empty() {
            return request.reply.send(Err("there is no other node to copy from".into()));
        }
        match &mut self.running {
            None => self.start(request),
            Some(running) if running.request.at_least >= request.at_least => running.request.reply = request.reply,
            Some(_) => self.waiting = Some(request),
        }
    }

    fn start(&mut self, request: SnapshotFetchRequest) {
        self.number += 1;
        let fetch = SnapshotTransfer::new(self.arguments.shard, request.at_least, request.sources.clone());
        let progress_report =
            self.arguments.context.transfers.progress().begin(self.arguments.shard, TransferKind::Snapshot);
        let room = make_room(self.arguments.clone(), self.myself.clone(), request.sources[0], request.at_least);
        self.running = Some(RunningSnapshotFetch {
            request,
            fetch,
            progress_report,
            slot: None,
            _import: self.arguments.context.transfers.begin_import(self.arguments.shard),
        });
        self.myself.detail("copy", "waiting for a transfer slot");
        let slots = self.arguments.context.transfers.slots();
        self.myself.cast_when(async move {
            // If this source fails, the transfer tries the others.
            drop(room.await);
            let slot = slots.acquire_owned().await.expect("the semaphore is never closed");
            SnapshotFetcherMessage::SlotAcquired(slot)
        });
    }

    fn discard_later(&self) {
        let discard = SnapshotFetcherMessage::Discard { number: self.number };
        drop(self.myself.cast_after(limits::SNAPSHOT_TRANSFER_RESUME, discard));
    }

    /// The next transfer lists the files under the same lock, so it never resumes one that is being deleted.
    fn discard(&self) {
        let SnapshotFetcherArguments { shard, ref dir, ref context, .. } = self.arguments;
        let disk = Arc::clone(&context.env.disk);
        let remove = move || SnapshotFetcherMessage::Discarded(snapshot_transfer::remove_part_files(&*disk, shard));
        dir.run_for(&context.env, &self.myself, SnapshotFetcherMessage::Panicked("deleting downloaded files"), remove);
    }

    fn tick(&mut self) {
        if self.running.as_ref().is_some_and(|running| running.slot.is_some()) {
            let tick = SnapshotFetcherMessage::Tick { number: self.number };
            drop(self.myself.cast_after(limits::TRANSFER_TICK, tick));
            self.advance(Event::Tick);
        }
    }

    fn advance(&mut self, event: Event) {
        let Some(running) = &mut self.running else { return };
        let mut effects = Vec::new();
        running.fetch.step(self.arguments.context.transfers.now(), event, &mut effects);
        let progress = running.fetch.progress();
        if let Some(source) = progress.source {
            let ((files, all), (bytes, total)) = (progress.files, progress.bytes);
            running.progress_report.update(source, bytes, total);
            self.myself.detail("copy", format_args!("{files} of {all} files, {bytes} of {total} bytes, node {source}"));
        }
        let number = self.number;
        for effect in effects {
            // An effect may end the transfer.
            if self.running.is_some() && self.number == number {
                self.carry_out(effect);
            }
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        let (shard, disk) = (self.arguments.shard, Arc::clone(&self.arguments.context.env.disk));
        match effect {
            Effect::ListLocal { ticket } => {
                self.work(&self.arguments.dir, "listing local files", move || {
                    let outcome = snapshot_transfer::list_local(&*disk, shard).map_err(|error| error.to_string());
                    Event::Listed { ticket, outcome }
                });
            }
            Effect::RequestManifest { ticket, source, scope } => self.request_manifest(ticket, source, scope),
            Effect::RequestChunk { request, .. } if !self.has_room_for(&request) => {
                self.end(Err("the disk is full".into()))
            }
            Effect::RequestChunk { ticket, source, request } => self.request_chunk(ticket, source, request),
            Effect::Append { ticket, name, bytes, offset, chunk_data } => {
                self.arguments.context.metrics.of::<TransferMetrics>().transferred("fetched", chunk_data.len() as u64);
                self.work(&self.arguments.parts, "writing a downloaded chunk", move || {
                    let outcome = snapshot_transfer::append(&*disk, shard, &name, bytes, offset, &chunk_data);
                    Event::Appended { ticket, outcome: outcome.map_err(|error| error.to_string()) }
                });
            }
            Effect::Checksum { ticket, name } => {
                self.work(&self.arguments.parts, "verifying a downloaded file", move || {
                    let outcome =
                        snapshot_transfer::checksum_file(&*disk, shard, &name).map_err(|error| error.to_string());
                    Event::Checksummed { ticket, outcome }
                });
            }
            Effect::Install { ticket, incoming } => {
                self.work(&self.arguments.dir, "installing a snapshot", move || {
                    let outcome = snapshot_transfer::install(&*disk, &incoming).map_err(|error| error.to_string());
                    Event::Installed { ticket, outcome }
                });
            }
            Effect::Completed(arrived) => self.end(Ok(arrived)),
            Effect::Failed { why } => self.end(Err(why.into())),
        }
    }

    /// A full disk takes segments only if the shard needs this replica, and all that remain fit.
    fn has_room_for(&self, request: &SnapshotChunkRequest) -> bool {
        let usage = self.arguments.context.state.disk().usage();
        let (done, total) = self.running.as_ref().map_or((0, 0), |running| running.fetch.progress().bytes);
        // The first chunk of a file reserves the space for the others.
        let fits = request.offset > 0
            || usage.mark != DiskWatermark::Refusing
            || total.saturating_sub(done) <= usage.free_bytes;
        request.file == ManifestFileId::Snapshot || fits && !self.arguments.must_wait_for_space()
    }

    fn work(&self, dir: &GroupDirQueue, what: &'static str, work: impl FnOnce() -> Event + Send + 'static) {
        let (number, panicked) = (self.number, SnapshotFetcherMessage::Panicked(what));
        let work = move || SnapshotFetcherMessage::IoEnded { number, event: work() };
        dir.run_for(&self.arguments.context.env, &self.myself, panicked, work);
    }

    fn request_manifest(&self, ticket: u64, source: NodeId, scope: ManifestScope) {
        let request = ManifestRequest { shard: self.arguments.shard, keep: true, scope };
        let (context, number) = (self.arguments.context.clone(), self.number);
        self.myself.cast_when(async move {
            let outcome = manifest::fetch(&context, source, request).await.map_err(|error| match error {
                ManifestError::Call(error) => failure(error),
                ManifestError::Refused(_) | ManifestError::Invalid(_) => FetchFailure::Unusable(error.to_string()),
            });
            SnapshotFetcherMessage::IoEnded { number, event: Event::Manifest { ticket, outcome } }
        });
    }

    fn request_chunk(&self, ticket: u64, source: NodeId, request: SnapshotChunkRequest) {
        let wait = self.arguments.context.transfers.reserve(u64::from(request.length));
        let (links, number) = (self.arguments.context.links.clone(), self.number);
        self.myself.cast_when(async move {
            tokio::time::sleep(wait).await;
            let call = links.call(source, RpcMethod::Chunk, request.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            let outcome = call.await.map_err(failure);
            SnapshotFetcherMessage::IoEnded { number, event: Event::Chunk { ticket, outcome } }
        });
    }

    fn end(&mut self, outcome: Result<InstalledSnapshot, ActorError>) {
        let Some(running) = self.running.take() else { return };
        let (shard, metrics) = (self.arguments.shard, self.arguments.context.metrics.of::<TransferMetrics>());
        match &outcome {
            Ok(arrived) => {
                metrics.transfer_ended("arrived");
                self.myself.detail("copy", format_args!("fetched the snapshot at entry {}", arrived.position.index));
                tracing::info!(%shard, index = arrived.position.index.0, "snapshot transfer completed");
            }
            Err(why) => {
                metrics.transfer_ended("failed");
                self.myself.detail("copy", format_args!("failed: {why}"));
                tracing::warn!(%shard, reason = %why, "snapshot transfer failed");
            }
        }
        self.discard_later();
        if let Some(waiting) = self.waiting.take() {
            match &outcome {
                Ok(arrived) if arrived.position.index >= waiting.at_least => waiting.reply.send(Ok(arrived.clone())),
                Ok(_) | Err(_) => self.start(waiting),
            }
        }
        running.request.reply.send(outcome);
    }
}

impl SnapshotFetcherArguments {
    /// Returns true if the disk is above its last watermark, and the shard can do without this replica.
    fn must_wait_for_space(&self) -> bool {
        let state = &self.context.state;
        state.disk().usage().mark == DiskWatermark::Refusing && state.intake(self.shard, false) != RecordIntake::All
    }
}

/// On a full disk, deletes the segments that have expired or were tiered while this replica lagged, until there is space for the others. It
/// never applies those entries, and cannot install the snapshot that replaces them without space.
async fn make_room(
    arguments: SnapshotFetcherArguments,
    myself: SelfRef<SnapshotFetcherMessage>,
    source: NodeId,
    at_least: RaftIndex,
) -> Result<(), ManifestError> {
    let SnapshotFetcherArguments { shard, ref dir, ref context, .. } = arguments;
    while context.state.disk().check_space().is_err() && myself.is_current() {
        // A lease would keep the source from freeing its own disk.
        let request = ManifestRequest { shard, keep: false, scope: ManifestScope::default() };
        let manifest = manifest::page(context, source, &request).await?;
        let first = manifest.segments.first().filter(|_| manifest.position.index >= at_least);
        let Some(first) = first.map(|segment| segment.from) else { break };
        if let Err(error) =
            dir.run_and_wait(&context.env, &myself, move |disk| cleanup::remove_below(disk, shard, first)).await
        {
            tracing::warn!(%shard, %error, "cannot delete obsolete segments");
        }
        if !arguments.must_wait_for_space() {
            break;
        }
        myself.detail("copy", "waiting for disk space");
        tokio::time::sleep(limits::SEAL_RETRY).await;
    }
    Ok(())
}

/// Classifies a failed call to a source node.
fn failure(error: PeerRpcError) -> FetchFailure {
    let why = error.to_string();
    match error {
        PeerRpcError::Overloaded(_) | PeerRpcError::Timeout(_) => FetchFailure::Busy(why),
        PeerRpcError::Unreachable(_) | PeerRpcError::TooLarge(_) => FetchFailure::Unusable(why),
        PeerRpcError::Fault { node, fault } => match fault.code {
            RpcFaultCode::Overloaded => FetchFailure::Busy(why),
            RpcFaultCode::UnknownMethod | RpcFaultCode::Unanswered | RpcFaultCode::TooLarge => {
                FetchFailure::Unusable(why)
            }
            RpcFaultCode::Application => match TransferRefusal::decode(&fault.detail) {
                TransferRefusal::Busy => FetchFailure::Busy(format!("node {node} is serving too many transfers")),
                TransferRefusal::Gone => FetchFailure::Gone(format!("node {node} no longer has the file")),
                TransferRefusal::NoSnapshot => FetchFailure::Unusable(format!("node {node} has no snapshot")),
                TransferRefusal::Failed(why) => FetchFailure::Unusable(format!("node {node}: {why}")),
            },
        },
    }
}
