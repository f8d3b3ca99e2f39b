//! Waits for nodes to become idle. An idle head is sealed after a delay, which triggers compaction, so steady-state measurements have to
//! wait for both.

use std::time::Duration;

use anyhow::Result;
use millpond_client::http::Client;
use millpond_core::id::ShardId;
use millpond_core::limits;
use millpond_testbed::local::LocalCluster;
use millpond_testbed::observe;
use tokio::time::{Instant, sleep};

/// A cluster is idle if its nodes average less than this share of a core for this long. Idle ticks use far less.
const IDLE_THRESHOLD: (f64, Duration) = (0.05, Duration::from_secs(2));
/// Timeout for becoming idle. After it, the benchmark continues anyway.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the nodes to flush their in-memory records to segments, finish compaction and become idle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The data held by one node's shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeDataSize {
    /// The uncompressed size of the records that are not in a segment yet.
    pub(super) head_bytes: u64,
    /// The size of the in-memory records of the shard that has the most.
    pub(super) largest_head: u64,
    pub(super) segments: usize,
    pub(super) segment_bytes: u64,
}

impl NodeDataSize {
    /// Fetches a node's head and segment sizes, summed over its shards.
    pub(super) async fn fetch(client: &Client, url: &str) -> Result<Self> {
        let reports = observe::replicas(client, url).await?;
        let shards = || reports.iter().filter(|report| report.shard != ShardId::METADATA);
        Ok(Self {
            head_bytes: shards().map(|report| report.head_bytes).sum(),
            largest_head: shards().map(|report| report.head_bytes).max().unwrap_or(0),
            segments: shards().map(|report| report.segments).sum(),
            segment_bytes: shards().map(|report| report.segment_bytes).sum(),
        })
    }
}

/// Waits until the nodes' CPU usage is low. They may still flush in-memory records to segments later. Returns false on timeout.
pub(super) async fn wait_until_idle(cluster: &LocalCluster) -> Result<bool> {
    wait_until_idle_by(cluster, Instant::now() + IDLE_TIMEOUT).await
}

/// Waits until idle shards have flushed their in-memory records to segments, except for amounts too small to flush, and compaction has
/// finished. Returns false on timeout.
pub(super) async fn wait_until_settled(cluster: &LocalCluster, client: &Client) -> Result<bool> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    for node in &cluster.nodes {
        while NodeDataSize::fetch(client, &node.url).await?.largest_head >= limits::HEAD_IDLE_BYTES_MIN {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    wait_until_idle_by(cluster, deadline).await
}

async fn wait_until_idle_by(cluster: &LocalCluster, deadline: Instant) -> Result<bool> {
    while Instant::now() < deadline {
        let before = cluster.cpu()?;
        let began = Instant::now();
        sleep(IDLE_THRESHOLD.1).await;
        let used = cluster.cpu()?.saturating_sub(before).as_secs_f64() / began.elapsed().as_secs_f64();
        if used < IDLE_THRESHOLD.0 * cluster.nodes.len() as f64 {
            return Ok(true);
        }
    }
    Ok(false)
}
