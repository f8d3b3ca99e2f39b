//! The service that writes the audit log.

use super::Service;
use crate::audit::{Audit, Keeper, KeeperArguments};
use crate::ingest::Gate;
use crate::site::Site;
use crate::supervision::{ChildSpec, ROOT};

/// Creates the handle through which events are recorded.
pub fn handle(site: &Site) -> Audit {
    Audit::new(site.tree.seat("audit", Some(ROOT)), site.env.clone())
}

pub fn service(site: &Site, audit: &Audit, gate: &Gate) -> Service {
    let node = site.config.node.name.to_string();
    let arguments = KeeperArguments { audit: audit.clone(), gate: gate.clone(), node };
    Service::new("audit")
        .child(ChildSpec::new(audit.keeper(), site.env.knobs.isolated, move || (Keeper, arguments.clone())))
}
