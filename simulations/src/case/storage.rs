//! The part of a case that concerns the tier, delete requests and retention rules.

use serde::{Deserialize, Serialize};

/// Settings of the tier and of erasure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorageKnobs {
    /// An upper bound on `head_age_ms`, so that there are segments to tier and erase while faults are injected.
    pub head_age_ms: Option<u64>,
    pub tier: Option<TierKnobs>,
    pub erasure: Option<ErasureKnobs>,
    /// What an operator does to a cluster with a tier after it has converged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mistake: Option<StoreMistake>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StoreMistake {
    /// Copies of all data directories run beside the cluster, on the same store.
    Copy { is_renamed: bool },
    /// All nodes restart from older copies of their data directories.
    Rollback,
    /// An empty store is in the tier's place for a while.
    EmptyMount,
    /// Every node has a far too short `retention.age` for a while.
    RetentionTypo,
}

/// Settings of the tier and its object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TierKnobs {
    /// The age at which segments move to the tier.
    pub after_ms: u64,
    pub cache_bytes: u64,
    /// Maximum time that a request takes in each direction.
    pub latency_ms: u64,
    /// Whether the store is down from the end of the other faults until the cluster has converged.
    pub is_down_after_faults: bool,
}

/// Settings of delete requests and retention rules, and of the clients whose records they cover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ErasureKnobs {
    /// Average pause between two requests of a writer.
    pub pause_ms: u64,
    pub grace_ms: u64,
    pub deletes: Vec<PlannedDelete>,
    pub rule: Option<RuleKnobs>,
    /// The node that erases first, and then has to repair an erased segment from a node that has not.
    pub repairing_node: Option<u64>,
}

/// A retention rule that frees the records of one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuleKnobs {
    pub age_ms: u64,
    pub free_after_ms: u64,
}

/// A delete request and its start time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedDelete {
    pub at_ms: u64,
    /// The stream selector, without braces.
    pub matchers: String,
    /// The LogQL stages that follow it.
    pub stages: String,
    /// The first and last timestamp to delete. `None` means all.
    pub range_ms: Option<(u64, u64)>,
    /// The time from the response until an attempt to cancel the request.
    pub cancel_after_ms: Option<u64>,
}
