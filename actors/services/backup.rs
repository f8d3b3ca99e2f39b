//! The service that backs up and restores the cluster.

use super::Service;
use crate::backup::metrics::BackupMetrics;
use crate::backup::{Backups, seal};
use crate::links::Method;
use crate::listeners::http::admin;
use crate::site::Site;

pub fn service(site: &Site, backups: &Backups) -> Service {
    site.metrics.register::<BackupMetrics>();
    Service::new("backup")
        .child(backups.spec())
        .routes(admin::backup::routes(backups.clone()))
        .routes(admin::restore::routes(site.clone()))
        .peer_method(Method::Seal, site, |site, call| seal::serve(site, call.from, &call.body, call.answer))
}
