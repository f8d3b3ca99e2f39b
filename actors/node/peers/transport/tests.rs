//! Tests of the transport between real processes on loopback. The test binary runs itself as the nodes.
//!
//! A child reads commands from stdin, one per line, and prints events to stdout. The parent synchronizes on these lines and never relies
//! only on sleeping.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond_core::cluster::{ClusterCommand as Change, ClusterState};
use millpond_core::id::ShardId;
use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::peers::links::tests::{StubEnv, add_node_command, apply_and_publish, single_node_cluster};
use crate::peers::links::{
    LinksActor, LinksArguments, PeerState, PeerTrafficHandler, RpcFault, RpcMethod, RpcResponder,
};
use crate::runtime::clock::Clock;
use crate::runtime::env::knobs::TuningParameters;
use crate::runtime::env::{BlockingExecutor, Env, ProcessHalter};
use crate::runtime::supervision::{TreeIdentity, spawn_root};
use tokio::sync::watch;

const CONFIG: &str = "MILLPOND_TRANSPORT_CHILD";
/// A placeholder address for a node that is missing from a child's configuration.
const NOT_CONFIGURED: &str = "-";
const MIB: u64 = 1 << 20;

/// A counter as the source of randomness, which is enough for jitter.
#[derive(Debug, Default)]
struct CounterRandom(AtomicU64);

impl RandomSource for CounterRandom {
    fn next_u64(&self) -> u64 {
        self.0.fetch_add(97, Ordering::Relaxed)
    }
}

/// A handler that prints events, counts the bytes of Raft messages, and echoes `Append` requests.
struct PrintingInbound {
    received: Arc<AtomicU64>,
}

fn print_event(line: &str) {
    println!("@ {line}");
}

impl PeerTrafficHandler for PrintingInbound {
    fn raft(&self, _: NodeId, batch: Vec<(ShardId, Bytes)>) {
        let bytes: usize = batch.iter().map(|(_, message)| message.len()).sum();
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn call(&self, _: NodeId, method: RpcMethod, body: Bytes, answer: RpcResponder) {
        answer.send(if method == RpcMethod::Append { Ok(body) } else { Err(RpcFault::application(body)) });
    }

    fn validate_hello(&self, _: NodeId, hello: Bytes) -> Result<(), String> {
        if hello == "good" { Ok(()) } else { Err("bad hello".to_owned()) }
    }

    fn local_hello(&self) -> Bytes {
        Bytes::from_static(b"good")
    }

    fn subscribe_hello_changes(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }

    fn peer_state_changed(&self, peer: NodeId, state: PeerState) {
        print_event(&format!("changed {peer} {state:?}"));
    }

    fn peer_unresponsive(&self, _: NodeId) {}

    fn peer_restarted(&self, peer: NodeId, _: BootId) {
        print_event(&format!("restarted {peer}"));
    }
}

/// The entry point of a child process, not a real test.
#[test]
fn transport_child() {
    let Ok(config) = std::env::var(CONFIG) else { return };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(child(&config));
}

async fn child(config: &str) {
    let fields: Vec<&str> = config.split(' ').collect();
    let node = NodeId(fields[0].parse().unwrap());
    let boot = BootId(fields[1].parse().unwrap());
    let addresses = fields[4..].iter().enumerate().map(|(at, address)| (NodeId(at as u64 + 1), (*address).to_owned()));
    let (own, peers): (Vec<_>, Vec<_>) =
        addresses.filter(|(_, address)| address != NOT_CONFIGURED).partition(|(peer, _)| *peer == node);
    let listen = own[0].1.parse().unwrap();
    let nothing = Arc::new(StubEnv);
    let clock = Arc::clone(&nothing) as Arc<dyn Clock>;
    let identity = TreeIdentity { node, name: format!("node-{node}"), boot };
    let tree = SupervisionTreeHandle::new(identity, Arc::clone(&clock), true);
    let links = PeerLinks::new(node, &tree, &peers);
    let random: Arc<dyn RandomSource> = Arc::new(CounterRandom::default());
    let config = TransportConfig {
        node,
        boot,
        cluster: fields[2].to_owned(),
        cookie: fields[3].to_owned(),
        listen,
        random: Arc::clone(&random),
        tls: None,
    };
    let transport = Transport::new(config, &tree, &links);
    let env = Env {
        stores: Arc::new(crate::runtime::host::stores::SystemStores::default()),
        receivers: Arc::new(crate::runtime::host::receivers::HttpReceivers::default()),
        node,
        boot,
        clock,
        random,
        disk: Arc::clone(&nothing) as _,
        peers: transport.peers(),
        blocking: Arc::clone(&nothing) as Arc<dyn BlockingExecutor>,
        halt: nothing as Arc<dyn ProcessHalter>,
        knobs: TuningParameters::default(),
    };
    let received = Arc::new(AtomicU64::new(0));
    let inbound: Arc<dyn PeerTrafficHandler> = Arc::new(PrintingInbound { received: Arc::clone(&received) });
    let node_state = watch::Sender::new(Arc::new(single_node_cluster(node)));
    let (links_of, cluster, transport) = (links.clone(), node_state.subscribe(), transport.specs());
    let arguments = LinksArguments { links: links_of, env, inbound, cluster, transport };
    // Print `started` before starting the actors, so that it precedes any connection event.
    print_event("started");
    let _root = spawn_root::<LinksActor>(&tree.register(SUPERVISOR, None), arguments).await.unwrap();
    let (lines, mut commands) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            if lines.send(line.unwrap()).is_err() {
                return;
            }
        }
    });
    while let Some(command) = commands.recv().await {
        run_command(&command, &links, &tree, &node_state, &received).await;
    }
}

