//! Tells clients which node to use. Any node serves any partition, so that is the shard's leader only to save a hop.

use std::collections::BTreeMap;

use millpond_core::config::split_address;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::kafka::api::metadata::{Broker, Partition};

use crate::context::NodeContext;
use crate::metadata::kafka_addresses;

/// This node and its connected peers, as the clients of one listener reach them. Listeners correspond by their order in the node files.
#[derive(Debug)]
pub struct Brokers<'c> {
    context: &'c NodeContext,
    by_node: BTreeMap<NodeId, Broker>,
}

/// Node ids are far below 2^31 in practice. A node with a larger one is not offered to clients.
fn broker_id(node: &NodeId) -> Option<i32> {
    i32::try_from(node.0).ok()
}

impl<'c> Brokers<'c> {
    pub fn new(context: &'c NodeContext, listener: usize) -> Self {
        let own = kafka_addresses(context).into_iter().nth(listener).map(|address| (context.env.node, address));
        let addresses = context.state.peers().kafka_addresses(listener).into_iter().chain(own);
        let broker = |(node, address): (NodeId, String)| {
            let (host, port) = split_address(&address)?;
            Some((node, Broker { id: broker_id(&node)?, host: host.to_owned(), port }))
        };
        Self { context, by_node: addresses.filter_map(broker).collect() }
    }

    pub fn all(&self) -> Vec<Broker> {
        self.by_node.values().cloned().collect()
    }

    pub fn leader(&self, shard: ShardId) -> Option<&Broker> {
        self.by_node.get(&self.context.state.shards().leader(shard)?)
    }

    /// Returns the broker to use for a shard. Without a leader that is any broker, which holds writes until the election is over.
    pub fn serving(&self, shard: ShardId) -> i32 {
        let any = || self.by_node.values().nth(shard.0 as usize % self.by_node.len().max(1));
        self.leader(shard).or_else(any).map_or(-1, |broker| broker.id)
    }

    pub fn partitions(&self) -> Vec<Partition> {
        let cluster = self.context.state.cluster().current();
        let connected = self.context.state.peers().supported_versions();
        let partition = |shard| {
            let nodes =
                || cluster.shards().placement(shard).into_iter().flat_map(|placement| placement.replicas.keys());
            let online = nodes().filter(|node| connected.contains_key(node)).filter_map(broker_id).collect();
            Partition { leader: self.serving(shard), replicas: nodes().filter_map(broker_id).collect(), online }
        };
        (0..self.context.state.writable_shards()).map(ShardId).map(partition).collect()
    }
}
