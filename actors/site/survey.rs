//! What a scrape of the metrics shows of this node. It is read from the board, the links and the disk.

use std::sync::Arc;

use millpond::consensus::Role;
use millpond::limits;
use millpond::storage::disk::Disk;
use millpond_api::status::Mark;

use crate::board::{Board, Follower, Standing as ShardStanding};
use crate::clock::Clock;
use crate::links::{Links, PeerReport, PeerState};
use crate::metrics::{MemoryGauges, PeerGauges, ShardGauges, Standing};
use crate::site::memory::{Account, Accounts};

/// Reads the standing of a node, each time it is asked.
pub fn survey(
    board: Board,
    links: Links,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    memory: Accounts,
) -> impl Fn() -> Standing + Send + Sync + 'static {
    move || {
        let standings = board.standings();
        let ahead = board.clocks_ahead(clock.now()).get(&board.node).copied().unwrap_or_default();
        Standing {
            shards: standings.iter().map(shard).collect(),
            leaderless: standings.iter().filter(|standing| standing.leader.is_none()).count() as u64,
            clock_offset: ahead.unsigned_abs() / 1_000_000_000,
            peers: links.peers().iter().map(peer).collect(),
            memory: vec![taken("requests", &memory.requests), taken("queries", &memory.queries)],
            disk_free_bytes: disk.free_bytes().ok(),
            disk_total_bytes: disk.total_bytes().ok(),
            disk_warning: board.fill().mark >= Mark::Warning,
            disk_full: board.takes_ingest().is_err(),
            ready: board.ready().is_ok(),
        }
    }
}

fn taken(by: &'static str, account: &Account) -> MemoryGauges {
    MemoryGauges { by, planned: account.planned(), used: account.used() }
}

fn shard(standing: &ShardStanding) -> ShardGauges {
    let leads = standing.role == Role::Leader;
    let follows = |follower: &&Follower| follower.active && follower.caught_up && !follower.needs_snapshot;
    let follow = standing.followers.iter().filter(follows).count() as u64;
    let last = standing.followers.iter().map(|follower| follower.matched).min();
    ShardGauges {
        shard: standing.shard.0.to_string(),
        role: format!("{:?}", standing.role).to_lowercase(),
        term: standing.term.0,
        head_bytes: standing.head_bytes,
        unapplied: standing.committed.0.saturating_sub(standing.applied.0),
        replicas: leads.then(|| (1 + follow, 1 + standing.followers.len() as u64)),
        behind: last.filter(|_| leads).map(|last| standing.committed.0.saturating_sub(last.0)),
    }
}

fn peer(report: &PeerReport) -> PeerGauges {
    PeerGauges {
        peer: report.node.to_string(),
        up: report.state == PeerState::Connected,
        credit_bytes: (limits::LINK_CREDIT_BYTES as u64).saturating_sub(report.credit_outstanding),
        queued_bytes: report.queued_bytes as u64,
        dropped: report.dropped,
    }
}
