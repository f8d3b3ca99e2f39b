//! The node and replica data in a live update. `docs/openapi.json` lists the fields.

use millpond_api::health::NodeProblem;
use millpond_api::moves::TransferReport;
use millpond_api::replicas::{FollowerStatus, ReplicaPhase, ReplicaStatus};
use millpond_api::status::{DiskUsage, StorageSummary};
use millpond_core::consensus::RaftRole;
use millpond_core::id::NodeId;
use serde::Serialize;

use crate::maintenance::StorageHandle;

/// Node-wide status, sent in full with every update.
#[derive(Debug, Serialize)]
pub(super) struct LiveNodeStatus<'s> {
    name: String,
    version: &'s str,
    now_ms: i64,
    fault_injection: bool,
    disk: DiskUsage,
    problems: Vec<NodeProblem>,
    storage: StorageSummary,
    copies: Vec<TransferReport>,
}

impl<'s> LiveNodeStatus<'s> {
    pub(super) fn of(storage: &'s StorageHandle) -> Self {
        let context = &storage.context;
        Self {
            name: context.config().node.name.to_string(),
            version: &context.build.version,
            now_ms: context.env.clock.now() / 1_000_000,
            fault_injection: context.config().node.fault_injection,
            disk: context.state.disk().usage(),
            problems: context.state.problems(),
            storage: storage.summary(),
            copies: context.transfers.progress().reports(),
        }
    }
}

#[derive(Debug, Hash, Serialize)]
pub(super) struct ReplicaRow {
    phase: ReplicaPhase,
    leads: bool,
    term: u64,
    segment_bytes: u64,
    tiered_bytes: u64,
    head_bytes: u64,
    followers: Vec<FollowerRow>,
}

/// A follower as seen by its leader.
#[derive(Debug, Hash, Serialize)]
struct FollowerRow {
    node: NodeId,
    active: bool,
    caught_up: bool,
    /// The number of committed entries that the follower lacks.
    lag: u64,
}

impl ReplicaRow {
    /// Returns `None` if this node has no replica of the shard.
    pub(super) fn of(status: &ReplicaStatus) -> Option<Self> {
        let follower = |follower: &FollowerStatus| FollowerRow {
            node: follower.node,
            active: follower.active,
            caught_up: follower.caught_up && !follower.needs_snapshot,
            lag: status.committed.0.saturating_sub(follower.matched.0),
        };
        (status.phase != ReplicaPhase::Absent).then(|| Self {
            phase: status.phase,
            leads: status.role == RaftRole::Leader,
            term: status.term.0,
            segment_bytes: status.segment_bytes,
            tiered_bytes: status.tiered_bytes,
            head_bytes: status.head_bytes,
            followers: status.followers.iter().map(follower).collect(),
        })
    }
}
