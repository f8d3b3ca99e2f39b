//! Prevents DNS rebinding. The `Host` header must be an IP address, `localhost`, or a known name of this node or its cluster.
//!
//! Otherwise the owner of a domain could point it at this node after a page has loaded, and the page could read the node as its own origin.
//! The check therefore applies to reads too. A request without `Host`, such as an HTTP/1.0 health check, is not from a browser and is
//! allowed.

use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use millpond_core::config::{Config, Host, HostHeader, HostPort};
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::context::state::NodeState;
use crate::http::error::RequestError;

/// The host names of a node and its cluster.
#[derive(Debug)]
pub(super) struct AllowedHosts {
    config: watch::Receiver<Arc<Config>>,
    node_state: NodeState,
}

impl AllowedHosts {
    pub(super) fn new(context: &NodeContext) -> Self {
        Self { config: context.config.subscribe(), node_state: context.state.clone() }
    }

    fn allows(&self, host: &Host) -> bool {
        matches!(host, Host::Address(_))
            || host.is_localhost()
            || self.config.borrow().hosts().any(|configured| configured == *host)
            || self.is_member(host)
    }

    /// Returns true if a cluster member has this name. It may have joined after the configuration was written.
    fn is_member(&self, host: &Host) -> bool {
        let cluster = self.node_state.cluster().current();
        cluster.members().iter().any(|(node, member)| {
            let addresses = [Some(member.address.clone()), self.node_state.peers().http_address(*node)];
            let hosts = addresses.into_iter().flatten().filter_map(|address| HostPort::try_from(address).ok()?.host());
            hosts.into_iter().any(|known| known == *host)
        })
    }

    /// Rejects a request whose `Host` is not allowed.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), RequestError> {
        let mut named = headers.get_all(header::HOST).iter();
        let Some(value) = named.next().filter(|value| !value.is_empty()) else { return Ok(()) };
        if named.next().is_some() {
            return Err(RequestError::new(StatusCode::BAD_REQUEST, "the header host appears more than once"));
        }
        let text = String::from_utf8_lossy(value.as_bytes());
        if HostHeader::parse(&text).is_some_and(|request| self.allows(&request.host)) {
            return Ok(());
        }
        let why = format!(
            "this node is not known as `{}`: add the name to `hosts` in the node file, or use the node's IP address",
            text.escape_debug()
        );
        Err(RequestError::new(StatusCode::MISDIRECTED_REQUEST, why))
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{ClusterCommand, ClusterState, cluster_id};
    use millpond_core::id::{DataDirId, NodeId, RaftIndex, ReplicaId};

    use super::*;
    use crate::runtime::supervision::tests::test_tree;

    #[test]
    fn the_host_name_of_a_node_that_joined_later_is_allowed() {
        let node_state = NodeState::new(NodeId(1), 1, &test_tree(false));
        let names =
            AllowedHosts { config: watch::channel(Arc::new(Config::single())).1, node_state: node_state.clone() };
        let known = |host: &str| names.allows(&HostHeader::parse(host).unwrap().host);
        assert!(known("node-1:3100") && !known("late.example:3100"));
        let stores = [(NodeId(1), DataDirId(1))].into();
        let member =
            |address: &str| millpond_core::cluster::ClusterMember::new(DataDirId(1), address.to_owned(), String::new());
        let form = ClusterCommand::Form {
            cluster: cluster_id(&stores),
            members: [(NodeId(1), member("late.example:4100"))].into(),
            highest_replica: ReplicaId(1),
        };
        let mut cluster = ClusterState::default();
        cluster.apply(RaftIndex(1), &form.encode()).unwrap();
        node_state.cluster().publish(Arc::new(cluster));
        assert!(known("Late.Example:3100") && !known("later.example:3100"));
    }
}