async fn run_command(
    command: &str,
    links: &PeerLinks,
    tree: &SupervisionTreeHandle,
    node_state: &watch::Sender<Arc<ClusterState>>,
    received: &AtomicU64,
) {
    let words: Vec<&str> = command.split(' ').collect();
    match words[..] {
        ["bulk", peer] => drop(tokio::spawn(bulk(links.clone(), NodeId(peer.parse().unwrap())))),
        ["call", peer] => {
            let (body, began) = (Bytes::from(vec![3; 300_000]), Instant::now());
            let answer = links.call(NodeId(peer.parse().unwrap()), RpcMethod::Append, body, WAIT / 6).await;
            print_event(&answer.map_or_else(
                |error| format!("call failed {error:?} after {:?}", began.elapsed()),
                |body| format!("call answered {}", body.len()),
            ));
        }
        ["crash", actor] => {
            tree.crash(actor).unwrap();
            print_event("crashed");
        }
        ["received"] => print_event(&format!("received {}", received.load(Ordering::Relaxed))),
        ["admit", peer, address] => {
            apply_and_publish(node_state, &add_node_command(NodeId(peer.parse().unwrap()), address))
        }
        ["remove", peer] => apply_and_publish(node_state, &Change::RemoveNode { node: NodeId(peer.parse().unwrap()) }),
        ["connection"] => print_event(&format!("connection {:?}", links.peers()[0].connection)),
        ["reports"] => print_event(&format!("reports {:?}", links.peers())),
        ["idle", seconds] => {
            let before = cpu();
            tokio::time::sleep(Duration::from_secs(seconds.parse().unwrap())).await;
            print_event(&format!("idle {}", cpu() - before));
        }
        ["cpu"] => print_event(&format!("cpu {}", cpu())),
        _ => panic!("unknown command {command:?}"),
    }
}

/// Returns the user and system CPU time of this process in milliseconds.
fn cpu() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap();
    let after_name = stat.rsplit(") ").next().unwrap();
    let fields: Vec<&str> = after_name.split(' ').collect();
    (fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()) * 10
}

