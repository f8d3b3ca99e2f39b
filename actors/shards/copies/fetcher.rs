//! The `GROUP/fetcher` actor: downloads a group's newest snapshot from other nodes into the group's directory.
//!
//! Parent: `shard-N` or `metadata`. It runs one transfer at a time, within the node's rate limit, and reports the result to the requester.
//! File I/O runs on worker threads. The state machine `millpond::transfer::Fetch` makes the decisions.
//!
//! A restart fails the current transfer. Files already downloaded are kept, and the next transfer resumes from them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use millpond::id::{Index, NodeId, ShardId};
use millpond::limits;
use millpond::storage::copy::{self, Arrived};
use millpond::transfer::wire::{ChunkRequest, Manifest, ManifestRequest, Refusal};
use millpond::transfer::{Effect, Event, Failure, Fetch};
use millpond_api::moves::CopyKind;
use tokio::sync::OwnedSemaphorePermit;

use crate::links::{CallError, FaultCode, Method};
use crate::site::Site;
use crate::site::copies::CopyProgress;
use crate::site::folder::Folder;
use crate::supervision::{Actor, ActorError, Address, ChildSpec, Own};

#[derive(Debug)]
pub enum FetcherMessage {
    /// Fetches a snapshot. If the running transfer satisfies the request, the request takes over its reply. Otherwise it waits, and
    /// replaces any request that is already waiting.
    Fetch {
        /// The snapshot must cover at least this entry.
        at_least: Index,
        /// The nodes to try, in order.
        sources: Vec<NodeId>,
        reply: FetchReply,
    },
    /// One of the node's transfer slots was acquired.
    Place(OwnedSemaphorePermit),
    /// An I/O operation of a transfer ended.
    Told {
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
}

/// The reply handle for a transfer. If it is dropped unused, it reports an error.
pub struct FetchReply(Option<Tell>);

type Tell = Box<dyn FnOnce(Result<Arrived, String>) + Send>;

impl FetchReply {
    /// Replies through a callback, which is called once and must not block.
    pub fn new(tell: impl FnOnce(Result<Arrived, String>) + Send + 'static) -> Self {
        Self(Some(Box::new(tell)))
    }

    fn send(mut self, outcome: Result<Arrived, String>) {
        self.tell(outcome);
    }

    fn tell(&mut self, outcome: Result<Arrived, String>) {
        if let Some(tell) = self.0.take() {
            tell(outcome);
        }
    }
}

impl fmt::Debug for FetchReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FetchReply")
    }
}

impl Drop for FetchReply {
    fn drop(&mut self) {
        self.tell(Err("the transfer was interrupted or replaced by another request".to_owned()));
    }
}

#[derive(Debug)]
pub struct Fetcher;

#[derive(Clone, Debug)]
pub struct FetcherArguments {
    pub shard: ShardId,
    /// The lock on the group's directory, held while files get their final names.
    pub folder: Folder,
    /// The lock on the partial downloads. Only this group's fetcher uses it, across all its incarnations.
    pub parts: Folder,
    pub site: Site,
}

#[derive(Debug)]
pub struct FetcherState {
    myself: Own<FetcherMessage>,
    arguments: FetcherArguments,
    /// The sequence number of this incarnation's latest transfer.
    number: u64,
    running: Option<Running>,
    waiting: Option<Request>,
}

#[derive(Debug)]
struct Request {
    at_least: Index,
    sources: Vec<NodeId>,
    reply: FetchReply,
}

#[derive(Debug)]
struct Running {
    request: Request,
    fetch: Fetch,
    shown: CopyProgress,
    /// The transfer slot. The transfer does not start until it has one.
    place: Option<OwnedSemaphorePermit>,
}

/// Returns the child spec of a group's fetcher.
pub fn fetcher_spec(site: &Site, shard: ShardId, folder: &Folder) -> ChildSpec {
    let arguments = FetcherArguments { shard, folder: folder.clone(), parts: Folder::default(), site: site.clone() };
    ChildSpec::new(&fetcher_seat(site, shard), site.env.knobs.isolated, move || (Fetcher, arguments.clone()))
}

