//! File leases and limits shared by all transfers to and from a node.
//!
//! [`TransferCoordinator`] lives as long as the node. A file that a peer is fetching is leased and cannot be deleted. The number of concurrent reads
//! and transfers is limited, and so is their bandwidth while the node is ingesting. Scrubbers have their own rate limit. The lease lock is
//! held while a file is deleted, so a file cannot be leased and deleted at the same time.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millpond_core::config::NodeLimits;
use millpond_core::id::{BootId, ShardId};
use millpond_core::limits;
use millpond_core::storage::disk::{Disk, DiskFile, OpenMode};
use millpond_core::transfer::{SnapshotLeases, TransferBandwidth, TransferDirection, TransferRateLimiter};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::progress::TransferTracker;

/// The limits on file transfers between this node and its peers, and the leases that keep files from being deleted meanwhile. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct TransferCoordinator {
    shared: Arc<TransferState>,
}

#[derive(Debug)]
struct TransferState {
    began: Instant,
    progress: TransferTracker,
    leases: Mutex<SnapshotLeases>,
    bandwidth: Mutex<TransferBandwidth>,
    scrubbing: Mutex<TransferRateLimiter>,
    reads: Arc<Semaphore>,
    slots: Arc<Semaphore>,
    seals: Arc<Semaphore>,
    fetched: Arc<Semaphore>,
    /// For each shard, the number of imports that have begun, and of those that are running.
    imports: Mutex<BTreeMap<ShardId, (u64, usize)>>,
}

/// Marks that a repair or a snapshot transfer may install another node's files, which may hold records that this node has erased.
#[derive(Debug)]
pub struct ImportGuard(TransferCoordinator, ShardId);

impl Drop for ImportGuard {
    fn drop(&mut self) {
        self.0.imports().entry(self.1).or_default().1 -= 1;
    }
}

/// Returns the limiters for transfers and for scrubbing.
fn rate_limiters(settings: &NodeLimits) -> (TransferBandwidth, TransferRateLimiter) {
    (
        TransferBandwidth::new(settings.transfer_bytes_per_second.0, settings.transfer_bytes_per_second_max.0),
        TransferRateLimiter::new(settings.scrub_bytes_per_second.0, limits::SCRUB_CHUNK_BYTES as u64),
    )
}

