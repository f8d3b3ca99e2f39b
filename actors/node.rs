//! `node`: the root of the supervision tree, and its table of contents.
//!
//! Children are started in this order and stopped in the other: the log first, so that a replica finds it; listeners
//! last, so that nobody is let in before there is somebody to serve. Each has a budget; where a vital one is spent, the
//! node stops, loudly, with exit code 70.

use std::sync::Arc;

use millpond::config::Routing;
use millpond::limits;
use millpond::routing::Strategy;
use millpond::storage::wal::Wal;
use tokio::sync::watch;

use crate::audit::{Audit, Keeper, KeeperArguments};
use crate::backup::Backups;
use crate::host::descriptors;
use crate::host::disk_watch::{DiskWatch, DiskWatchArguments};
use crate::ingest::Gate;
use crate::ingest::ingester::{Ingester, IngesterArguments};
use crate::issuers::{Issuers, IssuersActor};
use crate::links::{self, Inbound, LinksActor, LinksArguments};
use crate::listeners::http::server::listener::{HttpArguments, HttpListener, Listening};
use crate::listeners::http::server::service::HttpService;
use crate::listeners::http::server::slots::ConnectionSlots;
use crate::listeners::port_listener::PortListener;
use crate::log_writer::{LogWriter, LogWriterArguments};
use crate::metadata::placer::Placer;
use crate::metadata::{Greeting, Metadata, MetadataArguments, MetadataMessage};
use crate::query::QueryGate;
use crate::shards::{Shards, ShardsArguments};
use crate::site::Site;
use crate::site::folder::Folder;
use crate::site::registry::SharedRegistry;
use crate::supervision::{
    Actor, ActorError, Address, ChildSpec, Children, Own, ROOT, Restart, SupervisorActor, SupervisorMessage,
};
use crate::tls::Tls;
use crate::tls::watch::{Certificates, CertificatesArguments};
use crate::transport::Transport;

/// What a node is made of.
pub struct NodeArguments {
    /// The handles that its actors share.
    pub site: Site,
    /// The WAL, recovered and synced; taken by the first life of the log-writer, which is the only one.
    pub wal: Option<Wal>,
    /// Where the identity is kept.
    pub registry: SharedRegistry,
    /// What this node says of itself.
    pub greeting: watch::Sender<Arc<Greeting>>,
    /// Where the metadata supervisor is reached.
    pub metadata: Address<MetadataMessage>,
    /// The connections between nodes; none where there is only one.
    pub transport: Option<Transport>,
    /// What is done with what peers send.
    pub inbound: Arc<dyn Inbound>,
    /// Admission of requests to store.
    pub gate: Gate,
    /// Admission of queries.
    pub queries: QueryGate,
    /// What operators did, and who was refused.
    pub audit: Audit,
    /// Whose signed tokens are accepted.
    pub issuers: Issuers,
    /// Backups of the cluster, asked for or scheduled.
    pub backups: Backups,
    /// Where clients come in; none where requests come another way.
    pub listening: Option<Listening>,
    /// What HTTP serves.
    pub http: HttpService,
    /// Turns true when the node stops.
    pub closing: watch::Receiver<bool>,
}

/// Supervises a node.
#[derive(Debug)]
pub struct Node;

/// The root is told nothing.
#[derive(Debug)]
pub enum NodeMessage {}

impl Actor for Node {
    type Message = NodeMessage;
    type Arguments = NodeArguments;
    type State = Children;

    async fn pre_start(&self, myself: &Own<NodeMessage>, arguments: NodeArguments) -> Result<Children, ActorError> {
        let mut children = Children::new(myself);
        for spec in contents(arguments) {
            children.start(spec).await?;
        }
        Ok(children)
    }

    async fn handle(&self, _: &Own<NodeMessage>, message: NodeMessage, _: &mut Children) -> Result<(), ActorError> {
        match message {}
    }

