//! The latest information that each peer has sent about itself in its handshakes.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use millpond_core::id::{ClusterVersion, DataDirId, NodeId};
use millpond_core::limits;
use tokio::time::Instant;

use super::announcement::NodeAnnouncement;
use super::heads::MemoryPressure;

/// The last known state of the other nodes.
#[derive(Debug, Default)]
pub struct PeerTable(RwLock<PeerEntries>);

#[derive(Debug, Default)]
struct PeerEntries {
    /// The memory pressure of each connected peer.
    pressure: BTreeMap<NodeId, MemoryPressure>,
    versions: BTreeMap<NodeId, ClusterVersion>,
    /// HTTP addresses. They are kept after a peer disconnects.
    addresses: BTreeMap<NodeId, String>,
    /// The addresses of the Kafka listeners of each connected peer.
    kafka: BTreeMap<NodeId, Vec<String>>,
    /// The hash of each connected peer's retention settings.
    retention: BTreeMap<NodeId, Option<u64>>,
    /// When a peer last announced other retention settings than this node's.
    disagreed: Option<Instant>,
    empty_data_dirs: BTreeMap<NodeId, DataDirId>,
}

impl PeerTable {
    fn read(&self) -> RwLockReadGuard<'_, PeerEntries> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, PeerEntries> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record(&self, peer: NodeId, announcement: &NodeAnnouncement) {
        let mut entries = self.write();
        entries.pressure.insert(peer, announcement.pressure);
        entries.retention.insert(peer, announcement.retention);
        entries.kafka.insert(peer, announcement.kafka.iter().take(limits::LISTENERS_MAX).cloned().collect());
        if (1..=limits::ADDRESS_BYTES_MAX).contains(&announcement.http.len()) {
            entries.addresses.insert(peer, announcement.http.clone());
        }
    }

    pub(super) fn disconnect(&self, peer: NodeId) {
        let mut entries = self.write();
        entries.pressure.remove(&peer);
        entries.versions.remove(&peer);
        entries.kafka.remove(&peer);
        entries.retention.remove(&peer);
    }

    /// Returns the hash of a peer's retention settings, if it is connected and has announced one.
    pub fn retention(&self, peer: NodeId) -> Option<u64> {
        *self.read().retention.get(&peer)?
    }

    pub fn record_disagreement(&self) {
        self.write().disagreed = Some(Instant::now());
    }

    pub fn last_disagreement(&self) -> Option<Instant> {
        self.read().disagreed
    }

    /// Returns whether any connected peer is short of memory and has asked shard leaders to write their in-memory records to segments.
    pub fn any_requests_seal(&self) -> bool {
        self.read().pressure.values().any(|pressure| pressure.asks)
    }

    /// Returns the highest memory pressure that any of `nodes` has announced.
    pub fn max_pressure(&self, nodes: impl Iterator<Item = NodeId>) -> MemoryPressure {
        let entries = self.read();
        nodes.filter_map(|node| entries.pressure.get(&node)).fold(MemoryPressure::default(), |max, pressure| {
            MemoryPressure { excess: max.excess.max(pressure.excess), asks: max.asks || pressure.asks }
        })
    }

    /// Records the newest cluster version that a node's build supports.
    pub fn set_supported_version(&self, node: NodeId, version: ClusterVersion) {
        self.write().versions.insert(node, version);
    }

    /// Returns the newest cluster version supported by this node and by each connected peer.
    pub fn supported_versions(&self) -> BTreeMap<NodeId, ClusterVersion> {
        self.read().versions.clone()
    }

    /// Returns the `host:port` at which clients reach a peer, if the peer has announced it since this node started.
    pub fn http_address(&self, peer: NodeId) -> Option<String> {
        self.read().addresses.get(&peer).cloned()
    }

    /// Returns the `host:port` of the Kafka listener with this index on each connected peer that has one.
    pub fn kafka_addresses(&self, listener: usize) -> BTreeMap<NodeId, String> {
        self.read()
            .kafka
            .iter()
            .filter_map(|(peer, addresses)| Some((*peer, addresses.get(listener)?.clone())))
            .collect()
    }

    /// Records the id of a peer's uninitialised data directory, or `None` if its directory belongs to a cluster.
    pub fn set_empty_data_dir(&self, peer: NodeId, data_dir: Option<DataDirId>) {
        match data_dir {
            Some(data_dir) => self.write().empty_data_dirs.insert(peer, data_dir),
            None => self.write().empty_data_dirs.remove(&peer),
        };
    }

    /// Returns the id of the peer's data directory if it was uninitialised at the last handshake.
    pub fn empty_data_dir(&self, peer: NodeId) -> Option<DataDirId> {
        self.read().empty_data_dirs.get(&peer).copied()
    }
}
