//! The list of a node's services, and `node`, the root of the supervision tree.
//!
//! Services start in list order and stop in reverse order. The WAL writer is first, because every replica needs it. The listeners are last,
//! so that no client is accepted before it can be served. If a vital actor exhausts its restart budget, the node exits with code 70.

use millpond_core::cluster::{NodeIdentity, StaleDataDirDetector};
use millpond_core::health::ClusterHealth;
use millpond_core::limits;
use millpond_core::storage::registry::NodeMetadataFile;
use millpond_core::storage::wal::Wal;
use tokio::sync::watch;

use crate::alerts::AlertsHandle;
use crate::backup::BackupHandle;
use crate::boot::reload::ConfigReloader;
use crate::context::NodeContext;
use crate::context::registry::SharedRegistry;
use crate::disk_health::ballast::BallastedDisk;
use crate::http::auth::Authenticator;
use crate::http::server::listener::ListenerSockets;
use crate::http::server::service::HttpService;
use crate::ingest::handler::IngestHandler;
use crate::kafka::KafkaHandle;
use crate::maintenance::StorageHandle;
use crate::metadata::service::MetadataHandle;
use crate::peers::transport::Transport;
use crate::query::QueryAdmission;
use crate::runtime::supervision::{ActorError, ROOT, RootActorHandle, RootExit, SupervisorActor, spawn_root};
use crate::security::audit::AuditHandle;
use crate::security::issuers::TrustedJwtIssuers;
use crate::service::{NodeService, ServiceTable};

/// The files and sockets that are opened at process startup and handed to the node's services.
pub struct NodeResources {
    /// The WAL, recovered and synced.
    pub wal: Wal,
    pub registry: NodeMetadataFile,
    pub disk: BallastedDisk,
    pub identity: NodeIdentity,
    pub generations: StaleDataDirDetector,
    /// The connections to other nodes. `None` on a single node and in the simulation.
    pub transport: Option<Transport>,
    /// The sockets for clients. If `None`, requests are passed to [`NodeHandle::http`] directly.
    pub listening: Option<ListenerSockets>,
}

/// A node whose services are created but not started.
pub struct Node {
    pub(crate) context: NodeContext,
    /// The services in start order, without the listeners.
    pub(crate) services: Vec<NodeService>,
    listening: Option<ListenerSockets>,
    ingest: IngestHandler,
    queries: QueryAdmission,
    storage: StorageHandle,
    kafka: KafkaHandle,
    issuers: TrustedJwtIssuers,
    reloader: ConfigReloader,
    audit: AuditHandle,
}

impl Node {
    pub fn new(context: &NodeContext, resources: NodeResources) -> Self {
        let NodeResources { wal, registry, disk, identity, generations, transport, listening } = resources;
        // The handles that more than one service uses.
        let registry = SharedRegistry::new(registry);
        let metadata = MetadataHandle::new(context, identity, generations);
        let admission = crate::ingest::service::admission(context);
        let ingest = IngestHandler::new(admission.clone(), context);
        let queries = QueryAdmission::new(context, context.env.blocking.workers());
        let issuers = TrustedJwtIssuers::new(&context.config().cluster.issuers);
        let alerts = AlertsHandle::new(context, &queries, &admission);
        let reloader = ConfigReloader::new(context, &issuers, &alerts);
        let backups = BackupHandle::new(context);
        let storage = StorageHandle::new(context);
        let kafka = KafkaHandle::new(context, &queries);
        let audit = crate::security::audit::service::handle(context);
        let tls = listening.as_ref().and_then(|listening| listening.tls.clone());

        let services = vec![
            crate::shards::wal_writer::service::service(context, wal),
            crate::disk_health::service::service(context, disk),
            crate::security::tls::service::service(context, tls),
            crate::security::issuers::service::service(context, &issuers, listening.is_some()),
            crate::peers::service::service(context, transport, &metadata),
            crate::metadata::service::service(context, &metadata, registry.clone()),
            crate::shards::service::service(context, registry),
            crate::ingest::service::service(context, &admission, &ingest),
            crate::query::service::service(context, &queries),
            crate::metadata::placer::service::service(context),
            crate::security::audit::service::service(context, &audit, &admission),
            crate::backup::service::service(context, &backups, &kafka),
            crate::maintenance::service::service(&storage),
            crate::alerts::service::service(&alerts),
            crate::kafka::service::service(&kafka),
            super::reload::service::service(context, &reloader),
            crate::status::service::service(&storage, &metadata, &backups),
        ];
        Self {
            context: context.clone(),
            services,
            listening,
            ingest,
            queries,
            storage,
            kafka,
            issuers,
            reloader,
            audit,
        }
    }

