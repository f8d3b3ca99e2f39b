//! Disk usage of this node, and whether it allows ingest.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_api::status::{DiskUsage, DiskWatermark};
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_core::shard::lifecycle::DropOffer;
use tokio::sync::watch;
use tokio::time::Instant;

/// Free disk space as last seen by the WAL writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskSpaceLevel {
    /// There is enough space for ingest.
    #[default]
    Ample,
    /// Only the disk space reserved for Raft is left. The node stores no records, but still votes.
    ReserveOnly,
}

/// A pause of the early drops, as the data directory records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropPause {
    /// It began in this run, and the shards decide when to try again.
    Begun,
    /// The node found it when it started.
    Resumed(Instant),
}

/// The state of the disk that holds the data directory.
#[derive(Debug, Default)]
pub struct DiskState {
    space: watch::Sender<DiskSpaceLevel>,
    usage: watch::Sender<DiskUsage>,
    /// When a seal last failed for lack of space.
    seal_failed: watch::Sender<Option<Instant>>,
    /// What each shard would drop early to make room, and when its replica last said so.
    offers: watch::Sender<BTreeMap<ShardId, (DropOffer, Instant)>>,
    pause: watch::Sender<Option<DropPause>>,
}

impl DiskState {
    pub fn set_space(&self, space: DiskSpaceLevel) {
        self.space.send_replace(space);
    }

    /// Counts the disk as full until just after the seal's next attempt. Under a quota, neither the usage nor the preallocated WAL shows that.
    pub fn note_failed_seal(&self) {
        self.seal_failed.send_replace(Some(Instant::now()));
    }

    pub(crate) fn offer(&self, shard: ShardId, offer: DropOffer) {
        self.offers.send_modify(|offers| offers.extend([(shard, (offer, Instant::now()))]));
    }

    pub(crate) fn oldest_offer(&self) -> Option<DropOffer> {
        match self.pause() {
            Some(DropPause::Resumed(at)) if at.elapsed() < limits::EARLY_DROP_RESUMED_PAUSE => Some(DropOffer::Paused),
            Some(_) | None => self.lowest_offer(limits::EARLY_DROP_OFFER_AGE),
        }
    }

    fn lowest_offer(&self, age: Duration) -> Option<DropOffer> {
        self.offers.borrow().values().filter(|(_, at)| at.elapsed() < age).map(|(offer, _)| *offer).min()
    }

    pub(crate) fn pause(&self) -> Option<DropPause> {
        *self.pause.borrow()
    }

    pub(crate) fn set_pause(&self, pause: Option<DropPause>) {
        self.pause.send_replace(pause);
    }

    /// Returns true if the data directory should record a pause.
    pub(crate) fn needs_pause(&self) -> bool {
        match self.pause() {
            None => self.oldest_offer() == Some(DropOffer::Paused),
            Some(DropPause::Resumed(at)) if at.elapsed() < limits::EARLY_DROP_PAUSE_AGE => true,
            Some(_) => self.lowest_offer(limits::EARLY_DROP_PAUSE_AGE).is_some(),
        }
    }

    pub fn usage(&self) -> DiskUsage {
        *self.usage.borrow()
    }

    pub fn set_usage(&self, usage: DiskUsage) {
        self.usage.send_replace(usage);
    }

    /// Returns true if disk usage is above the warning watermark.
    pub fn is_filling(&self) -> bool {
        self.usage().mark != DiskWatermark::None || self.check_space().is_err()
    }

    /// Checks that the disk has space for ingest. The error is a message for the client.
    pub fn check_space(&self) -> Result<(), &'static str> {
        if *self.space.borrow() == DiskSpaceLevel::ReserveOnly {
            return Err("the disk of this node is full; free space, or shorten the retention");
        }
        if self.usage().mark == DiskWatermark::Refusing {
            return Err("the disk of this node is nearly full; free space, or shorten the retention");
        }
        if self.seal_failed.borrow().is_some_and(|at| at.elapsed() < limits::SEAL_RETRY + limits::DISK_CHECK_INTERVAL) {
            return Err("the disk of this node is full, or its quota is used up; free space, or shorten the retention");
        }
        Ok(())
    }
}
