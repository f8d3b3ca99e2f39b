//! The receiver's state machine for transferring one group's newest snapshot. It consumes events and emits effects.
//!
//! It lists the local files, requests a manifest from a source, and then processes the manifest's files: the segments first and the
//! snapshot last. A local file is hashed and compared. A missing file is fetched in chunks, written under a temporary name, synced, read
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
use millpond_base::entry::SegmentMeta;
use millpond_base::id::{Index, NodeId, ShardId};
use millpond_base::limits::{
    TRANSFER_CHUNK_BYTES, TRANSFER_CHUNKS_IN_FLIGHT, TRANSFER_RETRY, TRANSFER_ROUNDS_MAX, TRANSFER_SOURCES_MAX,
};
use millpond_base::mutant;

use super::plan::{FileFit, Here, Need, PartialFile, Plan, Target};
use super::wire::{ChunkRequest, File, Manifest};
use crate::copy::{Arrived, Incoming, Installation, Local, Measured, PART};

/// An input to a [`Fetch`]. `ticket` identifies the effect that the event completes, and events with stale tickets are ignored. A `String`
/// error is a disk error.
#[derive(Debug)]
pub enum Event {
    /// Starts the transfer or advances time.
    Tick,
    /// The response to `AskManifest`.
    Manifest { ticket: u64, outcome: Result<Manifest, Failure> },
    /// The response to `AskChunk`.
    Chunk { ticket: u64, outcome: Result<Bytes, Failure> },
    /// The result of `Survey`.
    Surveyed { ticket: u64, outcome: Result<Local, String> },
    /// The result of `Append`.
    Appended { ticket: u64, outcome: Result<(), String> },
    /// The result of `Measure`.
    Measured {
        ticket: u64,
        /// `Ok(None)` if the file does not exist.
        outcome: Result<Option<Measured>, String>,
    },
    /// The result of `Install`.
    Installed { ticket: u64, outcome: Result<Installation, String> },
}

/// The reason that a request to a source failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The source timed out or is overloaded. Retry after a delay.
    Busy(String),
    /// The source no longer has the lease or the file. Request a new manifest.
    Gone(String),
    /// The source is unreachable, has no suitable snapshot or sent bad data. Try another source.
    Lost(String),
}

/// An action that a [`Fetch`] asks its driver to perform. The resulting event must carry the same `ticket`.
#[derive(Debug)]
pub enum Effect {
    /// List the local files with `storage::copy::survey`.
    Survey { ticket: u64 },
    /// Request a source's manifest.
    AskManifest { ticket: u64, source: NodeId },
    /// Request a chunk of a file from a source.
    AskChunk { ticket: u64, source: NodeId, request: ChunkRequest },
    /// Write a chunk with `storage::copy::append`.
    Append {
        ticket: u64,
        /// The file's final name.
        name: String,
        /// The file's final length.
        bytes: u64,
        offset: u64,
        piece: Bytes,
    },
    /// Hash a file with `storage::copy::measure`.
    Measure {
        ticket: u64,
        /// The file's current name, including any `.part` suffix.
        name: String,
    },
    /// Install the files with `storage::copy::install`.
    Install { ticket: u64, incoming: Box<Incoming> },
    /// The snapshot is installed. This is the last effect.
    Arrived(Arrived),
    /// The transfer failed. Fetched files are kept for the next attempt. This is the last effect.
    GaveUp {
        /// A description of the last failure.
        why: String,
    },
}

/// The progress of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub source: Option<NodeId>,
    /// The number of completed files and the total.
    pub files: (usize, usize),
    /// The number of bytes present locally and the total. Includes files that were already present.
    pub bytes: (u64, u64),
}

/// A disk operation in progress.
#[derive(Debug)]
enum Job {
    Survey,
    Append { bytes: u64 },
    Measure { name: String },
    Install,
}

/// An outstanding request to a source.
#[derive(Debug)]
enum Call {
    Manifest,
    Chunk { offset: u64, length: u32 },
}

/// The state of one snapshot transfer.
#[derive(Debug)]
pub struct Fetch {
    shard: ShardId,
    at_least: Index,
    sources: Vec<NodeId>,
    now: Duration,
    /// The number of source switches so far. Selects the current source.
    turn: usize,
    /// Failures since the last completed file.
    failures: u32,
    /// Whether the source's last request failed and it is being retried once.
    doubted: bool,
    rests_until: Option<Duration>,
    tickets: u64,
    surveyed: bool,
    here: BTreeMap<String, Here>,
    parts: BTreeMap<String, PartialFile>,
    own: BTreeMap<String, SegmentMeta>,
    plan: Option<Plan>,
    job: Option<(u64, Job)>,
    calls: BTreeMap<u64, Call>,
    /// A failure to handle once the current disk job ends.
    failed: Option<Failure>,
    over: bool,
}

