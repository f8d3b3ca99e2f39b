//! The service that plans replica moves and balances leadership.

use super::Service;
use crate::context::NodeContext;
use crate::links::Method;
use crate::metadata::placer::report::NodeReport;
use crate::metadata::placer::{Placer, PlacerMessage, PlanReply};
use crate::supervision::{ChildSpec, ROOT};

pub fn service(context: &NodeContext) -> Service {
    let (address, for_child) = (context.tree.register("placer", Some(ROOT)), context.clone());
    Service::new("placer")
        .child(ChildSpec::new(&address, context.env.knobs.isolated, move || (Placer, for_child.clone())))
        .peer_method(Method::Report, context, |context, call| call.answer.send(Ok(NodeReport::of(context).encode())))
        .peer_method(Method::Plan, &address, |placer, call| {
            // If the placer actor is not running, dropping the message tells the peer that there is no response.
            drop(placer.cast(PlacerMessage::GetPlan(PlanReply::Peer(call.answer))));
        })
}