    fn children<'s>(&self, state: &'s mut Children) -> Option<&'s mut Children> {
        Some(state)
    }
}

/// The table of contents.
fn contents(node: NodeArguments) -> Vec<ChildSpec> {
    let tls = node.listening.as_ref().and_then(|listening| listening.tls.clone());
    let contents = [
        Some(log_writer(&node.site, node.wal)),
        Some(disk_watch(&node.site)),
        tls.map(|tls| certificates(&node.site, tls)),
        (!node.issuers.is_empty()).then(|| issuers(&node.site, node.issuers)),
        Some(links(&node.site, node.transport, node.inbound)),
        Some(metadata(&node.site, &node.metadata, node.registry.clone(), node.greeting)),
        Some(shards(&node.site, node.registry)),
        Some(ingest(&node.site, &node.gate)),
        Some(node.queries.supervisor(&node.site)),
        Some(placer(&node.site)),
        Some(audit(&node.site, &node.audit, &node.gate)),
        Some(node.backups.spec()),
        Some(listeners(&node.site, node.listening, node.http, node.closing)),
    ];
    contents.into_iter().flatten().collect()
}

fn log_writer(site: &Site, wal: Option<Wal>) -> ChildSpec {
    let (site, wal) = (site.clone(), std::sync::Mutex::new(wal));
    ChildSpec::new(&site.log.clone(), Restart::NEVER, move || {
        let wal = wal.lock().ok().and_then(|mut wal| wal.take());
        let (env, board, metrics) = (site.env.clone(), site.board.clone(), site.metrics.clone());
        let wal = wal.expect("a log-writer has one life: its end ends the node");
        (LogWriter, LogWriterArguments { wal, env, board, metrics })
    })
}

fn disk_watch(site: &Site) -> ChildSpec {
    let site = site.clone();
    ChildSpec::new(&site.tree.seat("disk", Some(ROOT)), site.env.knobs.isolated, move || {
        let (limits, board, env) = (site.config.node.limits, site.board.clone(), site.env.clone());
        (DiskWatch, DiskWatchArguments { limits, board, env })
    })
}

fn certificates(site: &Site, tls: Tls) -> ChildSpec {
    let site = site.clone();
    ChildSpec::new(&site.tree.seat("certificates", Some(ROOT)), site.env.knobs.isolated, move || {
        (
            Certificates,
            CertificatesArguments { tls: tls.clone(), env: site.env.clone(), metrics: Arc::clone(&site.metrics) },
        )
    })
}

fn issuers(site: &Site, issuers: Issuers) -> ChildSpec {
    ChildSpec::new(&site.tree.seat("issuers", Some(ROOT)), site.env.knobs.isolated, move || {
        (IssuersActor, issuers.clone())
    })
}

fn links(site: &Site, transport: Option<Transport>, inbound: Arc<dyn Inbound>) -> ChildSpec {
    let site = site.clone();
    ChildSpec::new(&site.tree.seat(links::SUPERVISOR, Some(ROOT)), Restart::VITAL, move || {
        let arguments = LinksArguments {
            links: site.links.clone(),
            env: site.env.clone(),
            inbound: Arc::clone(&inbound),
            cluster: site.board.cluster().subscribe(),
            transport: transport.iter().flat_map(Transport::specs).collect(),
        };
        (LinksActor, arguments)
    })
}

fn metadata(
    site: &Site,
    address: &Address<MetadataMessage>,
    registry: SharedRegistry,
    greeting: watch::Sender<Arc<Greeting>>,
) -> ChildSpec {
    let arguments = MetadataArguments { site: site.clone(), registry, greeting };
    ChildSpec::new(address, Restart::VITAL, move || (Metadata, arguments.clone()))
}

fn shards(site: &Site, registry: SharedRegistry) -> ChildSpec {
    let arguments = ShardsArguments { site: site.clone(), registry, writing: Folder::default() };
    ChildSpec::new(&site.tree.seat("shards", Some(ROOT)), Restart::VITAL, move || (Shards, arguments.clone()))
}

