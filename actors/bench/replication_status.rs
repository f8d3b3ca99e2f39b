//! Checks whether a local cluster is fully replicated: every shard has enough live, caught-up replicas and no move is in progress. Used by
//! the demo and the benchmarks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail};
use millpond_api::moves::MoveReport;
use millpond_api::nodes::ClusterReport;
use millpond_api::replicas::{FollowerStatus, ReplicaStatus};
use millpond_client::http::Client;
use millpond_core::consensus::RaftRole;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;
use millpond_testbed::observe;
use tokio::time::{Instant, sleep};

/// The cluster's replica moves, under-replicated shards and leader counts at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct ReplicationHealth {
    /// The moves in progress, according to the first node.
    pub(crate) moves: Vec<MoveReport>,
    /// Number of shards without a live leader or with too few live, caught-up replicas.
    pub(crate) under_replicated: usize,
    /// Number of shards that each node reports leading.
    pub(crate) leads: BTreeMap<NodeId, usize>,
}

/// The timing of a recovery to full replication.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicationRecoveryTimes {
    /// When the first replica move was observed.
    pub(crate) began: Instant,
    /// When the cluster was fully replicated with no moves left.
    pub(crate) ended: Instant,
    /// The number of replica moves observed during the recovery.
    pub(crate) moves: usize,
}

impl ReplicationHealth {
    /// Fetches the replication state from the given running nodes. Fails if any of them does not return a valid response.
    pub(crate) async fn fetch(client: &Client, urls: &[String], shards: u32, copies: usize) -> Result<Self> {
        let (mut reports, mut leads, mut moves) = (Vec::<ReplicaStatus>::new(), BTreeMap::new(), None);
        for url in urls {
            let of_node = observe::replicas(client, url).await?;
            let seen: ClusterReport = observe::get_json(client, &format!("{url}/api/v1/nodes")).await?;
            let led = |report: &&ReplicaStatus| report.role == RaftRole::Leader && report.shard != ShardId::METADATA;
            leads.insert(seen.seen_from, of_node.iter().filter(led).count());
            reports.extend(of_node);
            moves.get_or_insert(seen.moves);
        }
        let live_nodes: BTreeSet<NodeId> = leads.keys().copied().collect();
        let Some(moves) = moves else { bail!("no node is running") };
        let short = (0..shards).filter(|shard| healthy_replicas(ShardId(*shard), &reports, &live_nodes) < copies);
        Ok(Self { moves, under_replicated: short.count(), leads })
    }

    /// Returns true if no shard is under-replicated and no move is in progress.
    pub(crate) fn is_fully_replicated(&self) -> bool {
        self.moves.is_empty() && self.under_replicated == 0
    }

    /// Summarizes the under-replicated shards and the replica moves in one line.
    pub(crate) fn summary(&self) -> String {
        let shown = self.moves.iter().map(|MoveReport { shard, to, stage, .. }| {
            let to = to.map_or_else(|| "no node".to_owned(), |to: NodeId| format!("node {to}"));
            format!("{shard} to {to}: {stage}")
        });
        let shown: Vec<String> = shown.collect();
        format!("{} shards under-replicated, {} moves: {}", self.under_replicated, shown.len(), shown.join("; "))
    }
}

/// Counts a shard's caught-up voters on live nodes, including the leader. If two nodes claim leadership, the higher term wins.
fn healthy_replicas(shard: ShardId, reports: &[ReplicaStatus], live_nodes: &BTreeSet<NodeId>) -> usize {
    let led = reports.iter().filter(|report| report.shard == shard && report.role == RaftRole::Leader);
    let Some(led) = led.max_by_key(|report| report.term) else { return 0 };
    let close = led.committed.0.saturating_sub(limits::CAUGHT_UP_ENTRIES);
    let follows = |follower: &&FollowerStatus| {
        !follower.learner
            && !follower.needs_snapshot
            && follower.matched.0 >= close
            && live_nodes.contains(&follower.node)
    };
    1 + led.followers.iter().filter(follows).count()
}

