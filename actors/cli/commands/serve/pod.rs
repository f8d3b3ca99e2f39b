//! Gives a later pod of a StatefulSet its node id, and adds it to the cluster.
//!
//! The pod asks the pods that formed the cluster, as an operator would, with the credentials in its environment.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use millpond_actors::boot::{self, BootError};
use millpond_actors::context::NodeContext;
use millpond_api::nodes::{ClusterReport, MemberReport, MemberState};
use millpond_core::cluster::NodeIdentity;
use millpond_core::config::{Config, StatefulSet, TlsMode};
use millpond_core::id::NodeId;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cluster::admin::{formed_cluster, post};
use crate::commands::{CredentialsArgs, NodesArgs, format_error_chain};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a pod with data waits to learn whether it was removed. The cluster may need this pod to have a majority.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of errors that are not logged again. Each of up to five pods may fail last.
const LOGGED_ERRORS_MAX: usize = 5;

/// A pod that is not one of those that form the cluster.
pub(super) struct LaterPod {
    /// The id of the first node that had this pod's ordinal.
    first_id: NodeId,
    data: PathBuf,
    initial_nodes: NodesArgs,
}

impl LaterPod {
    pub(super) fn of(config: &Config) -> Option<Self> {
        let initial = u64::from(config.cluster.replication);
        config.cluster.stateful_set.as_ref().filter(|_| config.node.id.0 > initial)?;
        let requires_tls = config.node.tls.as_ref().is_some_and(|tls| tls.clients == TlsMode::Only);
        let scheme = if requires_tls { "https" } else { "http" };
        let urls = config.cluster.nodes.iter().filter(|node| node.id.0 <= initial);
        let urls = urls.map(|node| format!("{scheme}://{}", node.http)).collect();
        let initial_nodes = NodesArgs::new(urls, CredentialsArgs::default());
        Some(Self { first_id: config.node.id, data: config.node.data.clone().into(), initial_nodes })
    }

    /// Returns the pod's node id. Waits for the cluster if the data directory is new, and deletes the data of a removed node.
    pub(super) async fn identify(&self) -> Result<NodeId, BootError> {
        if let Some(stored) = tokio::task::block_in_place(|| boot::stored_identity(&self.data))? {
            let cluster = timeout(REMOVAL_CHECK_TIMEOUT, formed_cluster(&self.initial_nodes)).await;
            if !matches!(&cluster, Ok(Ok(cluster)) if is_removed(&stored, cluster)) {
                return Ok(stored.node);
            }
            tracing::warn!(node = %stored.node, "deleting the data of this pod's earlier node, which the cluster has removed");
            tokio::task::block_in_place(|| boot::discard(&self.data))?;
        }
        Ok(retry("get a node id", async || self.unused_id().await).await)
    }

    async fn unused_id(&self) -> Result<NodeId> {
        let cluster = formed_cluster(&self.initial_nodes).await?;
        let member = |id: NodeId| cluster.nodes.iter().find(|member| member.node == id);
        let id = StatefulSet::usable_id(self.first_id, |id| {
            member(id).is_some_and(|member| member.state == MemberState::Removed)
        });
        // A member that still has replicas has lost its volume, and keeps its id until an operator replaces it.
        if member(id).is_some_and(|member| member.state == MemberState::Draining && member.is_empty()) {
            post(&self.initial_nodes, &format!("/api/v1/nodes/{id}/remove"), &json!({})).await?;
            anyhow::bail!("node {id}, which had this pod's name, was drained and is being removed");
        }
        Ok(id)
    }

    /// Adds the running node to the cluster, unless its id is taken. Returns false if that id was removed in the meantime.
    pub(super) async fn join(&self, context: &NodeContext) -> bool {
        let (config, node, store) = (context.config(), context.env.node, context.data_dir_id.to_string());
        let address = config.cluster.node(node).map(|member| member.peer.to_string());
        let add = async || {
            if context.state.cluster().current().lists(node, context.data_dir_id) {
                return Ok(true);
            }
            if let Some(member) =
                formed_cluster(&self.initial_nodes).await?.nodes.iter().find(|member| member.node == node)
            {
                return Ok(member.state != MemberState::Removed);
            }
            let request = json!({ "node": node, "store": store, "address": address, "zone": "" });
            post(&self.initial_nodes, "/api/v1/nodes", &request).await?;
            tracing::info!(%node, "added this node to the cluster");
            Ok(true)
        };
        retry("join the cluster", add).await
    }
}

/// Returns true if the cluster has removed the node of a data directory that holds no other cluster's data.
fn is_removed(stored: &NodeIdentity, cluster: &ClusterReport) -> bool {
    let has_id = |member: &MemberReport| member.node == stored.node && member.state == MemberState::Removed;
    let own_cluster = stored.belongs.as_ref().map(|joined| joined.formed.cluster.to_string());
    cluster.nodes.iter().any(has_id) && (own_cluster.is_none() || own_cluster == cluster.cluster)
}

/// Repeats `attempt` until it succeeds, and logs each new reason for a failure.
async fn retry<T>(task: &str, attempt: impl AsyncFn() -> Result<T>) -> T {
    let mut logged = Vec::new();
    loop {
        match attempt().await.map_err(|error| format_error_chain(&error)) {
            Ok(value) => return value,
            Err(error) if logged.contains(&error) => {}
            Err(error) => {
                tracing::warn!(task, error, "waiting for the first pods of the StatefulSet");
                logged.truncate(LOGGED_ERRORS_MAX);
                logged.insert(0, error);
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