fn ingest(site: &Site, gate: &Gate) -> ChildSpec {
    let (site, gate) = (site.clone(), gate.clone());
    supervisor(&site.clone(), "ingest", move || {
        let strategy = match site.config.cluster.routing {
            Routing::Hash => Strategy::Hash,
            Routing::RoundRobin => Strategy::RoundRobin,
            Routing::Random => Strategy::Random,
        };
        let spec = |address: &Address<_>| {
            let site = site.clone();
            ChildSpec::new(address, site.env.knobs.isolated, move || {
                let retention = Arc::new(site.config.cluster.retention.policy(site.board.shards()));
                let (board, links, env, metrics) =
                    (site.board.clone(), site.links.clone(), site.env.clone(), site.metrics.clone());
                (Ingester, IngesterArguments { retention, strategy, board, links, env, metrics })
            })
        };
        gate.ingesters().iter().map(spec).collect()
    })
}

fn audit(site: &Site, audit: &Audit, gate: &Gate) -> ChildSpec {
    let node = site.config.node.name.to_string();
    let arguments = KeeperArguments { audit: audit.clone(), gate: gate.clone(), node };
    ChildSpec::new(audit.keeper(), site.env.knobs.isolated, move || (Keeper, arguments.clone()))
}

fn placer(site: &Site) -> ChildSpec {
    let site = site.clone();
    ChildSpec::new(&site.tree.seat("placer", Some(ROOT)), site.env.knobs.isolated, move || (Placer, site.clone()))
}

fn listeners(
    site: &Site,
    listening: Option<Listening>,
    service: HttpService,
    closing: watch::Receiver<bool>,
) -> ChildSpec {
    let site = site.clone();
    let listened = listening.map(|listening| (listening, places(site.config.node.limits.connections_max)));
    supervisor(&site.clone(), "listeners", move || {
        let Some((listening, places)) = listened.clone() else { return Vec::new() };
        let http = HttpArguments { listening, service: service.clone(), places, closing: closing.clone() };
        let further =
            (1..).zip(&http.listening.ports).filter(|(_, port)| port.http().is_none()).map(|(number, port)| {
                let address = site.tree.seat(&format!("listeners/{}-{number}", port.protocol()), Some("listeners"));
                let arguments = (port.clone(), http.clone());
                ChildSpec::new(&address, site.env.knobs.isolated, move || (PortListener, arguments.clone()))
            });
        // HTTP stops last, and waits for the connections of all.
        let (address, arguments) = (site.tree.seat("listeners/http", Some("listeners")), http.clone());
        [ChildSpec::new(&address, Restart::VITAL, move || (HttpListener, arguments.clone()))]
            .into_iter()
            .chain(further)
            .collect()
    })
}

/// As many places as are configured, or as the system has descriptors for.
fn places(configured: u64) -> ConnectionSlots {
    let (configured, allowed) = (usize::try_from(configured).unwrap_or(usize::MAX), descriptors::raise());
    let waiting = limits::CONNECTIONS_WAITING_MAX.min(allowed / limits::CONNECTIONS_WAITING_SHARE);
    let most = configured.min((allowed / 4 * limits::CONNECTIONS_QUARTERS).saturating_sub(waiting).max(1));
    if most < configured {
        tracing::warn!(
            configured,
            served = most,
            "the system allows this process {allowed} open files, too few for limits.connections_max: raise `ulimit -n`"
        );
    }
    ConnectionSlots::new(most, waiting)
}

/// A supervisor without work of its own, below the root.
fn supervisor(site: &Site, name: &str, children: impl Fn() -> Vec<ChildSpec> + Send + Sync + 'static) -> ChildSpec {
    let address = site.tree.seat::<SupervisorMessage>(name, Some(ROOT));
    ChildSpec::new(&address, Restart::VITAL, move || (SupervisorActor, children()))
}
