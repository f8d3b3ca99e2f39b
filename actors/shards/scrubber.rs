//! The `GROUP/scrubber` actor: finds a replica's damaged files and replaces them with intact ones from other replicas.
//!
//! Parent: `shard-N`. Each round checks that every segment opens, reads each one in full, and compares the segment digests with those of
//! the other replicas. All scrubbers on a node share one rate limit. Damage that a round or a query finds is repaired immediately, one file
//! at a time. The replacement is downloaded next to the damaged file, and `millpond::storage::repair` installs it. Repair works on files
//! only, so neither the local nor the remote replica has to be running.
//!
//! All file access takes the group's directory lock, for short periods. A restart loses the current round and repairs. The next round finds
//! the damage again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millpond::consensus::Role;
use millpond::entry::SegmentMeta;
use millpond::id::{Index, NodeId, Offset, ShardId};
use millpond::limits;
use millpond::storage::copy;
use millpond::storage::disk::Disk;
use millpond::storage::repair::{self, Assessment, Damage, Files, Mended, Read, RepairError};
use millpond::storage::segment::Segment;
use millpond::transfer::repair::{Offer, Wanted, diverging, replacements};
use millpond::transfer::wire::{Manifest, ManifestRequest};
use millpond_api::moves::CopyKind;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::board::{Phase, Standing};
use crate::links::Method;
use crate::messages::ReplicaMessage;
use crate::shards::copies::fetcher::{FetchReply, FetcherMessage, fetcher_seat};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::supervision::{Actor, ActorError, Address, ChildSpec, Own};

/// A file that may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspect {
    Snapshot,
    /// The segment that contains this offset.
    Segment(Offset),
}

#[derive(Debug)]
pub enum ScrubberMessage {
    /// Starts a round.
    Round,
    /// A round ended, with the number of bytes read.
    RoundEnded(Result<u64, String>),
    /// Checks a file and repairs it if it is damaged.
    Look(Suspect),
    /// A check found damage, and the repair is starting.
    Damaged(Damage),
    /// A check, including any repair, ended.
    Looked(Suspect, Result<Finding, String>),
    /// Another node's replica has different records at these offsets.
    Diverges(NodeId, (Offset, Offset)),
}

/// The result of checking one file.
#[derive(Debug)]
pub enum Finding {
    /// There is nothing to repair.
    Fine,
    /// The segment is intact. The replica should switch to it, in case it has an older file open.
    Whole(Segment),
    /// The named file was repaired. If it was a segment, the list has the segments that now hold its records.
    Repaired(String, Vec<Segment>),
    /// No intact snapshot could be fetched, so the local leader was asked to write a new one.
    Renewed,
}

#[derive(Debug)]
pub struct Scrubber;

#[derive(Clone, Debug)]
pub struct ScrubberArguments {
    pub shard: ShardId,
    pub folder: Folder,
    pub site: Site,
}

#[derive(Debug)]
pub struct ScrubberState {
    worker: Worker,
    round: Option<Task>,
    look: Option<Task>,
    waiting: BTreeSet<Suspect>,
    /// The time of the last check of each file, to suppress repeated reports from queries.
    looked: BTreeMap<Suspect, Instant>,
    /// Damaged files that are not yet repaired.
    damaged: BTreeSet<String>,
    /// The divergences that this incarnation has already reported.
    diverging: BTreeSet<(NodeId, Offset)>,
}

/// A background task that is aborted on drop.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the child spec of a group's scrubber.
pub fn scrubber_spec(site: &Site, shard: ShardId, folder: &Folder) -> ChildSpec {
    let arguments = ScrubberArguments { shard, folder: folder.clone(), site: site.clone() };
    ChildSpec::new(&scrubber_seat(site, shard), site.env.knobs.isolated, move || (Scrubber, arguments.clone()))
}

/// Returns the address of a group's scrubber.
pub fn scrubber_seat(site: &Site, shard: ShardId) -> Address<ScrubberMessage> {
    site.tree.seat(&format!("{shard}/scrubber"), Some(&shard.to_string()))
}

impl Actor for Scrubber {
    type Message = ScrubberMessage;
    type Arguments = ScrubberArguments;
    type State = ScrubberState;

