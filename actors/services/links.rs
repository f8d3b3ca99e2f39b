//! The service that connects this node to its peers and dispatches their messages.

use std::sync::Arc;

use super::Service;
use super::metadata::MetadataHandle;
use crate::inbound::Reception;
use crate::links::{Inbound, LinksActor, LinksArguments, SUPERVISOR, metrics};
use crate::site::Site;
use crate::supervision::{ChildSpec, ROOT, Restart};
use crate::transport::Transport;

/// `transport` is `None` on a single node and in the simulation.
pub fn service(site: &Site, transport: Option<Transport>, metadata: &MetadataHandle) -> Service {
    metrics::register(&site.metrics, &site.links);
    let (address, site, metadata) = (site.tree.seat(SUPERVISOR, Some(ROOT)), site.clone(), metadata.clone());
    Service::new(SUPERVISOR).child_with_peer_methods(move |methods| {
        let inbound: Arc<dyn Inbound> =
            Arc::new(Reception::new(site.clone(), metadata.address.clone(), metadata.greeting(), methods.clone()));
        ChildSpec::new(&address, Restart::VITAL, move || {
            let arguments = LinksArguments {
                links: site.links.clone(),
                env: site.env.clone(),
                inbound: Arc::clone(&inbound),
                cluster: site.board.cluster().subscribe(),
                transport: transport.iter().flat_map(Transport::specs).collect(),
            };
            (LinksActor, arguments)
        })
    })
}
