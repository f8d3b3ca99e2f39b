//! Starts a node from its configuration: binds the sockets, recovers the data directory and creates the shared handles.
//!
//! [`boot`] does this on a real host. The simulation calls [`DataDir::open`] and [`start`] with its own [`Env`].

mod data_dir;
mod error;

use std::path::Path;
use std::sync::Arc;

use millpond::cluster::Build;
use millpond::config::Config;
use millpond::id::{Boot, Level, NodeId};
use millpond::memory::MemoryPlan;
use millpond::storage::disk::Disk;
use millpond::storage::wal::{RecoveryReport, WalOptions};
use tokio::sync::Semaphore;

pub use self::data_dir::DataDir;
pub use self::error::BootError;
use crate::board::Board;
use crate::clock::Clock;
use crate::env::knobs::Knobs;
use crate::env::{Env, PeerLink, Random};
use crate::host::disk::FolderDisk;
use crate::host::system::{MachineClock, MachineEnd, MachineRandom, MachineThreads, NoPeers};
use crate::links::Links;
use crate::listeners::http::server::listener::Listening;
use crate::listeners::http::server::threads::Threads;
use crate::listeners::port::{self, Port};
use crate::node::{Node, NodeResources, Running};
use crate::secrets;
use crate::site::Site;
use crate::site::folder::Folders;
use crate::site::memory::Accounts;
use crate::site::transfers::Transfers;
use crate::supervision::{ActorError, ROOT, TreeHandle, TreeIdentity};
use crate::tls::Tls;
use crate::transport::{Transport, TransportConfig};

/// Starts the configured node. `build` is the version that it reports and the protocols that it supports.
pub async fn boot(config: Config, build: Build) -> Result<Running, BootError> {
    boot_at(config, build, Arc::new(MachineClock)).await
}

/// Like [`boot`], but with the given clock instead of the system clock.
pub async fn boot_at(config: Config, build: Build, clock: Arc<dyn Clock>) -> Result<Running, BootError> {
    let random = Arc::new(MachineRandom);
    let cluster = config.cluster.name.as_str();
    let tls = config.node.tls.as_ref().map(|settings| Tls::load(settings, cluster)).transpose()?;
    let listening = listen(&config, tls.clone())?;
    let (folder, seeds) = (config.node.data.clone(), [random.draw(), random.draw(), random.draw()]);
    let (node, options, now) = (config.node.id, wal_options(&config), clock.now());
    let opened = tokio::task::spawn_blocking(move || {
        let disk: Arc<dyn Disk> = Arc::new(FolderDisk::open(Path::new(&folder))?);
        let data_dir = DataDir::open(&disk, node, options, now, seeds)?;
        let RecoveryReport { segments, records, cut, .. } = &data_dir.report;
        let cut = cut.as_ref().map(|(file, offset)| format!("{file} at {offset}"));
        tracing::info!(
            folder, store = %data_dir.identity.identity.store, log_segments = segments, log_records = records, torn = cut,
            "opened the data directory"
        );
        Ok::<_, BootError>((disk, data_dir))
    });
    let (disk, data_dir) = opened.await.map_err(|error| BootError::Actors(error.to_string()))??;
    data_dir.check_shards(config.cluster.shards)?;
    let boot = data_dir.identity.boot;
    let admin_key = config.node.authentication.then(|| secrets::admin_key(Path::new(&config.node.data))).transpose();
    let admin_key = admin_key.map_err(|source| BootError::AdminKey { folder: config.node.data.clone(), source })?;
    let handles = Handles { build, ..Handles::new(&config, boot, Arc::clone(&clock)) };
    let transport = config.node.peer.map(|listen| {
        let transport = TransportConfig {
            node,
            boot,
            cluster: config.cluster.name.as_str().to_owned(),
            cookie: config.cluster.cookie.reveal().to_owned(),
            listen,
            random: Arc::clone(&random) as Arc<dyn Random>,
            tls: tls.clone(),
        };
        Transport::new(transport, &handles.tree, &handles.links)
    });
    let peers: Arc<dyn PeerLink> = transport.as_ref().map_or_else(|| Arc::new(NoPeers) as _, Transport::peers);
    let blocking = Arc::new(MachineThreads::start().map_err(BootError::Threads)?);
    let (halt, knobs) = (Arc::new(MachineEnd), Knobs::default());
    let env = Env { node, boot, clock, random, disk, peers, blocking, halt, knobs };
    let listening = Some(Listening { admin_key, ..listening });
    start(config, env, handles, data_dir, transport, listening)
        .await
        .map_err(|error| BootError::Actors(error.to_string()))
}

