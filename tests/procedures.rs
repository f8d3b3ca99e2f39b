//! Runs every procedure in `docs/SECURITY.md` on three secured nodes, using the commands from that page.

mod page;
mod recovery;

use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::harness::{Load, Producers, TestCluster, WAIT_TIMEOUT, wait_until};
use futures_util::StreamExt as _;
use millpond_actors::security::tls::client_config;
use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_testbed::local::reserve_ports;
use millpond_testbed::observe::is_ready;
use page::{Shell, blocks};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const SECURING: &str = "Secure a running cluster";
const SYSLOG: u16 = 5514;
const FORWARD: u16 = 5224;
const WHOAMI: &[u8] = b"GET /api/v1/whoami HTTP/1.1\r\nhost: localhost\r\n\r\n";

/// Returns the TLS settings of a client that presents `NAME.pem`, read from the current files.
fn tls_config_for(shell: &Shell, name: &str) -> ClientConfig {
    let (certificate, key) = (shell.file(&format!("{name}.pem")), shell.file(&format!("{name}.key")));
    client_config(Some(&shell.file("tls/authority.pem")), Some((&certificate, &key))).unwrap()
}

fn url(shell: &Shell, node: u16, path: &str) -> String {
    format!("https://127.0.0.1:{}{path}", shell.port(3100 + node))
}

async fn wait_for_200(shell: &Shell, nodes: RangeInclusive<u16>, path: &str) {
    let client = Client::with_credentials(WAIT_TIMEOUT, Credentials::new(tls_config_for(shell, "tls/admin")));
    for node in nodes {
        wait_until(&format!("node {node} serves {path}"), WAIT_TIMEOUT, async || {
            let answer = client.get(&url(shell, node, path)).await.map_err(|error| error.to_string());
            let log = || shell.read(&format!("node-{node}.log"));
            if answer.as_ref().is_ok_and(|answer| answer.status == 200) {
                Ok(())
            } else {
                Err(format!("{answer:?} {}", log()))
            }
        })
        .await;
    }
}

/// Returns, for each of the three nodes, whether it accepts a certificate.
async fn accepted(shell: &Shell, name: &str) -> Vec<bool> {
    let (client, mut accepted) =
        (Client::with_credentials(WAIT_TIMEOUT, Credentials::new(tls_config_for(shell, name))), Vec::new());
    for node in 1..=3 {
        accepted.push(client.get(&url(shell, node, "/api/v1/whoami")).await.is_ok_and(|answer| answer.status == 200));
    }
    accepted
}

/// Repeats a command until its output contains `words` at least `times` times.
async fn wait_for_output(shell: &Shell, command: &str, words: &str, times: usize) {
    wait_until(&format!("{command} prints {words}"), WAIT_TIMEOUT, async || {
        let printed = shell.attempt(command).await?;
        if printed.matches(words).count() >= times { Ok(()) } else { Err(printed) }
    })
    .await;
}

/// Stores a line using the page's shipper token.
async fn ship(shell: &mut Shell, line: &str) {
    shell.run(&format!("echo {line} > shop.log\nmillpond send shop.log --token-file shipper.token")).await;
}

async fn connect(shell: &Shell, name: &str, port: u16, request: &[u8]) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", shell.port(port))).await.unwrap();
    let connector = TlsConnector::from(Arc::new(tls_config_for(shell, name)));
    let mut stream = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap();
    stream.write_all(request).await.unwrap();
    stream.flush().await.unwrap();
    stream
}

async fn receives_200(stream: &mut TlsStream<TcpStream>) -> bool {
    let mut response = [0; 4_096];
    stream.read(&mut response).await.is_ok() && response.starts_with(b"HTTP/1.1 200")
}

async fn start(shell: &mut Shell) {
    let heading = "Set up a secured cluster";
    let block = shell.take(heading);
    let (create, serve) = block.split_once('\n').unwrap();
    shell.run(create).await;
    fs::write(shell.file("cluster.toml"), shell.with_ports(&shell.read("cluster.toml"))).unwrap();
    let listener = |(name, port)| format!("\n[[listeners]]\nprotocol = \"{name}\"\naddress = \"127.0.0.1:{port}\"\n");
    let listeners = shell.with_ports(&[("syslog", SYSLOG), ("forward", FORWARD)].map(listener).concat());
    fs::write(shell.file("node-1.toml"), shell.read("node-1.toml") + &listeners).unwrap();
    shell.run(serve).await;
    wait_for_200(shell, 1..=3, "/ready").await;
    shell.next(heading).await;
    ship(shell, "first").await;
}

