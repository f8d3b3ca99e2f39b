//! Tests of peer links between nodes in one process, with an in-memory network and paused time.

use std::io;
use std::sync::{Mutex, PoisonError, Weak};

use millpond_api::tree::ActorState;
use millpond_core::cluster::{ClusterCommand, ClusterCommandOutcome, ClusterMember, cluster_id};
use millpond_core::id::{DataDirId, RaftIndex, ReplicaId};
use millpond_core::limits::{LINK_FLUSH_BURST, LINK_LINGER, LINK_NOTIFY_LINGER};
use millpond_core::storage::disk::{Disk, DiskFile, OpenMode};

use super::*;
use crate::runtime::clock::Clock;
use crate::runtime::env::knobs::TuningParameters;
use crate::runtime::env::{BlockingExecutor, ExitReason, PeerLink, ProcessHalter, RandomSource, ThreadPoolKind};
use crate::runtime::supervision::{
    ActorRecord, RestartPolicy, RootActorHandle, SupervisionTreeHandle, SupervisorActor, TreeIdentity, spawn_root,
};

/// Returns the state of a single-node cluster.
pub(crate) fn single_node_cluster(node: NodeId) -> ClusterState {
    formed_cluster(&[node])
}

/// Returns the state of a cluster that these nodes have formed.
pub(crate) fn formed_cluster(nodes: &[NodeId]) -> ClusterState {
    let data_dirs: BTreeMap<_, _> = nodes.iter().map(|node| (*node, DataDirId(node.0.into()))).collect();
    let member = |node, data_dir| ClusterMember::new(data_dir, format!("nowhere:{node}"), String::new());
    let members = data_dirs.iter().map(|(node, data_dir)| (*node, member(*node, *data_dir))).collect();
    let identity = cluster_id(&data_dirs);
    let form = ClusterCommand::Form { cluster: identity, members, highest_replica: ReplicaId(0) };
    let mut cluster = ClusterState::default();
    assert_eq!(
        cluster.apply(RaftIndex(1), &form.encode()).unwrap(),
        ClusterCommandOutcome::Formed { cluster: identity }
    );
    cluster
}

/// Returns the command that adds a node.
pub(crate) fn add_node_command(node: NodeId, address: &str) -> ClusterCommand {
    ClusterCommand::AddNode { node, store: DataDirId(node.0.into()), address: address.to_owned(), zone: String::new() }
}

/// Returns an RPC responder that is not connected to any link, so its response is discarded.
pub(crate) fn detached_responder(tree: &SupervisionTreeHandle) -> RpcResponder {
    RpcResponder::new(tree.register("peer-link-detached", None), LinkIncarnation::default(), 0)
}

/// Applies a membership command and publishes the new cluster state.
pub(crate) fn apply_and_publish(node_state: &watch::Sender<Arc<ClusterState>>, command: &ClusterCommand) {
    node_state.send_modify(|cluster| {
        let index = RaftIndex(cluster.applied().0 + 1);
        let applied = Arc::make_mut(cluster).apply(index, &command.encode()).unwrap();
        assert!(matches!(applied, ClusterCommandOutcome::NodeChanged { .. }), "{command:?} resulted in {applied:?}");
    });
}

/// A stub for the parts of the environment that links do not use.
#[derive(Debug)]
pub(crate) struct StubEnv;

impl Clock for StubEnv {
    fn now(&self) -> i64 {
        0
    }
}

impl RandomSource for StubEnv {
    fn next_u64(&self) -> u64 {
        unreachable!("links do not use randomness")
    }
}

impl BlockingExecutor for StubEnv {
    fn workers(&self) -> usize {
        1
    }

    fn run(&self, _: ThreadPoolKind, _: Box<dyn FnOnce() + Send>) {
        unreachable!("a link never blocks")
    }
}

impl ProcessHalter for StubEnv {
    fn halt(&self, _: ExitReason, _: &str) {
        unreachable!("links never halt the node")
    }
}

