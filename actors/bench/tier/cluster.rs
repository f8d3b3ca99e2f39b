//! The benchmark's three nodes: restarts them with and without a tier, and reads their progress.

use std::time::Duration;

use anyhow::{Context as _, Result};
use millpond_client::http::Client;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec};
use millpond_testbed::observe::Metrics;
use tokio::time::sleep;

use super::bucket::BenchBucket;
use crate::settle::{NodeDataSize, wait_until_idle};
use crate::{READY_TIMEOUT, ScratchDir};

/// Longer than a node's own timeout for a query, so that the node's error arrives first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(75);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct TierCluster {
    cluster: LocalCluster,
    pub(super) client: Client,
}

impl TierCluster {
    /// Starts the nodes without a tier.
    pub(super) async fn start(scratch: &ScratchDir, shards: u32, bucket: &BenchBucket) -> Result<Self> {
        let spec = LocalClusterSpec { shards, ..scratch.cluster_spec()? };
        let (mut cluster, client) = (LocalCluster::prepare(&spec)?, Client::new(REQUEST_TIMEOUT));
        cluster.nodes.iter_mut().for_each(|node| node.set_variables(bucket.variables()));
        cluster.start_all(&client, READY_TIMEOUT).await?;
        Ok(Self { cluster, client })
    }

    pub(super) fn urls(&self) -> Vec<String> {
        self.cluster.urls()
    }

    /// Returns the node that receives queries.
    pub(super) fn url(&self) -> &str {
        &self.cluster.nodes[0].url
    }

    /// Restarts all nodes, which empties their caches, and waits until they are idle.
    pub(super) async fn restart(&mut self) -> Result<()> {
        for node in &mut self.cluster.nodes {
            node.kill()?;
        }
        self.cluster.start_all(&self.client, READY_TIMEOUT).await?;
        self.wait_until_idle().await
    }

    async fn wait_until_idle(&self) -> Result<()> {
        wait_until_idle(&self.cluster).await.map(drop)
    }

    /// Makes the nodes seal every record within seconds, or only as usual, from their next start on.
    pub(super) fn seal_soon(&mut self, is_soon: bool) -> Result<()> {
        Ok(self.cluster.set_settings(if is_soon { "[limits]\nhead_age_max = \"1s\"\n" } else { "" })?)
    }

    /// Waits until all records are sealed and compacted.
    pub(super) async fn wait_until_sealed(&self) -> Result<()> {
        for node in &self.cluster.nodes {
            while NodeDataSize::fetch(&self.client, &node.url).await?.head_bytes > 0 {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.wait_until_idle().await
    }

    /// Configures the tier, and deletes without a grace period, from the next start on.
    pub(super) fn enable_tier(&mut self, bucket: &BenchBucket) -> Result<()> {
        if let Some(key_file) = &bucket.key_file {
            self.cluster.set_settings(&format!("[encryption]\nkey_file = {:?}\n", key_file.display().to_string()))?;
        }
        let settings = format!("[tier]\nurl = {:?}\nafter = \"1d\"\n[deletes]\ngrace = \"0s\"\n", bucket.url);
        Ok(self.cluster.set_cluster_settings(&settings)?)
    }

    /// Returns the size of the segments, before replication.
    pub(super) async fn stored_bytes(&self) -> Result<u64> {
        Ok(NodeDataSize::fetch(&self.client, self.url()).await?.segment_bytes)
    }

    pub(super) fn peak_memory(&self) -> Result<u64> {
        self.cluster.nodes.iter().try_fold(0, |most, node| Ok(node.resident_bytes()?.1.max(most)))
    }

    /// Returns the sum over all nodes of a metric that has no labels.
    pub(super) async fn metric(&self, name: &str) -> Result<f64> {
        let mut sum = 0.0;
        for node in &self.cluster.nodes {
            let value = Metrics::fetch(&self.client, &node.url).await?.value::<f64>(name)?;
            sum += value.with_context(|| format!("node {} has no metric {name}", node.id))?;
        }
        Ok(sum)
    }
}
