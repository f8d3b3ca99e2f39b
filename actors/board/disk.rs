//! Disk usage of this node, and whether it allows ingest.

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Free disk space as last seen by the log writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Room {
    /// There is enough space for ingest.
    #[default]
    Ample,
    /// Only the reserve is left. Ingest is refused, but consensus continues.
    ReserveOnly,
}

/// The highest watermark that disk usage has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mark {
    #[default]
    None,
    /// An operator should free or add disk space.
    Warning,
    /// Ingest is refused, to leave space for sealing, retention and consensus.
    Refusing,
}

/// Disk usage at the last measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    pub free_bytes: u64,
    /// Free and used bytes together.
    pub total_bytes: u64,
    pub mark: Mark,
}

impl Fill {
    /// Returns the used space in percent, rounded down, or 0 before the first measurement.
    pub fn used_percent(&self) -> u64 {
        let used = u128::from(self.total_bytes.saturating_sub(self.free_bytes));
        u64::try_from(used * 100 / u128::from(self.total_bytes.max(1))).expect("a percentage is at most 100")
    }
}

/// The state of the disk that holds the data directory.
#[derive(Debug, Default)]
pub struct DiskState {
    space: watch::Sender<Room>,
    usage: watch::Sender<Fill>,
}

impl DiskState {
    pub fn set_space(&self, space: Room) {
        self.space.send_replace(space);
    }

    pub fn usage(&self) -> Fill {
        *self.usage.borrow()
    }

    pub fn set_usage(&self, usage: Fill) {
        self.usage.send_replace(usage);
    }

    /// Checks that the disk has space for ingest. The error is a message for the client.
    pub fn check_space(&self) -> Result<(), &'static str> {
        if *self.space.borrow() == Room::ReserveOnly {
            return Err("the disk of this node is full; free space, or send to another node");
        }
        if self.usage().mark == Mark::Refusing {
            return Err("the disk of this node is nearly full; free space, or send to another node");
        }
        Ok(())
    }
}