impl Disk for StubEnv {
    fn open(&self, _: &str, _: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn list(&self, _: &str) -> io::Result<Vec<String>> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn create_dir(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn remove(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn rename_dir(&self, _: &str, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn sync_dir(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn free_bytes(&self) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
    fn total_bytes(&self) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// An in-memory network that delivers frames directly, unless `cut` is set.
#[derive(Debug, Default)]
struct MemoryNetwork {
    ends: Mutex<BTreeMap<NodeId, Weak<LinksShared>>>,
    cut: Mutex<bool>,
    frames: AtomicU64,
    reconnects: AtomicU64,
}

impl PeerLink for MemoryNetwork {
    fn send(&self, to: NodeId, frame: PeerFrame) {
        if *self.cut.lock().unwrap_or_else(PoisonError::into_inner) {
            return;
        }
        self.frames.fetch_add(1, Ordering::Relaxed);
        let end = self.ends.lock().unwrap_or_else(PoisonError::into_inner).get(&to).and_then(Weak::upgrade);
        if let Some(shared) = end {
            PeerLinks { shared }.receive_frame(frame);
        }
    }

    fn reconnect(&self, _: NodeId) {
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }
}

/// A test handler that records traffic from peers. It echoes `Append` RPCs, fails `Records` RPCs, and leaves all others unanswered.
#[derive(Default)]
struct RecordingInbound {
    received: Mutex<Vec<(ShardId, Bytes)>>,
    states: Mutex<Vec<PeerState>>,
    refuse: Mutex<bool>,
    news: watch::Sender<u64>,
    hellos: AtomicU64,
}

impl PeerTrafficHandler for RecordingInbound {
    fn raft(&self, _: NodeId, batch: Vec<(ShardId, Bytes)>) {
        self.received.lock().unwrap().extend(batch);
    }

    fn call(&self, _: NodeId, method: RpcMethod, body: Bytes, answer: RpcResponder) {
        if method == RpcMethod::Append {
            answer.send(Ok(body));
        } else if method == RpcMethod::Records {
            answer.send(Err(RpcFault::application(Bytes::from_static(b"not now"))));
        }
    }

    fn validate_hello(&self, _: NodeId, hello: Bytes) -> Result<(), String> {
        assert_eq!(hello, "millpond");
        if *self.refuse.lock().unwrap() { Err("another cluster".to_owned()) } else { Ok(()) }
    }

    fn local_hello(&self) -> Bytes {
        self.hellos.fetch_add(1, Ordering::Relaxed);
        Bytes::from_static(b"millpond")
    }

    fn subscribe_hello_changes(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    fn peer_state_changed(&self, _: NodeId, state: PeerState) {
        self.states.lock().unwrap().push(state);
    }

    fn peer_unresponsive(&self, _: NodeId) {}

    fn peer_restarted(&self, _: NodeId, _: BootId) {}
}

struct TestNode {
    links: PeerLinks,
    node: Arc<RecordingInbound>,
    tree: SupervisionTreeHandle,
    node_state: watch::Sender<Arc<ClusterState>>,
    _root: RootActorHandle,
}

impl TestNode {
    fn record(&self, name: &str) -> Option<Arc<ActorRecord>> {
        self.tree.records().into_iter().find(|record| &**record.name() == name)
    }

    async fn call(&self, peer: u64) -> Result<Bytes, PeerRpcError> {
        self.links.call(NodeId(peer), RpcMethod::Append, Bytes::from_static(b"x"), Duration::from_secs(1)).await
    }

    /// Retries a call until it succeeds.
    async fn wait_for_successful_call(&self, peer: u64) {
        let answer = async {
            while self.call(peer).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), answer).await.expect("the link should recover");
    }

    /// Waits until the peer set equals `peers`.
    async fn wait_for_peers(&self, peers: &[u64]) {
        let mut known = self.links.subscribe_peers();
        let wanted = |known: &PeerSet| known.addresses().keys().map(|node| node.0).eq(peers.iter().copied());
        tokio::time::timeout(Duration::from_secs(5), known.wait_for(wanted))
            .await
            .expect("timed out waiting for the peer set")
            .unwrap();
    }
}

async fn end(node: u64, peer: u64, wire: &Arc<MemoryNetwork>) -> TestNode {
    start_node(node, &[peer], wire).await
}

async fn start_node(node: u64, peers: &[u64], wire: &Arc<MemoryNetwork>) -> TestNode {
    let identity = TreeIdentity { node: NodeId(node), name: format!("node-{node}"), boot: BootId(5) };
    let tree = SupervisionTreeHandle::new(identity, Arc::new(StubEnv), true);
    let peers: Vec<_> = peers.iter().map(|peer| (NodeId(*peer), format!("nowhere:{peer}"))).collect();
    let links = PeerLinks::new(NodeId(node), &tree, &peers);
    let nothing = Arc::new(StubEnv);
    let env = Env {
        stores: Arc::new(crate::runtime::host::stores::SystemStores::default()),
        receivers: Arc::new(crate::runtime::host::receivers::HttpReceivers::default()),
        node: NodeId(node),
        boot: BootId(5),
        clock: Arc::clone(&nothing) as Arc<dyn Clock>,
        random: Arc::clone(&nothing) as Arc<dyn RandomSource>,
        disk: Arc::clone(&nothing) as Arc<dyn Disk>,
        peers: Arc::clone(wire) as Arc<dyn PeerLink>,
        blocking: Arc::clone(&nothing) as Arc<dyn BlockingExecutor>,
        halt: nothing,
        knobs: TuningParameters::default(),
    };
    wire.ends.lock().unwrap().insert(NodeId(node), Arc::downgrade(&links.shared));
    let node_state = watch::Sender::new(Arc::new(single_node_cluster(NodeId(node))));
    let node = Arc::new(RecordingInbound::default());
    let (inbound, cluster) = (Arc::clone(&node) as Arc<dyn PeerTrafficHandler>, node_state.subscribe());
    let supervisor = {
        let links = links.clone();
        ChildSpec::new::<LinksActor>(&tree.register(SUPERVISOR, Some("node")), RestartPolicy::VITAL, move || {
            let (links, env) = (links.clone(), env.clone());
            let (inbound, cluster) = (Arc::clone(&inbound), cluster.clone());
            LinksArguments { links, env, inbound, cluster, transport: Vec::new() }
        })
    };
    let root = spawn_root::<SupervisorActor>(&tree.register("node", None), vec![supervisor]).await.unwrap();
    TestNode { links, node, tree, node_state, _root: root }
}

async fn pair() -> (Arc<MemoryNetwork>, TestNode, TestNode) {
    let wire = Arc::new(MemoryNetwork::default());
    let (one, two) = (end(1, 2, &wire).await, end(2, 1, &wire).await);
    wait_for_state(&one, 2, &PeerState::Connected).await;
    wait_for_state(&two, 1, &PeerState::Connected).await;
    (wire, one, two)
}

async fn wait_for_state(end: &TestNode, peer: u64, state: &PeerState) {
    let mut report = end.links.watch(NodeId(peer)).unwrap();
    let reached = report.wait_for(|report| report.state == *state);
    tokio::time::timeout(Duration::from_secs(30), reached)
        .await
        .expect("timed out waiting for the link state")
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_raft_messages_shares_a_frame() {
    let (wire, one, two) = pair().await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let before = wire.frames.load(Ordering::Relaxed);
    for shard in 0..64 {
        one.links.raft(NodeId(2), ShardId(shard), Bytes::from_static(b"tick"), true);
    }
    tokio::time::sleep(Duration::from_millis(2)).await;
    assert_eq!(two.node.received.lock().unwrap().len(), 64);
    assert!(wire.frames.load(Ordering::Relaxed) - before <= 2, "64 messages should fit in at most two frames");
}

#[tokio::test(start_paused = true)]
async fn only_a_busy_link_delays_messages_to_batch_them() {
    let (_wire, one, _two) = pair().await;
    tokio::time::sleep(2 * LINK_FLUSH_BURST * LINK_LINGER).await;
    // The clock is paused, so it advances only if a message waits for a timer.
    let started = tokio::time::Instant::now();
    for _ in 0..LINK_FLUSH_BURST / 2 {
        one.call(2).await.unwrap();
    }
    assert_eq!(started.elapsed(), Duration::ZERO);
    for _ in 0..4 * LINK_FLUSH_BURST {
        one.call(2).await.unwrap();
    }
    assert!(started.elapsed() >= 2 * LINK_FLUSH_BURST * LINK_LINGER);
}

#[tokio::test(start_paused = true)]
async fn hello_changes_are_sent_promptly_and_batched() {
    let (_wire, one, _two) = pair().await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let before = one.node.hellos.load(Ordering::Relaxed);
    for _ in 0..16 {
        one.node.news.send_modify(|news| *news += 1);
        tokio::task::yield_now().await;
    }
    tokio::time::sleep(LINK_NOTIFY_LINGER * 2).await;
    let message = one.node.hellos.load(Ordering::Relaxed) - before;
    assert_eq!(message, 1, "the hello should be polled once within {:?}", LINK_NOTIFY_LINGER * 2);
}

#[tokio::test(start_paused = true)]
async fn call_returns_a_response_a_fault_or_unanswered() {
    let (_wire, one, _two) = pair().await;
    let call = |method| one.links.call(NodeId(2), method, Bytes::from(vec![7; 600_000]), Duration::from_secs(1));
    assert_eq!(call(RpcMethod::Append).await.unwrap().len(), 600_000);
    let refused = call(RpcMethod::Records).await.unwrap_err();
    let fault = RpcFault::application(Bytes::from_static(b"not now"));
    assert_eq!(refused, PeerRpcError::Fault { node: NodeId(2), fault });
    let forgotten = call(RpcMethod::Scan).await.unwrap_err();
    assert_eq!(forgotten, PeerRpcError::Fault { node: NodeId(2), fault: RpcFault::of(RpcFaultCode::Unanswered) });
    let nobody = one.links.call(NodeId(9), RpcMethod::Append, Bytes::new(), Duration::from_secs(1)).await;
    assert_eq!(nobody, Err(PeerRpcError::Unreachable(NodeId(9))));
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_suspected_peer_fail_immediately_until_it_reconnects() {
    let (wire, one, _two) = pair().await;
    *wire.cut.lock().unwrap() = true;
    let waiting = one.links.call(NodeId(2), RpcMethod::Append, Bytes::new(), Duration::from_secs(60));
    assert_eq!(waiting.await, Err(PeerRpcError::Timeout(NodeId(2))), "the request was sent, so its outcome is unknown");
    wait_for_state(&one, 2, &PeerState::Suspected).await;
    assert!(wire.reconnects.load(Ordering::Relaxed) > 0);
    let started = tokio::time::Instant::now();
    let refused = one.links.call(NodeId(2), RpcMethod::Append, Bytes::new(), Duration::from_secs(60)).await;
    assert_eq!(refused, Err(PeerRpcError::Unreachable(NodeId(2))));
    assert_eq!(started.elapsed(), Duration::ZERO);
    *wire.cut.lock().unwrap() = false;
    wait_for_state(&one, 2, &PeerState::Connected).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_link_that_panics_is_replaced_under_the_same_handle() {
    let (_wire, one, two) = pair().await;
    one.tree.crash("peer-link-2").unwrap();
    tokio::time::timeout(Duration::from_secs(5), async {
        while one.record("peer-link-2").unwrap().restarts() == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .expect("the peer link should restart");
    one.wait_for_successful_call(2).await;
    two.links.raft(NodeId(1), ShardId(1), Bytes::from_static(b"after"), true);
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(one.node.received.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn rejected_handshake_is_reported_with_the_reason() {
    let wire = Arc::new(MemoryNetwork::default());
    let (one, two) = (end(1, 2, &wire).await, end(2, 1, &wire).await);
    *two.node.refuse.lock().unwrap() = true;
    wait_for_state(&two, 1, &PeerState::Refused("another cluster".to_owned())).await;
    wait_for_state(&one, 2, &PeerState::Refused("the peer rejects this node: another cluster".to_owned())).await;
    *two.node.refuse.lock().unwrap() = false;
    wait_for_state(&one, 2, &PeerState::Connected).await;
    assert_eq!(one.node.states.lock().unwrap().last(), Some(&PeerState::Connected));
}

fn unroutable_frames(links: &PeerLinks) -> u64 {
    links.shared.unroutable_frames.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn unroutable_frames_are_counted() {
    let (_wire, one, _two) = pair().await;
    one.links.receive_frame(PeerFrame { header: Bytes::from_static(b"?"), payload: Bytes::new() });
    assert_eq!(unroutable_frames(&one.links), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_a_peer_from_when_it_is_added_until_it_is_removed() {
    let wire = Arc::new(MemoryNetwork::default());
    let (one, two) = (start_node(1, &[], &wire).await, start_node(2, &[1], &wire).await);
    assert_eq!(one.call(2).await, Err(PeerRpcError::Unreachable(NodeId(2))));
    apply_and_publish(&one.node_state, &add_node_command(NodeId(2), "somewhere:2"));
    one.wait_for_peers(&[2]).await;
    for (end, peer) in [(&one, 2), (&two, 1)] {
        wait_for_state(end, peer, &PeerState::Connected).await;
    }
    assert_eq!(one.links.peers()[0].address, "somewhere:2");
    assert_eq!(one.call(2).await.unwrap(), "x");
    assert_eq!(two.call(1).await.unwrap(), "x");

    let (link, mut report) = (one.record("peer-link-2").unwrap(), one.links.watch(NodeId(2)).unwrap());
    apply_and_publish(&one.node_state, &ClusterCommand::DrainNode { node: NodeId(2) });
    apply_and_publish(&one.node_state, &ClusterCommand::RemoveNode { node: NodeId(2) });
    one.wait_for_peers(&[]).await;
    assert_eq!(one.call(2).await, Err(PeerRpcError::Unreachable(NodeId(2))));
    while report.changed().await.is_ok() {}
    assert_eq!(report.borrow().state, PeerState::Closed);
    assert_eq!(link.state(), ActorState::Stopped);
    assert!(one.record("peer-link-2").is_none(), "the peer link should be removed from the supervision tree");
    assert_eq!(one.node.states.lock().unwrap().last(), Some(&PeerState::Closed));
    let strays = unroutable_frames(&one.links);
    wait_for_state(&two, 1, &PeerState::Suspected).await;
    assert!(unroutable_frames(&one.links) > strays, "frames from a removed node should be dropped");
    assert!(one.record("peer-link-2").is_none());
}

#[tokio::test(start_paused = true)]
async fn restarted_supervisor_uses_the_current_peer_set() {
    let wire = Arc::new(MemoryNetwork::default());
    let one = start_node(1, &[2], &wire).await;
    let others = [start_node(2, &[1], &wire).await, start_node(3, &[1], &wire).await, start_node(4, &[1], &wire).await];
    apply_and_publish(&one.node_state, &add_node_command(NodeId(3), "nowhere:3"));
    one.wait_for_successful_call(2).await;
    one.wait_for_successful_call(3).await;
    one.tree.crash(SUPERVISOR).unwrap();
    while one.record(SUPERVISOR).unwrap().state() != ActorState::BackingOff {
        tokio::task::yield_now().await;
    }
    apply_and_publish(&one.node_state, &ClusterCommand::RemoveNode { node: NodeId(3) });
    apply_and_publish(&one.node_state, &add_node_command(NodeId(4), "nowhere:4"));
    one.wait_for_peers(&[2, 4]).await;
    assert_eq!(one.record(SUPERVISOR).unwrap().restarts(), 1);
    one.wait_for_successful_call(2).await;
    one.wait_for_successful_call(4).await;
    assert_eq!(one.call(3).await, Err(PeerRpcError::Unreachable(NodeId(3))));
    apply_and_publish(&one.node_state, &add_node_command(NodeId(5), "nowhere:5"));
    one.wait_for_peers(&[2, 4, 5]).await;
    assert!(one.record("peer-link-3").is_none());
    wait_for_state(&others[1], 1, &PeerState::Suspected).await;
}
