//! The set of peers: configured nodes, nodes learned from peers, and cluster members, minus removed members.
//!
//! A removed node never becomes a peer again, because node IDs are not reused. A restarted replica of the metadata group first publishes
//! the state in its snapshot, so the cluster state can temporarily go backwards. The peer set ignores such older states.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_core::cluster::ClusterState;
use millpond_core::id::{NodeId, RaftIndex};
use millpond_core::limits::NODES_MAX;
use millpond_core::placement::MemberState;
use tokio::sync::watch;

use super::{PeerLinkMessage, PeerLinkReport, PeerState};
use crate::runtime::supervision::ActorAddress;

/// The mailbox and status channel of the link to one peer.
pub(super) struct PeerHandle {
    /// The mailbox of the actor that runs the link to this peer.
    pub(super) link: ActorAddress<PeerLinkMessage>,
    /// The link status that the peer's link actor publishes.
    pub(super) report: watch::Sender<PeerLinkReport>,
}

impl PeerHandle {
    /// Creates a peer in the `Connecting` state.
    pub(super) fn new(node: NodeId, address: String, link: ActorAddress<PeerLinkMessage>) -> Self {
        let report = PeerLinkReport {
            node,
            address,
            state: PeerState::Connecting,
            connection: None,
            credit_outstanding: 0,
            queued_bytes: 0,
            dropped: 0,
        };
        Self { link, report: watch::Sender::new(report) }
    }
}

/// The other nodes that this node keeps links to, as of the last applied index of the metadata group's Raft log.
#[derive(Default)]
pub(crate) struct PeerSet {
    applied: RaftIndex,
    pub(super) peers: BTreeMap<NodeId, PeerHandle>,
}

/// The result of updating the peer set.
#[derive(Debug, Default)]
pub(super) struct PeerSetChange {
    /// Whether any peer was added, was removed, or changed its address.
    pub(super) any: bool,
    /// The removed peers and the names of their actors.
    pub(super) removed: Vec<(NodeId, Arc<str>)>,
}

impl PeerSet {
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Returns each peer's address as `host:port`.
    pub(crate) fn addresses(&self) -> BTreeMap<NodeId, String> {
        self.peers.iter().map(|(node, peer)| (*node, peer.report.borrow().address.clone())).collect()
    }

    /// Updates the peers of `node` from `cluster` and the configuration. Ignores a cluster state older than the last one seen. `make`
    /// creates the entry for a new peer, and `moved` overrides its address.
    pub(super) fn update(
        &mut self,
        node: NodeId,
        configured: &BTreeMap<NodeId, String>,
        cluster: &ClusterState,
        moved: impl Fn(NodeId) -> Option<String>,
        make: impl Fn(NodeId, String) -> PeerHandle,
    ) -> PeerSetChange {
        let mut change = PeerSetChange::default();
        if cluster.applied() < self.applied {
            return change;
        }
        self.applied = cluster.applied();
        let desired_peers = desired_peers(node, configured, cluster);
        self.peers.retain(|node, peer| {
            let stays = desired_peers.contains_key(node);
            if !stays {
                change.removed.push((*node, Arc::clone(peer.link.name())));
            }
            stays
        });
        change.any = !change.removed.is_empty();
        for (node, address) in desired_peers {
            let address = moved(node).unwrap_or(address);
            match self.peers.get(&node) {
                Some(peer) => {
                    change.any |= peer.report.send_if_modified(|report| {
                        let moved = report.address != address;
                        report.address = address;
                        moved
                    });
                }
                None => {
                    self.peers.insert(node, make(node, address));
                    change.any = true;
                }
            }
        }
        change
    }
}