    async fn pre_start(
        &self,
        myself: &Own<ScrubberMessage>,
        arguments: ScrubberArguments,
    ) -> Result<ScrubberState, ActorError> {
        drop(myself.cast_after(limits::SCRUB_FIRST_AFTER, ScrubberMessage::Round));
        Ok(ScrubberState {
            worker: Worker { myself: myself.clone(), arguments },
            round: None,
            look: None,
            waiting: BTreeSet::new(),
            looked: BTreeMap::new(),
            damaged: BTreeSet::new(),
            diverging: BTreeSet::new(),
        })
    }

    async fn handle(
        &self,
        myself: &Own<ScrubberMessage>,
        message: ScrubberMessage,
        state: &mut ScrubberState,
    ) -> Result<(), ActorError> {
        match message {
            ScrubberMessage::Round => {
                let (worker, clear) = (state.worker.clone(), state.look.is_none());
                state.round = Some(Task(tokio::spawn(async move {
                    let outcome = worker.round(clear).await;
                    // The result is not needed if this incarnation has stopped.
                    let _ = worker.myself.cast(ScrubberMessage::RoundEnded(outcome));
                })));
            }
            ScrubberMessage::RoundEnded(outcome) => {
                match outcome {
                    Ok(bytes) => myself.detail("round", format_args!("verified {bytes} bytes")),
                    Err(why) => {
                        myself.detail("round", format_args!("incomplete: {why}"));
                        tracing::warn!(shard = %state.shard(), reason = %why, "scrub round could not check all files");
                    }
                }
                drop(myself.cast_after(limits::SCRUB_PAUSE, ScrubberMessage::Round));
            }
            ScrubberMessage::Look(suspect) => state.suspect(suspect),
            ScrubberMessage::Damaged(damage) => state.damaged(damage),
            ScrubberMessage::Looked(suspect, outcome) => state.looked(suspect, outcome),
            ScrubberMessage::Diverges(node, offsets) => state.diverges(node, offsets),
        }
        Ok(())
    }
}

impl ScrubberState {
    fn shard(&self) -> ShardId {
        self.worker.arguments.shard
    }

    fn suspect(&mut self, suspect: Suspect) {
        self.looked.retain(|_, at| at.elapsed() < limits::SUSPECT_AGAIN_AFTER);
        if self.looked.contains_key(&suspect) || self.waiting.len() >= limits::SUSPECTS_MAX {
            return;
        }
        self.waiting.insert(suspect);
        self.carry_on();
    }

    /// Starts checking the next waiting file, unless a check is running.
    fn carry_on(&mut self) {
        if self.look.is_some() {
            return;
        }
        let Some(suspect) = self.waiting.pop_first() else { return };
        let worker = self.worker.clone();
        self.look = Some(Task(tokio::spawn(async move {
            let outcome = worker.look(suspect).await;
            // The result is not needed if this incarnation has stopped.
            let _ = worker.myself.cast(ScrubberMessage::Looked(suspect, outcome));
        })));
    }

    fn damaged(&mut self, damage: Damage) {
        let (shard, Damage { file, at, why }) = (self.shard(), damage);
        self.worker.myself.detail("repair", format_args!("{file} is damaged"));
        // A file whose repair fails is checked repeatedly. Report it only once.
        if self.damaged.len() < limits::SUSPECTS_MAX && !self.damaged.contains(&file) {
            self.worker.arguments.site.metrics.damaged();
            tracing::warn!(%shard, file = %file, offset = at, error = %why, "a file is damaged");
            self.damaged.insert(file);
        }
    }

    fn looked(&mut self, suspect: Suspect, outcome: Result<Finding, String>) {
        self.look = None;
        if self.looked.len() < limits::SUSPECTS_MAX {
            self.looked.insert(suspect, Instant::now());
        }
        let (shard, metrics) = (self.shard(), &self.worker.arguments.site.metrics);
        match outcome {
            Ok(Finding::Fine) => {}
            Ok(Finding::Whole(segment)) => self.worker.serve_from(vec![segment]),
            Ok(Finding::Renewed) => {
                metrics.repair_ended("renewed");
                tracing::info!(%shard, "requested a new snapshot to replace a corrupt one");
                drop(self.worker.myself.cast_after(limits::REPAIR_RETRY, ScrubberMessage::Look(suspect)));
            }
            Ok(Finding::Repaired(file, segments)) => {
                metrics.repair_ended("repaired");
                self.worker.myself.detail("repair", format_args!("{file} is repaired"));
                tracing::info!(%shard, file = %file, "a damaged file was repaired");
                self.damaged.remove(&file);
                if segments.is_empty() {
                    self.worker.tell(ReplicaMessage::SnapshotRepaired);
                } else {
                    self.worker.serve_from(segments);
                }
            }
            Err(why) => {
                metrics.repair_ended("failed");
                self.worker.myself.detail("repair", format_args!("failed: {why}"));
                tracing::error!(%shard, reason = %why, "cannot repair a damaged file; will retry");
                drop(self.worker.myself.cast_after(limits::REPAIR_RETRY, ScrubberMessage::Look(suspect)));
            }
        }
        self.carry_on();
    }