/// Returns the address of a group's fetcher.
pub fn fetcher_seat(site: &Site, shard: ShardId) -> Address<FetcherMessage> {
    site.tree.seat(&format!("{shard}/fetcher"), Some(&shard.to_string()))
}

impl Actor for Fetcher {
    type Message = FetcherMessage;
    type Arguments = FetcherArguments;
    type State = FetcherState;

    async fn pre_start(
        &self,
        myself: &Own<FetcherMessage>,
        arguments: FetcherArguments,
    ) -> Result<FetcherState, ActorError> {
        Ok(FetcherState { myself: myself.clone(), arguments, number: 0, running: None, waiting: None })
    }

    async fn handle(
        &self,
        _: &Own<FetcherMessage>,
        message: FetcherMessage,
        state: &mut FetcherState,
    ) -> Result<(), ActorError> {
        match message {
            FetcherMessage::Fetch { at_least, sources, reply } => state.request(at_least, sources, reply),
            FetcherMessage::Place(place) => {
                if let Some(running) = &mut state.running {
                    running.place = Some(place);
                    state.tick();
                }
            }
            FetcherMessage::Told { number, event } => {
                if number == state.number {
                    state.advance(event);
                }
            }
            FetcherMessage::Panicked(what) => return Err(format!("{what} panicked").into()),
            FetcherMessage::Tick { number } => {
                if number == state.number {
                    state.tick();
                }
            }
        }
        Ok(())
    }
}

impl FetcherState {
    fn request(&mut self, at_least: Index, mut sources: Vec<NodeId>, reply: FetchReply) {
        sources.retain(|source| *source != self.arguments.site.env.node);
        sources.truncate(limits::TRANSFER_SOURCES_MAX);
        if sources.is_empty() {
            return reply.send(Err("there is no other node to copy from".to_owned()));
        }
        let request = Request { at_least, sources, reply };
        match &mut self.running {
            None => self.start(request),
            Some(running) if running.request.at_least >= at_least => running.request.reply = request.reply,
            Some(_) => self.waiting = Some(request),
        }
    }

    fn start(&mut self, request: Request) {
        self.number += 1;
        let fetch = Fetch::new(self.arguments.shard, request.at_least, request.sources.clone());
        let shown = self.arguments.site.transfers.copies().begin(self.arguments.shard, CopyKind::Snapshot);
        self.running = Some(Running { request, fetch, shown, place: None });
        self.myself.detail("copy", "waiting for a transfer slot");
        let (places, myself) = (self.arguments.site.transfers.places(), self.myself.clone());
        tokio::spawn(async move {
            let place = places.acquire_owned().await.expect("the semaphore is never closed");
            // If this incarnation has stopped, dropping the message releases the slot.
            let _ = myself.cast(FetcherMessage::Place(place));
        });
    }

    fn tick(&mut self) {
        if self.running.as_ref().is_some_and(|running| running.place.is_some()) {
            let tick = FetcherMessage::Tick { number: self.number };
            drop(self.myself.cast_after(limits::TRANSFER_TICK, tick));
            self.advance(Event::Tick);
        }
    }

