//! The service that accepts records: the ingesters and the HTTP endpoints of all ingest protocols.

use std::sync::Arc;

use millpond::config::Routing;
use millpond::routing::Strategy;

use super::Service;
use crate::ingest::Gate;
use crate::ingest::ingester::{Ingester, IngesterArguments, IngesterMessage};
use crate::ingest::metrics::IngestMetrics;
use crate::listeners::http;
use crate::listeners::ingest_handler::IngestHandler;
use crate::site::Site;
use crate::supervision::{Address, ChildSpec};

const SUPERVISOR: &str = "ingest";

/// Creates the handle through which records are submitted. There is one ingester for each worker thread.
pub fn gate(site: &Site) -> Gate {
    let address = |number| site.tree.seat(&format!("ingester-{number}"), Some(SUPERVISOR));
    Gate::new(site.memory.requests.clone(), (0..site.env.blocking.workers()).map(address).collect(), site.board.clone())
}

pub fn service(site: &Site, gate: &Gate, handler: &IngestHandler) -> Service {
    site.metrics.register::<IngestMetrics>();
    let (for_child, gate) = (site.clone(), gate.clone());
    Service::new(SUPERVISOR)
        .supervisor(site, move || gate.ingesters().iter().map(|address| ingester(&for_child, address)).collect())
        .routes(http::ingest::routes(handler.clone()))
}

fn ingester(site: &Site, address: &Address<IngesterMessage>) -> ChildSpec {
    let strategy = match site.config.cluster.routing {
        Routing::Hash => Strategy::Hash,
        Routing::RoundRobin => Strategy::RoundRobin,
        Routing::Random => Strategy::Random,
    };
    let site = site.clone();
    ChildSpec::new(address, site.env.knobs.isolated, move || {
        let arguments = IngesterArguments {
            retention: Arc::new(site.config.cluster.retention.policy(site.board.shards().count())),
            strategy,
            board: site.board.clone(),
            links: site.links.clone(),
            env: site.env.clone(),
            metrics: site.metrics.of(),
        };
        (Ingester, arguments)
    })
}
