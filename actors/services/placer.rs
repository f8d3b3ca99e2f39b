//! The service that plans replica moves and balances leadership.

use super::Service;
use crate::links::Method;
use crate::metadata::placer::report::NodeReport;
use crate::metadata::placer::{Placer, PlacerMessage, PlanReply};
use crate::site::Site;
use crate::supervision::{ChildSpec, ROOT};

pub fn service(site: &Site) -> Service {
    let (address, for_child) = (site.tree.seat("placer", Some(ROOT)), site.clone());
    Service::new("placer")
        .child(ChildSpec::new(&address, site.env.knobs.isolated, move || (Placer, for_child.clone())))
        .peer_method(Method::Report, site, |site, call| call.answer.send(Ok(NodeReport::of(site).encode())))
        .peer_method(Method::Plan, &address, |placer, call| {
            // If the placer is not running, dropping the message tells the peer that there is no response.
            drop(placer.cast(PlacerMessage::Asked(PlanReply::Peer(call.answer))));
        })
}