    /// Starts the services, followed by the listeners, which serve the routes of all of them.
    pub async fn start(self) -> Result<NodeHandle, ActorError> {
        let Self { context, services, listening, ingest, queries, storage, kafka, issuers, reloader, audit } = self;
        let mut table = ServiceTable::default();
        for service in services {
            table.add(service)?;
        }
        let admin_key = listening.as_ref().and_then(|listening| listening.admin_key);
        let authenticator = Authenticator::new(&context, admin_key, issuers);
        let http = HttpService::new(&context, table.routes().clone(), authenticator, audit, ingest);
        let closing = watch::Sender::new(false);
        table.add(crate::listeners::service::service(
            &context,
            listening,
            http.clone(),
            &kafka,
            closing.subscribe(),
        ))?;
        let root = spawn_root::<SupervisorActor>(&context.tree.register(ROOT, None), table.into_children()).await?;
        Ok(NodeHandle { root, context, queries, storage, kafka, http, reloader, closing })
    }
}

/// A running node.
#[derive(Debug)]
pub struct NodeHandle {
    root: RootActorHandle,
    context: NodeContext,
    queries: QueryAdmission,
    storage: StorageHandle,
    kafka: KafkaHandle,
    http: HttpService,
    reloader: ConfigReloader,
    closing: watch::Sender<bool>,
}

impl NodeHandle {
    pub fn context(&self) -> &NodeContext {
        &self.context
    }

    pub fn queries(&self) -> &QueryAdmission {
        &self.queries
    }

    pub fn storage(&self) -> &StorageHandle {
        &self.storage
    }

    pub fn kafka(&self) -> &KafkaHandle {
        &self.kafka
    }

    pub fn http(&self) -> &HttpService {
        &self.http
    }

    pub fn reloader(&self) -> &ConfigReloader {
        &self.reloader
    }

    /// Shuts down gracefully: transfers leadership, completes the requests in progress, and stops every actor.
    pub async fn stop(mut self, reason: &str) -> RootExit {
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
    pub async fn outcome(&mut self) -> RootExit {
        self.root.outcome().await
    }

    async fn transfer_leadership(&self) {
        self.context.state.begin_shutdown();
        let shards = self.context.state.shards();
        // Only a leader has followers.
        let led =
            || shards.groups().filter(|shard| shards.status(*shard).is_some_and(|status| !status.followers.is_empty()));
        let handed_over: Vec<_> = led().filter_map(|shard| shards.watch(shard)).collect();
        let transferred = async {
            // Each leader notices the shutdown at its next tick.
            while led().next().is_some() {
                tokio::time::sleep(limits::HAND_OVER_POLL).await;
            }
            // Beside a full node, a successor needs this one for its first commit, which tells it what was acknowledged.
            if self.context.state.health().with(ClusterHealth::is_any_full) {
                for mut status in handed_over.iter().map(|status| status.subscribe()) {
                    drop(status.wait_for(|status| status.report.leader.is_some()).await);
                    let first = status.borrow().report.appended;
                    drop(status.wait_for(|status| status.report.committed >= first).await);
                }
            }
        };
        // If the leadership transfer times out, the shard holds a normal election.
        let _ = tokio::time::timeout(limits::HAND_OVER_WAIT, transferred).await;
    }
}
