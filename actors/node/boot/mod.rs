//! Starts a node from its configuration: binds the sockets, recovers the data directory and creates the shared handles.
//!
//! [`boot`] does this on a real host. The simulation calls [`DataDir::open`] and [`assemble`] with its own [`Env`].

mod data_dir;
mod error;
pub mod node;
pub mod preflight;
pub mod reload;

use std::path::Path;
use std::sync::Arc;

use millpond_core::cluster::BuildVersions;
use millpond_core::config::Config;
use millpond_core::id::{BootId, ClusterVersion, NodeId};
use millpond_core::memory::NodeMemoryLimits;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::wal::{WalOptions, WalRecoveryReport};
use tokio::sync::{Semaphore, watch};

pub use self::data_dir::{DataDir, discard, stored_identity};
pub use self::error::BootError;
use crate::boot::node::{Node, NodeHandle, NodeResources};
use crate::context::group_dir::GroupDirQueues;
use crate::context::memory::MemoryPools;
use crate::context::state::NodeState;
use crate::context::transfers::TransferCoordinator;
use crate::context::{NodeContext, NodeHandles};
use crate::disk_health::drop_pause;
use crate::disk_health::timed_disk::Timed;
use crate::http::server::listener::ListenerSockets;
use crate::http::server::runtimes::ConnectionRuntimes;
use crate::listeners::port::{self, BoundPort};
use crate::peers::links::PeerLinks;
use crate::peers::transport::{Transport, TransportConfig};
use crate::runtime::clock::Clock;
use crate::runtime::env::knobs::TuningParameters;
use crate::runtime::env::{Env, PeerLink, RandomSource};
use crate::runtime::host::disk::DataDirDisk;
use crate::runtime::host::faults::{FaultFiles, FaultyPeerLink};
use crate::runtime::host::receivers::HttpReceivers;
use crate::runtime::host::stores::SystemStores;
use crate::runtime::host::system::{NoOpPeerLink, ProcessExit, SystemClock, SystemRandom, SystemThreads};
use crate::runtime::supervision::{ROOT, SupervisionTreeHandle, TreeIdentity};
use crate::security::secrets;
use crate::security::tls::NodeTlsContext;
use crate::tier::Tier;

/// Starts the configured node. `build` is the version that it reports and the protocols that it supports.
pub async fn boot(config: Config, build: BuildVersions) -> Result<NodeHandle, BootError> {
    boot_at(config, build, Arc::new(SystemClock)).await
}

/// Like [`boot`], but with the given clock instead of the system clock.
pub async fn boot_at(config: Config, build: BuildVersions, clock: Arc<dyn Clock>) -> Result<NodeHandle, BootError> {
    let random = Arc::new(SystemRandom);
    let cluster = config.cluster.name.as_str();
    let tls = config.node.tls.as_ref().map(|settings| NodeTlsContext::load(settings, cluster)).transpose()?;
    let listening = listen(&config, tls.clone())?;
    let (folder, seeds) = (config.node.data.clone(), [random.next_u64(), random.next_u64(), random.next_u64()]);
    let (node, options, now) = (config.node.id, wal_options(&config), clock.now());
    let faults = config.node.fault_injection.then(|| FaultFiles::of(Path::new(&folder)));
    let disk_faults = faults.clone();
    let opened = tokio::task::spawn_blocking(move || {
        let disk: Arc<dyn Disk> = Arc::new(DataDirDisk::open(Path::new(&folder))?.with_faults(disk_faults));
        let data_dir = DataDir::open(&disk, node, options, now, seeds)?;
        let WalRecoveryReport { files, records, torn_tail } = &data_dir.report;
        let cut = torn_tail.as_ref().map(|(file, offset)| format!("{file} at {offset}"));
        tracing::info!(
            folder, store = %data_dir.identity.identity.store, log_segments = files, log_records = records, torn = cut,
            "opened the data directory"
        );
        Ok::<_, BootError>((disk, data_dir))
    });
    let (disk, data_dir) = opened.await.map_err(|error| BootError::Actors(error.to_string()))??;
    data_dir.check_shards(config.cluster.shards)?;
    let boot = data_dir.identity.boot;
    let admin_key = config.node.authentication.then(|| secrets::admin_key(Path::new(&config.node.data))).transpose();
    let admin_key = admin_key.map_err(|source| BootError::AdminKey { dir: config.node.data.clone(), source })?;
    let handles = BootHandles { build, ..BootHandles::new(&config, boot, Arc::clone(&clock)) };
    drop_pause::resume(&*disk, handles.state.disk());
    let transport = config.node.peer.map(|listen| {
        let transport = TransportConfig {
            node,
            boot,
            cluster: config.cluster.name.as_str().to_owned(),
            cookie: config.cluster.cookie.reveal().to_owned(),
            listen,
            random: Arc::clone(&random) as Arc<dyn RandomSource>,
            tls: tls.clone(),
        };
        Transport::new(transport, &handles.tree, &handles.links)
    });
    let peers: Arc<dyn PeerLink> = transport.as_ref().map_or_else(|| Arc::new(NoOpPeerLink) as _, Transport::peers);
    let peers = match faults {
        Some(faults) => Arc::new(FaultyPeerLink { peers, faults }),
        None => peers,
    };
    let blocking = Arc::new(SystemThreads::start().map_err(BootError::Threads)?);
    let (halt, knobs) = (Arc::new(ProcessExit), TuningParameters::default());
    let key_file = config.node.encryption.key_file.as_ref().map(Into::into);
    let stores = Arc::new(SystemStores::new(key_file, config.node.data.clone().into()));
    let receivers = Arc::new(HttpReceivers::default());
    let env = Env { node, boot, clock, random, disk, stores, receivers, peers, blocking, halt, knobs };
    let listening = Some(ListenerSockets { admin_key, ..listening });
    assemble(config, env, handles, data_dir, transport, listening)
        .start()
        .await
        .map_err(|error| BootError::Actors(error.to_string()))
}

