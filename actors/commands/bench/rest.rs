//! When nodes have nothing left to do. A head that gets no records is sealed after a while, and segments are merged then: what
//! is measured at rest is measured after both.

use std::time::Duration;

use anyhow::Result;
use millpond::id::ShardId;
use millpond::limits;
use millpond_actors::testbed::local::LocalCluster;
use millpond_api::replicas::ReplicaStatus;
use millpond_client::http::Client;
use tokio::time::{Instant, sleep};

use super::super::whole::get;

/// A cluster is quiet when each node uses less than this share of a core for this long; idle ticks alone are far below.
const QUIET: (f64, Duration) = (0.05, Duration::from_secs(2));
/// Work that is not over by then is counted as it stands.
const QUIET_WITHIN: Duration = Duration::from_secs(60);
/// The same where idle heads are waited for, and merges of all that was written.
const RESTED_WITHIN: Duration = Duration::from_secs(300);
/// Between two looks at the heads.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// What the shards of one node hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Held {
    /// Raw bytes that are in no segment.
    pub(super) head_bytes: u64,
    /// Of them those of the fullest shard.
    pub(super) fullest: u64,
    pub(super) segments: usize,
    pub(super) segment_bytes: u64,
}

impl Held {
    /// As the node says itself.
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

/// Waits until the nodes have nothing at hand; idle heads may be sealed later. Whether they came to rest.
pub(super) async fn quiet(cluster: &LocalCluster) -> Result<bool> {
    quiet_until(cluster, Instant::now() + QUIET_WITHIN).await
}

/// Waits until every head is sealed that is sealed for its rest, and the nodes have nothing left to do, merges included.
/// Whether they came to rest.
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
