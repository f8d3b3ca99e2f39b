//! The service that lets operators watch actors, replicas and transfers on any node. It has no actor, so it works while actors fail.

use super::Service;
use crate::context::NodeContext;
use crate::links::Method;
use crate::listeners::http::admin;
use crate::live::{LiveUpdates, peers};

pub fn service(context: &NodeContext) -> Service {
    let live = LiveUpdates::new(context.clone());
    Service::new("live")
        .routes(admin::live::routes(live.clone()))
        .peer_method(Method::Live, &live, |live, call| live.serve(&call.body, call.answer))
        .peer_method(Method::Tree, context, |context, call| peers::serve_tree(context, call.answer))
        .peer_method(Method::Crash, context, |context, call| peers::serve_crash(context, &call.body, call.answer))
        .peer_method(Method::Copies, context, |context, call| peers::serve_transfers(context, call.answer))
}
