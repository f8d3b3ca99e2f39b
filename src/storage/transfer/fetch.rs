//! The receiver's state machine for transferring one group's newest snapshot. It consumes events and emits effects.
//!
//! It lists the local files, requests a manifest from a source, and then processes the manifest's files: the segments first and the
//! snapshot last. Files and bundles that the local snapshot lists are trusted, as they are at startup, so a transfer costs only what the replica
//! missed. Any other local file is hashed and compared. A missing file is fetched in chunks, written under a temporary name, synced, read
//! back and verified. Once all files match, they are installed in one step.
//!
//! - A partial file is resumed at its end, even after a restart. The final hash check shows whether it was valid.
//! - If a source fails or sends data that does not match its manifest, the next source is tried, round-robin. Local files are then checked
//!   against the new source's manifest. Files with the same name and hash are not fetched again.
//! - A local disk error ends the transfer. The caller retries or reports it.
//!
//! Invariants:
//! - At most one disk job runs at a time.
//! - At most `TRANSFER_CHUNKS_IN_FLIGHT` chunks are requested or buffered.
//! - There are at most `TRANSFER_ROUNDS_MAX` failures per source between two completed files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use millpond_base::entry::{BundleMeta, SegmentMeta};
use millpond_base::id::{NodeId, RaftIndex, ShardId};
use millpond_base::limits::{
    TRANSFER_CHUNK_BYTES, TRANSFER_CHUNKS_IN_FLIGHT, TRANSFER_RETRY, TRANSFER_ROUNDS_MAX, TRANSFER_SOURCES_MAX,
};
use millpond_base::mutant;

use super::plan::{FetchPlan, FileFetchAction, FileToFetch, LocalFile, LocalFileMatch, PartialFile};
use super::wire::{ManifestFileId, ManifestScope, SnapshotChunkRequest, SnapshotManifest};
use crate::snapshot_transfer::{
    FileChecksum, InstalledSnapshot, LocalShardFiles, PART_SUFFIX, ReceivedSnapshot, SnapshotInstallOutcome,
};

/// An input to a [`SnapshotTransfer`]. `ticket` identifies the effect that the event completes, and events with stale tickets are ignored. A `String`
/// error is a disk error.
#[derive(Debug)]
pub enum Event {
    /// Starts the transfer or advances time.
    Tick,
    /// A source node's list of snapshot files, in response to `Effect::RequestManifest`.
    Manifest { ticket: u64, outcome: Result<SnapshotManifest, FetchFailure> },
    /// A chunk of a file, in response to `Effect::RequestChunk`.
    Chunk { ticket: u64, outcome: Result<Bytes, FetchFailure> },
    /// The local files of the shard, in response to `Effect::ListLocal`.
    Listed { ticket: u64, outcome: Result<LocalShardFiles, String> },
    /// The result of writing a chunk to disk for `Effect::Append`.
    Appended { ticket: u64, outcome: Result<(), String> },
    /// A local file's length and hash, in response to `Effect::Checksum`.
    Checksummed {
        ticket: u64,
        /// `Ok(None)` if the file does not exist.
        outcome: Result<Option<FileChecksum>, String>,
    },
    /// The result of installing the fetched snapshot for `Effect::Install`.
    Installed { ticket: u64, outcome: Result<SnapshotInstallOutcome, String> },
}

/// The reason that a request to the node that serves a snapshot failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchFailure {
    /// The source timed out or is overloaded. Retry after a delay.
    Busy(String),
    /// The source node no longer has the file, or the lease that protected it from deletion. Request a new manifest.
    Gone(String),
    /// The source is unreachable, has no suitable snapshot or sent bad data. Try another source.
    Unusable(String),
}

