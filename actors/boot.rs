//! From a configuration to a running node: opens the folder, recovers the log, makes the handles, starts the root.
//! It decides nothing that is decided again later. [`boot`] does so on a machine; a simulation calls the same steps with
//! an [`Env`] of its own.

use std::path::Path;
use std::sync::Arc;

use millpond::class::Class;
use millpond::cluster::{Ages, Build, Cluster, Command, Formation, Identity};
use millpond::config::Config;
use millpond::id::{Boot, ClusterId, Level, NodeId, ShardId, StoreId};
use millpond::limits;
use millpond::memory::MemoryPlan;
use millpond::storage::aside::set_aside;
use millpond::storage::disk::Disk;
use millpond::storage::error::StorageError;
use millpond::storage::registry::Registry;
use millpond::storage::snapshot::{self, SnapshotError};
use millpond::storage::wal::{RecoveryReport, Wal, WalOptions};
use tokio::sync::{Semaphore, watch};

use crate::audit::Audit;
use crate::backup::Backups;
use crate::board::Board;
use crate::clock::Clock;
use crate::env::knobs::Knobs;
use crate::env::{Env, PeerLink, Random};
use crate::host::disk::{FolderDisk, FolderError};
use crate::host::system::{MachineClock, MachineEnd, MachineRandom, MachineThreads, NoPeers};
use crate::inbound::Reception;
use crate::ingest::Gate;
use crate::issuers::Issuers;
use crate::links::Links;
use crate::listeners::http::auth::Authenticator;
use crate::listeners::http::server::listener::Listening;
use crate::listeners::http::server::service::HttpService;
use crate::listeners::http::server::threads::Threads;
use crate::listeners::http::{Backends, node_routes};
use crate::listeners::ingest_handler::IngestHandler;
use crate::listeners::port::{self, Port};
use crate::live::Live;
use crate::metadata::placer::leave_leadership;
use crate::metadata::{self, Greeting, StoredAges, StoredIdentity};
use crate::metrics::Metrics;
use crate::node::{Node, NodeArguments};
use crate::query::QueryGate;
use crate::secrets;
use crate::shards::roster::{Roster, Standing};
use crate::site::Site;
use crate::site::folder::Folders;
use crate::site::memory::Accounts;
use crate::site::registry::SharedRegistry;
use crate::site::survey::survey;
use crate::site::transfers::Transfers;
use crate::supervision::{ActorError, Outcome, ROOT, Root, TreeHandle, TreeIdentity, spawn_root};
use crate::tls::{Tls, TlsError};
use crate::transport::{Transport, TransportConfig};

/// Leaves about a millisecond of a random number, in nanoseconds.
const BOOT_SPREAD_SHIFT: u32 = 44;

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The data folder cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The log cannot be recovered.
    #[error(transparent)]
    Log(#[from] StorageError),
    /// The node belongs to a cluster, and its log is not there: it would vote as if it had never voted.
    #[error(
        "this data folder belongs to cluster {cluster}, but its log is gone: `wal` is missing or empty. If `wal` is on a \
         file system of its own, mount that and start again. If the log is lost, give node {node} an empty data folder \
         and run `millpond node replace`"
    )]
    LogGone {
        /// The cluster.
        cluster: ClusterId,
        /// This node.
        node: NodeId,
    },
    /// The log is older than the rest of the folder.
    #[error(
        "a part of the log of this data folder is gone: `wal` is older than the rest. Was it restored, or a file of it removed? If the \
         right one is still there, put it back and start again. If it is lost, give node {node} an empty data folder and run \
         `millpond node replace`"
    )]
    LogOlder {
        /// This node.
        node: NodeId,
    },
    /// What the folder holds cannot be moved out of the way.
    #[error("this data folder is an older copy and cannot be set aside: {0}. Move it away and start again")]
    Aside(std::io::Error),
    /// The cluster was formed with another number of shards: records would go to other shards than those that hold them.
    #[error(
        "the cluster was formed with {formed} shards, and `shards` is {configured} in the cluster settings of this node. \
         The number never changes: set `shards = {formed}` on every node"
    )]
    Shards {
        /// How many it has.
        formed: u32,
        /// How many the configuration says.
        configured: u32,
    },
    /// The registry cannot be read.
    #[error(transparent)]
    Registry(#[from] SnapshotError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The admin key cannot be read or made.
    #[error("{folder}/admin.key: {source}")]
    AdminKey {
        /// The data folder.
        folder: String,
        /// The system's own words.
        source: std::io::Error,
    },
    /// An address cannot be listened on.
    #[error("cannot listen on {address} for {what}: {source}{}", listen_advice(source))]
    Listen {
        /// The address.
        address: String,
        /// What for.
        what: &'static str,
        /// The system's own words.
        source: std::io::Error,
    },
    /// The machine gives no threads.
    #[error("cannot start threads: {0}")]
    Threads(std::io::Error),
    /// An actor did not start.
    #[error("the node did not start: {0}")]
    Actors(String),
}

