//! Tests one WAL against a model, on a disk with lost, truncated and torn writes and bit flips.
//!
//! After any crash, the WAL must contain exactly the flushed data followed by a prefix of the later appends. Data that was recovered once
//! must survive every later crash. A bit flip must cause an error that names the file, unless it hits dead data or the last group commit,
//! which is then truncated like a torn write.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use millpond_core::class::ErrorClass;
use millpond_core::entry::{HardState, RaftEntry, RaftEntryKind, RaftPosition, RecoveredRaftLog};
use millpond_core::id::{RaftIndex, ReplicaId, ShardId, Term};
use millpond_core::random::SeededRng;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::error::StorageError;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::wal::{RaftLogOp, Wal, WalOptions};

use crate::model::{RaftLogChange, RaftLogId, WalModel, describe, last_index, steps};

/// Default number of random WAL operations and faults per seed.
pub const STEPS: u32 = 300;
/// Limit on the number of crashes injected into one recovery.
const RECOVERY_CRASHES_MAX: u64 = 4;

/// How often each event occurred in a WAL simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalRunSummary {
    /// Group commits flushed.
    pub flushes: u64,
    /// Number of simulated power losses and process kills.
    pub crashes: u64,
    /// Crashes while opening the WAL.
    pub crashes_in_recovery: u64,
    /// Number of times that recovery truncated a torn write at the end of the WAL.
    pub cuts: u64,
    pub syncs_failed: u64,
    /// Bits flipped.
    pub flips: u64,
    /// Bit flips detected.
    pub refused: u64,
    /// Writes rejected because the disk was full.
    pub full: u64,
    /// WAL files recycled.
    pub recycled: u64,
}

impl AddAssign for WalRunSummary {
    fn add_assign(&mut self, other: Self) {
        self.flushes += other.flushes;
        self.crashes += other.crashes;
        self.crashes_in_recovery += other.crashes_in_recovery;
        self.cuts += other.cuts;
        self.syncs_failed += other.syncs_failed;
        self.flips += other.flips;
        self.refused += other.refused;
        self.full += other.full;
        self.recycled += other.recycled;
    }
}

/// Runs `steps` random WAL operations and faults from one seed, checking the WAL against a model.
///
/// # Errors
/// Returns the first invariant violation and the step at which it occurred.
pub fn run(seed: u64, steps: u32) -> Result<WalRunSummary> {
    let mut world = WalSimulation::new(seed)?;
    for at in 0..steps {
        world.step().with_context(|| format!("step {at}"))?;
    }
    world.crash(false).context("at the end")?;
    Ok(world.summary)
}

/// A durable state of the WAL, and the changes appended to it since.
#[derive(Debug, Default)]
struct PendingWalChanges {
    base: WalModel,
    steps: Vec<(RaftLogId, RaftLogChange)>,
}

impl PendingWalChanges {
    /// Finds the longest prefix of the pending changes that explains the recovered Raft logs `found`, and returns the model after that
    /// prefix.
    fn matching(&self, found: &BTreeMap<RaftLogId, RecoveredRaftLog>) -> Option<WalModel> {
        let mut model = self.base.clone();
        let mut matching = (model.as_loaded() == *found).then(|| model.clone());
        for (owner, step) in &self.steps {
            model.step(*owner, step);
            if model.as_loaded() == *found {
                matching = Some(model.clone());
            }
        }
        matching
    }

    fn apply_all(&self) -> WalModel {
        let mut model = self.base.clone();
        self.steps.iter().for_each(|(owner, step)| model.step(*owner, step));
        model
    }
}

struct WalSimulation {
    rng: SeededRng,
    disk: LossyDisk,
    options: WalOptions,
    wal: Option<Wal>,
    pending: PendingWalChanges,
    /// The WAL's state before the last group commit, and the changes in that commit. Recovery may drop those changes if they are corrupted.
    last_group: PendingWalChanges,
    term: u64,
    summary: WalRunSummary,
}

