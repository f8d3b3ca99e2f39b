//! Collects the sizes and ages by which the leaders on this node apply `retention.bytes` to their shard families.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use millpond_core::id::{NodeId, ShardId};
use millpond_core::limits;

use super::PlacerMessage;
use super::report::NodeReport;
use crate::context::NodeContext;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::SelfRef;

/// Asks the leaders of the families in which this node leads a shard for their sizes, and publishes the answers.
///
/// They replace all earlier answers. A shard without one counts as empty, which can only postpone a deletion.
pub(super) fn refresh(myself: &SelfRef<PlacerMessage>, context: &NodeContext) {
    let (shards, node) = (context.state.shards(), context.env.node);
    if context.config().cluster.retention.bytes.is_none() || shards.count() == shards.initial_count() {
        return;
    }
    let led = (0..shards.count()).map(ShardId).filter(|shard| shards.leader(*shard) == Some(node));
    let members = led.flat_map(|shard| shards.family(shard).members());
    let peers: BTreeSet<NodeId> =
        members.filter_map(|shard| shards.leader(shard)).filter(|peer| *peer != node).collect();
    let call = |peer| context.links.call(peer, RpcMethod::Report, Bytes::new(), limits::PLACER_TICK);
    let (calls, context) = (join_all(peers.into_iter().map(call)), context.clone());
    myself.spawn(async move {
        let reports = calls.await.into_iter().filter_map(|answer| NodeReport::decode(&answer.ok()?));
        let retained = reports.chain([NodeReport::of(&context)]).flat_map(|report| report.retained);
        context.state.shards().set_retained(retained.collect());
    });
}
