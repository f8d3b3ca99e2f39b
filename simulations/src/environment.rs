//! The simulated environment of a node: a skewed clock that can jump, seeded randomness, threads that run in virtual time, and a process
//! exit that only stops the current incarnation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use millpond_actors::runtime::clock::Clock;
use millpond_actors::runtime::env::{BlockingExecutor, ExitReason, ProcessHalter, RandomSource, ThreadPoolKind};
use millpond_core::random::SeededRng;
use millpond_core::storage::lossy::LossyDisk;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::node::SimNodeProcess;
use crate::observe::SimulationObserver;

/// The simulated time at the start of a run, without clock skew: 2026-01-01, in nanoseconds since the Unix epoch.
pub const EPOCH: i64 = 1_767_225_600 * 1_000_000_000;

/// A delay that outlasts any run.
pub const HUNG: Duration = Duration::from_secs(86_400);

/// A node's wall clock. It persists across restarts.
#[derive(Debug)]
pub struct SimClock {
    start: Instant,
    /// This clock's skew: nanoseconds ahead of the simulation's true time.
    ahead: AtomicI64,
    /// The lowest and highest skew so far.
    least_ahead: AtomicI64,
    most_ahead: AtomicI64,
}

impl SimClock {
    /// Creates a clock that is `ahead` nanoseconds ahead of the true time.
    pub fn new(start: Instant, ahead: i64) -> Self {
        Self { start, ahead: ahead.into(), least_ahead: ahead.into(), most_ahead: ahead.into() }
    }

    pub fn jump(&self, by_ns: i64) {
        let ahead = self.ahead.fetch_add(by_ns, Ordering::Relaxed) + by_ns;
        self.least_ahead.fetch_min(ahead, Ordering::Relaxed);
        self.most_ahead.fetch_max(ahead, Ordering::Relaxed);
    }

    /// Returns what the clock would show with the lowest and with the highest skew that it has had.
    pub fn bounds(&self) -> (i64, i64) {
        (self.now_with(&self.least_ahead), self.now_with(&self.most_ahead))
    }

    fn now_with(&self, ahead: &AtomicI64) -> i64 {
        let since = i64::try_from(self.start.elapsed().as_nanos()).unwrap_or(i64::MAX);
        EPOCH + since + ahead.load(Ordering::Relaxed)
    }
}

impl Clock for SimClock {
    fn now(&self) -> i64 {
        self.now_with(&self.ahead)
    }
}

/// A node's seeded random generator. It persists across restarts.
#[derive(Debug)]
pub struct SimRandom(Mutex<SeededRng>);

impl SimRandom {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(SeededRng::new(seed)))
    }
}

impl RandomSource for SimRandom {
    fn next_u64(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).next_u64()
    }
}

/// The latency model for a node's blocking work, including disk I/O. It persists across restarts.
#[derive(Debug)]
pub struct BlockingWorkLatency {
    rng: Mutex<SeededRng>,
    /// Minimum and maximum duration of one job, in microseconds.
    work_us: (u64, u64),
    /// Multiplies the duration of every job, to simulate a slow disk.
    factor: AtomicU64,
    /// Added to every job that uses the disk.
    disk_delay: watch::Sender<Duration>,
}

impl BlockingWorkLatency {
    pub fn new(seed: u64, work_us: (u64, u64)) -> Self {
        Self {
            rng: Mutex::new(SeededRng::new(seed)),
            work_us,
            factor: AtomicU64::new(1),
            disk_delay: watch::Sender::default(),
        }
    }

    /// Makes all blocking work take `factor` times as long.
    pub fn set_slowdown(&self, factor: u64) {
        self.factor.store(factor.max(1), Ordering::Relaxed);
    }

    /// Delays all later work on the disk. Zero also releases the work that is waiting.
    pub fn set_disk_delay(&self, delay: Duration) {
        self.disk_delay.send_replace(delay);
    }

    fn sample(&self) -> Duration {
        let (least, most) = self.work_us;
        let generated = least + self.rng.lock().unwrap_or_else(PoisonError::into_inner).below(most - least + 1);
        Duration::from_micros(generated * self.factor.load(Ordering::Relaxed))
    }
}

/// The simulated thread pools of one node process. A job sleeps for a random virtual duration and then runs instantly.
#[derive(Debug)]
pub struct SimThreads {
    pub incarnation: Arc<SimNodeProcess>,
    pub latency: Arc<BlockingWorkLatency>,
    /// The node's disk, which may lose power during a job.
    pub disk: LossyDisk,
    /// The number of worker threads that the node is told it has.
    pub workers: usize,
    /// Stops the node if the WAL thread panics.
    pub halt: Arc<SimProcessExit>,
}

impl BlockingExecutor for SimThreads {
    fn run(&self, pool: ThreadPoolKind, work: Box<dyn FnOnce() + Send>) {
        let (incarnation, disk, halt, wait) =
            (Arc::clone(&self.incarnation), self.disk.clone(), Arc::clone(&self.halt), self.latency.sample());
        let mut disk_delay = self.latency.disk_delay.subscribe();
        tokio::spawn(async move {
            sleep(wait).await;
            let delay = *disk_delay.borrow();
            // Reads mostly come from the page cache, so only a disk that hangs stops queries too.
            if !delay.is_zero() && pool != ThreadPoolKind::Work && (pool != ThreadPoolKind::Query || delay == HUNG) {
                drop(timeout(delay, disk_delay.wait_for(Duration::is_zero)).await);
            }
            if !incarnation.is_alive() {
                return;
            }
            let done = catch_unwind(AssertUnwindSafe(work));
            if disk.is_powered_off() {
                incarnation.end(crate::node::StopReason::PowerLost);
            } else if done.is_err() && pool == ThreadPoolKind::Wal {
                halt.halt(ExitReason::Wal, "the WAL thread panicked");
            }
        });
    }

    fn workers(&self) -> usize {
        self.workers
    }
}

/// Simulates the exit of a node's process, without exiting the simulation.
pub struct SimProcessExit {
    pub incarnation: Arc<SimNodeProcess>,
    /// The node's disk. If it has lost power, the exit counts as a power loss.
    pub disk: LossyDisk,
    pub observed: Arc<SimulationObserver>,
}

impl std::fmt::Debug for SimProcessExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SimProcessExit")
    }
}

impl ProcessHalter for SimProcessExit {
    fn halt(&self, end: ExitReason, why: &str) {
        if !self.incarnation.is_alive() {
            return;
        }
        self.observed.trace.line(format_args!("n{} halted, {end:?}: {why}", self.incarnation.node));
        let ending = if self.disk.is_powered_off() {
            crate::node::StopReason::PowerLost
        } else {
            crate::node::StopReason::Halted(end, why.to_owned())
        };
        self.incarnation.end(ending);
    }
}
