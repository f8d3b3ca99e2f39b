//! The status that each node sends to its peers in every handshake.

use millpond_core::health::NodeHealth;
use millpond_core::id::ShardId;
use serde::{Deserialize, Serialize};

use super::heads::MemoryPressure;

/// A node's periodic report to its peers: the shards it leads, its clock, its HTTP address and its memory pressure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAnnouncement {
    /// Whether the node accepts leadership: all that older builds know of `health`.
    pub may_lead: bool,
    /// A bitmap of the shards that the node leads, lowest bit first. Nodes without a replica of a shard use it to find the leader.
    #[serde(with = "serde_bytes")]
    pub leads: Vec<u8>,
    /// The node's clock, in nanoseconds since the Unix epoch.
    pub clock: i64,
    /// The `host:port` at which clients reach the node. A joining node is not in the configuration of its peers.
    pub http: String,
    /// The node's memory pressure. The leaders of the shards it follows use it to throttle writes and seal heads.
    pub pressure: MemoryPressure,
    /// The `host:port` of each of its Kafka listeners. Nodes that predate the cluster version `KAFKA` reject an announcement that has one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kafka: Vec<String>,
    /// Sent at the end of the handshake, where older builds ignore it.
    #[serde(skip)]
    pub health: Option<NodeHealth>,
    /// A hash of the node's `[retention]` table. Sent after `health`.
    #[serde(skip)]
    pub retention: Option<u64>,
}

impl NodeAnnouncement {
    /// Creates an announcement without an HTTP address or memory pressure.
    pub fn new(may_lead: bool, clock: i64, shards: impl IntoIterator<Item = ShardId>) -> Self {
        let mut leads = Vec::new();
        for shard in shards {
            let at = shard.0 as usize / 8;
            leads.resize(leads.len().max(at + 1), 0);
            leads[at] |= 1 << (shard.0 % 8);
        }
        Self {
            may_lead,
            leads,
            clock,
            http: String::new(),
            pressure: MemoryPressure::default(),
            kafka: Vec::new(),
            health: None,
            retention: None,
        }
    }

    /// Returns whether the node leads `shard`.
    pub fn leads_shard(&self, shard: ShardId) -> bool {
        self.leads.get(shard.0 as usize / 8).is_some_and(|byte| byte >> (shard.0 % 8) & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_survives_a_round_trip() {
        let leads = NodeAnnouncement::new(true, 5, [ShardId(0), ShardId(9)]);
        let message = NodeAnnouncement {
            http: "10.0.0.4:3100".to_owned(),
            pressure: MemoryPressure { excess: 1_000_000, asks: true },
            ..leads
        };
        let read: NodeAnnouncement = rmp_serde::from_slice(&rmp_serde::to_vec(&message).unwrap()).unwrap();
        assert_eq!(read, message);
        assert!(read.leads_shard(ShardId(9)) && !read.leads_shard(ShardId(8)) && !read.leads_shard(ShardId::METADATA));
    }
}