/// Waits until at least one replica move has been seen, all moves have finished and every shard is fully replicated. Passes each poll's
/// result to `on_poll`. Failed polls are retried.
///
/// Fails after `timeout`, or if `on_poll` fails.
pub(crate) async fn wait_until_replicated(
    client: &Client,
    urls: &[String],
    shards: u32,
    timeout: Duration,
    mut on_poll: impl FnMut(&ReplicationHealth) -> Result<()>,
) -> Result<ReplicationRecoveryTimes> {
    let (started, mut began) = (Instant::now(), None);
    let (mut moves, mut last) = (BTreeSet::new(), "no poll completed".to_owned());
    while started.elapsed() < timeout {
        match ReplicationHealth::fetch(client, urls, shards, REPLICATION_FACTOR).await {
            Ok(snapshot) => {
                on_poll(&snapshot)?;
                moves.extend(snapshot.moves.iter().map(|under_way| under_way.id));
                let now = Instant::now();
                let began = began.or_else(|| (!moves.is_empty()).then_some(now)).inspect(|at| began = Some(*at));
                if let Some(began) = began.filter(|_| snapshot.is_fully_replicated()) {
                    return Ok(ReplicationRecoveryTimes { began, ended: now, moves: moves.len() });
                }
                last = snapshot.summary();
            }
            Err(error) => last = format!("{error:#}"),
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the cluster was not fully replicated within {timeout:?}: {last}")
}

/// The replication factor that a local cluster with three or more nodes is configured with.
const REPLICATION_FACTOR: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use millpond_core::id::{RaftIndex, ReplicaId, Term};

    use super::*;

    /// Returns a leader's report with 1,000 committed entries. Each follower, on nodes 2 and up, is given as `(learner, matched index)`.
    fn led(term: u64, followers: &[(bool, u64)]) -> ReplicaStatus {
        let follower = |(node, &(learner, matched)): (u64, &(bool, u64))| FollowerStatus {
            replica: ReplicaId(node),
            learner,
            caught_up: false,
            node: NodeId(node),
            matched: RaftIndex(matched),
            active: true,
            needs_snapshot: false,
        };
        let followers = (2..).zip(followers).map(follower).collect();
        let (term, committed) = (Term(term), RaftIndex(1_000));
        ReplicaStatus { role: RaftRole::Leader, term, committed, followers, ..ReplicaStatus::absent(SHARD) }
    }

    const SHARD: ShardId = ShardId(3);

    fn live_nodes(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn only_caught_up_voters_on_live_nodes_count_as_replicas() {
        assert_eq!(healthy_replicas(SHARD, &[], &live_nodes(&[1, 2, 3])), 0);
        assert_eq!(healthy_replicas(SHARD, &[ReplicaStatus::absent(SHARD)], &live_nodes(&[1, 2, 3])), 0);
        let both = [led(1, &[(false, 1_000), (false, 900)])];
        assert_eq!(
            [
                healthy_replicas(SHARD, &both, &live_nodes(&[1, 2, 3])),
                healthy_replicas(SHARD, &both, &live_nodes(&[1, 2]))
            ],
            [3, 2]
        );
        let lame = [led(1, &[(true, 1_000), (false, 700)])];
        assert_eq!(healthy_replicas(SHARD, &lame, &live_nodes(&[1, 2, 3])), 1);
    }

    #[test]
    fn a_leader_from_an_earlier_term_is_ignored() {
        let of = [led(4, &[(false, 1_000)]), led(3, &[(false, 1_000), (false, 1_000)])];
        assert_eq!(healthy_replicas(SHARD, &of, &live_nodes(&[1, 2, 3])), 2);
        let snapshot = ReplicationHealth { moves: Vec::new(), under_replicated: 1, leads: BTreeMap::new() };
        assert!(!snapshot.is_fully_replicated() && snapshot.summary().starts_with("1 shards under-replicated"));
    }
}