impl WalSimulation {
    fn new(seed: u64) -> Result<Self> {
        let mut rng = SeededRng::new(seed);
        let file_bytes = 8192 << rng.below(3);
        let reserve_bytes = 4096;
        let options = WalOptions {
            file_bytes,
            bytes_max: file_bytes * (4 + rng.below(8)),
            reserve_bytes,
            pin_bytes_max: rng.below(reserve_bytes / 4),
        };
        let disk = LossyDisk::new(rng.next_u64());
        let mut world = Self {
            rng,
            disk,
            options,
            wal: None,
            pending: PendingWalChanges::default(),
            last_group: PendingWalChanges::default(),
            term: 1,
            summary: WalRunSummary::default(),
        };
        world.open()?;
        Ok(world)
    }

    fn step(&mut self) -> Result<()> {
        match self.rng.below(100) {
            0..60 => self.change(),
            60..78 => self.flush(),
            78..86 => self.maintain(),
            86..89 => self.check_reads(),
            89..92 => self.crash(true),
            92..94 => {
                let after = self.rng.below(12);
                self.disk.power_off_after(after);
                Ok(())
            }
            94 => {
                let after = self.rng.below(12);
                self.disk.fail_sync_after(after);
                Ok(())
            }
            95 => {
                let more = self.rng.below(4 * self.options.file_bytes);
                self.disk.set_capacity(self.disk.used_bytes() + more);
                Ok(())
            }
            96 => {
                self.disk.set_capacity(u64::MAX);
                Ok(())
            }
            _ => self.flip(),
        }
    }

    fn wal(&mut self) -> &mut Wal {
        self.wal.as_mut().expect("the WAL is open between steps")
    }

    fn change(&mut self) -> Result<()> {
        let owner = (ShardId(self.rng.below(4) as u32), ReplicaId(1 + self.rng.below(2)));
        let log = self.pending.apply_all().raft_log(owner);
        if self.rng.below(40) == 0 {
            return match self.wal().forget(owner.0, owner.1) {
                Ok(()) => {
                    self.pending.steps.push((owner, RaftLogChange::Forget));
                    Ok(())
                }
                Err(error) => self.failed(error),
            };
        }
        let op = self.op(&log);
        match self.wal().append(owner.0, owner.1, op.clone()) {
            Ok(()) => {
                self.pending.steps.extend(steps(&op, last_index(&log)).into_iter().map(|step| (owner, step)));
                Ok(())
            }
            Err(error) => self.failed(error),
        }
    }

    fn op(&mut self, log: &RecoveredRaftLog) -> RaftLogOp {
        let end = last_index(log);
        match self.rng.below(12) {
            0 | 1 if !log.entries.is_empty() => {
                let entry = &log.entries[self.rng.below(log.entries.len() as u64) as usize];
                RaftLogOp::Trim { through: RaftPosition { index: entry.index, term: entry.term } }
            }
            2 if self.rng.below(4) == 0 => {
                let at = RaftPosition { index: RaftIndex(end.0 + self.rng.below(20)), term: Term(self.term) };
                let commit = at.index;
                RaftLogOp::Install { at, hard_state: HardState { term: Term(self.term), vote: None, commit } }
            }
            _ => self.append(log),
        }
    }

    fn append(&mut self, log: &RecoveredRaftLog) -> RaftLogOp {
        let (trimmed, mut end) = (log.trimmed.index.0, last_index(log).0);
        let mut truncate_from = None;
        if end > trimmed && self.rng.below(4) == 0 {
            self.term += 1;
            let from = trimmed + 1 + self.rng.below(end - trimmed);
            end = from - 1;
            truncate_from = (self.rng.below(2) == 0).then_some(RaftIndex(from));
        }
        let count = self.rng.below(5).max(u64::from(truncate_from.is_none() && end != last_index(log).0));
        let entries: Vec<RaftEntry> = (end + 1..=end + count).map(|index| self.entry(RaftIndex(index))).collect();
        let vote = Some(ReplicaId(self.rng.below(3))).filter(|replica| replica.0 != 0);
        // Choose a commit index among the entries from before this append. Recovery could clamp a higher one, and the simulation could then
        // not tell which hard state was recovered.
        let commit = RaftIndex(trimmed + self.rng.below(end - trimmed + 1));
        let state = HardState { term: Term(self.term), vote, commit };
        RaftLogOp::Append { truncate_from, entries, hard_state: (self.rng.below(2) == 0).then_some(state) }
    }