/// An action that a [`SnapshotTransfer`] asks its driver to perform. The resulting event must carry the same `ticket`.
#[derive(Debug)]
pub enum Effect {
    /// List the shard's local files with [`crate::snapshot_transfer::list_local`].
    ListLocal { ticket: u64 },
    /// Request the list of files in a source node's newest snapshot, with all its pages.
    RequestManifest { ticket: u64, source: NodeId, scope: ManifestScope },
    /// Request a chunk of a file from a source.
    RequestChunk { ticket: u64, source: NodeId, request: SnapshotChunkRequest },
    /// Write a fetched chunk to disk with [`crate::snapshot_transfer::append`].
    Append {
        ticket: u64,
        /// The file's final name.
        name: String,
        /// The file's final length.
        bytes: u64,
        offset: u64,
        chunk_data: Bytes,
    },
    /// Hash a local file with [`crate::snapshot_transfer::checksum_file`].
    Checksum {
        ticket: u64,
        /// The file's current name, including any `.part` suffix.
        name: String,
    },
    /// Install the fetched snapshot with [`crate::snapshot_transfer::install`].
    Install { ticket: u64, incoming: Box<ReceivedSnapshot> },
    /// The snapshot is installed. This is the last effect.
    Completed(InstalledSnapshot),
    /// The transfer failed. Fetched files are kept for the next attempt. This is the last effect.
    Failed {
        /// A description of the last failure.
        why: String,
    },
}

/// The progress of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FetchProgress {
    pub source: Option<NodeId>,
    /// The number of completed files and the total.
    pub files: (usize, usize),
    /// The number of bytes present locally and the total. Includes files that were already present.
    pub bytes: (u64, u64),
}

/// A disk operation in progress.
#[derive(Debug)]
enum TransferDiskJob {
    ListLocal,
    Append { bytes: u64 },
    Checksum { name: String },
    Install,
}

/// An outstanding request to a source.
#[derive(Debug)]
enum PendingSourceRequest {
    Manifest,
    Chunk { offset: u64, length: u32 },
}

/// The state of one snapshot transfer.
#[derive(Debug)]
pub struct SnapshotTransfer {
    shard: ShardId,
    at_least: RaftIndex,
    sources: Vec<NodeId>,
    now: Duration,
    /// The number of times that the transfer has moved on to another source node. It selects the current one, round-robin.
    source_switches: usize,
    /// The number of failures since the last file was completed.
    failures: u32,
    /// Whether the source's last request failed and it is being retried once.
    retrying_source: bool,
    backoff_until: Option<Duration>,
    tickets: u64,
    listed: bool,
    local_files: BTreeMap<String, LocalFile>,
    parts: BTreeMap<String, PartialFile>,
    local_segments: BTreeMap<String, SegmentMeta>,
    local_bundles: Vec<BundleMeta>,
    plan: Option<FetchPlan>,
    job: Option<(u64, TransferDiskJob)>,
    calls: BTreeMap<u64, PendingSourceRequest>,
    /// A failure to handle once the current disk job ends.
    failed: Option<FetchFailure>,
    finished: bool,
}

impl SnapshotTransfer {
    /// Creates a transfer of a snapshot through at least index `at_least`, from any of `sources`. It starts on the first tick.
    ///
    /// # Panics
    /// Panics if `sources` is empty or longer than `TRANSFER_SOURCES_MAX`.
    #[must_use]
    pub fn new(shard: ShardId, at_least: RaftIndex, sources: Vec<NodeId>) -> Self {
        assert!((1..=TRANSFER_SOURCES_MAX).contains(&sources.len()), "invalid number of sources: {}", sources.len());
        Self {
            shard,
            at_least,
            sources,
            now: Duration::ZERO,
            source_switches: 0,
            failures: 0,
            retrying_source: false,
            backoff_until: None,
            tickets: 0,
            listed: false,
            local_files: BTreeMap::new(),
            parts: BTreeMap::new(),
            local_segments: BTreeMap::new(),
            local_bundles: Vec::new(),
            plan: None,
            job: None,
            calls: BTreeMap::new(),
            failed: None,
            finished: false,
        }
    }

