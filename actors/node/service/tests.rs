//! Tests of the service table, on a single node with an in-memory disk.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method as HttpMethod, StatusCode};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use millpond_core::config::Config;
use millpond_core::id::NodeId;
use millpond_core::storage::disk::Disk;
use millpond_core::storage::lossy::LossyDisk;
use millpond_core::storage::wal::WalOptions;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::oneshot;

use super::*;
use crate::boot::node::Node;
use crate::boot::{BootHandles, DataDir, assemble};
use crate::http::auth::ConnectionInfo;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind};
use crate::peers::links::tests::detached_responder;
use crate::runtime::clock::Clock;
use crate::runtime::env::Env;
use crate::runtime::env::knobs::TuningParameters;
use crate::runtime::host::system::{NoOpPeerLink, ProcessExit, SystemClock, SystemRandom, SystemThreads};
use crate::runtime::metrics::tests::assert_scraped;
use crate::runtime::metrics::{MetricSet, Metrics};
use crate::runtime::supervision::{Actor, ActorAddress, ActorError, SelfRef};

fn single_node() -> Node {
    let (config, disk) = (Config::single(), Arc::new(LossyDisk::new(1)) as Arc<dyn Disk>);
    let (node, clock) = (config.node.id, Arc::new(SystemClock) as Arc<dyn Clock>);
    let data_dir = DataDir::open(&disk, node, WalOptions::default(), clock.now(), [1, 2, 3]).unwrap();
    let boot = data_dir.identity.boot;
    let handles = BootHandles::new(&config, boot, Arc::clone(&clock));
    let env = Env {
        stores: Arc::new(crate::runtime::host::stores::SystemStores::default()),
        receivers: Arc::new(crate::runtime::host::receivers::HttpReceivers::default()),
        node,
        boot,
        clock,
        random: Arc::new(SystemRandom),
        disk,
        peers: Arc::new(NoOpPeerLink),
        blocking: Arc::new(SystemThreads::start().unwrap()),
        halt: Arc::new(ProcessExit),
        knobs: TuningParameters::default(),
    };
    assemble(config, env, handles, data_dir, None, None)
}

struct CountingActorMetrics(Counter);

impl MetricSet for CountingActorMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self(metrics.add("bell_rings", "Times that the bell has rung"))
    }
}

/// A test actor that counts its messages, and replies to each with the count.
struct CountingActor(Arc<CountingActorMetrics>);

type CountRequest = oneshot::Sender<u64>;

impl Actor for CountingActor {
    type Message = CountRequest;
    type Arguments = Arc<CountingActorMetrics>;

    async fn pre_start(_: &SelfRef<CountRequest>, metrics: Arc<CountingActorMetrics>) -> Result<Self, ActorError> {
        Ok(Self(metrics))
    }

    async fn handle(&mut self, _: &SelfRef<CountRequest>, reply: CountRequest) -> Result<(), ActorError> {
        let _ = reply.send(self.0.0.inc() + 1);
        Ok(())
    }
}

fn request_count(bell: &ActorAddress<CountRequest>) -> oneshot::Receiver<u64> {
    let (reply, count) = oneshot::channel();
    assert!(bell.cast(reply).is_ok(), "the bell is not running");
    count
}

/// Returns a test service with an actor, a route, an RPC method and a metric. `peer_methods` receives the RPC handlers of all services.
fn counting_service(
    context: &NodeContext,
    method: RpcMethod,
    peer_methods: oneshot::Sender<PeerMethods>,
) -> NodeService {
    let (address, metrics) = (context.tree.register("bell", Some(ROOT)), context.metrics.of::<CountingActorMetrics>());
    let spec = ChildSpec::new::<CountingActor>(&address, RestartPolicy::ISOLATED, move || Arc::clone(&metrics));
    let handler =
        |bell: ActorAddress<CountRequest>, _: Request| async move { request_count(&bell).await.unwrap().to_string() };
    NodeService::new("bell")
        .child_with_peer_methods(move |methods| {
            let _ = peer_methods.send(methods.clone());
            spec
        })
        .routes(
            Routes::builder(RouteTrafficKind::Admin, address.clone())
                .get("/api/v1/bell", RequiredAccess::OPERATE, handler)
                .build(),
        )
        .peer_method(method, &address, |bell, _| drop(request_count(bell)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_service_needs_only_an_entry_in_the_list() {
    let (mut node, (sender, peer_methods)) = (single_node(), oneshot::channel());
    // Every RPC method number is in use, so the test removes a service to free one.
    node.services.retain(|service| service.name != "alerts");
    node.services.push(counting_service(&node.context, RpcMethod::Alerts, sender));
    let node = node.start().await.unwrap();
    let context = node.context();
    assert_scraped(&context.metrics, &["millpond_actor_running{actor=\"bell\"} 1", "millpond_bell_rings_total 0"]);

    let call = PeerCall { from: NodeId(2), body: Bytes::new(), answer: detached_responder(&context.tree) };
    peer_methods.await.unwrap().dispatch(RpcMethod::Alerts, call);

    assert!(
        node.http()
            .routes()
            .entries()
            .any(|route| route == (&HttpMethod::GET, "/api/v1/bell", RequiredAccess::OPERATE))
    );
    let request = Request::get("/api/v1/bell").body(Body::empty()).unwrap();
    let response = node.http().serve(request, &ConnectionInfo::default()).await;
    assert_eq!(response.status(), StatusCode::OK);
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "2", "the peer and the client each rang once");
    assert_scraped(&context.metrics, &["millpond_bell_rings_total 2"]);
    node.stop("the test is over").await;
}

#[tokio::test]
async fn a_node_does_not_start_if_two_services_claim_one_peer_method() {
    let mut node = single_node();
    node.services.push(counting_service(&node.context, RpcMethod::Live, oneshot::channel().0));
    let error = node.start().await.unwrap_err().to_string();
    assert_eq!(error, "the peer method Live is registered by both the `status` and the `bell` service");
}

#[tokio::test]
async fn every_peer_method_has_a_handler() {
    let node = single_node();
    let served = node.services.iter().flat_map(|service| &service.peer_methods).map(|(method, _)| *method);
    let defined = (0..=u8::MAX).filter_map(|code| RpcMethod::try_from(code).ok());
    assert_eq!(served.collect::<BTreeSet<_>>(), defined.collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_lists_the_metrics_of_idle_subsystems() {
    let node = single_node().start().await.unwrap();
    let metrics = &node.context().metrics;
    let families: BTreeSet<String> = metrics.families().into_iter().map(|family| family.name).collect();
    for name in ["ingest_requests", "queries", "transfers", "repairs", "backups", "certificate_expires_seconds"] {
        assert!(families.contains(&format!("millpond_{name}")), "{name} is missing in {families:?}");
    }
    let build = format!("millpond_build_info{{version=\"{}\"}} 1", node.context().build.version);
    assert_scraped(metrics, &[&build, "millpond_insecure 0", "millpond_unknown_paths_total 0"]);
    node.stop("the test is over").await;
}
