//! The node and replica data in a live update. `docs/WEB.md` lists the fields.

use millpond::consensus::Role;
use millpond::id::NodeId;
use millpond_api::moves::CopyReport;
use millpond_api::status::Fill;
use serde::Serialize;

use crate::board::{Follower, Phase, Standing};
use crate::site::Site;

/// Node-wide status, sent in full with every update.
#[derive(Debug, Serialize)]
pub(super) struct Status<'s> {
    name: &'s str,
    version: &'s str,
    now_ms: i64,
    fault_injection: bool,
    disk: Fill,
    copies: Vec<CopyReport>,
}

impl<'s> Status<'s> {
    pub(super) fn of(site: &'s Site) -> Self {
        Self {
            name: site.config.node.name.as_str(),
            version: &site.build.version,
            now_ms: site.env.clock.now() / 1_000_000,
            fault_injection: site.config.node.fault_injection,
            disk: site.board.fill(),
            copies: site.transfers.copies().reports(),
        }
    }
}

#[derive(Debug, Hash, Serialize)]
pub(super) struct ReplicaRow {
    phase: Phase,
    leads: bool,
    term: u64,
    segment_bytes: u64,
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
    pub(super) fn of(standing: &Standing) -> Option<Self> {
        let follower = |follower: &Follower| FollowerRow {
            node: follower.node,
            active: follower.active,
            caught_up: follower.caught_up && !follower.needs_snapshot,
            lag: standing.committed.0.saturating_sub(follower.matched.0),
        };
        (standing.phase != Phase::Absent).then(|| Self {
            phase: standing.phase,
            leads: standing.role == Role::Leader,
            term: standing.term.0,
            segment_bytes: standing.segment_bytes,
            head_bytes: standing.head_bytes,
            followers: standing.followers.iter().map(follower).collect(),
        })
    }
}
