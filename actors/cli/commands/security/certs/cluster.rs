//! Writes the configuration files of a new TLS cluster.

use std::fmt::Write as _;

use anyhow::{Result, ensure};
use millpond_core::config::{ConfigName, Host, HostPort};
use millpond_core::id::NodeId;

use super::ClusterFileArgs;
use super::dir::WrittenFile;

const MODE: u32 = 0o644;
/// Number of nodes in a single-host cluster.
const NODES: usize = 3;

pub(super) fn node_file(node: NodeId) -> String {
    format!("node-{node}.toml")
}

/// Returns the `[tls]` table for a node file.
pub(super) fn tls_table(node: NodeId, mode: &str) -> String {
    let transition = if mode == "only" {
        String::new()
    } else {
        format!("# Once every node has this table, set both to \"only\".\nnodes = \"{mode}\"\nclients = \"{mode}\"\n")
    };
    format!(
        "[tls]\ncertificate = \"tls/node-{node}.pem\"\nkey = \"tls/node-{node}.key\"\nauthority = \"tls/authority.pem\"\n{transition}"
    )
}

/// Returns the line of a node file with which it responds to further names.
pub(super) fn hosts_setting(names: &[Host]) -> String {
    format!("hosts = {:?}", names.iter().map(Host::to_string).collect::<Vec<_>>())
}

/// Returns the peer and HTTP address of each node in a new cluster.
fn addresses(hosts: &[String]) -> Result<Vec<[HostPort; 2]>> {
    let at = |host: &str, port: usize| HostPort::try_from(format!("{host}:{port}")).map_err(anyhow::Error::msg);
    let both = |host: &str, number: usize| Ok([at(host, 4_100 + number)?, at(host, 3_100 + number)?]);
    if hosts.is_empty() {
        return (1..=NODES).map(|number| both("127.0.0.1", number)).collect();
    }
    hosts.iter().map(|host| both(host, 0)).collect()
}

/// Writes the cluster file and the node files. Fails if a node file already exists.
pub(super) fn write(
    position: &ClusterFileArgs,
    name: &str,
    hosts: &[String],
    extra: &[Host],
) -> Result<Vec<WrittenFile>> {
    let name = ConfigName::try_from(name.to_owned()).map_err(anyhow::Error::msg)?;
    let (addresses, dir) = (addresses(hosts)?, position.dir());
    let mut cluster = format!("# Must be identical on every node.\nname = \"{name}\"\n");
    let mut written = Vec::new();
    for (node, [peer, http]) in (1..).map(NodeId).zip(&addresses) {
        let file = dir.join(node_file(node));
        ensure!(
            !file.exists(),
            "{} exists but {} does not: move the node file away first",
            file.display(),
            position.cluster.display()
        );
        let _ =
            write!(cluster, "\n[[nodes]]\nid = {node}\nname = \"node-{node}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n");
        let mut text = format!(
            "# Start it with: millpond serve --config {}\ncluster = \"{}\"\nid = {node}\n",
            node_file(node),
            position.cluster.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
        );
        if hosts.is_empty() {
            let _ = writeln!(text, "data = \"millpond-data/node-{node}\"");
        } else {
            let any = if peer.as_str().starts_with('[') { "[::]" } else { "0.0.0.0" };
            let _ = writeln!(text, "# Listen on all interfaces.\nhttp = \"{any}:3100\"\npeer = \"{any}:4100\"");
        }
        if !extra.is_empty() {
            let _ = writeln!(text, "{}", hosts_setting(extra));
        }
        let _ = write!(
            text,
            "# Require a token or a client certificate.\nauthentication = true\n\n{}",
            tls_table(node, "only")
        );
        super::dir::write(&file, &text, MODE)?;
        written.push(WrittenFile { file, what: format!("node {node}") });
    }
    super::dir::write(&position.cluster, &cluster, MODE)?;
    written.insert(
        0,
        WrittenFile { file: position.cluster.clone(), what: "cluster file, identical on every node".to_owned() },
    );
    Ok(written)
}
