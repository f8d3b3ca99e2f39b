//! The list of a node's services, and `node`, the root of the supervision tree.
//!
//! Services start in list order and stop in reverse order. The log writer is first, because every replica needs it. The listeners are
//! last, so that no client is accepted before it can be served. If a vital actor exhausts its restart budget, the node exits with
//! code 70.

use millpond::cluster::{Ages, Identity};
use millpond::limits;
use millpond::storage::registry::Registry;
use millpond::storage::wal::Wal;
use tokio::sync::watch;

use crate::audit::Audit;
use crate::backup::Backups;
use crate::issuers::Issuers;
use crate::listeners::http::auth::Authenticator;
use crate::listeners::http::server::listener::Listening;
use crate::listeners::http::server::service::HttpService;
use crate::listeners::ingest_handler::IngestHandler;
use crate::metadata::placer::leave_leadership;
use crate::query::QueryGate;
use crate::services::metadata::MetadataHandle;
use crate::services::{self, Service, ServiceTable};
use crate::site::Site;
use crate::site::registry::SharedRegistry;
use crate::supervision::{ActorError, Outcome, ROOT, Root, SupervisorActor, spawn_root};
use crate::transport::Transport;

/// The resources that boot opens and hands to the services.
pub struct NodeResources {
    /// The WAL, recovered and synced.
    pub wal: Wal,
    pub registry: Registry,
    pub identity: Identity,
    pub ages: Ages,
    /// The connections to other nodes. `None` on a single node and in the simulation.
    pub transport: Option<Transport>,
    /// The sockets for clients. If `None`, requests are passed to [`Running::http`] directly.
    pub listening: Option<Listening>,
}

/// A node whose services are created but not started.
pub struct Node {
    pub(crate) site: Site,
    /// The services in start order, without the listeners.
    pub(crate) services: Vec<Service>,
    listening: Option<Listening>,
    ingest: IngestHandler,
    queries: QueryGate,
    issuers: Issuers,
    audit: Audit,
}

impl Node {
    pub fn new(site: &Site, resources: NodeResources) -> Self {
        let NodeResources { wal, registry, identity, ages, transport, listening } = resources;
        // The handles that more than one service uses.
        let registry = SharedRegistry::new(registry);
        let metadata = MetadataHandle::new(site, identity, ages);
        let gate = services::ingest::gate(site);
        let ingest = IngestHandler::new(gate.clone(), site);
        let queries = QueryGate::new(site, site.env.blocking.workers());
        let issuers = Issuers::new(&site.config.cluster.issuers);
        let backups = Backups::new(site);
        let audit = services::audit::handle(site);
        let tls = listening.as_ref().and_then(|listening| listening.tls.clone());

        let services = vec![
            services::log_writer::service(site, wal),
            services::disk_watch::service(site),
            services::certificates::service(site, tls),
            services::issuers::service(site, &issuers),
            services::links::service(site, transport, &metadata),
            services::metadata::service(site, &metadata, registry.clone()),
            services::shards::service(site, registry),
            services::ingest::service(site, &gate, &ingest),
            services::query::service(site, &queries),
            services::placer::service(site),
            services::audit::service(site, &audit, &gate),
            services::backup::service(site, &backups),
            services::live::service(site),
            services::status::service(site, &metadata, &backups),
        ];
        Self { site: site.clone(), services, listening, ingest, queries, issuers, audit }
    }

    /// Starts the services, followed by the listeners, which serve the routes of all of them.
    pub async fn start(self) -> Result<Running, ActorError> {
        let Self { site, services, listening, ingest, queries, issuers, audit } = self;
        let mut table = ServiceTable::default();
        for service in services {
            table.add(service)?;
        }
        let admin_key = listening.as_ref().and_then(|listening| listening.admin_key);
        let authenticator = Authenticator::new(&site, admin_key, issuers);
        let http = HttpService::new(&site, table.routes().clone(), authenticator, audit, ingest);
        let closing = watch::Sender::new(false);
        table.add(services::listeners::service(&site, listening, http.clone(), closing.subscribe()))?;
        let root = spawn_root(&site.tree.seat(ROOT, None), SupervisorActor, table.into_children()).await?;
        Ok(Running { root, site, queries, http, closing })
    }
}

/// A running node.
#[derive(Debug)]
pub struct Running {
    root: Root,
    site: Site,
    queries: QueryGate,
    http: HttpService,
    closing: watch::Sender<bool>,
}

impl Running {
    pub fn site(&self) -> &Site {
        &self.site
    }

    pub fn queries(&self) -> &QueryGate {
        &self.queries
    }

    pub fn http(&self) -> &HttpService {
        &self.http
    }

    /// Shuts down gracefully: transfers leadership, completes the requests in progress, and stops every actor.
    pub async fn stop(mut self, reason: &str) -> Outcome {
        self.transfer_leadership().await;
        self.closing.send_replace(true);
        self.root.stop(reason);
        self.outcome().await
    }

    /// Ends every actor immediately, as if the process had been killed.
    pub fn kill(&self) {
        self.root.kill();
    }

    /// Waits until the node has stopped.
    pub async fn outcome(&mut self) -> Outcome {
        self.root.outcome().await
    }

    async fn transfer_leadership(&self) {
        self.site.board.begin_shutdown();
        let transferred = async {
            while leave_leadership(&self.site) {
                tokio::time::sleep(limits::HAND_OVER_POLL).await;
            }
        };
        // If the leadership transfer times out, the shard holds a normal election.
        let _ = tokio::time::timeout(limits::HAND_OVER_WAIT, transferred).await;
    }
}
