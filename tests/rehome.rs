//! Loses, adds and drains nodes under load. Their replicas must move to the right nodes, and a drain may cost a client at most one failed
//! attempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::harness::{Load, MoveWatcher, Producers, REHOME_TIMEOUT, TestCluster, WAIT_TIMEOUT, wait_until};
use millpond_testbed::observe;
use tokio::time::Instant;

/// The grace period before the replicas of a lost node are moved.
const GRACE: &str = "rehome_after = \"5s\"\n";
/// Seals heads during the test, so that Raft logs are trimmed and new replicas must fetch segments.
const SEAL_EARLY: &str = "[limits]\nhead_age_max = \"2s\"\n";
/// The largest difference in replica or leader count between the nodes of a balanced cluster.
const SPREAD_MAX: usize = 2;

/// The CLI output expected during moves: a description, and the command name and substrings that one line must contain.
const EXPECTED_OUTPUT: [(&str, &[&str]); 4] = [
    ("the placer's moves in the tree", &["tree", "moves=", "shard-", "(rehome): "]),
    ("a transfer in the tree", &["tree", "copy="]),
    ("the moves of `node list`", &["node list", "move ", "(rehome): "]),
    ("the moves of `status`", &["status", "move ", "(rehome): "]),
];

impl TestCluster {
    /// Waits until replica and leader counts differ by at most [`SPREAD_MAX`] between nodes, and no move is in progress.
    async fn wait_until_balanced(&self, via: u64, on: &BTreeSet<u64>) {
        wait_until("replicas and leaders are balanced", REHOME_TIMEOUT, || async {
            let shards = observe::shards(&self.client, &self.url(via)).await.map_err(|error| error.to_string())?;
            let none: BTreeMap<u64, usize> = on.iter().map(|node| (*node, 0)).collect();
            let (mut replicas, mut leaders) = (none.clone(), none);
            for shard in &shards {
                shard.replicas.iter().for_each(|replica| *replicas.entry(replica.node).or_default() += 1);
                *leaders.entry(shard.leader.ok_or_else(|| format!("{} has no leader", shard.shard))?).or_default() += 1;
            }
            let spread = |of: &BTreeMap<u64, usize>| of.values().max().unwrap() - of.values().min().unwrap();
            let seen = format!("replicas {replicas:?}, leaders {leaders:?}");
            let is_balanced = !shards.is_empty() && spread(&replicas) <= SPREAD_MAX && spread(&leaders) <= SPREAD_MAX;
            if is_balanced && self.members(via).await?.moves.is_empty() { Ok(()) } else { Err(seen) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_move_when_a_node_is_lost_added_or_drained() {
    let mut world = TestCluster::prepare_shards(4, 8, SEAL_EARLY, GRACE);
    world.start_all().await;
    let producers = Producers::with_timeout(&world.cluster, Load::fixed_rate(), WAIT_TIMEOUT);
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let began = Instant::now();

    // Lose node 2 permanently, under load.
    world.cluster.node(2).kill().unwrap();
    let watch = MoveWatcher::start(world.running_urls());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    world.wait_for_placement(1, 3, &[1, 3, 4].into()).await;
    let shown = watch.stop().await;
    for (what, words) in EXPECTED_OUTPUT {
        let sample = shown.iter().find(|line| words.iter().all(|word| line.contains(word)));
        println!("{what}: {}", sample.unwrap_or_else(|| panic!("{what} was never shown: {shown:#?}")));
    }
    println!("re-replicated after {:?}", began.elapsed());
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Add a fifth node, and remove the lost one from the membership.
    let fifth = world.prepare_extra_node();
    world.cluster.node(fifth).start().unwrap();
    let (to, new) = (world.url(1), world.url(fifth));
    wait_until("the new node responds", WAIT_TIMEOUT, || world.node_report(fifth)).await;
    println!("{}", world.run(&["node", "add", &new, "--to", &to]).await);
    println!("{}", world.run(&["rebalance", "--node", &to]).await);
    world.wait_until_balanced(1, &[1, 3, 4, 5].into()).await;
    println!("balanced after {:?}", began.elapsed());
    println!("{}", world.run(&["node", "remove", "2", "--node", &to]).await);
    producers.wait_for_progress(WAIT_TIMEOUT).await;

    // Drain and remove node 3.
    producers.take_worst();
    println!("{}", world.run(&["node", "drain", "3", "--node", &to]).await);
    println!("{}", world.run(&["node", "remove", "3", "--node", &to]).await);
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    // The node learns that it was removed, and exits because its data directory no longer belongs to a cluster.
    let status = world.cluster.node(3).exit(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(status.code(), Some(76), "{}", world.cluster.node(3).log_tail());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let worst = producers.take_worst();
    println!("{:?} after the loss; worst request during the drain and removal: {worst:?}", began.elapsed());
    world.wait_for_placement(1, 3, &[1, 4, 5].into()).await;
    let produced = producers.stop().await;
    world.verify(&produced).await;
    assert!(worst.attempts <= 2, "{worst:?}");
}
