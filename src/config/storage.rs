//! The `[tier]` and `[deletes]` tables of a cluster file.
//!
//! Nodes may temporarily disagree on them. Each shard's leader decides from its own file what to tier, and the node that receives a delete
//! request sets its times.

use serde::{Deserialize, Serialize};

use super::{BackupStoreUrl, ByteSize, ConfigDuration, ConfigError, check_range, millis};
use crate::limits;

/// The `[tier]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierSettings {
    /// The object store. The cluster records it at the first use, and only reads it while this names another.
    pub url: BackupStoreUrl,
    /// Segments move to the tier once their newest record is older than this.
    #[serde(default = "default_after")]
    pub after: ConfigDuration,
    /// The size of each node's cache of tiered data, in its data directory.
    #[serde(default = "default_cache_bytes")]
    pub cache_bytes: ByteSize,
}

fn default_after() -> ConfigDuration {
    ConfigDuration(limits::TIER_AFTER)
}

fn default_cache_bytes() -> ByteSize {
    ByteSize(limits::TIER_CACHE_BYTES)
}

impl TierSettings {
    pub(super) fn checked(self, file: &str) -> Result<Self, ConfigError> {
        let (least, most) = limits::TIER_AFTER_BOUNDS;
        check_range(file, "tier.after (ms)", millis(self.after.0), millis(least), millis(most))?;
        Ok(self)
    }
}

/// The `[deletes]` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DeleteSettings {
    /// The time from a request during which its records are only hidden, and cancelling it restores them.
    pub grace: ConfigDuration,
    /// The time from a request by which its records must be gone. Later, it is reported as overdue.
    pub deadline: ConfigDuration,
}

impl Default for DeleteSettings {
    fn default() -> Self {
        Self { grace: ConfigDuration(limits::DELETE_GRACE), deadline: ConfigDuration(limits::DELETE_DEADLINE) }
    }
}

impl DeleteSettings {
    pub(super) fn checked(self, file: &str) -> Result<Self, ConfigError> {
        let (deadline, least) = (millis(self.deadline.0), millis(limits::MAINTENANCE_INTERVAL));
        check_range(file, "deletes.deadline (ms)", deadline, least, millis(limits::DELETE_DELAY_MAX))?;
        check_range(
            file,
            "deletes.grace (ms), which must be below deletes.deadline,",
            millis(self.grace.0),
            0,
            deadline - 1,
        )?;
        Ok(self)
    }
}
