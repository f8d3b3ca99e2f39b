//! The service for the metadata group: cluster formation, membership, tokens and tenants.

use std::sync::Arc;

use millpond::cluster::{Ages, Formation, Identity};
use tokio::sync::watch;

use super::Service;
use crate::links::Method;
use crate::listeners::http::admin::{access, cluster, nodes};
use crate::metadata::{Greeting, Metadata, MetadataArguments, MetadataMessage, govern, leadership, settings};
use crate::site::Site;
use crate::site::registry::SharedRegistry;
use crate::supervision::{Address, ChildSpec, ROOT, Restart};

/// Gives other services access to the metadata actor and to the handshake that it publishes.
#[derive(Clone, Debug)]
pub struct MetadataHandle {
    pub(super) address: Address<MetadataMessage>,
    greeting: watch::Sender<Arc<Greeting>>,
}

impl MetadataHandle {
    /// `identity` and `ages` are the values stored in the data directory.
    pub fn new(site: &Site, identity: Identity, ages: Ages) -> Self {
        let formation = Formation::new(settings(site), identity).aged(ages);
        let greeting = Greeting::new(formation, site.env.boot, Arc::clone(&site.build));
        Self { address: site.tree.seat("metadata", Some(ROOT)), greeting: watch::Sender::new(Arc::new(greeting)) }
    }

    pub(super) fn greeting(&self) -> watch::Receiver<Arc<Greeting>> {
        self.greeting.subscribe()
    }
}

pub fn service(site: &Site, handle: &MetadataHandle, registry: SharedRegistry) -> Service {
    let arguments = MetadataArguments { site: site.clone(), registry, greeting: handle.greeting.clone() };
    Service::new("metadata")
        .child(ChildSpec::new(&handle.address, Restart::VITAL, move || (Metadata, arguments.clone())))
        .routes(nodes::routes(site.clone(), handle.greeting()))
        .routes(cluster::routes(site.clone()))
        .routes(access::routes(site.clone()))
        .peer_method(Method::Govern, site, |site, call| govern::serve(site, call.body, call.answer))
        .peer_method(Method::Transfer, site, |site, call| leadership::serve(site, &call.body, call.answer))
}