impl BootError {
    /// What the caller can do about it.
    pub fn class(&self) -> Class {
        match self {
            Self::Folder(error) => error.class(),
            Self::Log(error) => error.class(),
            Self::Registry(error) => error.class(),
            Self::Tls(error) => error.class(),
            Self::Listen { .. } | Self::Threads(_) | Self::AdminKey { .. } => Class::Retry,
            Self::LogGone { .. } | Self::LogOlder { .. } | Self::Aside(_) | Self::Shards { .. } | Self::Actors(_) => {
                Class::Fatal
            }
        }
    }
}

/// What to do about an address that cannot be listened on.
fn listen_advice(source: &std::io::Error) -> &'static str {
    let advice = [
        (std::io::ErrorKind::AddrInUse, "; is another node running there?"),
        (std::io::ErrorKind::AddrNotAvailable, "; this machine does not have that address"),
        (std::io::ErrorKind::PermissionDenied, "; ports below 1024 need a privilege, choose a higher one"),
    ];
    advice.into_iter().find(|(kind, _)| *kind == source.kind()).map_or("", |(_, advice)| advice)
}

/// A node that runs.
#[derive(Debug)]
pub struct Running {
    root: Root,
    site: Site,
    queries: QueryGate,
    http: HttpService,
    closing: watch::Sender<bool>,
}

impl Running {
    /// The handles that its actors share.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// The way to its queriers.
    pub fn queries(&self) -> &QueryGate {
        &self.queries
    }

    /// What its HTTP listener serves.
    pub fn http(&self) -> &HttpService {
        &self.http
    }

    /// Hands leadership to others, answers the requests at hand, and stops every actor.
    pub async fn stop(mut self, reason: &str) -> Outcome {
        self.hand_over().await;
        self.closing.send_replace(true);
        self.root.stop(reason);
        self.outcome().await
    }

    /// Ends every actor where it stands, as the end of a process does.
    pub fn kill(&self) {
        self.root.kill();
    }

    /// Waits until the node has ended by itself.
    pub async fn outcome(&mut self) -> Outcome {
        self.root.outcome().await
    }

    /// Lets others lead, and waits a moment for it.
    async fn hand_over(&self) {
        self.site.board.leave();
        let handed = async {
            while leave_leadership(&self.site) {
                tokio::time::sleep(limits::HAND_OVER_POLL).await;
            }
        };
        // Who is not handed over in time is elected.
        let _ = tokio::time::timeout(limits::HAND_OVER_WAIT, handed).await;
    }
}

/// Starts the node that the configuration describes, as of this build.
///
/// # Errors
/// What is missing or damaged, and what to do about it.
pub async fn boot(config: Config, build: Build) -> Result<Running, BootError> {
    boot_at(config, build, Arc::new(MachineClock)).await
}

