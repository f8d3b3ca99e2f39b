//! The service that reports on the node as a whole: status, readiness, the metrics scrape and the web page. It has no actor.

use std::sync::Arc;

use prometheus_client::metrics::info::Info;

use super::Service;
use super::metadata::MetadataHandle;
use crate::backup::Backups;
use crate::listeners::http::admin::ops;
use crate::listeners::http::web;
use crate::site::Site;
use crate::supervision;

pub fn service(site: &Site, metadata: &MetadataHandle, backups: &Backups) -> Service {
    site.metrics.insert("build", "The version of this node", Info::new([("version", site.build.version.clone())]));
    site.board.register_metrics(&site.metrics, Arc::clone(&site.env.clock));
    site.memory.register_metrics(&site.metrics);
    supervision::metrics::register(&site.metrics, &site.tree);
    Service::new("status").routes(ops::routes(site, metadata.greeting(), backups.clone())).routes(web::routes())
}