/// Returns the peers that `node` should have, with their last known addresses. Members take precedence over configured nodes
/// if the total exceeds the maximum cluster size.
fn desired_peers(
    node: NodeId,
    configured: &BTreeMap<NodeId, String>,
    cluster: &ClusterState,
) -> BTreeMap<NodeId, String> {
    let members = cluster.members();
    let belongs = |state| match state {
        MemberState::Active | MemberState::Draining => true,
        MemberState::Removed => false,
    };
    let present = members.iter().filter(|(other, member)| **other != node && belongs(member.state));
    let mut peers: BTreeMap<_, _> = present.map(|(other, member)| (*other, member.address.clone())).collect();
    let others = configured.iter().filter(|(other, _)| **other != node && !members.contains_key(other));
    let remaining = (NODES_MAX - 1).saturating_sub(peers.len());
    peers.extend(others.take(remaining).map(|(other, address)| (*other, address.clone())));
    peers
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::ClusterCommand;
    use millpond_core::id::DataDirId;

    use super::*;
    use crate::peers::links::PeerLinks;
    use crate::peers::links::tests::{StubEnv, add_node_command, apply_and_publish, single_node_cluster};
    use crate::runtime::supervision::{SupervisionTreeHandle, TreeIdentity};

    fn links(peers: &[u64]) -> PeerLinks {
        let identity = TreeIdentity { node: NodeId(1), name: "one".to_owned(), boot: millpond_core::id::BootId(1) };
        let tree = SupervisionTreeHandle::new(identity, Arc::new(StubEnv), false);
        let peers: Vec<_> = peers.iter().map(|node| (NodeId(*node), format!("configured:{node}"))).collect();
        PeerLinks::new(NodeId(1), &tree, &peers)
    }

    fn addresses(links: &PeerLinks) -> Vec<String> {
        links.peers().into_iter().map(|peer| format!("{} at {}", peer.node, peer.address)).collect()
    }

    #[test]
    fn peers_are_configured_nodes_and_members_except_removed_nodes_and_self() {
        let links = links(&[2, 3]);
        assert_eq!(addresses(&links), ["2 at configured:2", "3 at configured:3"], "before the cluster is formed");
        let node_state = watch::Sender::new(Arc::new(single_node_cluster(NodeId(1))));
        for node in [3, 4] {
            apply_and_publish(&node_state, &add_node_command(NodeId(node), &format!("member:{node}")));
        }
        apply_and_publish(&node_state, &ClusterCommand::DrainNode { node: NodeId(4) });
        assert!(links.update_peers(&node_state.borrow()).any);
        assert_eq!(addresses(&links), ["2 at configured:2", "3 at member:3", "4 at member:4"]);
        assert!(!links.update_peers(&node_state.borrow()).any, "nothing changed");
        for node in [3, 4] {
            apply_and_publish(&node_state, &ClusterCommand::RemoveNode { node: NodeId(node) });
        }
        let left = links.update_peers(&node_state.borrow()).removed;
        assert_eq!(left, [(NodeId(3), "peer-link-3".into()), (NodeId(4), "peer-link-4".into())]);
        assert_eq!(addresses(&links), ["2 at configured:2"]);
    }

    #[test]
    fn joining_node_adds_discovered_members_that_are_not_configured() {
        let links = links(&[2]);
        let mut received = links.subscribe_discovered_peers();
        links.set_discovered_peers(
            [(2, "roll:2"), (4, "roll:4"), (1, "roll:1")].map(|(n, at)| (NodeId(n), at.to_owned())).into(),
            false,
        );
        assert!(received.has_changed().unwrap() && links.update_peers(&ClusterState::default()).any);
        assert_eq!(addresses(&links), ["2 at configured:2", "4 at roll:4"]);
        received.mark_unchanged();
        links.set_discovered_peers(
            [(2, "roll:2"), (4, "roll:4"), (1, "roll:1")].map(|(n, at)| (NodeId(n), at.to_owned())).into(),
            false,
        );
        assert!(!received.has_changed().unwrap(), "nothing changed");
        let node_state = watch::Sender::new(Arc::new(single_node_cluster(NodeId(1))));
        apply_and_publish(&node_state, &add_node_command(NodeId(4), "member:4"));
        apply_and_publish(&node_state, &ClusterCommand::RemoveNode { node: NodeId(4) });
        links.update_peers(&node_state.borrow());
        assert_eq!(addresses(&links), ["2 at configured:2"], "cluster membership takes precedence");
    }

    #[test]
    fn older_cluster_state_does_not_change_the_peer_set() {
        let links = links(&[2]);
        let node_state = watch::Sender::new(Arc::new(single_node_cluster(NodeId(1))));
        let old = Arc::clone(&node_state.borrow());
        apply_and_publish(&node_state, &add_node_command(NodeId(2), "member:2"));
        apply_and_publish(&node_state, &add_node_command(NodeId(3), "member:3"));
        apply_and_publish(&node_state, &ClusterCommand::RemoveNode { node: NodeId(2) });
        links.update_peers(&node_state.borrow());
        assert_eq!(addresses(&links), ["3 at member:3"]);
        for old in [&*old, &ClusterState::default()] {
            assert!(!links.update_peers(old).any);
        }
        assert_eq!(addresses(&links), ["3 at member:3"]);
    }

    #[test]
    fn peer_count_is_limited_to_the_cluster_size_and_members_take_precedence() {
        let configured: Vec<u64> = (2..=NODES_MAX as u64).collect();
        let links = links(&configured);
        assert_eq!(links.peers().len(), NODES_MAX - 1);
        let node_state = watch::Sender::new(Arc::new(single_node_cluster(NodeId(1))));
        let node = NodeId(1_000);
        apply_and_publish(
            &node_state,
            &ClusterCommand::AddNode { node, store: DataDirId(9), address: "late".to_owned(), zone: String::new() },
        );
        links.update_peers(&node_state.borrow());
        assert_eq!(links.peers().len(), NODES_MAX - 1);
        assert!(links.watch(node).is_some(), "a member is always a peer");
    }
}
