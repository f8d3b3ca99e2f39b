//! Routes for monitoring: the supervision tree, status, metrics, readiness and configuration.
//!
//! They respond from local state without waiting for an actor, so they stay available under overload. Only `tree?all=true` waits, for the
//! other nodes.

use std::fmt::Display;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::{BoxFuture, join_all};
use millpond_api::backup::BackupReport;
use millpond_api::health::NodeProblem;
use millpond_api::status::{DiskSpaceReport, StatusReport, StorageSummary};
use millpond_api::tree::{ActorReport, ActorState, ActorTreeReport, NodeActorTree};
use millpond_core::cluster::BuildVersions;
use millpond_core::config::Config;
use millpond_core::id::NodeId;
use serde::Serialize;
use tokio::sync::watch;

use super::remote::GetTree;
use crate::backup::BackupHandle;
use crate::context::state::NodeState;
use crate::http::common::response::json;
use crate::http::common::urls::node_urls;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::ingest::metrics::IngestMetrics;
use crate::maintenance::StorageHandle;
use crate::metadata::HandshakeState;
use crate::runtime::metrics::{self, Metrics};
use crate::runtime::supervision::{CrashRequestError, SupervisionTreeHandle};

/// Fetches the supervision tree of another node.
type FetchTree = Box<dyn Fn(NodeId) -> BoxFuture<'static, Result<ActorTreeReport, String>> + Send + Sync>;

/// The data sources of the monitoring routes.
struct MonitoringState {
    tree: SupervisionTreeHandle,
    /// Returns each node of the cluster with its URL.
    nodes: Box<dyn Fn() -> Vec<(NodeId, String)> + Send + Sync>,
    peer_tree: FetchTree,
    metrics: Arc<Metrics>,
    config: watch::Receiver<Arc<Config>>,
    build: Arc<BuildVersions>,
    space: Box<dyn Fn() -> DiskSpaceReport + Send + Sync>,
    storage: Box<dyn Fn() -> StorageSummary + Send + Sync>,
    /// Checks readiness. Returns the reason as an error if the node is not serving its shards.
    ready: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
    problems: Box<dyn Fn() -> Vec<NodeProblem> + Send + Sync>,
    backup: Box<dyn Fn() -> BackupReport + Send + Sync>,
}

pub fn routes(storage: StorageHandle, greeting: watch::Receiver<Arc<HandshakeState>>, backups: BackupHandle) -> Routes {
    let context = storage.context.clone();
    let (for_urls, for_trees, for_space, node_state) =
        (context.clone(), context.clone(), context.state.clone(), context.state.clone());
    let for_problems = context.state.clone();
    routes_for(MonitoringState {
        tree: context.tree.clone(),
        nodes: Box::new(move || node_urls(&for_urls)),
        peer_tree: Box::new(move |node| {
            let context = for_trees.clone();
            Box::pin(async move { context.ask(node, &context, GetTree).await.map_err(|error| error.to_string()) })
        }),
        metrics: Arc::clone(&context.metrics),
        config: context.config.subscribe(),
        build: Arc::clone(&context.build),
        space: Box::new(move || space(&for_space)),
        storage: Box::new(move || storage.summary()),
        ready: Box::new(move || match greeting.borrow().wait_reason() {
            Some(waits) => Err(waits.why.clone()),
            None => node_state.ready(),
        }),
        problems: Box::new(move || for_problems.problems()),
        backup: Box::new(move || backups.report()),
    })
}

fn space(node_state: &NodeState) -> DiskSpaceReport {
    let replicas = node_state.shards().statuses();
    DiskSpaceReport {
        disk: node_state.disk().usage(),
        dropped_segments: replicas.iter().map(|replica| replica.dropped_segments).sum(),
        dropped_bytes: replicas.iter().map(|replica| replica.dropped_bytes).sum(),
    }
}

fn routes_for(state: MonitoringState) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, Arc::new(state))
        .get("/api/v1/tree", RequiredAccess::OPERATE, tree)
        // An actor name may contain slashes, encoded or not. The path ends with `/crash`.
        .post("/api/v1/tree/{+actor}", RequiredAccess::OPERATE, crash)
        .get("/api/v1/status", RequiredAccess::OPERATE, status)
        .get("/metrics", RequiredAccess::Metrics, show_metrics)
        .get("/ready", RequiredAccess::Public, ready)
        .get("/config", RequiredAccess::OPERATE, config)
        .get("/loki/api/v1/status/buildinfo", RequiredAccess::Authenticated, build_info)
        .get("/api/v1/status/buildinfo", RequiredAccess::Authenticated, build_info)
        .build()
}

fn plain_text(status: StatusCode, reason: impl Display) -> Response {
    (status, format!("{reason}\n")).into_response()
}

async fn tree(state: Arc<MonitoringState>, request: Request) -> Response {
    let query = request.uri().query();
    let all = query.is_some_and(|query| query.split('&').any(|pair| pair == "all=true" || pair == "all"));
    if all { json(StatusCode::OK, &trees(&state).await) } else { json(StatusCode::OK, &state.tree.report()) }
}