/// The same by another clock than the machine's.
///
/// # Errors
/// What is missing or damaged, and what to do about it.
pub async fn boot_at(config: Config, build: Build, clock: Arc<dyn Clock>) -> Result<Running, BootError> {
    let random = Arc::new(MachineRandom);
    let cluster = config.cluster.name.as_str();
    let tls = config.node.tls.as_ref().map(|settings| Tls::load(settings, cluster)).transpose()?;
    let listening = listen(&config, tls.clone())?;
    let (folder, draws) = (config.node.data.clone(), [random.draw(), random.draw(), random.draw()]);
    let (node, options, now) = (config.node.id, wal_options(&config), clock.now());
    let opened = tokio::task::spawn_blocking(move || {
        let disk: Arc<dyn Disk> = Arc::new(FolderDisk::open(Path::new(&folder))?);
        let store = Store::open(&disk, node, options, now, draws)?;
        let RecoveryReport { segments, records, cut, .. } = &store.report;
        let cut = cut.as_ref().map(|(file, offset)| format!("{file} at {offset}"));
        tracing::info!(
            folder, store = %store.identity.identity.store, log_segments = segments, log_records = records, torn = cut,
            "the data folder is open"
        );
        Ok::<_, BootError>((disk, store))
    });
    let (disk, store) = opened.await.map_err(|error| BootError::Actors(error.to_string()))??;
    store.check_shards(config.cluster.shards)?;
    let boot = store.identity.boot;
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
    start(config, env, handles, store, transport, listening).await.map_err(|error| BootError::Actors(error.to_string()))
}

/// What a node is reached through, before anything of it runs.
#[derive(Clone, Debug)]
pub struct Handles {
    /// Where actors are seen.
    pub tree: TreeHandle,
    /// Where replicas publish how they stand.
    pub board: Board,
    /// The other nodes.
    pub links: Links,
    /// What the node says that it runs.
    pub build: Build,
}

impl Handles {
    /// The handles of one life of a node.
    pub fn new(config: &Config, boot: Boot, clock: Arc<dyn Clock>) -> Self {
        let node = config.node.id;
        let identity = TreeIdentity { node, name: config.node.name.as_str().to_owned(), boot };
        let now = clock.now();
        let tree = TreeHandle::new(identity, clock, config.node.fault_injection);
        let board = Board::new(node, config.cluster.shards, &tree);
        if config.node.authentication {
            board.require_fresh_state();
        }
        let links = Links::new(node, &tree, &peers_of(config), now);
        Self { tree, board, links, build: Build::default() }
    }
}

fn peers_of(config: &Config) -> Vec<(NodeId, String)> {
    let others = config.cluster.nodes.iter().filter(|member| member.id != config.node.id);
    others.map(|member| (member.id, member.peer.as_str().to_owned())).collect()
}