    fn entry(&mut self, index: RaftIndex) -> RaftEntry {
        let size = if self.rng.below(8) == 0 { self.rng.below(2500) } else { self.rng.below(200) };
        let fill = self.rng.next_u64().to_le_bytes();
        let payload: Bytes = (0..size as usize).map(|at| fill[at % 8]).collect();
        RaftEntry { index, term: Term(self.term), kind: RaftEntryKind::Normal, payload }
    }

    fn flush(&mut self) -> Result<()> {
        match self.wal().flush() {
            Ok(flushed) => {
                if flushed.syncs > 0 {
                    self.flushed();
                }
                Ok(())
            }
            Err(error) => self.failed(error),
        }
    }

    fn flushed(&mut self) {
        self.summary.flushes += 1;
        let base = self.pending.apply_all();
        self.last_group = std::mem::replace(&mut self.pending, PendingWalChanges { base, steps: Vec::new() });
    }

    fn maintain(&mut self) -> Result<()> {
        match self.wal().maintain() {
            Ok(tended) => {
                self.summary.recycled += tended.recycled as u64;
                if self.pending.steps.is_empty() {
                    return Ok(());
                }
                self.flushed();
                Ok(())
            }
            Err(error) => self.failed(error),
        }
    }

    /// Handles a failed WAL call. The cause must be a full disk or an I/O error, and after an I/O error the WAL must reject further calls.
    fn failed(&mut self, error: StorageError) -> Result<()> {
        if let StorageError::Full { .. } = error {
            self.summary.full += 1;
            return Ok(());
        }
        ensure!(matches!(error, StorageError::Io { .. }), "unexpected error: {error}");
        let again = self.wal().flush();
        ensure!(
            matches!(again, Err(StorageError::Poisoned)),
            "the WAL should be poisoned after {error}, but a flush returned {again:?}"
        );
        self.summary.syncs_failed += 1;
        self.crash(true)
    }

    fn check_reads(&mut self) -> Result<()> {
        let durable = self.pending.base.clone();
        for (owner, log) in durable.as_loaded() {
            let newer = durable.as_loaded().keys().any(|other| other.0 == owner.0 && other.1 > owner.1);
            let (Some(first), false) = (log.entries.first(), newer) else { continue };
            let read = match self.wal().read(owner.0, first.index, RaftIndex(last_index(&log).0 + 1), usize::MAX) {
                Ok(read) => read,
                Err(StorageError::Io { .. }) => return self.crash(true),
                Err(error) => bail!("cannot read the flushed WAL entries of replica {owner:?}: {error}"),
            };
            ensure!(read == log.entries, "the entries read for {owner:?} differ from those flushed");
        }
        Ok(())
    }

    /// Simulates a process kill or power loss, and reopens the WAL.
    fn crash(&mut self, faulty: bool) -> Result<()> {
        self.summary.crashes += 1;
        self.stop();
        let mut left = if faulty { self.rng.below(RECOVERY_CRASHES_MAX) } else { 0 };
        while left > 0 {
            left -= 1;
            let after = self.rng.below(20);
            self.disk.power_off_after(after);
            let opened = Wal::open(self.shared(), self.options, self.rng.next_u64());
            match opened {
                Ok((wal, _)) => self.wal = Some(wal),
                Err(StorageError::Io { .. }) => self.summary.crashes_in_recovery += 1,
                Err(StorageError::Full { .. }) => self.disk.set_capacity(u64::MAX),
                Err(error) => bail!("cannot reopen the WAL after a simulated crash: {error}"),
            }
            self.stop();
        }
        self.open()
    }