async fn trees(state: &MonitoringState) -> Vec<NodeActorTree> {
    let nodes = (state.nodes)().into_iter().map(|(node, url)| async move {
        let is_here = node == state.config.borrow().node.id;
        let shown = if is_here { Ok(state.tree.report()) } else { (state.peer_tree)(node).await };
        NodeActorTree { node, url, error: shown.as_ref().err().cloned(), tree: shown.ok() }
    });
    join_all(nodes).await
}

async fn crash(state: Arc<MonitoringState>, request: Request) -> Response {
    let path = path_param(&request, "actor");
    let Some(actor) = path.strip_suffix("/crash") else {
        return plain_text(StatusCode::NOT_FOUND, "expected POST /api/v1/tree/ACTOR/crash");
    };
    match state.tree.crash(actor) {
        Ok(()) => (StatusCode::ACCEPTED, format!("sent a panic request to {actor}\n")).into_response(),
        Err(refused) => plain_text(crash_status(&refused), refused),
    }
}

/// Returns the HTTP status for a rejected crash request.
pub(crate) fn crash_status(refused: &CrashRequestError) -> StatusCode {
    match refused {
        CrashRequestError::NotAllowed => StatusCode::FORBIDDEN,
        CrashRequestError::Unknown { .. } => StatusCode::NOT_FOUND,
        CrashRequestError::NotRunning { .. } => StatusCode::CONFLICT,
    }
}

async fn status(state: Arc<MonitoringState>, _: Request) -> Response {
    let ActorTreeReport { node, name, boot, started, seconds, actors } = state.tree.report();
    let mut all = Vec::new();
    flatten(actors, &mut all);
    let states =
        [ActorState::Starting, ActorState::Running, ActorState::BackingOff, ActorState::Down, ActorState::Stopped];
    let counted = states.map(|state| (state, all.iter().filter(|actor| actor.state == state).count()));
    let ready = (state.ready)();
    let restarts = all.iter().map(|actor| actor.restarts).sum();
    let config = Arc::clone(&state.config.borrow());
    let cluster = &config.cluster;
    json(
        StatusCode::OK,
        &StatusReport {
            node,
            name,
            version: state.build.version.clone(),
            boot,
            started,
            seconds,
            cluster: cluster.name.to_string(),
            fingerprint: format!("{:016x}", cluster.fingerprint()),
            ready: ready.is_ok(),
            reason: ready.err(),
            problems: (state.problems)(),
            actors: counted.into_iter().filter(|(_, count)| *count > 0).collect(),
            restarts,
            space: (state.space)(),
            storage: Some((state.storage)()),
            backup: (state.backup)(),
            refused: state.metrics.of::<IngestMetrics>().refusals(),
            parts: all
                .into_iter()
                .filter(|actor| ["replica", "peer", "peer-link"].contains(&actor.kind.as_str()))
                .collect(),
        },
    )
}

fn flatten(actors: Vec<ActorReport>, into: &mut Vec<ActorReport>) {
    for mut actor in actors {
        let children = std::mem::take(&mut actor.children);
        into.push(actor);
        flatten(children, into);
    }
}