/// The handles that are needed before a node starts, because its transport uses them.
#[derive(Clone, Debug)]
pub struct BootHandles {
    pub tree: SupervisionTreeHandle,
    pub state: NodeState,
    pub links: PeerLinks,
    pub build: BuildVersions,
}

impl BootHandles {
    pub fn new(config: &Config, boot: BootId, clock: Arc<dyn Clock>) -> Self {
        let node = config.node.id;
        let identity = TreeIdentity { node, name: config.node.name.as_str().to_owned(), boot };
        let tree = SupervisionTreeHandle::new(identity, clock, config.node.fault_injection);
        let node_state = NodeState::new(node, config.cluster.shards, &tree);
        if config.node.authentication {
            node_state.freshness().require();
        }
        let links = PeerLinks::new(node, &tree, &peers_of(config));
        Self { tree, state: node_state, links, build: BuildVersions::default() }
    }
}

fn peers_of(config: &Config) -> Vec<(NodeId, String)> {
    let others = config.cluster.nodes.iter().filter(|member| member.id != config.node.id);
    others.map(|member| (member.id, member.peer.as_str().to_owned())).collect()
}

/// Creates a node's context and services. Without `listening`, requests are passed to [`NodeHandle::http`] directly.
pub fn assemble(
    config: Config,
    env: Env,
    handles: BootHandles,
    data_dir: DataDir,
    transport: Option<Transport>,
    listening: Option<ListenerSockets>,
) -> Node {
    let BootHandles { tree, state: node_state, links, build } = handles;
    let DataDir { wal, registry, disk, identity, generations, stored_shard_count, .. } = data_dir;
    node_state.shards().set_stored_count(stored_shard_count);
    node_state.peers().set_supported_version(config.node.id, ClusterVersion(build.protocol.newest));
    let plan = env.knobs.memory.unwrap_or_else(|| NodeMemoryLimits::new(config.node.memory_bytes.0));
    let transfers = TransferCoordinator::new(env.boot, &config.node.limits);
    let (metrics, timed) = (Arc::default(), Timed { inner: disk.clone(), node_state: node_state.clone() });
    let context = NodeContext::new(NodeHandles {
        tier: Tier::new(config.cluster.tier.as_ref(), &env, &node_state, &metrics),
        config: watch::Sender::new(Arc::new(config)),
        build: Arc::new(build),
        data_dir_id: identity.identity.store,
        group_dirs: GroupDirQueues::default(),
        env: Env { disk: transfers.protect_leased_files(Arc::new(timed)), ..env },
        log_writer: tree.register("log-writer", Some(ROOT)),
        tree,
        state: node_state,
        links,
        memory: MemoryPools::new(plan),
        metrics,
        transfers,
        compaction_permit: Arc::new(Semaphore::new(1)),
        bundling_permit: Arc::new(Semaphore::new(1)),
    });
    Node::new(
        &context,
        NodeResources { wal, registry, disk, identity: identity.identity, generations, transport, listening },
    )
}

/// Binds the sockets for clients.
fn listen(config: &Config, tls: Option<NodeTlsContext>) -> Result<ListenerSockets, BootError> {
    let address = config.node.http;
    let failed = |source| BootError::Listen { address: address.to_string(), what: "HTTP", source };
    let socket = port::listen(address).map_err(failed)?;
    let ports = config.node.listeners.iter().map(|listener| {
        let (address, what) = (listener.address.to_string(), listener.protocol.name());
        BoundPort::bind(listener).map_err(|source| BootError::Listen { address, what, source })
    });
    let ports = ports.collect::<Result<_, _>>()?;
    if let Some(peer) = config.node.peer {
        // The node-to-node transport binds the peer address later. Bind it briefly now, so that a port conflict is reported at startup.
        let failed = |source| BootError::Listen { address: peer.to_string(), what: "other nodes", source };
        drop(std::net::TcpListener::bind(peer).map_err(failed)?);
    }
    Ok(ListenerSockets {
        socket,
        ports,
        threads: ConnectionRuntimes::start().map_err(BootError::Threads)?,
        tls,
        admin_key: None,
    })
}

pub(crate) fn wal_options(config: &Config) -> WalOptions {
    let limits = &config.node.limits;
    WalOptions { file_bytes: limits.wal_segment_bytes.0, bytes_max: limits.wal_bytes_max.0, ..WalOptions::default() }
}
