//! The HTTP API.
//!
//! [`routes`] defines the route table. The endpoint modules ([`ingest`], [`query`], [`admin`], [`web`]) fill it, and [`server`]
//! serves it without depending on them.

pub mod admin;
pub mod auth;
pub mod common;
pub mod ingest;
pub mod query;
pub mod routes;
pub mod server;
pub mod web;
mod websocket;

use std::sync::Arc;

use tokio::sync::watch;

use self::routes::Routes;
use crate::backup::Backups;
use crate::issuers::Issuers;
use crate::listeners::ingest_handler::IngestHandler;
use crate::live::Live;
use crate::metadata::Greeting;
use crate::query::QueryGate;
use crate::site::Site;

/// The subsystems behind a node's endpoints.
#[derive(Debug)]
pub struct Backends {
    pub ingest: IngestHandler,
    pub queries: QueryGate,
    pub backups: Backups,
    pub live: Live,
    pub issuers: Issuers,
    pub greeting: watch::Receiver<Arc<Greeting>>,
}

/// Returns the complete route table of a node.
pub fn node_routes(site: &Site, backends: Backends) -> Routes {
    let Backends { ingest, queries, backups, live, issuers, greeting } = backends;
    ingest::routes(ingest)
        .merge(query::routes(queries))
        .merge(admin::shards::routes(site.clone()))
        .merge(admin::nodes::routes(site.clone(), greeting.clone()))
        .merge(admin::cluster::routes(site.clone()))
        .merge(admin::access::routes(site.clone()))
        .merge(admin::ops::routes(site, greeting, backups.clone()))
        .merge(admin::live::routes(live))
        .merge(admin::login::routes(issuers))
        .merge(admin::backup::routes(backups))
        .merge(admin::restore::routes(site.clone()))
        .merge(web::routes())
}
