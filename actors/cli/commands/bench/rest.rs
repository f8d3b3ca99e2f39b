//! Waits for nodes to become idle. An idle head is sealed after a delay, which triggers compaction, so steady-state measurements have to
//! wait for both.

use std::time::Duration;

use anyhow::Result;
use millpond::id::ShardId;
use millpond::limits;
use millpond_actors::testbed::local::LocalCluster;
use millpond_api::replicas::ReplicaStatus;
use millpond_client::http::Client;
use tokio::time::{Instant, sleep};

use super::super::whole::get;

/// A cluster is idle if its nodes average less than this share of a core for this long. Idle ticks use far less.
const QUIET: (f64, Duration) = (0.05, Duration::from_secs(2));
/// Timeout for becoming idle. After it, the benchmark continues anyway.
const QUIET_WITHIN: Duration = Duration::from_secs(60);
/// Like `QUIET_WITHIN`, but also allows for sealing idle heads and compacting all written data.
const RESTED_WITHIN: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The data held by one node's shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// Uncompressed bytes not yet sealed.
    pub(super) head_bytes: u64,
    /// The size of the largest head.
    pub(super) fullest: u64,
    pub(super) segments: usize,
    pub(super) segment_bytes: u64,
}

impl Held {
    /// Fetches the totals from the node.
    pub(super) async fn by(client: &Client, url: &str) -> Result<Self> {
        let standings: Vec<ReplicaStatus> = get(client, &format!("{url}/api/v1/replicas")).await?;
        let shards = || standings.iter().filter(|standing| standing.shard != ShardId::METADATA);
        Ok(Self {
            head_bytes: shards().map(|standing| standing.head_bytes).sum(),
            fullest: shards().map(|standing| standing.head_bytes).max().unwrap_or(0),
            segments: shards().map(|standing| standing.segments).sum(),
            segment_bytes: shards().map(|standing| standing.segment_bytes).sum(),
        })
    }
}

/// Waits until the nodes' CPU usage is low. Idle heads may still be sealed later. Returns false on timeout.
pub(super) async fn quiet(cluster: &LocalCluster) -> Result<bool> {
    quiet_until(cluster, Instant::now() + QUIET_WITHIN).await
}

/// Waits until every head large enough to be sealed when idle has been sealed, and compaction has finished. Returns false on timeout.
pub(super) async fn rested(cluster: &LocalCluster, client: &Client) -> Result<bool> {
    let deadline = Instant::now() + RESTED_WITHIN;
    for node in &cluster.nodes {
        while Held::by(client, &node.url).await?.fullest >= limits::HEAD_REST_BYTES {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(LOOK_EVERY).await;
        }
    }
    quiet_until(cluster, deadline).await
}

async fn quiet_until(cluster: &LocalCluster, deadline: Instant) -> Result<bool> {
    while Instant::now() < deadline {
        let before = cluster.cpu()?;
        let began = Instant::now();
        sleep(QUIET.1).await;
        let used = cluster.cpu()?.saturating_sub(before).as_secs_f64() / began.elapsed().as_secs_f64();
        if used < QUIET.0 * cluster.nodes.len() as f64 {
            return Ok(true);
        }
    }
    Ok(false)
}
