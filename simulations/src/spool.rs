//! Runs the agent's spool on a lossy disk, between model files and a model cluster.
//!
//! The files hold numbered lines. As with real ones, reading them again gives other batches and other timestamps. The cluster stores a
//! batch unless it knows its key, and forgets keys while the agent is down. Faults are power losses and kills at any disk operation, failed
//! syncs, a full disk, restarts of only the reader, outages and lost responses.
//!
//! Checks:
//! - The cluster stores each line once, and in the order of its file.
//! - A key always comes with the same body.
//! - No frame is reported as damaged, because no fault damages synced data.
//! - The spool stays within its size limit, and does not stay stuck on a disk that only it has filled.
//! - At the end, no line is left on the disk.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use millpond_agent::spool::{DIR, NewBatch, PositionChange, Positions, Spool, SpoolError, SpoolOptions, SpooledBatch};
use millpond_core::random::SeededRng;
use millpond_core::storage::disk::{Disk as _, OpenMode};
use millpond_core::storage::lossy::LossyDisk;

/// The default number of steps per seed.
pub const STEPS: u32 = 1_500;
/// The planted bugs that this simulation detects.
pub const MUTANTS: [&str; 1] = ["spool-sent-before-sync"];

const STEP: Duration = Duration::from_millis(200);
const FILES_MAX: usize = 6;
/// An upper bound for one frame and one snapshot, by which the spool may exceed its limit.
const OVERSHOOT_BYTES_MAX: u64 = 16 << 10;
/// Part of every line, to find lines on the disk.
const MARKER: &str = " secret ";

/// How often each situation occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolRunSummary {
    pub lines: u64,
    pub power_losses: u64,
    pub kills: u64,
    pub torn_ends: u64,
    pub failed_calls: u64,
    pub spool_full: u64,
    pub disk_full: u64,
    pub deduplicated: u64,
}

impl AddAssign for SpoolRunSummary {
    fn add_assign(&mut self, other: Self) {
        self.lines += other.lines;
        self.power_losses += other.power_losses;
        self.kills += other.kills;
        self.torn_ends += other.torn_ends;
        self.failed_calls += other.failed_calls;
        self.spool_full += other.spool_full;
        self.disk_full += other.disk_full;
        self.deduplicated += other.deduplicated;
    }
}

#[derive(Debug, Default)]
struct ModelCluster {
    /// The number of lines stored of each file.
    stored: BTreeMap<u64, u64>,
    bodies: BTreeMap<String, Vec<u8>>,
    /// The keys whose confirmation the agent has saved. It must not rely on the cluster to remember those.
    confirmed: Vec<String>,
    is_down: bool,
}

impl ModelCluster {
    /// Returns whether the batch was new.
    fn store(&mut self, batch: &SpooledBatch) -> Result<bool> {
        if let Some(known) = self.bodies.insert(batch.key.clone(), batch.body.to_vec()) {
            ensure!(known == batch.body, "the key {} was used for two bodies", batch.key);
            return Ok(false);
        }
        for line in std::str::from_utf8(&batch.body)?.lines() {
            let mut numbers = line.split(' ').map(str::parse::<u64>);
            let (Some(Ok(file)), Some(Ok(number))) = (numbers.next(), numbers.next()) else { bail!("garbled: {line}") };
            let next = self.stored.entry(file).or_default();
            ensure!(number >= *next, "line {number} of file {file} is stored twice");
            ensure!(number == *next, "line {next} of file {file} is missing");
            *next += 1;
        }
        Ok(true)
    }

    fn forget_confirmed_keys(&mut self) {
        for key in self.confirmed.drain(..) {
            self.bodies.remove(&key);
        }
    }
}

/// A batch that was read and is not in the spool yet.
#[derive(Debug)]
struct HeldBatch {
    body: String,
    positions: Vec<PositionChange>,
}

/// A running agent's memory.
#[derive(Debug)]
struct Agent {
    spool: Spool,
    /// The number of lines read of each file.
    read: BTreeMap<u64, u64>,
    held: Option<HeldBatch>,
    in_flight: Option<SpooledBatch>,
}

fn lines_read(positions: &Positions) -> Result<BTreeMap<u64, u64>> {
    let decode =
        |(name, position): (&String, &Vec<u8>)| Ok((name.parse()?, u64::from_le_bytes(position[..].try_into()?)));
    positions.iter().map(decode).collect()
}