/// Sends bulk data forever, faster than the link can transmit it.
async fn bulk(links: PeerLinks, peer: NodeId) {
    let message = Bytes::from(vec![1; 128 << 10]);
    loop {
        for _ in 0..16 {
            links.raft(peer, ShardId(1), message.clone(), false);
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// A node running in a child process.
struct NodeProcess {
    child: Child,
    commands: ChildStdin,
    lines: Receiver<String>,
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl NodeProcess {
    fn start(node: u64, boot: u64, cluster: &str, cookie: &str, addresses: &[String]) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "peers::transport::tests::transport_child", "--nocapture", "--test-threads", "1"])
            .env(CONFIG, format!("{node} {boot} {cluster} {cookie} {}", addresses.join(" ")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (send, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // The test harness prints a prefix on the same line as the child's first output.
                if let Some((_, message)) = line.split_once("@ ")
                    && send.send(message.to_owned()).is_err()
                {
                    return;
                }
            }
        });
        let commands = child.stdin.take().unwrap();
        let mut node = Self { child, commands, lines };
        node.wait_for_line("started");
        node
    }

    fn send_command(&mut self, command: &str) {
        writeln!(self.commands, "{command}").unwrap();
    }

    /// Waits for a line with the prefix `start`.
    fn wait_for_line(&mut self, start: &str) -> String {
        let began = Instant::now();
        loop {
            match self.lines.recv_timeout(WAIT.saturating_sub(began.elapsed())) {
                Ok(line) if line.starts_with(start) => return line,
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => {
                    self.send_command("reports");
                    let rest: Vec<String> = std::iter::from_fn(|| self.lines.recv_timeout(WAIT / 6).ok()).collect();
                    panic!("expected {start:?} within {WAIT:?}, got {rest:#?}");
                }
                Err(RecvTimeoutError::Disconnected) => panic!("the child exited before printing {start:?}"),
            }
        }
    }

    fn ask(&mut self, command: &str, start: &str) -> String {
        self.send_command(command);
        self.wait_for_line(start)
    }

    fn ask_number(&mut self, command: &str) -> u64 {
        let word = command.split(' ').next().unwrap().to_owned();
        self.ask(command, &word).rsplit(' ').next().unwrap().parse().unwrap()
    }

    /// Waits until the node has received at least `bytes` of bulk data.
    fn wait_for_bytes(&mut self, bytes: u64) {
        let began = Instant::now();
        while self.ask_number("received") < bytes {
            assert!(began.elapsed() < WAIT, "timed out waiting for bulk data");
        }
    }

    fn call_until_answered(&mut self, peer: u64) {
        let began = Instant::now();
        while self.ask(&format!("call {peer}"), "call") != "call answered 300000" {
            assert!(began.elapsed() < WAIT, "the link to node {peer} did not recover");
        }
    }

    fn connected(&mut self, peer: u64) {
        self.wait_for_line(&format!("changed {peer} Connected"));
    }

    /// Waits until the node's last connection error contains `why`.
    fn wait_for_connection_error(&mut self, why: &str) {
        let began = Instant::now();
        while !self.ask("connection", "connection").contains(why) {
            assert!(began.elapsed() < WAIT, "timed out waiting for the error {why:?}");
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    fn resident_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
    }
}

/// Only ends a test that hangs. `bench failover` judges how long a node takes to reconnect.
const WAIT: Duration = Duration::from_secs(60);

/// Returns unused loopback addresses. The process id is in the host, and the ports are below those that the kernel assigns, so nothing
/// takes an address while its node is down. A probe would stay bound in a child that another test is just starting.
fn addresses(count: usize) -> Vec<String> {
    static NEXT_PORT: AtomicU64 = AtomicU64::new(11_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let next = || format!("127.{}.{middle}.{low}:{}", high + 64, NEXT_PORT.fetch_add(1, Ordering::Relaxed));
    std::iter::repeat_with(next).take(count).collect()
}

fn start(node: u64, boot: u64, addresses: &[String]) -> NodeProcess {
    NodeProcess::start(node, boot, "test", "cookie", addresses)
}

fn pair(addresses: &[String]) -> (NodeProcess, NodeProcess) {
    let (mut one, mut two) = (start(1, 1, addresses), start(2, 1, addresses));
    one.connected(2);
    two.connected(1);
    (one, two)
}

#[test]
fn three_processes_connect_and_exchange_calls() {
    let addresses = addresses(3);
    let mut nodes: Vec<NodeProcess> = (1..=3).map(|node| start(node, 1, &addresses)).collect();
    for (at, node) in nodes.iter_mut().enumerate() {
        let mut missing: Vec<u64> = (1..=3).filter(|peer| *peer != at as u64 + 1).collect();
        while !missing.is_empty() {
            let line = node.wait_for_line("changed");
            missing.retain(|peer| line != format!("changed {peer} Connected"));
        }
    }
    assert_eq!(nodes[0].ask("call 3", "call"), "call answered 300000");
    assert_eq!(nodes[2].ask("call 1", "call"), "call answered 300000");
    assert_eq!(nodes[1].ask("call 3", "call"), "call answered 300000");
}

#[test]
fn killed_process_reconnects_whichever_side_dials() {
    let addresses = addresses(2);
    let (mut one, mut two) = pair(&addresses);
    for boot in 2..5 {
        two.kill();
        two = start(2, boot, &addresses);
        two.connected(1);
        one.wait_for_line("restarted 2");
        one.connected(2);
        one.kill();
        one = start(1, boot, &addresses);
        one.connected(2);
        two.wait_for_line("restarted 1");
        two.connected(1);
        assert_eq!(one.ask("call 2", "call"), "call answered 300000");
        assert_eq!(two.ask("call 1", "call"), "call answered 300000");
    }
}

#[test]
fn paused_peer_does_not_grow_memory_and_reconnects() {
    let addresses = addresses(2);
    let (mut one, mut two) = pair(&addresses);
    one.send_command("bulk 2");
    two.wait_for_bytes(64 * MIB);
    let before = one.resident_bytes();
    two.signal(Signal::STOP);
    one.wait_for_line("changed 2 Suspected");
    // The sender keeps queueing bulk data for several seconds. It must report no events in that time.
    assert_eq!(one.lines.recv_timeout(Duration::from_secs(6)), Err(RecvTimeoutError::Timeout));
    let grown = one.resident_bytes().saturating_sub(before);
    assert!(grown < 64 * MIB, "the sender grew by {grown} bytes");
    two.signal(Signal::CONT);
    // Wait for the reconnection on the sending node, because the paused node may not have noticed that it was disconnected.
    one.connected(2);
    let came = two.ask_number("received");
    two.wait_for_bytes(came + 64 * MIB);
    assert!(two.resident_bytes() < 256 * MIB);
}

#[test]
fn paused_dialling_node_reconnects() {
    let addresses = addresses(2);
    let (mut one, mut two) = pair(&addresses);
    one.signal(Signal::STOP);
    two.wait_for_line("changed 1 Suspected");
    assert!(matches!(two.lines.recv_timeout(Duration::from_secs(4)), Err(RecvTimeoutError::Timeout)));
    one.signal(Signal::CONT);
    two.connected(1);
    // The resumed node has heard nothing for seconds, so it may still replace its link, which ends the calls in flight.
    two.call_until_answered(1);
    one.call_until_answered(2);
}

#[test]
fn link_recovers_after_a_peer_link_or_connector_crash() {
    let addresses = addresses(2);
    let (mut one, mut two) = pair(&addresses);
    for actor in ["peer-link-2", "connector"] {
        assert_eq!(one.ask(&format!("crash {actor}"), "crashed"), "crashed");
        one.call_until_answered(2);
        assert_eq!(two.ask("call 1", "call"), "call answered 300000");
    }
}

#[test]
fn wrong_cluster_name_or_cookie_is_rejected_with_a_reason() {
    let addresses = addresses(2);
    let _two = start(2, 1, &addresses);
    let why = |cluster: &str, cookie: &str| {
        let mut one = NodeProcess::start(1, 1, cluster, cookie, &addresses);
        let began = Instant::now();
        loop {
            let message = one.ask("connection", "connection");
            if message != "connection None" {
                return message;
            }
            assert!(began.elapsed() < WAIT, "no connection error was reported");
        }
    };
    assert!(why("other", "cookie").contains("cluster with a different name"));
    assert!(why("test", "other").contains("cookie"));
}

const UNKNOWN_NODE_ERROR: &str = "does not know this node";

/// Returns an address list in which only `node` itself is configured.
fn only_own_address(node: usize, addresses: &[String]) -> Vec<String> {
    let own =
        |(at, address): (usize, &String)| if at + 1 == node { address.clone() } else { NOT_CONFIGURED.to_owned() };
    addresses.iter().enumerate().map(own).collect()
}

#[test]
fn added_node_connects_whichever_side_dials() {
    for (old, new) in [(1, 2), (2, 1)] {
        let addresses = addresses(2);
        let mut there = start(old, 1, &only_own_address(usize::try_from(old).unwrap(), &addresses));
        let mut comes = start(new, 1, &addresses);
        comes.wait_for_connection_error(UNKNOWN_NODE_ERROR);
        let address = &addresses[usize::try_from(new).unwrap() - 1];
        there.send_command(&format!("admit {new} {address}"));
        there.connected(new);
        comes.connected(old);
        assert_eq!(there.ask(&format!("call {new}"), "call"), "call answered 300000");
        assert_eq!(comes.ask(&format!("call {old}"), "call"), "call answered 300000");

        there.ask("crash connector", "crashed");
        comes.kill();
        there.wait_for_line(&format!("changed {new} Suspected"));
        comes = start(new, 2, &addresses);
        comes.connected(old);
        there.connected(new);
        assert_eq!(comes.ask(&format!("call {old}"), "call"), "call answered 300000");
    }
}

#[test]
fn removed_node_is_disconnected_and_cannot_reconnect() {
    for (stays, goes) in [(1, 2), (2, 1)] {
        let addresses = addresses(2);
        let mut remaining = start(stays, 1, &only_own_address(usize::try_from(stays).unwrap(), &addresses));
        let mut removed = start(goes, 1, &addresses);
        let address = &addresses[usize::try_from(goes).unwrap() - 1];
        remaining.send_command(&format!("admit {goes} {address}"));
        remaining.connected(goes);
        removed.connected(stays);

        remaining.send_command(&format!("remove {goes}"));
        remaining.wait_for_line(&format!("changed {goes} Closed"));
        let unreachable = |node| format!("call failed Unreachable(NodeId({node}))");
        assert!(
            remaining.ask(&format!("call {goes}"), "call").starts_with(&unreachable(goes)),
            "the removed node should be unreachable"
        );
        // The remaining node closes the session before the removed node's failure detector times out.
        removed.wait_for_connection_error(UNKNOWN_NODE_ERROR);
        removed.wait_for_line(&format!("changed {stays} Suspected"));
        remaining.ask("crash connector", "crashed");
        removed.kill();
        removed = start(goes, 2, &addresses);
        removed.wait_for_connection_error(UNKNOWN_NODE_ERROR);
        assert_eq!(remaining.ask("reports", "reports"), "reports []");
        assert!(
            removed.ask(&format!("call {stays}"), "call").starts_with(&unreachable(stays)),
            "the removed node should have no route"
        );
    }
}
