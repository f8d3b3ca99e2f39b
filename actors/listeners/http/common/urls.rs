//! The URLs at which clients reach the nodes of the cluster.

use millpond::config::TlsMode;
use millpond::id::NodeId;
use millpond::placement::MemberState;

use crate::metadata;
use crate::site::Site;

/// Where clients reach a node: as it says itself, or as this node's configuration has it.
pub fn node_url(site: &Site, node: NodeId) -> Option<String> {
    let said = if node == site.env.node { Some(metadata::http(site)) } else { site.board.address(node) };
    let configured = || Some(site.config.cluster.node(node)?.http.as_str().to_owned());
    // Until every node speaks TLS alone, each is reached without.
    let speaks_tls = site.config.node.tls.as_ref().is_some_and(|tls| tls.clients == TlsMode::Only);
    let scheme = if speaks_tls { "https" } else { "http" };
    said.filter(|address| !address.is_empty()).or_else(configured).map(|address| format!("{scheme}://{address}"))
}

/// The nodes of the cluster and where clients reach them; before it has formed, those of the configuration.
pub fn node_urls(site: &Site) -> Vec<(NodeId, String)> {
    let cluster = site.board.cluster().borrow().clone();
    let members = cluster.members().iter().filter(|(_, member)| member.state != MemberState::Removed);
    let mut nodes: Vec<NodeId> = members.map(|(node, _)| *node).collect();
    if nodes.is_empty() {
        nodes = site.config.cluster.nodes.iter().map(|member| member.id).collect();
    }
    nodes.into_iter().map(|node| (node, node_url(site, node).unwrap_or_default())).collect()
}