/// Runs the examples for tokens, tenants and the audit log. TOML examples are only validated, because a running node would contact the
/// issuers in them.
async fn examples(shell: &mut Shell) {
    while shell.remaining[0].heading != "Renew certificates" {
        let block = shell.remaining.pop_front().unwrap();
        if block.language == "toml" {
            fs::write(shell.file("example-cluster.toml"), shell.read("cluster.toml") + &block.text).unwrap();
            let node = shell.read("node-2.toml").replace("cluster.toml", "example-cluster.toml");
            fs::write(shell.file("example.toml"), node).unwrap();
            shell.run("millpond config check example.toml").await;
        } else {
            shell.run(&block.text).await;
        }
    }
}

/// Opens one connection of each kind with the write certificate, and waits until node 1 serves them all.
async fn open_streams(shell: &Shell) -> Vec<TlsStream<TcpStream>> {
    let entry = "MESSAGE=open journald\n_SYSTEMD_UNIT=a\n\n";
    let upload = format!(
        "POST /upload HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/vnd.fdo.journal\r\n\
         transfer-encoding: chunked\r\n\r\n{:x}\r\n{entry}\r\n",
        entry.len()
    );
    let forward = ("app", crate::harness::now() / 1_000_000_000, BTreeMap::from([("message", "open forward")]));
    let forward = rmp_serde::to_vec(&forward).unwrap();
    let syslog = b"<14>1 - host app - - - open syslog\n";
    let mut streams = Vec::new();
    for (port, request) in [(3101, upload.as_bytes()), (SYSLOG, syslog), (FORWARD, &forward)] {
        streams.push(connect(shell, "tls/write", port, request).await);
    }
    wait_for_output(shell, r#"millpond query --raw '{service_name=~".+"} |= "open "'"#, "open ", 3).await;
    let mut kept_alive = connect(shell, "tls/write", 3101, WHOAMI).await;
    assert!(receives_200(&mut kept_alive).await);
    streams.push(kept_alive);
    streams
}

async fn renew_and_revoke(shell: &mut Shell) {
    shell.run("millpond certs client write\nmillpond certs client read\ncp tls/read.pem tls/read.key .").await;
    let listed = shell.next("Renew certificates").await;
    assert!(listed.lines().any(|line| line.contains("replaced/read-") && line.ends_with("valid")), "{listed}");
    let streams = open_streams(shell).await;
    let tail = url(shell, 1, "/loki/api/v1/tail?query=%7Bapp%3D%22x%22%7D").replace("https", "wss");
    let (mut tail, _) = Credentials::new(tls_config_for(shell, "read")).open_websocket(&tail).await.unwrap();
    let mut bystander = connect(shell, "tls/read", 3101, WHOAMI).await;
    assert!(receives_200(&mut bystander).await);

    shell.run("millpond certs revoke tls/replaced/read-*.pem").await;
    let listed = shell.next("Revoke a certificate").await;
    assert_eq!(listed.matches("  revoked 20").count(), 2, "{listed}");
    let check = shell.take("Revoke a certificate");
    wait_for_output(shell, &check, "revoked=2", 3).await;
    for mut stream in streams {
        // The node closes the socket without a TLS `close_notify`, which the client reports as an error.
        drop(timeout(WAIT_TIMEOUT, stream.read_to_end(&mut Vec::new())).await.expect("the connection is closed"));
    }
    timeout(WAIT_TIMEOUT, async { while let Some(Ok(_)) = tail.next().await {} }).await.expect("the tail is closed");
    bystander.write_all(WHOAMI).await.unwrap();
    assert!(receives_200(&mut bystander).await, "the renewed certificate with the same name must still work");
    assert_eq!([accepted(shell, "tls/write").await, accepted(shell, "read").await], [[false; 3]; 2]);
    let audit = r#"millpond query '{service_name="millpond-audit"}' --tenant audit"#;
    wait_for_output(shell, audit, "the peer's certificate was revoked", 1).await;
}

async fn rotate(shell: &mut Shell) {
    let heading = "Rotate the CA";
    shell.run("cp tls/admin.pem tls/admin.key .").await;
    shell.next(heading).await;
    let check = shell.take(heading);
    wait_for_output(shell, &check, "authorities=2", 3).await;
    assert!(shell.attempt("millpond certs retire").await.unwrap_err().contains("certs renew"));
    let logs = "cat node-[123].log";
    let changes = shell.run(logs).await.matches("reloaded the certificates").count();
    assert!(!shell.next(heading).await.contains("write.pem"), "a revoked certificate must not be renewed");
    wait_for_output(shell, logs, "reloaded the certificates", changes + 3).await;
    assert_eq!([accepted(shell, "admin").await, accepted(shell, "tls/admin").await], [[true; 3]; 2]);
    assert_eq!(accepted(shell, "tls/write").await, [false; 3]);
    ship(shell, "between").await;
    shell.next(heading).await;
    wait_for_output(shell, &check, "authorities=1", 3).await;
    assert_eq!([accepted(shell, "admin").await, accepted(shell, "tls/write").await], [[false; 3]; 2]);
    assert_eq!(accepted(shell, "tls/admin").await, [true; 3]);
    ship(shell, "after").await;
}

async fn restore(shell: &mut Shell) {
    let heading = "Back up and restore";
    shell.run("millpond tenant set restored --retention 1d").await;
    // The node that responds may not have applied the change yet.
    wait_for_output(shell, "millpond tenant list", "restored", 1).await;
    let (tenants, tokens) = (shell.run("millpond tenant list").await, shell.run("millpond token list").await);
    shell.next(heading).await;
    for node in 1..=3 {
        shell.stop(node).await;
    }
    shell.next(heading).await;
    wait_for_200(shell, 1..=3, "/ready").await;
    assert!(shell.next(heading).await.contains("--tokens"));
    for node in 1..=3 {
        assert_eq!(shell.run(&format!("millpond tenant list --node https://127.0.0.1:310{node}")).await, tenants);
    }
    shell.next(heading).await;
    wait_for_output(shell, "millpond token list", &tokens, 1).await;
    let query = r#"millpond query --raw --direction forward '{service_name="shop"}' --token-file grafana.token"#;
    assert_eq!(shell.run(query).await, "first\nbetween\nafter\n");
}

async fn replace_and_add(shell: &mut Shell) {
    shell.stop(3).await;
    for (heading, node) in [("Replace a node", 3), ("Add a node", 4)] {
        shell.next(heading).await;
        wait_for_200(shell, node..=node, "/livez").await;
        shell.next(heading).await;
        let query = r#"'{service_name="shop"}' --token-file grafana.token"#;
        let query = shell.with_ports(&format!("millpond query {query} --node https://127.0.0.1:310{node}"));
        wait_for_output(shell, &query, "between", 1).await;
    }
    let member = Client::with_credentials(WAIT_TIMEOUT, Credentials::new(tls_config_for(shell, "tls/read")));
    let message = member.get(&url(shell, 4, "/livez?format=json")).await.unwrap().text();
    assert_eq!(message, r#"{"membership":"member"}"#, "a member must not reveal its details to every client");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_procedures_for_a_secured_cluster_work_as_written() {
    let directory = tempfile::tempdir().unwrap();
    let documented_ports: Vec<u16> = (3101..=3104).chain(4101..=4104).chain([SYSLOG, FORWARD]).collect();
    let (free, _held) = reserve_ports(documented_ports.len()).unwrap();
    let blocks = blocks().into_iter().filter(|block| block.heading != SECURING).collect();
    let mut shell = Shell::new(directory.path(), blocks, documented_ports.into_iter().zip(free).collect());
    start(&mut shell).await;
    examples(&mut shell).await;
    renew_and_revoke(&mut shell).await;
    rotate(&mut shell).await;
    restore(&mut shell).await;
    replace_and_add(&mut shell).await;
    assert_eq!(shell.remaining.front().map(|block| block.heading), None, "a procedure is not tested");
}

/// Edits each node's file and restarts the node, one node at a time.
async fn rolling_restart(world: &mut TestCluster, producers: &Producers, edit: impl Fn(u64, String) -> String) {
    for id in 1..=3 {
        let file = world.dir.path().join(format!("node-{id}.toml"));
        fs::write(&file, edit(id, fs::read_to_string(&file).unwrap())).unwrap();
        world.stop_node(id).await;
        world.start_node(id).await;
        producers.wait_for_progress(WAIT_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_is_secured_as_written_and_loses_no_record() {
    let mut world = TestCluster::prepare_shards(3, 4, "", "");
    world.start_all().await;
    let port = |id: u16| (3100 + id, world.url(id.into()).rsplit(':').next().unwrap().parse().unwrap());
    let ports: BTreeMap<u16, u16> = (1..=3).map(port).collect();
    let blocks = blocks().into_iter().filter(|block| block.heading == SECURING).collect();
    let mut shell = Shell::new(world.dir.path(), blocks, ports);
    let load = Load { producers: 3, ..Load::light() };
    let producers = Producers::start(&world.cluster, load);
    let printed = shell.next(SECURING).await;
    let table = |id: u64| printed.split("[tls]").nth(id.try_into().unwrap()).unwrap().split("\n\n").next().unwrap();
    rolling_restart(&mut world, &producers, |id, text| format!("{text}[tls]{}\n", table(id))).await;
    shell.next(SECURING).await;
    assert!(shell.remaining.is_empty(), "a step is not tested");
    let before = producers.stop().await;
    world.verify(&before).await;

    let plain = world.url(1);
    world.cluster.nodes.iter_mut().for_each(|node| node.url = node.url.replace("http:", "https:"));
    world.client = Client::with_credentials(WAIT_TIMEOUT, world.cluster.credentials().unwrap());
    let shipper = Client::with_credentials(
        WAIT_TIMEOUT,
        world.cluster.token_credentials(shell.read("shipper.token").trim()).unwrap(),
    );
    let producers = Producers::resume(&world.cluster, load, shipper, &before);
    rolling_restart(&mut world, &producers, |_, text| {
        format!("authentication = true\n{}", text.replace("\"both\"", "\"only\""))
    })
    .await;
    world.verify(&producers.stop().await).await;
    assert!(!is_ready(&world.client, &plain).await);
    let nobody = Client::with_credentials(WAIT_TIMEOUT, world.cluster.token_credentials("").unwrap());
    assert_eq!(nobody.get(&format!("{}/api/v1/nodes", world.url(1))).await.unwrap().status, 401);
}

#[tokio::test]
async fn certificates_are_renewed_by_the_ca_that_matches_the_key() {
    let directory = tempfile::tempdir().unwrap();
    let (free, _held) = reserve_ports(1).unwrap();
    let mut shell = Shell::new(directory.path(), [].into(), [(3101, free[0])].into());
    shell.run("mkdir other\nmillpond certs create\nmillpond certs create --cluster other/cluster.toml").await;
    let refused = shell.attempt("millpond certs revoke other/tls/admin.pem").await.unwrap_err();
    assert!(refused.contains("append that CA's revocation list"), "{refused}");
    assert!(shell.attempt("millpond certs revoke tls/authority.pem").await.unwrap_err().contains("certs rotate"));
    shell.run("cp other/tls/authority.key tls/").await;
    assert!(shell.attempt("millpond certs renew").await.unwrap_err().contains("does not match any CA"));
    shell.run("cat other/tls/authority.pem >> tls/authority.pem\nmillpond certs renew").await;
    shell.run("cp tls/admin.pem tls/node-?.pem other/tls/").await;
    let listed = shell.run("millpond certs list --cluster other/cluster.toml").await;
    assert_eq!(listed.lines().filter(|line| line.ends_with("  valid")).count(), 4, "{listed}");
    // The first certificate authority (CA) stands in for an external one, which `certs rotate` must keep in `authority.pem`.
    shell
        .run("millpond certs rotate\nmillpond certs revoke tls/admin.pem\nmillpond certs renew\nmillpond certs retire")
        .await;
    assert_eq!(shell.read("tls/authority.pem").matches("BEGIN CERTIFICATE").count(), 2);
    assert!(crate::harness::files(&shell.file("tls/replaced"), ".key").is_empty());
}
