//! The handles that all actors of one node share. They are created once at boot and are cheap to clone.

pub mod compiled;
pub mod deletions;
pub mod group_dir;
pub mod memory;
pub mod messages;
pub mod preview;
pub mod progress;
pub mod registry;
pub(crate) mod retention_policy;
pub mod state;
pub mod transfers;

use std::ops::Deref;
use std::sync::Arc;

use millpond_core::cluster::{BuildVersions, ClusterState, UpgradeStatus};
use millpond_core::config::Config;
use millpond_core::id::DataDirId;
use millpond_core::limits;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::context::group_dir::GroupDirQueues;
use crate::context::memory::MemoryPools;
use crate::context::state::NodeState;
use crate::context::transfers::TransferCoordinator;
use crate::peers::links::PeerLinks;
use crate::runtime::env::Env;
use crate::runtime::metrics::Metrics;
use crate::runtime::supervision::{ActorAddress, SupervisionTreeHandle};
use crate::shards::wal_writer::WalWriterMessage;
use crate::tier::Tier;

/// The handles that a node passes to its services and actors. It is one pointer, because nearly every task and future holds a copy.
#[derive(Clone, Debug)]
pub struct NodeContext(Arc<NodeHandles>);

impl Deref for NodeContext {
    type Target = NodeHandles;

    fn deref(&self) -> &NodeHandles {
        &self.0
    }
}

#[derive(Debug)]
pub struct NodeHandles {
    /// The configuration, which a reload replaces. Read it with [`Self::config`] each time that it is needed.
    pub config: watch::Sender<Arc<Config>>,
    /// The version and supported protocols of the running binary.
    pub build: Arc<BuildVersions>,
    /// The id of this node's data directory.
    pub data_dir_id: DataDirId,
    /// The queues that serialize file work in the directory of each local replica.
    pub group_dirs: GroupDirQueues,
    /// The clock, randomness, disk, network and thread pools.
    pub env: Env,
    /// The supervision tree.
    pub tree: SupervisionTreeHandle,
    /// The state that the node's actors share: shard status, peers, disk, time and tenant rates.
    pub state: NodeState,
    /// The actor that writes the node's WAL.
    pub log_writer: ActorAddress<WalWriterMessage>,
    /// The links to the other nodes.
    pub links: PeerLinks,
    /// The memory pools for ingest requests and queries.
    pub memory: MemoryPools,
    pub metrics: Arc<Metrics>,
    /// The limits on snapshot transfers, and the leases that keep files from being deleted while a peer fetches them.
    pub transfers: TransferCoordinator,
    /// A single permit: only one shard led by this node is compacted at a time.
    pub compaction_permit: Arc<Semaphore>,
    /// A single permit for bundling, erasing, uploading and removing objects. It bounds their memory, and keeps each from seeing the
    /// unfinished files and objects of another.
    pub bundling_permit: Arc<Semaphore>,
    /// The object store for old segments, and its cache.
    pub tier: Tier,
}

#[derive(Debug, thiserror::Error)]
#[error("this node cannot reach the leader of the metadata group")]
pub struct MetadataUnreachable;

impl NodeContext {
    pub fn new(handles: NodeHandles) -> Self {
        Self(Arc::new(handles))
    }

    /// Returns the current configuration.
    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// Returns the cluster's time, in nanoseconds since the Unix epoch. One wrong clock must not move a grace period or date a backup.
    pub fn now(&self) -> i64 {
        self.state.time().agreed(self.env.clock.now())
    }

    /// Returns the time at which a query ends by default, and a token's lifetime begins. If the clocks tie, it is this node's.
    pub fn request_time(&self) -> i64 {
        self.state.time().corrected(self.env.clock.now())
    }

    /// Returns a cluster state that has every change made before the call.
    pub async fn current_cluster(&self) -> Result<Arc<ClusterState>, MetadataUnreachable> {
        timeout(limits::SHARD_COMMAND_DEADLINE, self.state.freshness().catch_up())
            .await
            .map_err(|_| MetadataUnreachable)?;
        Ok(self.state.cluster().current())
    }

    /// Returns the progress of an upgrade as this node knows it.
    pub fn upgrade_status(&self) -> UpgradeStatus {
        self.state.cluster().current().upgrade_status(&self.state.peers().supported_versions())
    }

    /// Returns the progress of an upgrade, for the decision to finish it. A node that is behind may not know of every member yet.
    pub async fn confirmed_upgrade_status(&self) -> Result<UpgradeStatus, MetadataUnreachable> {
        // A leader with an older build cannot confirm the state, and the caller should learn which node that is.
        if self.upgrade_status().blocking_nodes.is_empty() {
            self.current_cluster().await?;
        }
        Ok(self.upgrade_status())
    }

    /// Returns a time before which this node's replicas have every acknowledged record, if it knows one.
    pub fn replicas_as_of(&self) -> Option<i64> {
        let cluster = self.state.cluster().current();
        self.state.recency().as_of(&cluster, self.env.node, self.data_dir_id)
    }

    /// Waits until the shard table has every shard that holds a record. Returns false if that takes `UNAVAILABLE_AFTER`.
    ///
    /// Added shards take records only once every member has stored their number, so only a node that does not know yet that it is a member
    /// can lack one.
    pub async fn knows_all_shards(&self) -> bool {
        let mut cluster = self.state.cluster().subscribe();
        let listed = cluster.wait_for(|cluster| cluster.lists(self.env.node, self.data_dir_id));
        timeout(limits::UNAVAILABLE_AFTER, listed).await.is_ok_and(|listed| listed.is_ok())
    }
}