/// The handles that are needed before a node starts, because its transport uses them.
#[derive(Clone, Debug)]
pub struct Handles {
    pub tree: TreeHandle,
    pub board: Board,
    pub links: Links,
    pub build: Build,
}

impl Handles {
    pub fn new(config: &Config, boot: Boot, clock: Arc<dyn Clock>) -> Self {
        let node = config.node.id;
        let identity = TreeIdentity { node, name: config.node.name.as_str().to_owned(), boot };
        let now = clock.now();
        let tree = TreeHandle::new(identity, clock, config.node.fault_injection);
        let board = Board::new(node, config.cluster.shards, &tree);
        if config.node.authentication {
            board.freshness().require();
        }
        let links = Links::new(node, &tree, &peers_of(config), now);
        Self { tree, board, links, build: Build::default() }
    }
}

fn peers_of(config: &Config) -> Vec<(NodeId, String)> {
    let others = config.cluster.nodes.iter().filter(|member| member.id != config.node.id);
    others.map(|member| (member.id, member.peer.as_str().to_owned())).collect()
}

/// Starts a node's services. Without `listening`, requests are passed to [`Running::http`] directly.
pub async fn start(
    config: Config,
    env: Env,
    handles: Handles,
    data_dir: DataDir,
    transport: Option<Transport>,
    listening: Option<Listening>,
) -> Result<Running, ActorError> {
    assemble(config, env, handles, data_dir, transport, listening).start().await
}

/// Creates a node's context and services without starting them.
pub(crate) fn assemble(
    config: Config,
    env: Env,
    handles: Handles,
    data_dir: DataDir,
    transport: Option<Transport>,
    listening: Option<Listening>,
) -> Node {
    let Handles { tree, board, links, build } = handles;
    let DataDir { wal, registry, identity, ages, .. } = data_dir;
    board.peers().set_supported_version(config.node.id, Level(build.protocol.newest));
    let plan = env.knobs.memory.unwrap_or_else(|| MemoryPlan::of(config.node.memory_bytes.0));
    let transfers = Transfers::new(env.boot);
    let site = Site {
        config: Arc::new(config),
        build: Arc::new(build),
        store: identity.identity.store,
        folders: Folders::default(),
        env: Env { disk: transfers.guard(Arc::clone(&env.disk)), ..env },
        log: tree.seat("log-writer", Some(ROOT)),
        tree,
        board,
        links,
        memory: Accounts::new(plan),
        metrics: Arc::default(),
        transfers,
        merging: Arc::new(Semaphore::new(1)),
    };
    Node::new(&site, NodeResources { wal, registry, identity: identity.identity, ages, transport, listening })
}

/// Binds the sockets for clients.
fn listen(config: &Config, tls: Option<Tls>) -> Result<Listening, BootError> {
    let address = config.node.http;
    let failed = |source| BootError::Listen { address: address.to_string(), what: "HTTP", source };
    let socket = port::listen(address).map_err(failed)?;
    let ports = config.node.listeners.iter().map(|listener| {
        let (address, what) = (listener.address.to_string(), listener.protocol.name());
        Port::bind(listener).map_err(|source| BootError::Listen { address, what, source })
    });
    let ports = ports.collect::<Result<_, _>>()?;
    if let Some(peer) = config.node.peer {
        // The transport binds this address later. A trial bind reports a port conflict now, as for the HTTP address.
        let failed = |source| BootError::Listen { address: peer.to_string(), what: "other nodes", source };
        drop(std::net::TcpListener::bind(peer).map_err(failed)?);
    }
    Ok(Listening { socket, ports, threads: Threads::start().map_err(BootError::Threads)?, tls, admin_key: None })
}

fn wal_options(config: &Config) -> WalOptions {
    let limits = &config.node.limits;
    WalOptions { segment_bytes: limits.wal_segment_bytes.0, bytes_max: limits.wal_bytes_max.0, ..WalOptions::default() }
}