    /// Handles one event. `now` is the time since any fixed instant.
    pub fn step(&mut self, now: Duration, event: Event, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        if self.finished {
            return;
        }
        match event {
            Event::Tick => {}
            Event::Manifest { ticket, outcome } => {
                if self.calls.remove(&ticket).is_some() {
                    self.on_manifest(outcome);
                }
            }
            Event::Chunk { ticket, outcome } => {
                if let Some(PendingSourceRequest::Chunk { offset, length }) = self.calls.remove(&ticket) {
                    self.on_chunk(offset, length, outcome);
                }
            }
            Event::Listed { ticket, outcome } => {
                if self.take_job(ticket).is_some() {
                    match outcome {
                        Ok(local) => self.listed(local),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Appended { ticket, outcome } => {
                if let Some(TransferDiskJob::Append { bytes }) = self.take_job(ticket) {
                    match outcome {
                        Ok(()) => self.on_appended(bytes),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Checksummed { ticket, outcome } => {
                if let Some(TransferDiskJob::Checksum { name }) = self.take_job(ticket) {
                    match outcome {
                        Ok(found) => self.on_checksummed(&name, found),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Installed { ticket, outcome } => {
                if self.take_job(ticket).is_some() {
                    self.on_installed(outcome, effects);
                }
            }
        }
        self.advance(effects);
        assert!(self.calls.len() <= TRANSFER_CHUNKS_IN_FLIGHT, "too many chunk requests are in flight");
    }

    #[must_use]
    pub fn progress(&self) -> FetchProgress {
        let Some(plan) = &self.plan else { return FetchProgress::default() };
        let target = plan.target(plan.at);
        let part = target.and_then(|target| self.parts.get(&plan.name(target.file)));
        let begun = part.map_or(0, |part| part.bytes.min(target.map_or(0, |target| target.expected.bytes)));
        FetchProgress {
            source: Some(plan.source),
            files: (plan.at, plan.files()),
            bytes: (plan.bytes.0 + begun, plan.bytes.1),
        }
    }

    /// Returns whether the transfer has completed or failed.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        self.finished
    }

    fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    /// Takes the current disk job if `ticket` matches it.
    fn take_job(&mut self, ticket: u64) -> Option<TransferDiskJob> {
        self.job.take_if(|(waited, _)| *waited == ticket).map(|(_, job)| job)
    }

    fn listed(&mut self, local: LocalShardFiles) {
        self.listed = true;
        self.local_segments = local.segments.into_iter().map(|meta| (meta.name(), meta)).collect();
        (self.local_files, self.parts, self.local_bundles) = (BTreeMap::new(), BTreeMap::new(), local.bundles);
        for (name, bytes) in local.files {
            match name.strip_suffix(PART_SUFFIX) {
                Some(name) => {
                    self.parts.insert(name.to_owned(), PartialFile { bytes, source_hash: None, hash: None });
                }
                None => {
                    let hash = self.local_segments.get(&name).filter(|own| own.bytes == bytes).map(|own| own.hash);
                    self.local_files.insert(name, LocalFile { bytes, hash });
                }
            }
        }
    }

    fn on_manifest(&mut self, outcome: Result<SnapshotManifest, FetchFailure>) {
        let source = self.source();
        let manifest = match outcome {
            Ok(manifest) if manifest.position.index >= self.at_least => manifest,
            Ok(manifest) => {
                let (found, wanted) = (manifest.position.index, self.at_least);
                let why = format!("the newest snapshot of node {source} is through {found}, {wanted} is needed");
                return self.fail(FetchFailure::Unusable(why));
            }
            Err(failure) => return self.fail(failure),
        };
        self.plan = Some(FetchPlan::new(source, manifest, &self.local_bundles));
    }

    fn on_chunk(&mut self, offset: u64, length: u32, outcome: Result<Bytes, FetchFailure>) {
        let Some(plan) = &mut self.plan else { return };
        match outcome {
            Ok(chunk_data) if chunk_data.len() == length as usize => {
                self.retrying_source = false;
                let duplicate = plan.received.insert(offset, chunk_data);
                assert!(duplicate.is_none(), "the chunk at offset {offset} was requested twice");
            }
            Ok(chunk_data) => {
                let why =
                    format!("node {} sent {} bytes instead of the requested {length}", plan.source, chunk_data.len());
                self.fail(FetchFailure::Unusable(why));
            }
            Err(failure) => self.fail(failure),
        }
    }

    fn on_appended(&mut self, bytes: u64) {
        let Some(plan) = &self.plan else { return };
        let Some(target) = plan.target(plan.at) else { return };
        let part = self.parts.entry(plan.name(target.file));
        let part = part.or_insert(PartialFile { bytes: 0, source_hash: Some(target.expected.hash), hash: None });
        part.bytes += bytes;
        assert!(part.bytes <= target.expected.bytes, "a partial file must not grow beyond the length in its manifest");
    }

    fn on_checksummed(&mut self, name: &str, found: Option<FileChecksum>) {
        let Some(name) = name.strip_suffix(PART_SUFFIX) else {
            match found {
                Some(found) => {
                    self.local_files.insert(name.to_owned(), LocalFile { bytes: found.bytes, hash: Some(found.hash) });
                }
                None => drop(self.local_files.remove(name)),
            }
            return;
        };
        let Some(plan) = &self.plan else { return };
        let Some(target) = plan.target(plan.at) else { return };
        let Some(part) = self.parts.get_mut(name) else { return };
        if found == Some(target.expected) || mutant!(InstalledUnchecked) {
            part.hash = Some(target.expected.hash);
            self.failures = 0;
            return;
        }
        // A partial file left by an earlier transfer may hold bytes from another node, so a hash mismatch counts against this source only
        // if it sent the whole file.
        let given = part.source_hash.is_some();
        let why = format!("{name} from node {} does not match the length and hash in its manifest", plan.source);
        self.parts.remove(name);
        if given && found.is_some() {
            self.fail(FetchFailure::Unusable(why));
        }
    }

    fn on_installed(&mut self, outcome: Result<SnapshotInstallOutcome, String>, effects: &mut Vec<Effect>) {
        match outcome {
            Ok(SnapshotInstallOutcome::Done(arrived)) => {
                assert!(arrived.position.index >= self.at_least, "the installed snapshot is older than required");
                self.finished = true;
                effects.push(Effect::Completed(arrived));
            }
            Ok(SnapshotInstallOutcome::MissingFile(name)) => {
                (self.listed, self.plan) = (false, None);
                self.fail(FetchFailure::Gone(format!("{name} disappeared before it was installed")));
            }
            Ok(SnapshotInstallOutcome::Mismatch(why)) => {
                if let Some(plan) = &self.plan {
                    self.parts.remove(&plan.name(ManifestFileId::Snapshot));
                    self.local_files.remove(&plan.name(ManifestFileId::Snapshot));
                }
                self.fail(FetchFailure::Unusable(why));
            }
            Err(why) => self.give_up(why, effects),
        }
    }

    fn give_up(&mut self, why: String, effects: &mut Vec<Effect>) {
        self.finished = true;
        effects.push(Effect::Failed { why });
    }

    fn source(&self) -> NodeId {
        self.sources[self.source_switches % self.sources.len()]
    }

    /// Records a failure and abandons outstanding requests. The failure is handled once no disk job is running.
    fn fail(&mut self, failure: FetchFailure) {
        self.calls.clear();
        self.failed.get_or_insert(failure);
    }

    fn recover(&mut self, failure: FetchFailure, effects: &mut Vec<Effect>) {
        self.failures += 1;
        let sources = u32::try_from(self.sources.len()).expect("bounded by TRANSFER_SOURCES_MAX");
        let again = std::mem::replace(&mut self.retrying_source, true);
        let (why, backs_off) = match failure {
            FetchFailure::Busy(why) if !again => {
                if let Some(plan) = &mut self.plan {
                    plan.received.clear();
                }
                (why, true)
            }
            FetchFailure::Gone(why) if !again => {
                self.plan = None;
                (why, false)
            }
            FetchFailure::Busy(why) | FetchFailure::Gone(why) | FetchFailure::Unusable(why) => {
                self.plan = None;
                self.retrying_source = false;
                self.source_switches = self.source_switches.wrapping_add(1);
                (why, false)
            }
        };
        if self.failures >= TRANSFER_ROUNDS_MAX * sources {
            return self.give_up(why, effects);
        }
        if backs_off || self.failures.is_multiple_of(sources) {
            self.backoff_until = Some(self.now + TRANSFER_RETRY);
        }
    }

    /// Emits all effects that are currently possible.
    fn advance(&mut self, effects: &mut Vec<Effect>) {
        if self.failed.is_some() && self.job.is_some() {
            return;
        }
        if let Some(failure) = self.failed.take().filter(|_| !self.finished) {
            self.recover(failure, effects);
        }
        if self.finished || self.backoff_until.is_some_and(|until| self.now < until) {
            return;
        }
        self.backoff_until = None;
        if !self.listed {
            if self.job.is_none() {
                let ticket = self.start_job(TransferDiskJob::ListLocal);
                effects.push(Effect::ListLocal { ticket });
            }
        } else if self.plan.is_none() {
            if self.calls.is_empty() {
                let ticket = self.ticket();
                self.calls.insert(ticket, PendingSourceRequest::Manifest);
                let scope = ManifestScope::holding(&self.local_bundles);
                effects.push(Effect::RequestManifest { ticket, source: self.source(), scope });
            }
        } else {
            self.process_files(effects);
        }
    }

    fn start_job(&mut self, job: TransferDiskJob) -> u64 {
        assert!(self.job.is_none(), "only one disk job may run at a time");
        let ticket = self.ticket();
        self.job = Some((ticket, job));
        ticket
    }

    /// Processes the manifest's files, starting at the current one.
    fn process_files(&mut self, effects: &mut Vec<Effect>) {
        while let Some(plan) = &mut self.plan {
            let Some(target) = plan.target(plan.at) else {
                if self.job.is_none() {
                    let incoming = Box::new(self.incoming());
                    let ticket = self.start_job(TransferDiskJob::Install);
                    effects.push(Effect::Install { ticket, incoming });
                }
                return;
            };
            let name = plan.name(target.file);
            match target.next_action(
                self.local_files.get(&name),
                self.local_segments.get(&name),
                self.parts.get(&name),
                &name,
            ) {
                FileFetchAction::Nothing => {
                    let is_drained = self.calls.is_empty() && plan.received.is_empty();
                    assert!(is_drained, "{name} is complete, but some of its chunks are still pending");
                    plan.at += 1;
                    plan.bytes.0 = plan.bytes.0.saturating_add(target.expected.bytes);
                }
                FileFetchAction::Checksum(name) => {
                    if self.job.is_none() {
                        let ticket = self.start_job(TransferDiskJob::Checksum { name: name.clone() });
                        effects.push(Effect::Checksum { ticket, name });
                    }
                    return;
                }
                FileFetchAction::FetchFrom(from) => {
                    if from == 0 && self.job.is_none() {
                        // Any existing partial file is unusable. The first chunk recreates it.
                        self.parts.remove(&name);
                    }
                    self.fetch_file(&target, name, from, effects);
                    return;
                }
            }
        }
    }

    /// Requests chunks of a file that is on disk up to offset `from`, and writes the next chunk if it has arrived.
    fn fetch_file(&mut self, target: &FileToFetch, name: String, from: u64, effects: &mut Vec<Effect>) {
        let Some(plan) = &mut self.plan else { return };
        if self.calls.is_empty() && plan.received.is_empty() && self.job.is_none() {
            plan.requested = from;
        }
        let chunk = TRANSFER_CHUNK_BYTES as u64;
        while self.calls.len() < TRANSFER_CHUNKS_IN_FLIGHT
            && plan.requested < target.expected.bytes
            && plan.requested - from < chunk * TRANSFER_CHUNKS_IN_FLIGHT as u64
        {
            let (offset, lease) = (plan.requested, plan.manifest.lease);
            let length =
                u32::try_from(chunk.min(target.expected.bytes - offset)).expect("a chunk's length fits in u32");
            plan.requested += u64::from(length);
            self.tickets += 1;
            let (ticket, source) = (self.tickets, plan.source);
            self.calls.insert(ticket, PendingSourceRequest::Chunk { offset, length });
            let request = SnapshotChunkRequest { shard: self.shard, lease, file: target.file, offset, length };
            effects.push(Effect::RequestChunk { ticket, source, request });
        }
        if self.job.is_none()
            && let Some(chunk_data) = plan.received.remove(&from)
        {
            let ticket = self.start_job(TransferDiskJob::Append { bytes: chunk_data.len() as u64 });
            effects.push(Effect::Append { ticket, name, bytes: target.expected.bytes, offset: from, chunk_data });
        }
    }

    /// Lists the fetched files and the reused local segments, as the input for installing the snapshot.
    fn incoming(&self) -> ReceivedSnapshot {
        let plan = self.plan.as_ref().expect("the caller checked that there is a plan");
        let (mut part_files, mut kept_segments) = (BTreeSet::new(), Vec::new());
        for target in (0..plan.files()).filter_map(|at| plan.target(at)) {
            let name = plan.name(target.file);
            match target.local_match(self.local_files.get(&name), self.local_segments.get(&name)) {
                Some(LocalFileMatch::Identical) => {}
                Some(LocalFileMatch::Equivalent(meta)) => kept_segments.push(meta),
                None => {
                    let verified = self.parts.get(&name).and_then(|part| part.hash);
                    assert_eq!(verified, Some(target.expected.hash), "{name} must be verified before it is installed");
                    part_files.insert(name);
                }
            }
        }
        let (position, segments) = (plan.manifest.position, plan.manifest.segments.clone());
        let kept_bundles = plan.kept_bundles.clone();
        ReceivedSnapshot { shard: self.shard, position, segments, part_files, kept_segments, kept_bundles }
    }
}