struct Simulation {
    rng: SeededRng,
    disk: LossyDisk,
    options: SpoolOptions,
    /// The disk's size while no other program fills it.
    capacity: u64,
    now: i64,
    /// The number of lines written to each file, including deleted files.
    written: Vec<u64>,
    /// The files that exist.
    files: Vec<u64>,
    cluster: ModelCluster,
    agent: Option<Agent>,
    summary: SpoolRunSummary,
}

/// Runs one seed.
pub fn run(seed: u64, steps: u32) -> Result<SpoolRunSummary> {
    let mut rng = SeededRng::new(seed);
    let options = SpoolOptions {
        keep_confirmed: STEP * (1 + rng.below(200) as u32),
        free_bytes_min: 0,
        ..SpoolOptions::with_limit(2_000 << rng.below(7))
    };
    let mut simulation = Simulation {
        disk: LossyDisk::new(rng.next_u64()),
        capacity: [u64::MAX, 12_000, 40_000][rng.below(3) as usize],
        rng,
        options,
        now: 0,
        written: Vec::new(),
        files: Vec::new(),
        cluster: ModelCluster::default(),
        agent: None,
        summary: SpoolRunSummary::default(),
    };
    simulation.disk.set_capacity(simulation.capacity);
    for step in 0..steps {
        simulation.step().with_context(|| format!("step {step}"))?;
    }
    simulation.finish().context("after the faults ended")?;
    Ok(simulation.summary)
}

impl Simulation {
    fn step(&mut self) -> Result<()> {
        self.now += STEP.as_nanos() as i64;
        match self.rng.below(100) {
            0..25 => self.write_lines(),
            25..55 => self.read()?,
            55..88 => self.send(true)?,
            _ => self.inject_fault()?,
        }
        if self.disk.is_powered_off() {
            self.stop_agent();
        }
        if self.agent.is_none() {
            self.start_agent()?;
        }
        let usage = self.agent.as_ref().map(|agent| agent.spool.usage()).unwrap_or_default();
        ensure!(usage.damaged_frames == 0, "a frame is damaged, so its lines are missing");
        ensure!(usage.bytes <= self.options.bytes_max + OVERSHOOT_BYTES_MAX, "the spool has {} bytes", usage.bytes);
        Ok(())
    }

    fn inject_fault(&mut self) -> Result<()> {
        match self.rng.below(16) {
            0..3 => self.disk.power_off_after(self.rng.below(12)),
            3 => self.stop_agent(),
            4..6 => self.disk.fail_sync_after(self.rng.below(8)),
            6 => self.disk.set_capacity(self.capacity.min(self.disk.used_bytes() + self.rng.below(2_000))),
            7..10 => self.disk.set_capacity(self.capacity),
            10 => self.cluster.is_down = true,
            11..14 => self.cluster.is_down = false,
            14 => self.cluster.forget_confirmed_keys(),
            _ => {
                if let Some(agent) = &mut self.agent {
                    (agent.read, agent.held) = (lines_read(agent.spool.positions())?, None);
                }
            }
        }
        Ok(())
    }

    fn stop_agent(&mut self) {
        self.agent = None;
        if self.rng.below(2) == 0 {
            self.disk.crash();
            self.summary.power_losses += 1;
        } else {
            self.disk.kill();
            self.summary.kills += 1;
        }
        if self.rng.below(4) == 0 {
            self.disk.power_off_after(self.rng.below(6));
        }
    }

    fn start_agent(&mut self) -> Result<()> {
        match Spool::open(Arc::new(self.disk.clone()), self.options, self.rng.next_u64().into()) {
            Ok((spool, recovery)) => {
                ensure!(!recovery.has_damaged_positions, "positions are damaged, so lines are missing or doubled");
                self.summary.torn_ends += u64::from(recovery.torn_bytes > 0);
                self.agent = Some(Agent { read: lines_read(spool.positions())?, spool, held: None, in_flight: None });
            }
            Err(SpoolError::Io(_)) => self.summary.failed_calls += 1,
            Err(error) => bail!("the spool does not open: {error}"),
        }
        Ok(())
    }