impl Fetch {
    /// Creates a transfer of a snapshot through at least index `at_least`, from any of `sources`. It starts on the first tick.
    ///
    /// # Panics
    /// Panics if `sources` is empty or longer than `TRANSFER_SOURCES_MAX`.
    #[must_use]
    pub fn new(shard: ShardId, at_least: Index, sources: Vec<NodeId>) -> Self {
        assert!((1..=TRANSFER_SOURCES_MAX).contains(&sources.len()), "invalid number of sources: {}", sources.len());
        Self {
            shard,
            at_least,
            sources,
            now: Duration::ZERO,
            turn: 0,
            failures: 0,
            doubted: false,
            rests_until: None,
            tickets: 0,
            surveyed: false,
            here: BTreeMap::new(),
            parts: BTreeMap::new(),
            own: BTreeMap::new(),
            plan: None,
            job: None,
            calls: BTreeMap::new(),
            failed: None,
            over: false,
        }
    }

    /// Handles one event. `now` is the time since any fixed instant.
    pub fn step(&mut self, now: Duration, event: Event, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        if self.over {
            return;
        }
        match event {
            Event::Tick => {}
            Event::Manifest { ticket, outcome } => {
                if self.calls.remove(&ticket).is_some() {
                    self.manifest(outcome);
                }
            }
            Event::Chunk { ticket, outcome } => {
                if let Some(Call::Chunk { offset, length }) = self.calls.remove(&ticket) {
                    self.chunk(offset, length, outcome);
                }
            }
            Event::Surveyed { ticket, outcome } => {
                if self.ended(ticket).is_some() {
                    match outcome {
                        Ok(local) => self.surveyed(local),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Appended { ticket, outcome } => {
                if let Some(Job::Append { bytes }) = self.ended(ticket) {
                    match outcome {
                        Ok(()) => self.appended(bytes),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Measured { ticket, outcome } => {
                if let Some(Job::Measure { name }) = self.ended(ticket) {
                    match outcome {
                        Ok(found) => self.measured(&name, found),
                        Err(why) => self.give_up(why, effects),
                    }
                }
            }
            Event::Installed { ticket, outcome } => {
                if self.ended(ticket).is_some() {
                    self.installed(outcome, effects);
                }
            }
        }
        self.advance(effects);
        assert!(self.calls.len() <= TRANSFER_CHUNKS_IN_FLIGHT, "too many chunk requests are in flight");
    }

    #[must_use]
    pub fn progress(&self) -> Progress {
        let Some(plan) = &self.plan else { return Progress::default() };
        let target = plan.target(plan.at);
        let part = target.and_then(|target| self.parts.get(&plan.name(target.file)));
        let begun = part.map_or(0, |part| part.bytes.min(target.map_or(0, |target| target.fits.bytes)));
        Progress {
            source: Some(plan.source),
            files: (plan.at, plan.files()),
            bytes: (plan.bytes.0 + begun, plan.bytes.1),
        }
    }

    /// Returns whether the transfer has completed or failed.
    #[must_use]
    pub const fn is_over(&self) -> bool {
        self.over
    }

    fn ticket(&mut self) -> u64 {
        self.tickets += 1;
        self.tickets
    }

    /// Takes the current disk job if `ticket` matches it.
    fn ended(&mut self, ticket: u64) -> Option<Job> {
        self.job.take_if(|(waited, _)| *waited == ticket).map(|(_, job)| job)
    }

    fn surveyed(&mut self, local: Local) {
        self.surveyed = true;
        self.own = local.own.into_iter().map(|meta| (meta.name(), meta)).collect();
        (self.here, self.parts) = (BTreeMap::new(), BTreeMap::new());
        for (name, bytes) in local.files {
            match name.strip_suffix(PART) {
                Some(name) => drop(self.parts.insert(name.to_owned(), PartialFile { bytes, of: None, hash: None })),
                None => drop(self.here.insert(name, Here { bytes, hash: None })),
            }
        }
    }

    fn manifest(&mut self, outcome: Result<Manifest, Failure>) {
        let source = self.source();
        let manifest = match outcome {
            Ok(manifest) if manifest.position.index >= self.at_least => manifest,
            Ok(manifest) => {
                let (found, wanted) = (manifest.position.index, self.at_least);
                let why = format!("the newest snapshot of node {source} is through {found}, {wanted} is needed");
                return self.fail(Failure::Lost(why));
            }
            Err(failure) => return self.fail(failure),
        };
        self.plan = Some(Plan::new(source, manifest));
    }

    fn chunk(&mut self, offset: u64, length: u32, outcome: Result<Bytes, Failure>) {
        let Some(plan) = &mut self.plan else { return };
        match outcome {
            Ok(piece) if piece.len() == length as usize => {
                self.doubted = false;
                let duplicate = plan.arrived.insert(offset, piece);
                assert!(duplicate.is_none(), "the chunk at offset {offset} was requested twice");
            }
            Ok(piece) => {
                let why = format!("node {} sent {} bytes instead of the requested {length}", plan.source, piece.len());
                self.fail(Failure::Lost(why));
            }
            Err(failure) => self.fail(failure),
        }
    }

    fn appended(&mut self, bytes: u64) {
        let Some(plan) = &self.plan else { return };
        let Some(target) = plan.target(plan.at) else { return };
        let part = self.parts.entry(plan.name(target.file));
        let part = part.or_insert(PartialFile { bytes: 0, of: Some(target.fits.hash), hash: None });
        part.bytes += bytes;
        assert!(part.bytes <= target.fits.bytes, "a partial file must not grow beyond the length in its manifest");
    }

    fn measured(&mut self, name: &str, found: Option<Measured>) {
        let Some(name) = name.strip_suffix(PART) else {
            match found {
                Some(found) => {
                    self.here.insert(name.to_owned(), Here { bytes: found.bytes, hash: Some(found.hash) });
                }
                None => drop(self.here.remove(name)),
            }
            return;
        };
        let Some(plan) = &self.plan else { return };
        let Some(target) = plan.target(plan.at) else { return };
        let Some(part) = self.parts.get_mut(name) else { return };
        if found == Some(target.fits) || mutant!(InstalledUnchecked) {
            part.hash = Some(target.fits.hash);
            self.failures = 0;
            return;
        }
        // A partial file from an earlier transfer may belong to a different file. Blame the source only if this transfer wrote all of it.
        let given = part.of.is_some();
        let why = format!("{name} from node {} does not match the length and hash in its manifest", plan.source);
        self.parts.remove(name);
        if given && found.is_some() {
            self.fail(Failure::Lost(why));
        }
    }

    fn installed(&mut self, outcome: Result<Installation, String>, effects: &mut Vec<Effect>) {
        match outcome {
            Ok(Installation::Done(arrived)) => {
                assert!(arrived.position.index >= self.at_least, "the installed snapshot is older than required");
                self.over = true;
                effects.push(Effect::Arrived(arrived));
            }
            Ok(Installation::Lacking(name)) => {
                self.surveyed = false;
                self.fail(Failure::Gone(format!("{name} disappeared before it was installed")));
            }
            Ok(Installation::Unfit(why)) => {
                if let Some(plan) = &self.plan {
                    self.parts.remove(&plan.name(File::Snapshot));
                    self.here.remove(&plan.name(File::Snapshot));
                }
                self.fail(Failure::Lost(why));
            }
            Err(why) => self.give_up(why, effects),
        }
    }

    fn give_up(&mut self, why: String, effects: &mut Vec<Effect>) {
        self.over = true;
        effects.push(Effect::GaveUp { why });
    }

    fn source(&self) -> NodeId {
        self.sources[self.turn % self.sources.len()]
    }

    /// Records a failure and abandons outstanding requests. The failure is handled once no disk job is running.
    fn fail(&mut self, failure: Failure) {
        self.calls.clear();
        self.failed.get_or_insert(failure);
    }

    fn recover(&mut self, failure: Failure, effects: &mut Vec<Effect>) {
        self.failures += 1;
        let sources = u32::try_from(self.sources.len()).expect("bounded by TRANSFER_SOURCES_MAX");
        let again = std::mem::replace(&mut self.doubted, true);
        let (why, rests) = match failure {
            Failure::Busy(why) if !again => {
                if let Some(plan) = &mut self.plan {
                    plan.arrived.clear();
                }
                (why, true)
            }
            Failure::Gone(why) if !again => {
                self.plan = None;
                (why, false)
            }
            Failure::Busy(why) | Failure::Gone(why) | Failure::Lost(why) => {
                self.plan = None;
                self.doubted = false;
                self.turn = self.turn.wrapping_add(1);
                (why, false)
            }
        };
        if self.failures >= TRANSFER_ROUNDS_MAX * sources {
            return self.give_up(why, effects);
        }
        if rests || self.failures.is_multiple_of(sources) {
            self.rests_until = Some(self.now + TRANSFER_RETRY);
        }
    }

    /// Emits all effects that are currently possible.
    fn advance(&mut self, effects: &mut Vec<Effect>) {
        if self.failed.is_some() && self.job.is_some() {
            return;
        }
        if let Some(failure) = self.failed.take().filter(|_| !self.over) {
            self.recover(failure, effects);
        }
        if self.over || self.rests_until.is_some_and(|until| self.now < until) {
            return;
        }
        self.rests_until = None;
        if !self.surveyed {
            if self.job.is_none() {
                let ticket = self.work(Job::Survey);
                effects.push(Effect::Survey { ticket });
            }
        } else if self.plan.is_none() {
            if self.calls.is_empty() {
                let ticket = self.ticket();
                self.calls.insert(ticket, Call::Manifest);
                effects.push(Effect::AskManifest { ticket, source: self.source() });
            }
        } else {
            self.carry_on(effects);
        }
    }

    fn work(&mut self, job: Job) -> u64 {
        assert!(self.job.is_none(), "only one disk job may run at a time");
        let ticket = self.ticket();
        self.job = Some((ticket, job));
        ticket
    }

    /// Processes the manifest's files, starting at the current one.
    fn carry_on(&mut self, effects: &mut Vec<Effect>) {
        while let Some(plan) = &mut self.plan {
            let Some(target) = plan.target(plan.at) else {
                if self.job.is_none() {
                    let incoming = Box::new(self.incoming());
                    let ticket = self.work(Job::Install);
                    effects.push(Effect::Install { ticket, incoming });
                }
                return;
            };
            let name = plan.name(target.file);
            match target.need(self.here.get(&name), self.own.get(&name), self.parts.get(&name), &name) {
                Need::Nothing => {
                    let is_drained = self.calls.is_empty() && plan.arrived.is_empty();
                    assert!(is_drained, "{name} is complete, but some of its chunks are still pending");
                    plan.at += 1;
                    plan.bytes.0 = plan.bytes.0.saturating_add(target.fits.bytes);
                }
                Need::Measure(name) => {
                    if self.job.is_none() {
                        let ticket = self.work(Job::Measure { name: name.clone() });
                        effects.push(Effect::Measure { ticket, name });
                    }
                    return;
                }
                Need::Copy(from) => {
                    if from == 0 && self.job.is_none() {
                        // Any existing partial file is unusable. The first chunk recreates it.
                        self.parts.remove(&name);
                    }
                    self.copy(&target, name, from, effects);
                    return;
                }
            }
        }
    }

    /// Requests chunks of a file that is on disk up to offset `from`, and writes the next chunk if it has arrived.
    fn copy(&mut self, target: &Target, name: String, from: u64, effects: &mut Vec<Effect>) {
        let Some(plan) = &mut self.plan else { return };
        if self.calls.is_empty() && plan.arrived.is_empty() && self.job.is_none() {
            plan.asked = from;
        }
        let chunk = TRANSFER_CHUNK_BYTES as u64;
        while self.calls.len() < TRANSFER_CHUNKS_IN_FLIGHT
            && plan.asked < target.fits.bytes
            && plan.asked - from < chunk * TRANSFER_CHUNKS_IN_FLIGHT as u64
        {
            let (offset, lease) = (plan.asked, plan.manifest.lease);
            let length = u32::try_from(chunk.min(target.fits.bytes - offset)).expect("a chunk's length fits in u32");
            plan.asked += u64::from(length);
            self.tickets += 1;
            let (ticket, source) = (self.tickets, plan.source);
            self.calls.insert(ticket, Call::Chunk { offset, length });
            let request = ChunkRequest { shard: self.shard, lease, file: target.file, offset, length };
            effects.push(Effect::AskChunk { ticket, source, request });
        }
        if self.job.is_none()
            && let Some(piece) = plan.arrived.remove(&from)
        {
            let ticket = self.work(Job::Append { bytes: piece.len() as u64 });
            effects.push(Effect::Append { ticket, name, bytes: target.fits.bytes, offset: from, piece });
        }
    }

    /// Describes the completed transfer for installation.
    fn incoming(&self) -> Incoming {
        let plan = self.plan.as_ref().expect("the caller checked that there is a plan");
        let (mut copied, mut own) = (BTreeSet::new(), Vec::new());
        for target in (0..plan.files()).filter_map(|at| plan.target(at)) {
            let name = plan.name(target.file);
            match target.place(self.here.get(&name), self.own.get(&name)) {
                Some(FileFit::Named) => {}
                Some(FileFit::Own(meta)) => own.push(meta),
                None => {
                    let verified = self.parts.get(&name).and_then(|part| part.hash);
                    assert_eq!(verified, Some(target.fits.hash), "{name} must be verified before it is installed");
                    copied.insert(name);
                }
            }
        }
        let (position, segments) = (plan.manifest.position, plan.manifest.segments.clone());
        Incoming { shard: self.shard, position, segments, copied, own }
    }
}
