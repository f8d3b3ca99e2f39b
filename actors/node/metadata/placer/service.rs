//! The service that plans replica moves and balances leadership.

use super::report::NodeReport;
use super::{MovePlanReply, PlacerMessage, ReplicaPlacer};
use crate::context::NodeContext;
use crate::peers::links::RpcMethod;
use crate::runtime::supervision::{ChildSpec, ROOT};
use crate::service::NodeService;

pub fn service(context: &NodeContext) -> NodeService {
    let (address, for_child) = (context.tree.register("placer", Some(ROOT)), context.clone());
    NodeService::new("placer")
        .child(ChildSpec::new::<ReplicaPlacer>(&address, context.env.knobs.isolated, move || for_child.clone()))
        .peer_method(RpcMethod::Report, context, |context, call| call.answer.send(Ok(NodeReport::of(context).encode())))
        .peer_method(RpcMethod::Plan, &address, |placer, call| {
            // If the placer actor is not running, dropping the message tells the peer that there is no response.
            drop(placer.cast(PlacerMessage::GetPlan(MovePlanReply::Peer(call.answer))));
        })
}