impl TransferCoordinator {
    /// Creates the coordinator for one run of the node, with no files leased to peers.
    #[must_use]
    pub fn new(boot: BootId, settings: &NodeLimits) -> Self {
        let (bandwidth, scrubbing) = rate_limiters(settings);
        let shared = TransferState {
            began: Instant::now(),
            progress: TransferTracker::default(),
            leases: Mutex::new(SnapshotLeases::new(boot.0)),
            bandwidth: Mutex::new(bandwidth),
            scrubbing: Mutex::new(scrubbing),
            reads: Arc::new(Semaphore::new(limits::TRANSFER_READS_MAX)),
            slots: Arc::new(Semaphore::new(limits::TRANSFERS_RUNNING_MAX)),
            seals: Arc::new(Semaphore::new(limits::BACKUP_SEALS_MAX)),
            fetched: Arc::new(Semaphore::new(limits::FETCHED_BYTES_MAX)),
            imports: Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Replaces the rates of transfers and scrubbing.
    pub fn set_rates(&self, settings: &NodeLimits) {
        let (bandwidth, scrubbing) = rate_limiters(settings);
        *lock(&self.shared.bandwidth) = bandwidth;
        *lock(&self.shared.scrubbing) = scrubbing;
    }

    /// Wraps `disk` so that files cannot be deleted while a peer holds a lease to fetch them.
    #[must_use]
    pub fn protect_leased_files(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(LeasedDisk { disk, transfers: self.clone() })
    }

    /// Records that the shard's replica has left this node. Its files can be deleted as soon as no peer is still fetching them.
    pub fn replica_removed(&self, shard: ShardId) {
        let now = self.now();
        self.leases().on_replica_removed(now, shard);
    }

    fn imports(&self) -> MutexGuard<'_, BTreeMap<ShardId, (u64, usize)>> {
        lock(&self.shared.imports)
    }

    /// Begins to copy files of a shard from another node. Keep the result until they are installed or discarded.
    pub fn begin_import(&self, shard: ShardId) -> ImportGuard {
        let mut imports = self.imports();
        let (begun, running) = imports.entry(shard).or_default();
        (*begun, *running) = (*begun + 1, *running + 1);
        ImportGuard(self.clone(), shard)
    }

    /// Returns the number of imports of a shard since the node started, or `None` while one is running.
    pub fn finished_imports(&self, shard: ShardId) -> Option<u64> {
        let (begun, running) = self.imports().get(&shard).copied().unwrap_or_default();
        (running == 0).then_some(begun)
    }

    /// Returns the progress of the transfers to this node.
    pub fn progress(&self) -> &TransferTracker {
        &self.shared.progress
    }

    /// Returns the current time on the clock that file leases and transfer rate limiters use.
    pub(crate) fn now(&self) -> Duration {
        self.shared.began.elapsed()
    }

    pub(crate) fn leases(&self) -> MutexGuard<'_, SnapshotLeases> {
        self.shared.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that this node is ingesting, which turns on the bandwidth limits for transfers.
    pub fn record_ingest(&self) {
        lock(&self.shared.bandwidth).on_ingest(self.now());
    }

    /// Records the latency of a WAL sync, which decides how much bandwidth transfers may use.
    pub(crate) fn record_wal_sync(&self, latency: Duration) {
        lock(&self.shared.bandwidth).on_sync(self.now(), latency);
    }

    /// Returns the bytes per second to which transfers are limited while the node is ingesting.
    pub(crate) fn rate(&self) -> u64 {
        lock(&self.shared.bandwidth).rate()
    }

    /// Returns how long to wait before requesting `bytes` from a peer.
    pub(crate) fn reserve(&self, bytes: u64) -> Duration {
        lock(&self.shared.bandwidth).reserve(TransferDirection::Fetch, self.now(), bytes)
    }

    /// Returns how long to wait before reading `bytes` for a peer.
    pub(crate) fn reserve_serving(&self, bytes: u64) -> Duration {
        lock(&self.shared.bandwidth).reserve(TransferDirection::Serve, self.now(), bytes)
    }

    /// Returns how long to wait before scrubbing `bytes`.
    pub(crate) fn reserve_scrub(&self, bytes: u64) -> Duration {
        lock(&self.shared.scrubbing).reserve(self.now(), bytes)
    }

    /// Returns the permits for concurrent reads on behalf of peers.
    pub(crate) fn reads(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.reads)
    }

    /// Returns the semaphore that limits how many shards flush their in-memory records at once for backups run by peers.
    pub(crate) fn seals(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.seals)
    }

    /// Returns the semaphore, with one permit per byte, that limits the segments fetched from a leader and not yet verified.
    pub(crate) fn fetched(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.fetched)
    }

    /// Returns the semaphore that limits the number of concurrent file transfers.
    pub(crate) fn slots(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.slots)
    }
}

fn lock<T>(limiter: &Mutex<T>) -> MutexGuard<'_, T> {
    limiter.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A disk that refuses to delete files while a peer holds a lease to fetch them.
#[derive(Debug)]
struct LeasedDisk {
    disk: Arc<dyn Disk>,
    transfers: TransferCoordinator,
}

impl Disk for LeasedDisk {
    fn open(&self, path: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, mode)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let now = self.transfers.now();
        let leases = self.transfers.leases();
        if leases.is_leased(now, path) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let removed = self.disk.remove(path);
        drop(leases);
        removed
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn rename_dir(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename_dir(from, to)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn total_bytes(&self) -> io::Result<u64> {
        self.disk.total_bytes()
    }
}
