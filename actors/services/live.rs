//! The service that lets operators watch actors, replicas and transfers on any node. It has no actor, so it works while actors fail.

use super::Service;
use crate::links::Method;
use crate::listeners::http::admin;
use crate::live::{Live, peers};
use crate::site::Site;

pub fn service(site: &Site) -> Service {
    let live = Live::new(site.clone());
    Service::new("live")
        .routes(admin::live::routes(live.clone()))
        .peer_method(Method::Live, &live, |live, call| live.serve(&call.body, call.answer))
        .peer_method(Method::Tree, site, |site, call| peers::serve_tree(site, call.answer))
        .peer_method(Method::Crash, site, |site, call| peers::serve_crash(site, &call.body, call.answer))
        .peer_method(Method::Copies, site, |site, call| peers::serve_copies(site, call.answer))
}