    /// Appends to a file, creates one, or deletes one whose lines are all stored.
    fn write_lines(&mut self) {
        let at = self.rng.below(FILES_MAX as u64) as usize;
        let Some(&file) = self.files.get(at) else {
            self.files.push(self.written.len() as u64);
            return self.written.push(1);
        };
        if self.cluster.stored.get(&file) == Some(&self.written[file as usize]) && self.rng.below(4) == 0 {
            self.files.remove(at);
        } else {
            self.written[file as usize] += 1 + self.rng.below(8);
        }
    }

    /// Reads a batch unless one is held, and tries to append it.
    fn read(&mut self) -> Result<()> {
        let Some(agent) = &mut self.agent else { return Ok(()) };
        let batch = agent.held.take().unwrap_or_else(|| {
            let gone = agent.read.extract_if(.., |file, _| !self.files.contains(file));
            let mut positions: Vec<PositionChange> = gone.map(|(file, _)| (file.to_string(), None)).collect();
            let mut body = String::new();
            for file in &self.files {
                let read = agent.read.get(file).copied().unwrap_or(0);
                let end = self.written[*file as usize].min(read + self.rng.below(7));
                for number in read..end {
                    let padding = "x".repeat(self.rng.below(150) as usize);
                    let _ = writeln!(body, "{file} {number}{MARKER}{} {padding}", self.now);
                }
                if end > read {
                    agent.read.insert(*file, end);
                    positions.push((file.to_string(), Some(end.to_le_bytes().to_vec())));
                }
            }
            HeldBatch { body, positions }
        });
        if batch.positions.is_empty() {
            return Ok(());
        }
        let (body, records) = (batch.body.as_bytes(), batch.body.lines().count() as u64);
        let new = NewBatch { body, records, line_bytes: body.len() as u64, positions: &batch.positions };
        match agent.spool.append(new, self.now) {
            Ok(()) => return Ok(()),
            Err(SpoolError::Full) => self.summary.spool_full += 1,
            Err(SpoolError::DiskFull) => self.summary.disk_full += 1,
            Err(SpoolError::Io(_)) => self.summary.failed_calls += 1,
            Err(error @ SpoolError::NewerFormat { .. }) => bail!(error),
        }
        agent.held = Some(batch);
        Ok(())
    }

    /// Takes the oldest batch unless one is in flight, and makes one attempt to deliver it.
    fn send(&mut self, may_lose_response: bool) -> Result<()> {
        let Some(agent) = &mut self.agent else { return Ok(()) };
        if agent.in_flight.is_none() {
            agent.in_flight = agent.spool.oldest().unwrap_or_default();
            self.summary.failed_calls += u64::from(agent.spool.clean_up(self.now).is_err());
        }
        let Some(batch) = agent.in_flight.as_ref().filter(|_| !self.cluster.is_down) else { return Ok(()) };
        self.summary.deduplicated += u64::from(!self.cluster.store(batch)?);
        if may_lose_response && self.rng.below(4) == 0 {
            return Ok(());
        }
        match agent.spool.confirm(batch, self.now) {
            Ok(()) => self.cluster.confirmed.push(batch.key.clone()),
            Err(_) => self.summary.failed_calls += 1,
        }
        agent.in_flight = None;
        Ok(())
    }

    /// Ends the faults, lets the agent catch up, and checks the result.
    fn finish(&mut self) -> Result<()> {
        self.stop_agent();
        self.disk.kill();
        self.disk.set_capacity(self.capacity);
        self.cluster.is_down = false;
        self.start_agent()?;
        self.summary.lines = self.written.iter().sum();
        // Time stands still, so only the lack of space can make the spool free some.
        for _ in 0..4 * self.summary.lines + 100 {
            self.read()?;
            self.send(false)?;
        }
        for (file, written) in (0..).zip(&self.written) {
            let stored = self.cluster.stored.get(&file).copied().unwrap_or(0);
            ensure!(stored == *written, "{stored} of the {written} lines of file {file} are stored");
        }
        let spool = &mut self.agent.as_mut().context("the agent does not start")?.spool;
        spool.purge()?;
        ensure!(spool.usage().records == 0, "{} records are counted as pending", spool.usage().records);
        self.disk.crash();
        for path in self.disk.paths(DIR) {
            let file = self.disk.open(&path, OpenMode::Read)?;
            let mut bytes = vec![0; file.len()? as usize];
            file.read_at(0, &mut bytes)?;
            ensure!(memchr::memmem::find(&bytes, MARKER.as_bytes()).is_none(), "{path} still has confirmed lines");
        }
        Ok(())
    }
}