    fn stop(&mut self) {
        self.wal = None;
        if self.rng.below(4) == 0 { self.disk.kill() } else { self.disk.crash() }
    }

    fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.disk.clone())
    }

    /// Opens the WAL and checks its contents against the model.
    fn open(&mut self) -> Result<()> {
        let found = match self.try_open() {
            Err(StorageError::Full { .. }) => {
                self.disk.set_capacity(u64::MAX);
                self.try_open()?
            }
            opened => opened?,
        };
        let matching = self.pending.matching(&found);
        let Some(base) = matching else {
            let (base, steps) = (describe(&self.pending.base.as_loaded()), &self.pending.steps);
            bail!(
                "recovered a state that was never written: {}\nflushed state: {base}\nunflushed steps: {steps:?}",
                describe(&found)
            )
        };
        self.pending = PendingWalChanges { base, steps: Vec::new() };
        self.last_group = PendingWalChanges { base: self.pending.base.clone(), steps: Vec::new() };
        Ok(())
    }

    fn try_open(&mut self) -> Result<BTreeMap<RaftLogId, RecoveredRaftLog>, StorageError> {
        let (mut wal, report) = Wal::open(self.shared(), self.options, self.rng.next_u64())?;
        self.summary.cuts += u64::from(report.torn_tail.is_some());
        let owners = wal.stored_replicas();
        let found = owners.into_iter().map(|owner| Ok((owner, wal.load(owner.0, owner.1)?))).collect();
        self.wal = Some(wal);
        found
    }

    /// Flips a bit in a WAL file while the process is down.
    fn flip(&mut self) -> Result<()> {
        match self.wal().flush() {
            Ok(flushed) if flushed.syncs > 0 => self.flushed(),
            Ok(_) => {}
            Err(_) => return self.crash(true),
        }
        self.wal = None;
        self.disk.kill();
        let names: Vec<String> = self.disk.list("wal")?.into_iter().filter(|name| name.ends_with(".seg")).collect();
        let path = format!("wal/{}", names[self.rng.below(names.len() as u64) as usize]);
        let (offset, bit) = (self.rng.below(self.options.file_bytes), self.rng.below(8) as u8);
        if !self.disk.flip_bit(&path, offset, bit) {
            return self.open();
        }
        self.summary.flips += 1;
        match self.try_open() {
            Ok(found) => {
                let Some(base) = self.last_group.matching(&found) else {
                    let (base, steps) = (describe(&self.last_group.base.as_loaded()), &self.last_group.steps);
                    let found = describe(&found);
                    bail!(
                        "the bit flip at offset {offset} of {path} was not detected: {found}\nearlier state: {base}\nlater steps: \
                     {steps:?}"
                    )
                };
                self.pending = PendingWalChanges { base, steps: Vec::new() };
                self.last_group = PendingWalChanges { base: self.pending.base.clone(), steps: Vec::new() };
                Ok(())
            }
            Err(StorageError::Full { .. }) => {
                self.disk.set_capacity(u64::MAX);
                self.revert_flip(&path, offset, bit)
            }
            Err(error) => {
                let named =
                    matches!(&error, StorageError::Damaged { file, offset: at, .. } if *file == path && *at <= offset);
                let missing = matches!(error, StorageError::Missing { .. });
                ensure!(
                    (named || missing) && error.class() == ErrorClass::Fatal,
                    "wrong error for a bit flip at offset {offset} of {path}: {error}"
                );
                self.summary.refused += 1;
                self.revert_flip(&path, offset, bit)
            }
        }
    }

    /// Reverts the bit flip and checks that all data is recovered.
    fn revert_flip(&mut self, path: &str, offset: u64, bit: u8) -> Result<()> {
        self.disk.kill();
        self.disk.flip_bit(path, offset, bit);
        self.open().context("after reverting the bit flip")
    }
}
