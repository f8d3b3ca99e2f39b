//! The service that measures disk usage.

use super::Service;
use crate::host::disk_watch::{DiskWatch, DiskWatchArguments};
use crate::host::metrics;
use crate::site::Site;
use crate::supervision::{ChildSpec, ROOT};

pub fn service(site: &Site) -> Service {
    metrics::register(&site.metrics, &site.env.disk, &site.board);
    let (limits, board, env) = (site.config.node.limits, site.board.clone(), site.env.clone());
    Service::new("disk").child(ChildSpec::new(
        &site.tree.seat("disk", Some(ROOT)),
        site.env.knobs.isolated,
        move || (DiskWatch, DiskWatchArguments { limits, board: board.clone(), env: env.clone() }),
    ))
}
