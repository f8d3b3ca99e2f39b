//! Internal tuning parameters of a node. Operators cannot configure them.
//!
//! Most defaults come from constants in `limits`. Code must not depend on a particular value, because the simulation randomizes them.

use std::time::Duration;

use millpond_core::memory::NodeMemoryLimits;
use millpond_core::query::split::SplitThresholds;
use millpond_core::{compaction, consensus, limits};

use crate::runtime::supervision::RestartPolicy;

/// A node's tuning parameters. All nodes of a cluster use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TuningParameters {
    pub consensus: consensus::RaftTuning,
    /// The maximum uncompressed size of one part (a batch of a request's records for one shard). A larger record gets a part of its own.
    pub part_bytes_max: usize,
    /// The maximum bytes of record batches that an ingester puts into one Raft entry. A larger batch gets an entry of its own.
    pub entry_bytes_max: usize,
    /// The maximum number of unacknowledged Raft entries per shard in an ingester.
    pub entries_in_flight_max: usize,
    /// The maximum bytes that the WAL writes with one sync.
    pub group_bytes_max: usize,
    /// The maximum bytes of bulk data sent to one peer and not yet acknowledged.
    pub link_credit_bytes: usize,
    /// The idle time after which a head (a shard's in-memory records) is written to a segment, and the minimum uncompressed size for that.
    pub head_idle: (Duration, u64),
    /// The segment sizes for compaction.
    pub compaction: compaction::CompactionThresholds,
    /// The maximum number of segments in one page of a snapshot's manifest. Older builds cannot fetch a snapshot with several pages.
    pub manifest_page_segments: usize,
    /// When a shard read is split into ranges, and when a range counts as slow.
    pub split: SplitThresholds,
    /// How the node's memory is divided among its uses. If `None`, the limits are derived from the configured total.
    pub memory: Option<NodeMemoryLimits>,
    /// The restart policy of actors whose failure must not affect their siblings.
    pub isolated: RestartPolicy,
    /// For how long an upgraded cluster waits for an original to sweep the tier. It is no setting, because a copy has settings of its
    /// own, and a cloned disk cannot be told from an upgrade in place.
    pub decoy_wait: Duration,
}

impl Default for TuningParameters {
    fn default() -> Self {
        Self {
            consensus: consensus::RaftTuning::default(),
            part_bytes_max: limits::BATCH_RAW_BYTES_MAX,
            entry_bytes_max: limits::ENTRY_BYTES_MAX,
            entries_in_flight_max: limits::ENTRIES_IN_FLIGHT_PER_SHARD_MAX,
            group_bytes_max: limits::WAL_GROUP_BYTES_MAX,
            link_credit_bytes: limits::LINK_CREDIT_BYTES,
            head_idle: (limits::HEAD_IDLE, limits::HEAD_IDLE_BYTES_MIN),
            compaction: compaction::CompactionThresholds::default(),
            manifest_page_segments: limits::TRANSFER_SEGMENTS_MAX,
            split: SplitThresholds::default(),
            memory: None,
            isolated: RestartPolicy::ISOLATED,
            decoy_wait: limits::TIER_SWEEP_INTERVAL,
        }
    }
}