    fn diverges(&mut self, node: NodeId, (from, to): (Offset, Offset)) {
        if self.diverging.insert((node, from)) {
            let worker = &self.worker;
            worker.arguments.site.metrics.diverged();
            worker.myself.detail("diverges", format_args!("offsets {from} to {to} from node {node}"));
            let shard = worker.arguments.shard;
            tracing::error!(%shard, node = node.0, from = from.0, to = to.0, "replicas have different records at the same offsets");
        }
    }
}

/// Does the file and network work for one incarnation of the scrubber.
#[derive(Clone, Debug)]
struct Worker {
    myself: Own<ScrubberMessage>,
    arguments: ScrubberArguments,
}

impl Worker {
    /// Runs `work` while holding the group's directory lock.
    async fn turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk, ShardId) -> Result<T, RepairError> + Send + 'static,
    ) -> Result<T, String> {
        let ScrubberArguments { shard, folder, site } = &self.arguments;
        let (disk, shard) = (Arc::clone(&site.env.disk), *shard);
        let outcome = folder.turn(&site.env, &self.myself, move || work(&*disk, shard)).await;
        outcome.ok_or_else(|| "a file operation panicked".to_owned())?.map_err(|error| error.to_string())
    }

    /// Queues a damaged file for repair.
    fn found(&self, suspect: Suspect) {
        // If this incarnation has stopped, the next one finds the damage again.
        let _ = self.myself.cast(ScrubberMessage::Look(suspect));
    }

    /// Checks every file once and returns the number of bytes read. If `clear` is set, no repair is running, and unfinished downloads are
    /// deleted first.
    async fn round(&self, clear: bool) -> Result<u64, String> {
        let look = move |disk: &dyn Disk, shard: ShardId| {
            if clear {
                repair::discard(disk, shard)?;
            }
            Ok(repair::files(disk, shard)?)
        };
        let files = self.turn(look).await?;
        let metrics = &self.arguments.site.metrics;
        metrics.scrubbed(files.bytes);
        if files.damaged.is_some() {
            self.found(Suspect::Snapshot);
        }
        // Find the segments that do not open first, because none of their records can be read.
        for meta in files.segments.iter().copied() {
            if let Read::Damaged(_) = self.turn(move |disk, shard| Ok(repair::read(disk, shard, &meta)?)).await? {
                self.found(Suspect::Segment(meta.from));
            }
        }
        let (mut bytes, mut failed) = (files.bytes, None);
        for meta in files.segments.iter().copied() {
            self.myself.detail("round", format_args!("reading {}", meta.name()));
            match self.read_through(meta).await {
                Ok(read) => bytes += read,
                Err(why) => drop(failed.get_or_insert(why)),
            }
        }
        self.compare(&files).await;
        failed.map_or(Ok(bytes), Err)
    }

    async fn read_through(&self, meta: SegmentMeta) -> Result<u64, String> {
        let transfers = &self.arguments.site.transfers;
        let mut read = self.turn(move |disk, shard| Ok(repair::read(disk, shard, &meta)?)).await?;
        let mut bytes = 0;
        loop {
            let reading = match read {
                Read::More(reading) => reading,
                Read::Whole => return Ok(bytes),
                Read::Damaged(_) => {
                    self.found(Suspect::Segment(meta.from));
                    return Ok(bytes);
                }
            };
            let piece = reading.next(limits::SCRUB_PIECE_BYTES) as u64;
            sleep(transfers.reserve_scrub(piece)).await;
            self.arguments.site.metrics.scrubbed(piece);
            bytes += piece;
            read = self.turn(move |_, _| Ok(reading.step(limits::SCRUB_PIECE_BYTES)?)).await?;
        }
    }

    /// Compares the local segment digests with those of the other replicas. An unresponsive node is skipped until the next round.
    async fn compare(&self, files: &Files) {
        for node in self.sources() {
            if let Ok(manifest) = self.manifest(node, false).await {
                for offsets in diverging(&files.segments, &manifest.segments) {
                    // If this incarnation has stopped, the next one finds the divergence again.
                    let _ = self.myself.cast(ScrubberMessage::Diverges(node, offsets));
                }
            }
        }
    }

    /// Returns the other nodes that have a replica of the group.
    fn sources(&self) -> Vec<NodeId> {
        let ScrubberArguments { shard, site, .. } = &self.arguments;
        let homes: BTreeSet<NodeId> = site.board.cluster().borrow().homes(*shard).into_values().collect();
        homes.into_iter().filter(|node| *node != site.env.node).take(limits::TRANSFER_SOURCES_MAX).collect()
    }

    async fn manifest(&self, node: NodeId, keep: bool) -> Result<Manifest, String> {
        let body = ManifestRequest { shard: self.arguments.shard, keep }.encode();
        let links = &self.arguments.site.links;
        let answer = links.call(node, Method::Manifest, body, limits::TRANSFER_MANIFEST_DEADLINE).await;
        let bytes: Bytes = answer.map_err(|error| error.to_string())?;
        Manifest::decode(&bytes).map_err(|error| format!("node {node}: {error}"))
    }

    async fn look(&self, suspect: Suspect) -> Result<Finding, String> {
        match suspect {
            Suspect::Snapshot => self.look_at_snapshot().await,
            Suspect::Segment(offset) => self.look_at_segment(offset).await,
        }
    }

    fn damaged(&self, damage: &Damage) {
        // If this incarnation has stopped, the next one finds the damage again.
        let _ = self.myself.cast(ScrubberMessage::Damaged(damage.clone()));
    }

    async fn look_at_segment(&self, offset: Offset) -> Result<Finding, String> {
        let assess = move |disk: &dyn Disk, shard: ShardId| {
            let named = repair::files(disk, shard)?.segments;
            let holds = named.iter().find(|meta| meta.from <= offset && offset <= meta.to);
            holds.map_or(Ok(Assessment::Unnamed), |meta| repair::assess(disk, shard, (meta.from, meta.to)))
        };
        match self.turn(assess).await? {
            Assessment::Unnamed => Ok(Finding::Fine),
            Assessment::Whole(segment) => Ok(Finding::Whole(segment)),
            Assessment::Other(segment) => {
                let meta = *segment.meta();
                self.turn(move |disk, shard| repair::name_as_it_is(disk, shard, &meta)).await?;
                Ok(Finding::Repaired(segment.path().to_owned(), vec![segment]))
            }
            Assessment::Damaged(meta, damage) => {
                self.damaged(&damage);
                let segments = self.copy(Wanted::Segment(meta)).await?;
                Ok(Finding::Repaired(damage.file, segments))
            }
        }
    }

    async fn look_at_snapshot(&self) -> Result<Finding, String> {
        let files = self.turn(|disk, shard| Ok(repair::files(disk, shard)?)).await?;
        let Some((index, damage)) = files.damaged else { return Ok(Finding::Fine) };
        self.damaged(&damage);
        match self.copy(Wanted::Snapshot(index)).await {
            Ok(_) => Ok(Finding::Repaired(damage.file, Vec::new())),
            Err(_) if self.renew(index) => Ok(Finding::Renewed),
            Err(_) if self.is_stuck() => {
                self.copy_newer(index).await?;
                Ok(Finding::Repaired(damage.file, Vec::new()))
            }
            Err(why) => Err(why),
        }
    }

    /// Returns true if the local replica cannot start. A running replica will soon write a new snapshot itself.
    fn is_stuck(&self) -> bool {
        let ScrubberArguments { shard, site, .. } = &self.arguments;
        site.board.standing(*shard).is_some_and(|standing| standing.phase != Phase::Serving)
    }

    /// Fetches a newer snapshot and its segments, for the replica to restart from.
    async fn copy_newer(&self, damaged: Index) -> Result<(), String> {
        let ScrubberArguments { shard, site, .. } = &self.arguments;
        let (tell, told) = oneshot::channel();
        let reply = FetchReply::new(move |outcome| drop(tell.send(outcome)));
        let ask = FetcherMessage::Fetch { at_least: damaged, sources: self.sources(), reply };
        // If the fetcher is not running, the reply is dropped and reports an error.
        let _ = fetcher_seat(site, *shard).cast(ask);
        told.await.map_err(|_| "the transfer was interrupted".to_owned())?.map(|_| ())
    }

    /// If the local replica leads a shard, requests a seal so that all replicas write a new snapshot. Returns true if it did.
    fn renew(&self, damaged: Index) -> bool {
        let ScrubberArguments { shard, site, .. } = &self.arguments;
        let leads = |standing: Standing| standing.role == Role::Leader && standing.applied >= damaged;
        let leads = *shard != ShardId::METADATA && site.board.standing(*shard).is_some_and(leads);
        let replica = site.board.replica(*shard).filter(|_| leads);
        replica.is_some_and(|replica| replica.cast(ReplicaMessage::Seal { let_go: false }).is_ok())
    }

    /// Fetches and installs an intact replacement from any node that has one.
    async fn copy(&self, wanted: Wanted) -> Result<Vec<Segment>, String> {
        let mut failed = "there is no other node to copy from".to_owned();
        for round in 0..limits::TRANSFER_ROUNDS_MAX {
            if round > 0 {
                sleep(limits::TRANSFER_RETRY).await;
            }
            for node in self.sources() {
                match self.copy_from(node, &wanted).await {
                    Ok(segments) => return Ok(segments),
                    Err(why) => failed = why,
                }
            }
        }
        Err(failed)
    }

    async fn copy_from(&self, node: NodeId, wanted: &Wanted) -> Result<Vec<Segment>, String> {
        let manifest = self.manifest(node, true).await?;
        let offers = replacements(node, &manifest, wanted)?;
        let _place =
            self.arguments.site.transfers.places().acquire_owned().await.expect("the semaphore is never closed");
        let mut copies = Vec::new();
        for offer in offers {
            self.bring(node, manifest.lease, &offer).await?;
            match offer {
                Offer::Segment(meta) => copies.push(meta),
                Offer::Snapshot(position, fits) => {
                    let install = move |disk: &dyn Disk, shard| repair::install_snapshot(disk, shard, position, fits);
                    return match self.turn(install).await? {
                        Mended::Done(()) => Ok(Vec::new()),
                        Mended::Unfit(why) => Err(format!("from node {node}: {why}")),
                    };
                }
            }
        }
        match self.turn(move |disk, shard| repair::install_segments(disk, shard, &copies)).await? {
            Mended::Done(segments) => Ok(segments),
            Mended::Unfit(why) => Err(format!("from node {node}: {why}")),
        }
    }

    /// Downloads a file next to the ones that it will replace.
    async fn bring(&self, node: NodeId, lease: u64, offer: &Offer) -> Result<(), String> {
        let site = &self.arguments.site;
        let name = repair::copy_name(&offer.name());
        let shown = site.transfers.copies().begin(self.arguments.shard, CopyKind::Repair);
        for question in offer.questions(self.arguments.shard, lease) {
            shown.reached(node, question.offset, offer.bytes());
            sleep(site.transfers.reserve(u64::from(question.length))).await;
            let call = site.links.call(node, Method::Chunk, question.encode(), limits::TRANSFER_CHUNK_DEADLINE);
            let piece = call.await.map_err(|error| error.to_string())?;
            if piece.len() != question.length as usize {
                return Err(format!("node {node} sent {} bytes instead of {}", piece.len(), question.length));
            }
            site.metrics.transferred("fetched", piece.len() as u64);
            let (name, bytes, offset) = (name.clone(), offer.bytes(), question.offset);
            self.turn(move |disk, shard| Ok(copy::append(disk, shard, &name, bytes, offset, &piece)?)).await?;
        }
        Ok(())
    }

    /// Switches the local replica to these segment files.
    fn serve_from(&self, segments: Vec<Segment>) {
        self.tell(ReplicaMessage::Repaired(segments.into_iter().map(Arc::new).collect()));
    }

    fn tell(&self, message: ReplicaMessage) {
        let ScrubberArguments { shard, site, .. } = &self.arguments;
        if let Some(replica) = site.board.replica(*shard) {
            // A replica that is not running opens the files when it starts.
            let _ = replica.cast(message);
        }
    }
}

#[cfg(test)]
mod tests;
