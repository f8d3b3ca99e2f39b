//! Checks whether a local cluster is fully replicated: every shard has enough live, caught-up replicas and no move is in progress. Used by
//! the demo and the benchmarks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail};
use millpond::id::{NodeId, ShardId};
use millpond::limits;
use millpond_api::moves::MoveReport;
use millpond_api::nodes::ClusterReport;
use millpond_api::replicas::{FollowerStatus, ReplicaRole, ReplicaStatus};
use millpond_client::http::Client;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

/// A snapshot of the cluster's replication state.
#[derive(Clone, Debug)]
pub(crate) struct Glance {
    /// The moves in progress, according to the first node.
    pub(crate) moves: Vec<MoveReport>,
    /// Number of shards without a live leader or with too few live, caught-up replicas.
    pub(crate) under_replicated: usize,
    /// Number of shards that each node reports leading.
    pub(crate) leads: BTreeMap<NodeId, usize>,
}

/// The timing of a recovery to full replication.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Restored {
    /// When the first move was seen.
    pub(crate) began: Instant,
    /// When the cluster was fully replicated with no moves left.
    pub(crate) ended: Instant,
    /// Number of moves seen.
    pub(crate) moves: usize,
}

impl Glance {
    /// Queries the given live nodes. Fails if any of them does not return a valid response.
    pub(crate) async fn take(client: &Client, urls: &[String], shards: u32, copies: usize) -> Result<Self> {
        let (mut standings, mut leads, mut moves) = (Vec::<ReplicaStatus>::new(), BTreeMap::new(), None);
        for url in urls {
            let of_node: Vec<ReplicaStatus> = get(client, &format!("{url}/api/v1/replicas")).await?;
            let seen: ClusterReport = get(client, &format!("{url}/api/v1/nodes")).await?;
            let led =
                |standing: &&ReplicaStatus| standing.role == ReplicaRole::Leader && standing.shard != ShardId::METADATA;
            leads.insert(seen.seen_from, of_node.iter().filter(led).count());
            standings.extend(of_node);
            moves.get_or_insert(seen.moves);
        }
        let living: BTreeSet<NodeId> = leads.keys().copied().collect();
        let Some(moves) = moves else { bail!("no node is running") };
        let short = (0..shards).filter(|shard| copies_of(ShardId(*shard), &standings, &living) < copies);
        Ok(Self { moves, under_replicated: short.count(), leads })
    }

    /// Returns true if no shard is under-replicated and no move is in progress.
    pub(crate) fn is_whole(&self) -> bool {
        self.moves.is_empty() && self.under_replicated == 0
    }

    /// Summarizes the state in one line.
    pub(crate) fn words(&self) -> String {
        let shown = self.moves.iter().map(|MoveReport { shard, to, stage, .. }| {
            let to = to.map_or_else(|| "no node".to_owned(), |to: NodeId| format!("node {to}"));
            format!("{shard} to {to}: {stage}")
        });
        let shown: Vec<String> = shown.collect();
        format!("{} shards under-replicated, {} moves: {}", self.under_replicated, shown.len(), shown.join("; "))
    }
}

/// Counts a shard's caught-up voters on live nodes, including the leader. If two nodes claim leadership, the higher term wins.
fn copies_of(shard: ShardId, standings: &[ReplicaStatus], living: &BTreeSet<NodeId>) -> usize {
    let led = standings.iter().filter(|standing| standing.shard == shard && standing.role == ReplicaRole::Leader);
    let Some(led) = led.max_by_key(|standing| standing.term) else { return 0 };
    let close = led.committed.0.saturating_sub(limits::CAUGHT_UP_ENTRIES);
    let follows = |follower: &&FollowerStatus| {
        !follower.learner && !follower.needs_snapshot && follower.matched.0 >= close && living.contains(&follower.node)
    };
    1 + led.followers.iter().filter(follows).count()
}

