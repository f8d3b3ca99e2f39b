//! Errors of the handshake and of cluster formation.

use millpond_base::id::{ClusterId, DataDirId, NodeId};

/// The reason for rejecting a peer's handshake message. No other messages are exchanged with a rejected peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerHandshakeError {
    #[error("a peer has the same node id as this node ({node}); give each node a unique id")]
    SameNode { node: NodeId },
    /// The peer was never a member, or has been removed.
    #[error("node {node} is not a member of the cluster")]
    UnknownNode { node: NodeId },
    /// The peer's handshake message exceeds the size limits.
    #[error("the handshake message from node {node} lists more nodes or settings than a cluster can have")]
    TooLarge { node: NodeId },
    #[error("node {node} has a different `{key}` in its cluster settings; make cluster.toml the same on all nodes")]
    SettingMismatch {
        node: NodeId,
        /// The first configuration key whose value differs.
        key: String,
    },
    #[error("node {node} belongs to cluster {theirs}, but this node belongs to {ours}")]
    OtherCluster { node: NodeId, ours: ClusterId, theirs: ClusterId },
    #[error(
        "node {node} has data directory {theirs}, but cluster {cluster} expects {recorded}; it must not vote in Raft"
    )]
    WrongDataDir { node: NodeId, cluster: ClusterId, recorded: DataDirId, theirs: DataDirId },
    #[error(
        "node {node} started from an older copy of its data directory, and lacks records and votes that it has acknowledged"
    )]
    StaleDataDir { node: NodeId },
    #[error("node {node} belongs to cluster {cluster}, but this node's data directory does not")]
    SelfNotMember { node: NodeId, cluster: ClusterId },
    #[error(
        "node {node} claims to be in cluster {cluster}, but that id does not match the founding nodes and data directories it lists"
    )]
    Inconsistent { node: NodeId, cluster: ClusterId },
}

/// A fatal formation error. The process reports it and exits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormationError {
    #[error(
        "this data directory belongs to node {owner}, but the configured node id is {configured}; start it as node {owner}, or \
         give node {configured} its own directory"
    )]
    OtherNode {
        /// The node that owns the data directory.
        owner: NodeId,
        configured: NodeId,
    },
    /// The data directory records that it belongs to a cluster, but the membership stored with that record does not list it.
    #[error(
        "this data directory belongs to cluster {cluster}, but its stored membership does not list node {node} with directory id \
         {data_dir}; start with an empty directory and run `millpond node replace`"
    )]
    InconsistentIdentity { cluster: ClusterId, node: NodeId, data_dir: DataDirId },
    /// The node was removed from the cluster, or its data directory was replaced.
    #[error(
        "this data directory ({data_dir}) is no longer registered for node {node} in cluster {cluster}: {}",
        recorded.map_or_else(
            || "the node was permanently removed. To rejoin, start with an empty directory and a new node id".to_owned(),
            |recorded| format!("it was replaced by data directory {recorded}. Start node {node} with that directory")
        )
    )]
    DataDirNotRegistered {
        node: NodeId,
        data_dir: DataDirId,
        cluster: ClusterId,
        /// The data directory that the cluster expects, or `None` if the node was removed.
        recorded: Option<DataDirId>,
    },
    #[error(
        "this data directory ({data_dir}) is an older copy: node {peer} has seen a later state of it. It lacks records and votes that \
         the cluster relies on, so node {node} quarantines it and starts with an empty directory"
    )]
    StaleDataDir {
        node: NodeId,
        data_dir: DataDirId,
        /// The peer that has seen a later state of this data directory.
        peer: NodeId,
    },
    #[error(
        "node {node} is already running at {address} with a copy of this data directory: was this host cloned? Leave that node \
         running; to add a node, start this one with an empty directory and a new id"
    )]
    DuplicateProcess {
        node: NodeId,
        /// The address of the other process.
        address: String,
    },
    /// An existing cluster has different settings.
    #[error(
        "node {peer} of cluster {cluster} has a different `{key}` in its cluster settings; make cluster.toml the same on all nodes"
    )]
    SettingMismatch {
        peer: NodeId,
        cluster: ClusterId,
        /// The first configuration key whose value differs.
        key: String,
    },
    /// An uninitialized node has found two different clusters.
    #[error("peers belong to different clusters, {one} and {other}; this node cannot tell which to join")]
    TwoClusters { one: ClusterId, other: ClusterId },
    #[error("another process has node id {node}; give each node a unique id")]
    SameNode { node: NodeId },
}