    fn advance(&mut self, event: Event) {
        let Some(running) = &mut self.running else { return };
        let mut effects = Vec::new();
        running.fetch.step(self.arguments.site.transfers.now(), event, &mut effects);
        let progress = running.fetch.progress();
        if let Some(source) = progress.source {
            let ((files, all), (bytes, total)) = (progress.files, progress.bytes);
            running.shown.reached(source, bytes, total);
            self.myself.detail("copy", format_args!("{files} of {all} files, {bytes} of {total} bytes, node {source}"));
        }
        for effect in effects {
            self.carry_out(effect);
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        let (shard, disk) = (self.arguments.shard, Arc::clone(&self.arguments.site.env.disk));
        match effect {
            Effect::Survey { ticket } => {
                self.work(&self.arguments.folder, "listing local files", move || {
                    let outcome = copy::survey(&*disk, shard).map_err(|error| error.to_string());
                    Event::Surveyed { ticket, outcome }
                });
            }
            Effect::AskManifest { ticket, source } => self.ask_manifest(ticket, source),
            Effect::AskChunk { ticket, source, request } => self.ask_chunk(ticket, source, request),
            Effect::Append { ticket, name, bytes, offset, piece } => {
                self.arguments.site.metrics.transferred("fetched", piece.len() as u64);
                self.work(&self.arguments.parts, "writing a downloaded chunk", move || {
                    let outcome = copy::append(&*disk, shard, &name, bytes, offset, &piece);
                    Event::Appended { ticket, outcome: outcome.map_err(|error| error.to_string()) }
                });
            }
            Effect::Measure { ticket, name } => {
                self.work(&self.arguments.parts, "verifying a downloaded file", move || {
                    let outcome = copy::measure(&*disk, shard, &name).map_err(|error| error.to_string());
                    Event::Measured { ticket, outcome }
                });
            }
            Effect::Install { ticket, incoming } => {
                self.work(&self.arguments.folder, "installing a snapshot", move || {
                    let outcome = copy::install(&*disk, &incoming).map_err(|error| error.to_string());
                    Event::Installed { ticket, outcome }
                });
            }
            Effect::Arrived(arrived) => self.end(Ok(arrived)),
            Effect::GaveUp { why } => self.end(Err(why)),
        }
    }

    fn work(&self, folder: &Folder, what: &'static str, work: impl FnOnce() -> Event + Send + 'static) {
        let (number, panicked) = (self.number, FetcherMessage::Panicked(what));
        let work = move || FetcherMessage::Told { number, event: work() };
        folder.run_for(&self.arguments.site.env, &self.myself, panicked, work);
    }

    fn ask_manifest(&self, ticket: u64, source: NodeId) {
        let body = ManifestRequest { shard: self.arguments.shard, keep: true }.encode();
        let call = self.arguments.site.links.call(source, Method::Manifest, body, limits::TRANSFER_MANIFEST_DEADLINE);
        let (myself, number) = (self.myself.clone(), self.number);
        tokio::spawn(async move {
            let read = |bytes: Bytes| Manifest::decode(&bytes).map_err(|error| Failure::Lost(error.to_string()));
            let outcome = call.await.map_err(failure).and_then(read);
            // The response is not needed if this incarnation has stopped.
            let _ = myself.cast(FetcherMessage::Told { number, event: Event::Manifest { ticket, outcome } });
        });
    }

    fn ask_chunk(&self, ticket: u64, source: NodeId, request: ChunkRequest) {
        let wait = self.arguments.site.transfers.reserve(u64::from(request.length));
        let (links, myself, number) = (self.arguments.site.links.clone(), self.myself.clone(), self.number);
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            let call = links.call(source, Method::Chunk, request.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            let outcome = call.await.map_err(failure);
            // The response is not needed if this incarnation has stopped.
            let _ = myself.cast(FetcherMessage::Told { number, event: Event::Chunk { ticket, outcome } });
        });
    }

    fn end(&mut self, outcome: Result<Arrived, String>) {
        let Some(running) = self.running.take() else { return };
        let (shard, metrics) = (self.arguments.shard, &self.arguments.site.metrics);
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
        if let Some(waiting) = self.waiting.take() {
            match &outcome {
                Ok(arrived) if arrived.position.index >= waiting.at_least => waiting.reply.send(Ok(arrived.clone())),
                Ok(_) | Err(_) => self.start(waiting),
            }
        }
        running.request.reply.send(outcome);
    }
}

/// Classifies a failed call to a source node.
fn failure(error: CallError) -> Failure {
    let why = error.to_string();
    match error {
        CallError::Overloaded(_) | CallError::Timeout(_) => Failure::Busy(why),
        CallError::Unreachable(_) | CallError::TooLarge(_) => Failure::Lost(why),
        CallError::Fault { node, fault } => match fault.code {
            FaultCode::Overloaded => Failure::Busy(why),
            FaultCode::UnknownMethod | FaultCode::Unanswered | FaultCode::TooLarge => Failure::Lost(why),
            FaultCode::Application => match Refusal::decode(&fault.detail) {
                Refusal::Busy => Failure::Busy(format!("node {node} is serving too many transfers")),
                Refusal::Gone => Failure::Gone(format!("node {node} no longer has the file")),
                Refusal::NoSnapshot => Failure::Lost(format!("node {node} has no snapshot")),
                Refusal::Failed(why) => Failure::Lost(format!("node {node}: {why}")),
            },
        },
    }
}
