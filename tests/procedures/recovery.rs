//! Runs the procedures of `docs/OPERATIONS.md` that lead from one node to three.

use std::fs;
use std::net::UdpSocket;

use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_testbed::local::reserve_ports;
use millpond_testbed::observe::{self, ReadSource, is_ready};
use tempfile::TempDir;

use super::page::{Shell, blocks_of};
use super::{tls_config_for, url, wait_for_200, wait_for_output};
use crate::harness::{REHOME_TIMEOUT, WAIT_TIMEOUT, repository, wait_until};

const ADMIN: &str = "export MILLPOND_URL=https://127.0.0.1:3101,https://127.0.0.1:3102 MILLPOND_AUTHORITY=tls/authority.pem \
                     MILLPOND_CERTIFICATE=tls/admin.pem MILLPOND_KEY=tls/admin.key";
const EXPORT: &str = r#"millpond query '{source="files"}' --since 1971-01-01 --output ndjson | sort"#;

/// Returns a shell with the blocks of one section, in a directory with the files of three secured nodes.
async fn prepare(heading: &str) -> (Shell, TempDir, Vec<UdpSocket>) {
    let (directory, (free, held)) = (tempfile::tempdir().unwrap(), reserve_ports(6).unwrap());
    let mut blocks = blocks_of(include_str!("../../docs/OPERATIONS.md"));
    blocks.retain(|block| block.heading == heading);
    let mut shell = Shell::new(directory.path(), blocks, (3101..=3103).chain(4101..=4103).zip(free).collect());
    shell.run("millpond certs create").await;
    fs::write(shell.file("cluster.toml"), shell.with_ports(&shell.read("cluster.toml"))).unwrap();
    (shell, directory, held)
}

/// Sends the log files of several programs, and returns the stored records.
async fn send_files(shell: &mut Shell) -> String {
    let files =
        repository().join("tests/golden/files/{apache-error.log,bunyan.ndjson,cri-parts.log,dotnet-console.ndjson}");
    shell
        .run(&format!("for n in $(seq 8); do millpond send -l source=files -l copy=$n {}; done", files.display()))
        .await;
    let records = shell.run(EXPORT).await;
    assert!(records.lines().count() >= 32, "{records}");
    records
}

fn admin(shell: &Shell) -> Client {
    Client::with_credentials(WAIT_TIMEOUT, Credentials::new(tls_config_for(shell, "tls/admin")))
}

async fn assert_kept_without_node_1(shell: &mut Shell, records: &str) {
    assert!(shell.remaining.is_empty(), "a step is not tested");
    wait_until("every shard has three replicas", REHOME_TIMEOUT, async || {
        let shards = observe::shards(&admin(shell), &url(shell, 1, "")).await.map_err(|error| error.to_string())?;
        let nodes = shell.attempt("millpond node list").await?;
        if shards.iter().all(|shard| shard.replicas.len() == 3) && !nodes.contains("move ") {
            Ok(())
        } else {
            Err(nodes)
        }
    })
    .await;
    shell.stop(1).await;
    assert_eq!(wait_until("the other nodes answer", WAIT_TIMEOUT, || shell.attempt(EXPORT)).await, records);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_secured_nodes_is_recovered_as_written_with_all_its_records() {
    let heading = "Recover from a lost majority";
    let (mut shell, _directory, _ports) = prepare(heading).await;
    for node in 1..=3 {
        shell.run(&format!("millpond serve --config node-{node}.toml")).await;
    }
    wait_for_200(&shell, 1..=3, "/ready").await;
    shell.run(&format!("{ADMIN}\nmillpond token create grafana --role read > grafana.token")).await;
    wait_for_output(&shell, "millpond token list", "grafana", 1).await;
    let records = send_files(&mut shell).await;
    wait_until("node 1 has every record", WAIT_TIMEOUT, async || {
        let (client, node, mut count) = (admin(&shell), url(&shell, 1, ""), 0);
        for shard in 0..16 {
            let read = observe::read_shard(&client, &node, shard, 0, ReadSource::Local, |_| count += 1);
            read.await.map_err(|error| error.to_string())?;
        }
        if count >= records.lines().count() { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    for node in [3, 2, 1] {
        shell.stop(node).await;
    }
    shell.run("rm -r millpond-data/node-2 millpond-data/node-3").await;

    shell.next(heading).await;
    shell.next(heading).await;
    assert!(shell.read("cluster.toml").starts_with("cookie = 'recovered-"));
    wait_for_200(&shell, 1..=1, "/ready").await;
    assert!(shell.next(heading).await.contains("grafana"));
    let with_token = format!("MILLPOND_CERTIFICATE= MILLPOND_KEY= MILLPOND_TOKEN_FILE=grafana.token {EXPORT}");
    assert_eq!(shell.run(&with_token).await, records);
    let audit = shell.run(r#"millpond query '{service_name="millpond-audit"}' --tenant audit"#).await;
    assert_eq!(audit.matches("was recovered from").count(), 1, "{audit}");
    shell.next(heading).await;
    wait_for_200(&shell, 2..=3, "/livez").await;
    shell.next(heading).await;
    assert_kept_without_node_1(&mut shell, &records).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_grows_to_three_as_written() {
    let heading = "Grow from one node to three";
    let (mut shell, _directory, _ports) = prepare(heading).await;
    let single = "name = 'single'\n[[nodes]]\nid = 1\nname = 'one'\npeer = '127.0.0.1:4101'\nhttp = '127.0.0.1:3101'\n";
    fs::write(shell.file("single.toml"), shell.with_ports(single)).unwrap();
    fs::write(shell.file("node-0.toml"), "cluster = 'single.toml'\nid = 1\ndata = 'millpond-data'\n").unwrap();
    shell.run("millpond serve --config node-0.toml").await;
    let (client, plain) = (admin(&shell), shell.with_ports("http://127.0.0.1:3101"));
    let ready = async || is_ready(&client, &plain).await.then_some(()).ok_or_else(|| shell.read("node-0.log"));
    wait_until("the node is ready", WAIT_TIMEOUT, ready).await;
    let records = send_files(&mut shell).await;
    shell.stop(0).await;

    shell.next(heading).await;
    wait_for_200(&shell, 1..=1, "/ready").await;
    wait_for_200(&shell, 2..=3, "/livez").await;
    shell.run(ADMIN).await;
    shell.next(heading).await;
    assert_kept_without_node_1(&mut shell, &records).await;
}