/// Waits until at least one move has been seen, all moves have finished and every shard is fully replicated. Passes each snapshot to
/// `look`. Failed polls are retried.
///
/// Fails after `patience`, or if `look` fails.
pub(crate) async fn restored(
    client: &Client,
    urls: &[String],
    shards: u32,
    patience: Duration,
    mut look: impl FnMut(&Glance) -> Result<()>,
) -> Result<Restored> {
    let (started, mut began) = (Instant::now(), None);
    let (mut moves, mut last) = (BTreeSet::new(), "no poll completed".to_owned());
    while started.elapsed() < patience {
        match Glance::take(client, urls, shards, COPIES).await {
            Ok(glance) => {
                look(&glance)?;
                moves.extend(glance.moves.iter().map(|under_way| under_way.id));
                let now = Instant::now();
                let began = began.or_else(|| (!moves.is_empty()).then_some(now)).inspect(|at| began = Some(*at));
                if let Some(began) = began.filter(|_| glance.is_whole()) {
                    return Ok(Restored { began, ended: now, moves: moves.len() });
                }
                last = glance.words();
            }
            Err(error) => last = format!("{error:#}"),
        }
        sleep(LOOK_EVERY).await;
    }
    bail!("the cluster was not fully replicated within {patience:?}: {last}")
}

/// The replication factor of a cluster with three or more nodes.
const COPIES: usize = 3;
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Sends a GET request and decodes the JSON response.
pub(crate) async fn get<T: DeserializeOwned>(client: &Client, url: &str) -> Result<T> {
    let answer = client.get(url).await?;
    if !answer.status.is_success() {
        bail!("{url}: {}: {}", answer.status, answer.text());
    }
    Ok(serde_json::from_slice(&answer.body)?)
}

#[cfg(test)]
mod tests {
    use millpond::id::{Index, ReplicaId, Term};

    use super::*;

    /// Returns a leader's report with 1,000 committed entries. Each follower, on nodes 2 and up, is given as `(learner, matched index)`.
    fn led(term: u64, followers: &[(bool, u64)]) -> ReplicaStatus {
        let follower = |(node, &(learner, matched)): (u64, &(bool, u64))| FollowerStatus {
            replica: ReplicaId(node),
            learner,
            caught_up: false,
            node: NodeId(node),
            matched: Index(matched),
            active: true,
            needs_snapshot: false,
        };
        let followers = (2..).zip(followers).map(follower).collect();
        let (term, committed) = (Term(term), Index(1_000));
        ReplicaStatus { role: ReplicaRole::Leader, term, committed, followers, ..ReplicaStatus::absent(SHARD) }
    }

    const SHARD: ShardId = ShardId(3);

    fn living(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn only_caught_up_voters_on_live_nodes_count_as_replicas() {
        assert_eq!(copies_of(SHARD, &[], &living(&[1, 2, 3])), 0);
        assert_eq!(copies_of(SHARD, &[ReplicaStatus::absent(SHARD)], &living(&[1, 2, 3])), 0);
        let both = [led(1, &[(false, 1_000), (false, 900)])];
        assert_eq!([copies_of(SHARD, &both, &living(&[1, 2, 3])), copies_of(SHARD, &both, &living(&[1, 2]))], [3, 2]);
        let lame = [led(1, &[(true, 1_000), (false, 700)])];
        assert_eq!(copies_of(SHARD, &lame, &living(&[1, 2, 3])), 1);
    }

    #[test]
    fn a_leader_from_an_earlier_term_is_ignored() {
        let of = [led(4, &[(false, 1_000)]), led(3, &[(false, 1_000), (false, 1_000)])];
        assert_eq!(copies_of(SHARD, &of, &living(&[1, 2, 3])), 2);
        let glance = Glance { moves: Vec::new(), under_replicated: 1, leads: BTreeMap::new() };
        assert!(!glance.is_whole() && glance.words().starts_with("1 shards under-replicated"));
    }
}
