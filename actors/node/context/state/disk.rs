//! Disk usage of this node, and whether it allows ingest.

use std::collections::BTreeMap;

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

/// The state of the disk that holds the data directory.
#[derive(Debug, Default)]
pub struct DiskState {
    space: watch::Sender<DiskSpaceLevel>,
    usage: watch::Sender<DiskUsage>,
    /// When a seal last failed for lack of space.
    seal_failed: watch::Sender<Option<Instant>>,
    /// What each shard would drop early to make room, and when its replica last said so.
    offers: watch::Sender<BTreeMap<ShardId, (DropOffer, Instant)>>,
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
        let offers = self.offers.borrow();
        offers.values().filter(|(_, at)| at.elapsed() < limits::EARLY_DROP_OFFER_AGE).map(|(oldest, _)| *oldest).min()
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