/// Starts the tree of a node. Where it does not listen, [`Running::http`] is the way in.
///
/// # Errors
/// An actor did not start.
pub async fn start(
    config: Config,
    env: Env,
    handles: Handles,
    store: Store,
    transport: Option<Transport>,
    listening: Option<Listening>,
) -> Result<Running, ActorError> {
    let Handles { tree, board, links, build } = handles;
    board.knows_level(config.node.id, Level(build.protocol.newest));
    let build = Arc::new(build);
    let plan = env.knobs.memory.unwrap_or_else(|| MemoryPlan::of(config.node.memory_bytes.0));
    let memory = Accounts::new(plan);
    let survey = survey(board.clone(), links.clone(), Arc::clone(&env.disk), Arc::clone(&env.clock), memory.clone());
    let metrics = Arc::new(Metrics::new(&build.version, tree.clone(), survey));
    if config.node.insecure {
        metrics.insecure();
    }
    let log = tree.seat("log-writer", Some(ROOT));
    let transfers = Transfers::new(env.boot);
    let env = Env { disk: transfers.guard(Arc::clone(&env.disk)), ..env };
    let identity = store.identity.identity.store;
    let site = Site {
        config: Arc::new(config),
        build,
        store: identity,
        folders: Folders::default(),
        env,
        tree,
        board,
        log,
        links,
        memory,
        metrics,
        transfers,
        merging: Arc::new(Semaphore::new(1)),
    };
    let formation = Formation::new(metadata::settings(&site), store.identity.identity).aged(store.ages);
    let greeting = watch::Sender::new(Arc::new(Greeting::new(formation, site.env.boot, Arc::clone(&site.build))));
    let metadata = site.tree.seat("metadata", Some(ROOT));
    let workers = site.env.blocking.workers();
    let ingesters = (0..workers).map(|k| site.tree.seat(&format!("ingester-{k}"), Some("ingest"))).collect();
    let gate = Gate::new(site.memory.requests.clone(), ingesters, site.board.clone());
    let queries = QueryGate::new(&site, workers);
    let live = Live::new(site.clone());
    let inbound = Reception::new(site.clone(), metadata.clone(), greeting.subscribe(), queries.clone(), live.clone());
    let closing = watch::Sender::new(false);
    let backups = Backups::new(&site);
    let issuers = Issuers::new(&site.config.cluster.issuers);
    let audit = Audit::new(site.tree.seat("audit", Some(ROOT)), site.env.clone());
    let admin_key = listening.as_ref().and_then(|listening| listening.admin_key);
    let ingest = IngestHandler::new(gate.clone(), &site);
    let backends = Backends {
        ingest: ingest.clone(),
        queries: queries.clone(),
        backups: backups.clone(),
        live,
        issuers: issuers.clone(),
        greeting: greeting.subscribe(),
    };
    let authenticator = Authenticator::new(&site, admin_key, issuers.clone());
    let http = HttpService::new(&site, node_routes(&site, backends), authenticator, audit.clone(), ingest);
    let arguments = NodeArguments {
        site: site.clone(),
        wal: Some(store.wal),
        registry: SharedRegistry::new(store.registry),
        greeting,
        metadata,
        transport,
        inbound: Arc::new(inbound),
        gate,
        queries: queries.clone(),
        backups,
        audit,
        issuers,
        listening,
        http: http.clone(),
        closing: closing.subscribe(),
    };
    let root = spawn_root(&site.tree.seat(ROOT, None), Node, arguments).await?;
    Ok(Running { root, site, queries, http, closing })
}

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
        // The transport binds it once the node runs; a port that is taken is said now, as the other one is.
        let failed = |source| BootError::Listen { address: peer.to_string(), what: "other nodes", source };
        drop(std::net::TcpListener::bind(peer).map_err(failed)?);
    }
    Ok(Listening { socket, ports, threads: Threads::start().map_err(BootError::Threads)?, tls, admin_key: None })
}

/// The bounds of the log that the configuration names.
fn wal_options(config: &Config) -> WalOptions {
    let limits = &config.node.limits;
    WalOptions { segment_bytes: limits.wal_segment_bytes.0, bytes_max: limits.wal_bytes_max.0, ..WalOptions::default() }
}

/// What a data folder holds, opened and recovered.
#[derive(Debug)]
pub struct Store {
    /// The log; what it holds is durable.
    pub wal: Wal,
    /// Where the identity is kept.
    pub registry: Registry,
    /// Who this node is, and the life that begins.
    pub identity: StoredIdentity,
    /// The age of the folder, and what this node heard of others.
    pub ages: Ages,
    /// How many shards the cluster was formed with; `None` where this node has not heard it yet.
    pub shards: Option<u32>,
    /// What recovery found.
    pub report: RecoveryReport,
}