async fn show_metrics(state: Arc<MonitoringState>, _: Request) -> Response {
    match state.metrics.encode() {
        Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response(),
        Err(error) => plain_text(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

async fn ready(state: Arc<MonitoringState>, _: Request) -> Response {
    match (state.ready)() {
        Ok(()) => "ready\n".into_response(),
        Err(reason) => plain_text(StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

async fn config(state: Arc<MonitoringState>, _: Request) -> Response {
    ([(header::CONTENT_TYPE, "application/toml")], state.config.borrow().to_toml()).into_response()
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct BuildInfo<'a> {
    version: &'a str,
    revision: &'static str,
    branch: &'static str,
    build_user: &'static str,
    build_date: &'static str,
    go_version: &'static str,
}

/// Responds in the format that Grafana expects from Loki. A client that detects features by version must not mistake Millpond for an old
/// Loki, so the version is Millpond's own and the other fields are empty.
async fn build_info(state: Arc<MonitoringState>, _: Request) -> Response {
    json(StatusCode::OK, &BuildInfo { version: &state.build.version, ..BuildInfo::default() })
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http_body_util::BodyExt as _;
    use hyper::Method;
    use millpond_core::access::Principal;

    use super::*;
    use crate::runtime::supervision::tests::test_tree;
    use crate::runtime::supervision::{Actor, ActorAddress, ActorError, RootActorHandle, SelfRef, spawn_root};
    use millpond_client::http::HttpResponse;

    struct IdleActor;

    impl Actor for IdleActor {
        type Message = ();
        type Arguments = ();

        async fn pre_start(myself: &SelfRef<()>, (): ()) -> Result<Self, ActorError> {
            myself.detail("role", "leader");
            Ok(Self)
        }

        async fn handle(&mut self, _: &SelfRef<()>, (): ()) -> Result<(), ActorError> {
            Ok(())
        }
    }

    struct Node {
        routes: Routes,
        tree: SupervisionTreeHandle,
        replica: RootActorHandle,
    }

    async fn node(crash_allowed: bool, ready: Result<(), String>) -> Node {
        let tree = test_tree(crash_allowed);
        let metrics = Arc::new(Metrics::default());
        crate::runtime::supervision::metrics::register(&metrics, &tree);
        let _: ActorAddress<()> = tree.register("shard-1", None);
        let address = tree.register("shard-1/replica", Some("shard-1"));
        let replica = spawn_root::<IdleActor>(&address, ()).await.unwrap();
        while address.record().state() != ActorState::Running {
            tokio::task::yield_now().await;
        }
        let state = MonitoringState {
            tree: tree.clone(),
            nodes: Box::new(|| vec![(NodeId(1), "http://127.0.0.1:3100".to_owned())]),
            peer_tree: Box::new(|node| {
                Box::pin(async move { Err(format!("node {node} does not exist in this test")) })
            }),
            metrics,
            config: watch::channel(Arc::new(Config::single())).1,
            build: Arc::default(),
            space: Box::new(|| DiskSpaceReport { dropped_segments: 3, ..DiskSpaceReport::default() }),
            storage: Box::new(StorageSummary::default),
            ready: Box::new(move || ready.clone()),
            problems: Box::new(Vec::new),
            backup: Box::new(BackupReport::default),
        };
        Node { routes: routes_for(state), tree, replica }
    }

    async fn send(node: &Node, method: Method, path: &str) -> HttpResponse {
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let route = node.routes.resolve(request.method(), request.uri().path()).unwrap();
        let (parts, body) = route.serve(request, Arc::new(Principal::anonymous_admin())).await.into_parts();
        HttpResponse { status: parts.status, headers: parts.headers, body: body.collect().await.unwrap().to_bytes() }
    }

    #[tokio::test]
    async fn the_tree_is_returned_and_an_actor_can_be_crashed_by_name() {
        let mut node = node(true, Ok(())).await;
        let shown: ActorTreeReport =
            serde_json::from_slice(&send(&node, Method::GET, "/api/v1/tree").await.body).unwrap();
        assert_eq!(shown.actors[0].children[0].details["role"], "leader");
        let answer = send(&node, Method::POST, "/api/v1/tree/shard-1%2Freplica/crash").await;
        assert_eq!(answer.status, StatusCode::ACCEPTED, "{}", answer.text());
        assert_eq!(
            node.replica.outcome().await,
            crate::runtime::supervision::RootExit::Failed("crashed on purpose".to_owned()),
        );
        let again = send(&node, Method::POST, "/api/v1/tree/shard-1/replica/crash").await;
        assert_eq!(again.status, StatusCode::CONFLICT, "{}", again.text());
        let unknown = send(&node, Method::POST, "/api/v1/tree/shard-1/replicate/crash").await;
        assert_eq!(unknown.status, StatusCode::NOT_FOUND);
        assert_eq!(unknown.text(), "no actor is named `shard-1/replicate`; did you mean shard-1/replica?");
        assert_eq!(send(&node, Method::POST, "/api/v1/tree/shard-1/replica").await.status, StatusCode::NOT_FOUND);
        assert_eq!(node.tree.report().actors.len(), 1);
    }

    #[tokio::test]
    async fn a_crash_needs_fault_injection() {
        let node = node(false, Ok(())).await;
        let answer = send(&node, Method::POST, "/api/v1/tree/shard-1/replica/crash").await;
        assert_eq!(answer.status, StatusCode::FORBIDDEN);
        assert!(answer.text().contains("--fault-injection"));
    }

    #[tokio::test]
    async fn a_node_that_is_not_ready_reports_the_reason() {
        let node = node(false, Err("no leader is known yet for shard-1".to_owned())).await;
        let answer = send(&node, Method::GET, "/ready").await;
        assert_eq!(answer.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(answer.text(), "no leader is known yet for shard-1");
        let status: StatusReport =
            serde_json::from_slice(&send(&node, Method::GET, "/api/v1/status").await.body).unwrap();
        assert!(!status.ready && status.reason.is_some());
        assert_eq!((status.parts.len(), status.space.dropped_segments), (1, 3));
        assert_eq!(status.actors, [(ActorState::Running, 1), (ActorState::Stopped, 1)]);
    }

    #[tokio::test]
    async fn metrics_config_and_build_info_are_served() {
        let node = node(false, Ok(())).await;
        let metrics = send(&node, Method::GET, "/metrics").await;
        assert!(metrics.text().contains("millpond_actor_running{actor=\"shard-1/replica\"} 1"), "{}", metrics.text());
        assert!(send(&node, Method::GET, "/config").await.text().contains("cookie = \"(hidden)\""));
        let build = send(&node, Method::GET, "/loki/api/v1/status/buildinfo").await;
        assert!(build.text().contains("\"goVersion\""));
        let all: Vec<NodeActorTree> =
            serde_json::from_slice(&send(&node, Method::GET, "/api/v1/tree?all=true").await.body).unwrap();
        assert!(all.len() == 1 && all[0].tree.is_some());
    }
}
