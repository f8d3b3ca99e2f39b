//! Network partitions. Each node runs in its own network namespace on a shared bridge, and links are cut in both directions, in one
//! direction, or one at a time. A minority must refuse requests, a majority must keep working, and no record may be lost or duplicated after
//! the links heal.
//!
//! Creating namespaces needs root, so these tests run only with `--include-ignored`.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, now, wait_until};
use hyper::StatusCode;
use millpond_client::http::{PushStreamEncoder, encode};

/// An unused MAC address. Frames sent to it are silently dropped.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:ff";

fn ip(words: &str) -> Result<(), String> {
    let output = Command::new("ip").args(words.split(' ')).output().map_err(|error| format!("ip: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(format!("ip {words}: {}", stderr.trim())) }
}

/// A bridge with one network namespace per node. The host is on the bridge too, and reaches every node regardless of cuts. The bridge's
/// name reserves its subnet. A bridge left behind by a dead process is reclaimed.
struct Bridge {
    number: u32,
    nodes: u64,
}

impl Bridge {
    fn build(nodes: u64) -> Self {
        let mut why = String::new();
        let free = (0..250).map(|offset| (std::process::id() + offset) % 250).find(|number| {
            let alias = Path::new("/sys/class/net").join(format!("mpbr-{number}")).join("ifalias");
            let left = fs::read_to_string(alias).is_ok_and(|pid| !Path::new("/proc").join(pid.trim()).exists());
            if left {
                drop(Self { number: *number, nodes: 16 });
            }
            ip(&format!("link add name mpbr-{number} type bridge")).map_err(|stderr| why = stderr).is_ok()
        });
        let built = free.ok_or(why).and_then(|number| {
            let bridge = Self { number, nodes };
            bridge.attach_nodes().map(|()| bridge)
        });
        built.unwrap_or_else(|why| panic!("cannot create network namespaces; run the test as root: {why}"))
    }

    fn attach_nodes(&self) -> Result<(), String> {
        let Self { number, nodes } = *self;
        ip(&format!("link set dev mpbr-{number} alias {}", std::process::id()))?;
        ip(&format!("addr add 10.217.{number}.254/24 dev mpbr-{number}"))?;
        ip(&format!("link set mpbr-{number} up"))?;
        for id in 1..=nodes {
            let (space, outer) = (self.namespace(id), format!("mpv-{number}-{id}"));
            ip(&format!("netns add {space}"))?;
            ip(&format!("link add {outer} type veth peer name eth0 netns {space}"))?;
            ip(&format!("link set {outer} master mpbr-{number} up"))?;
            ip(&format!("-n {space} link set lo up"))?;
            ip(&format!("-n {space} addr add {}/24 dev eth0", self.address(id)))?;
            ip(&format!("-n {space} link set eth0 up"))?;
        }
        Ok(())
    }

    fn namespace(&self, id: u64) -> String {
        format!("mp-{}-{id}", self.number)
    }

    fn address(&self, id: u64) -> String {
        format!("10.217.{}.{id}", self.number)
    }

    /// Drops the packets from `from` to `to`. The other direction stays open.
    fn cut_one_way(&self, from: u64, to: u64) {
        let (space, to) = (self.namespace(from), self.address(to));
        ip(&format!("-n {space} neigh replace {to} lladdr {BLACKHOLE_MAC} nud permanent dev eth0")).unwrap();
    }

    fn cut(&self, one: u64, other: u64) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Restores all links.
    fn heal(&self) {
        for id in 1..=self.nodes {
            ip(&format!("-n {} neigh flush dev eth0 nud permanent", self.namespace(id))).unwrap();
        }
    }

    /// Prepares a cluster whose nodes run in the namespaces.
    fn world(&self) -> TestCluster {
        let mut world = TestCluster::prepare_with(self.nodes, "insecure = true\n", "");
        let path = world.dir.path().join("cluster.toml");
        let text = fs::read_to_string(&path).unwrap();
        let mut blocks = text.split("[[nodes]]");
        let mut cluster = blocks.next().unwrap().to_owned();
        for (id, block) in (1..).zip(blocks) {
            cluster.push_str("[[nodes]]");
            cluster.push_str(&block.replace("127.0.0.1", &self.address(id)));
        }
        fs::write(&path, cluster).unwrap();
        for node in &mut world.cluster.nodes {
            node.url = node.url.replace("127.0.0.1", &self.address(node.id));
            node.wrapper = ["ip", "netns", "exec", &self.namespace(node.id)].map(Into::into).into();
        }
        world
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        // Ignore errors for anything that does not exist. Deleting a namespace also deletes its end of the veth pair.
        for id in 1..=self.nodes {
            let _ = ip(&format!("netns del {}", self.namespace(id)));
        }
        let _ = ip(&format!("link del mpbr-{}", self.number));
    }
}

impl TestCluster {
    /// Checks that a node returns 503 for a push to every shard and for a query.
    async fn assert_unavailable(&self, id: u64) {
        let streams = (0..64).map(|number| {
            let mut stream = PushStreamEncoder::new(format!(r#"{{service_name="nobody",number="{number}"}}"#));
            stream.push(now(), "for a majority", []);
            stream
        });
        let streams: Vec<PushStreamEncoder> = streams.collect();
        let query = "/loki/api/v1/query_range?query=%7Bservice_name%3D%22producer%22%7D&limit=10";
        let content = [("content-type", "application/x-protobuf")];
        let pushed = self.post_with(id, "/loki/api/v1/push", &content, encode(&streams)).await;
        assert_eq!(pushed.status, StatusCode::SERVICE_UNAVAILABLE, "a push: {}", pushed.text());
        let request = self.get(id, query).await;
        assert_eq!(request.status, StatusCode::SERVICE_UNAVAILABLE, "a query: {}", request.text());
    }

    /// Waits until a node's readiness equals `wanted`.
    async fn wait_for_readiness(&self, id: u64, wanted: bool) {
        wait_until("the node reports the expected readiness", WAIT_TIMEOUT, || async {
            let answer = self.get(id, "/ready").await;
            if answer.status.is_success() == wanted { Ok(()) } else { Err(answer.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, for network namespaces"]
async fn a_minority_returns_503_while_the_majority_continues_and_no_record_is_lost() {
    let bridge = Bridge::build(3);
    let mut world = bridge.world();
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::fixed_rate());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    for isolated in [1, 2] {
        let others: Vec<u64> = (1..=3).filter(|id| *id != isolated).collect();
        others.iter().for_each(|other| bridge.cut(isolated, *other));
        // Check immediately, while the node may still consider itself the leader of its shards.
        world.assert_unavailable(isolated).await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        world.wait_for_readiness(isolated, false).await;
        world.assert_unavailable(isolated).await;
        let worst = producers.take_worst();
        println!("node {isolated} was isolated; worst request to the majority: {worst:?}");
        bridge.heal();
        world.wait_for_readiness(isolated, true).await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    let produced = producers.stop().await;
    world.verify(&produced).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, for network namespaces"]
async fn one_way_and_single_link_cuts_neither_block_writes_nor_lose_records() {
    let bridge = Bridge::build(3);
    let mut world = bridge.world();
    world.start_all().await;
    let producers = Producers::start(&world.cluster, Load::fixed_rate());
    producers.wait_for_progress(WAIT_TIMEOUT).await;
    let cuts: [(&str, &[(u64, u64)]); 4] = [
        ("node 1 cannot send", &[(1, 2), (1, 3)]),
        ("node 2 cannot receive", &[(1, 2), (3, 2)]),
        ("node 3 cannot send to node 1", &[(3, 1)]),
        ("nodes 1 and 2 cannot reach each other, but both reach node 3", &[(1, 2), (2, 1)]),
    ];
    for (what, cuts) in cuts {
        cuts.iter().for_each(|(from, to)| bridge.cut_one_way(*from, *to));
        producers.wait_for_progress(WAIT_TIMEOUT).await;
        wait_until(&format!("writes need no retries although {what}"), WAIT_TIMEOUT, || async {
            producers.take_worst();
            for _ in 0..10 {
                producers.wait_for_progress(WAIT_TIMEOUT).await;
            }
            let worst = producers.take_worst();
            if worst.attempts == 1 { Ok(()) } else { Err(format!("{worst:?}")) }
        })
        .await;
        bridge.heal();
        for id in 1..=3 {
            world.wait_for_readiness(id, true).await;
        }
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
    let produced = producers.stop().await;
    world.verify(&produced).await;
}