impl Store {
    /// Opens everything in a data folder and begins a life; blocking. `now` is the node's clock, `draws` are random.
    ///
    /// # Errors
    /// What is damaged, and what to do about it.
    pub fn open(
        disk: &Arc<dyn Disk>,
        node: NodeId,
        options: WalOptions,
        now: i64,
        draws: [u64; 3],
    ) -> Result<Self, BootError> {
        let mut registry = begin_registry(disk)?;
        let actors = |error: ActorError| BootError::Actors(error.to_string());
        let aged = StoredAges::read(&mut registry).map_err(actors)?;
        let mut identity = match StoredIdentity::read(&mut registry).map_err(actors)? {
            Some(stored) => stored,
            None => {
                let store = StoreId(u128::from(draws[0]) << 64 | u128::from(draws[1]));
                StoredIdentity { identity: Identity { store, node, belongs: None }, boot: Boot(0) }
            }
        };
        if let Some(belongs) = &identity.identity.belongs
            && !millpond::mutant!(LostLogAccepted)
        {
            match Wal::newest_on(&**disk)? {
                None => return Err(BootError::LogGone { cluster: belongs.formed.cluster, node }),
                Some(newest) if newest < aged.log => return Err(BootError::LogOlder { node }),
                Some(_) => {}
            }
        }
        // Where the clock went back, a life of this folder and one of a copy must not have the same number.
        let next = identity.boot.0 + 1 + (draws[2] >> BOOT_SPREAD_SHIFT);
        identity.boot = Boot(u64::try_from(now).unwrap_or(0).max(next));
        identity.write(&mut registry).map_err(actors)?;
        let (mut wal, report) = Wal::open(Arc::clone(disk), options, draws[2])?;
        // What a replica left behind that is gone for good; made durable with the first write.
        let roster = Roster::read(&mut registry).map_err(actors)?;
        for (shard, replica) in wal.shards() {
            if shard != ShardId::METADATA && roster.standing(shard, replica).map_err(actors)? == Standing::Gone {
                wal.forget(shard, replica)?;
            }
        }
        let shards = shards(&**disk, &mut wal);
        let aged = StoredAges { ages: aged.ages.begin(identity.boot), log: wal.newest() };
        aged.write(&mut registry).map_err(actors)?;
        Ok(Self { wal, registry, identity, ages: aged.ages, shards, report })
    }

    /// The number of shards never changes once the cluster is formed.
    ///
    /// # Errors
    /// [`BootError::Shards`] where the settings name another one.
    pub fn check_shards(&self, configured: u32) -> Result<(), BootError> {
        match self.shards.filter(|formed| *formed != configured && !millpond::mutant!(OtherShardsAccepted)) {
            Some(formed) => Err(BootError::Shards { formed, configured }),
            None => Ok(()),
        }
    }
}

/// Opens the registry; where it says that the folder is an older copy, a new one, after all that the folder holds was set aside.
fn begin_registry(disk: &Arc<dyn Disk>) -> Result<Registry, BootError> {
    let mut registry = Registry::open(disk)?;
    let Some(reason) = registry.aside()? else { return Ok(registry) };
    let stored = StoredIdentity::read(&mut registry).map_err(|error| BootError::Actors(error.to_string()))?;
    let folder = format!("aside-{}", stored.map_or(StoreId(0), |stored| stored.identity.store));
    drop(registry);
    set_aside(&**disk, &folder).map_err(BootError::Aside)?;
    let reason = String::from_utf8_lossy(&reason);
    tracing::warn!(folder, %reason, "what the data folder held was set aside; remove it once this node was replaced");
    Ok(Registry::open(disk)?)
}

/// How many shards the metadata group has placed, by its snapshot or its log. What is not committed there counts as well: a
/// node on its own does not know yet what is. `None` also where either cannot be read: the replica says so, and mends it.
fn shards(disk: &dyn Disk, wal: &mut Wal) -> Option<u32> {
    let stored = snapshot::latest_metadata(disk).ok()?.newest;
    let known = stored.and_then(|stored| Cluster::decode(&stored.state).ok());
    let mut shards = known.map_or(0, |cluster| cluster.shards().shards.len());
    if shards > 0 {
        return u32::try_from(shards).ok();
    }
    let replicas = wal.shards().into_iter().filter(|(shard, _)| *shard == ShardId::METADATA);
    for (shard, replica) in replicas.collect::<Vec<_>>() {
        for entry in wal.load(shard, replica).ok()?.entries {
            if let Ok(Command::PlaceShards { map }) = Command::decode(&entry.payload) {
                shards = map.shards.len();
            }
        }
    }
    u32::try_from(shards).ok().filter(|shards| *shards > 0)
}
