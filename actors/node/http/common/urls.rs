//! The URLs at which clients reach the nodes of the cluster.

use millpond_core::id::NodeId;
use millpond_core::placement::MemberState;

use crate::context::NodeContext;
use crate::metadata;

/// Returns a node's URL, from the address that the node announced or else from this node's configuration.
pub fn node_url(context: &NodeContext, node: NodeId) -> Option<String> {
    let announced = if node == context.env.node {
        Some(metadata::http_address(context))
    } else {
        context.state.peers().http_address(node)
    };
    let configured = || Some(context.config().cluster.node(node)?.http.as_str().to_owned());
    let scheme = metadata::url_scheme(context);
    announced.filter(|address| !address.is_empty()).or_else(configured).map(|address| format!("{scheme}://{address}"))
}

/// Returns the cluster's nodes with their URLs. Before the cluster has formed, returns the configured nodes.
pub fn node_urls(context: &NodeContext) -> Vec<(NodeId, String)> {
    let cluster = context.state.cluster().current();
    let members = cluster.members().iter().filter(|(_, member)| member.state != MemberState::Removed);
    let mut nodes: Vec<NodeId> = members.map(|(node, _)| *node).collect();
    if nodes.is_empty() {
        nodes = context.config().cluster.nodes.iter().map(|member| member.id).collect();
    }
    nodes.into_iter().map(|node| (node, node_url(context, node).unwrap_or_default())).collect()
}
