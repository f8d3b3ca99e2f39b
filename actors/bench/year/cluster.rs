//! The benchmark's three nodes: starts and stops them, writes to them, and waits for their replicas. The waits have no timeout, because
//! each measurement has one.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use millpond_actors::runtime::host::system::now;
use millpond_api::replicas::{ReplicaPhase, ReplicaStatus};
use millpond_client::http::{Client, PushStreamEncoder, RetryingPushClient, encode};
use millpond_core::id::ShardId;
use millpond_core::text::selector;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec, LocalNode};
use millpond_testbed::observe::{self, Metrics};
use tokio::time::{sleep, timeout};

use super::history::{PODS, SHARDS, pod_labels};
use crate::READY_TIMEOUT;

/// How long leaders keep their Raft logs for an absent node. With three nodes, its replicas have nowhere to move.
pub(super) const REHOME_AFTER: Duration = Duration::from_secs(2);
/// Longer than a node's own timeout for a query, so that the node's error arrives first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(75);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The day in the names of the pods that are running now. No history is this long.
const TODAY: u32 = 0xfff;

pub(super) struct YearCluster {
    cluster: LocalCluster,
    pub(super) client: Client,
    /// The sum of the shards' next offsets, once all acknowledged records are applied.
    offsets: u64,
}

impl YearCluster {
    /// Forms a cluster in which every replica has a snapshot, and stops it.
    pub(super) async fn form(executable: PathBuf, dir: PathBuf) -> Result<Self> {
        let spec = LocalClusterSpec {
            shards: SHARDS,
            // Every write is sealed within seconds, however small it is.
            settings: "[limits]\nhead_age_max = \"1s\"\n".to_owned(),
            cluster_settings: format!("rehome_after = \"{}s\"\n", REHOME_AFTER.as_secs()),
            ..LocalClusterSpec::three(executable, dir)
        };
        let client = Client::new(REQUEST_TIMEOUT);
        let mut formed =
            Self { cluster: LocalCluster::start(&spec, &client, READY_TIMEOUT).await?, client, offsets: 0 };
        timeout(READY_TIMEOUT, formed.write_and_seal()).await.context("waiting for the first seals")??;
        formed.cluster.nodes.iter_mut().try_for_each(LocalNode::kill)?;
        Ok(formed)
    }

    pub(super) fn nodes(&self) -> &[LocalNode] {
        &self.cluster.nodes
    }

    /// Returns the node that receives writes and queries. It is never stopped.
    pub(super) fn url(&self) -> &str {
        &self.cluster.nodes[0].url
    }

    /// Notes that the shards' next offsets were changed to this sum while the nodes were stopped.
    pub(super) fn expect_offsets(&mut self, offsets: u64) {
        self.offsets = offsets;
    }

    /// Starts the nodes that are not running, and waits until all have caught up.
    pub(super) async fn start_all(&mut self) -> Result<()> {
        self.cluster.nodes.iter_mut().try_for_each(LocalNode::start)?;
        (0..self.cluster.nodes.len()).try_for_each(|at| self.check_running(at))?;
        for at in 0..self.cluster.nodes.len() {
            self.start(at).await?;
        }
        Ok(())
    }

    /// Starts a node unless it is running, and waits until it is ready and has applied every record.
    pub(super) async fn start(&mut self, at: usize) -> Result<()> {
        self.cluster.nodes[at].start()?;
        while !observe::is_ready(&self.client, &self.cluster.nodes[at].url).await
            || !self.has_all(&self.replicas(at).await?)
        {
            self.check_running(at)?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn stop(&mut self, at: usize) -> Result<()> {
        Ok(self.cluster.nodes[at].terminate(READY_TIMEOUT).await.map(drop)?)
    }

    fn check_running(&mut self, at: usize) -> Result<()> {
        let node = &mut self.cluster.nodes[at];
        let Some(status) = node.try_exit_status()? else { return Ok(()) };
        bail!("node {} exited with {status}: {}", node.id, node.log_tail().lines().last().unwrap_or_default())
    }

    /// Returns a node's replicas of the data shards, in shard order.
    pub(super) async fn replicas(&self, at: usize) -> Result<Vec<ReplicaStatus>> {
        let mut replicas = observe::replicas(&self.client, &self.cluster.nodes[at].url).await?;
        replicas.retain(|replica| replica.shard != ShardId::METADATA);
        replicas.sort_by_key(|replica| replica.shard);
        Ok(replicas)
    }

    fn has_all(&self, replicas: &[ReplicaStatus]) -> bool {
        let serving = replicas.iter().filter(|replica| replica.phase == ReplicaPhase::Serving);
        serving.map(|replica| replica.next_offset.0).sum::<u64>() >= self.offsets
    }

    /// Stores one record in each of these streams, given as selectors.
    pub(super) async fn write(&mut self, streams: impl Iterator<Item = String>, line: &str) -> Result<()> {
        let stream = |labels: String| {
            let mut stream = PushStreamEncoder::new(labels);
            stream.push(now(), line, []);
            stream
        };
        let streams: Vec<PushStreamEncoder> = streams.map(stream).collect();
        let mut pusher = RetryingPushClient::new(self.client.clone(), vec![self.url().to_owned()], 0, READY_TIMEOUT);
        pusher.push(&encode(&streams)).await?;
        self.offsets += streams.len() as u64;
        Ok(())
    }

    /// Stores one record for each of today's pods, and waits until the running nodes have sealed them.
    pub(super) async fn write_and_seal(&mut self) -> Result<()> {
        let labels = |pod| selector(pod_labels(TODAY, pod).iter().map(|(name, value)| (*name, value.as_str())));
        self.write((0..PODS).map(labels), "order 0 done").await?;
        self.wait_until_sealed().await
    }

    pub(super) async fn wait_until_sealed(&self) -> Result<()> {
        for at in (0..self.cluster.nodes.len()).filter(|at| self.cluster.nodes[*at].is_running()) {
            loop {
                let replicas = self.replicas(at).await?;
                if self.has_all(&replicas) && replicas.iter().all(|replica| replica.head_bytes == 0) {
                    break;
                }
                sleep(10 * POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the value of a node's metric that has no labels.
    pub(super) async fn metric(&self, at: usize, name: &str) -> Result<f64> {
        let metrics = Metrics::fetch(&self.client, &self.cluster.nodes[at].url).await?;
        metrics.value::<f64>(name)?.with_context(|| format!("the node has no metric {name}"))
    }
}
