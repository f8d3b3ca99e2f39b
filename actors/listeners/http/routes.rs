//! Every route, and who may ask for it. A route that stands in no row is for admins alone.
//!
//! The rows of senders are in `endpoints`.

use axum::http::Method;
use millpond::access::Role;

use super::endpoints::Endpoint;

/// Who may ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Everybody, unasked.
    Nothing,
    /// As [`Need::Nothing`] where the node says so, else as [`Need::Name`].
    Metrics,
    /// Whoever says who he is.
    Name,
    /// Who has this role.
    Role(Role),
}

const READ: Need = Need::Role(Role::Read);
const OPERATE: Need = Need::Role(Role::Operate);
const ADMIN: Need = Need::Role(Role::Admin);

/// Paths as the router has them, and what each needs. A name in braces stands for one part of a path, with a star for all that is left.
const ROUTES: [(&str, Need); 47] = [
    ("/", Need::Nothing),
    ("/web/page.js", Need::Nothing),
    ("/web/page.css", Need::Nothing),
    ("/web/page.svg", Need::Nothing),
    ("/api/v1/login", Need::Nothing),
    ("/ready", Need::Nothing),
    ("/livez", Need::Nothing),
    ("/metrics", Need::Metrics),
    ("/loki/api/v1/query_range", READ),
    ("/loki/api/v1/query", READ),
    ("/loki/api/v1/labels", READ),
    ("/loki/api/v1/label", READ),
    ("/loki/api/v1/label/{name}/values", READ),
    ("/loki/api/v1/series", READ),
    ("/loki/api/v1/tail", READ),
    ("/loki/api/v1/index/stats", READ),
    ("/loki/api/v1/index/volume", READ),
    ("/loki/api/v1/index/volume_range", READ),
    ("/loki/api/v1/detected_labels", READ),
    ("/loki/api/v1/detected_fields", READ),
    ("/loki/api/v1/detected_field/{name}/values", READ),
    ("/loki/api/v1/patterns", READ),
    ("/api/v1/shards/{shard}/records", READ),
    ("/loki/api/v1/format_query", Need::Name),
    ("/loki/api/v1/drilldown-limits", Need::Name),
    ("/loki/api/v1/status/buildinfo", Need::Name),
    ("/api/v1/status/buildinfo", Need::Name),
    ("/api/v1/whoami", Need::Name),
    ("/api/v1/status", OPERATE),
    ("/api/v1/tree", OPERATE),
    ("/api/v1/tree/{*actor}", OPERATE),
    ("/api/v1/live", OPERATE),
    ("/api/v1/nodes/{node}/crash", OPERATE),
    ("/api/v1/node", OPERATE),
    ("/api/v1/nodes", OPERATE),
    ("/api/v1/nodes/{node}/{action}", OPERATE),
    ("/api/v1/replicas", OPERATE),
    ("/api/v1/replication", OPERATE),
    ("/api/v1/rebalance", OPERATE),
    ("/api/v1/shards", OPERATE),
    ("/api/v1/shards/{shard}/move", OPERATE),
    ("/api/v1/shards/{shard}/transfer-leader", OPERATE),
    ("/api/v1/upgrade/finish", OPERATE),
    ("/api/v1/backup", OPERATE),
    ("/config", OPERATE),
    ("/api/v1/tokens", ADMIN),
    ("/api/v1/tokens/{name}/revoke", ADMIN),
];

/// Limits of tenants: an operator sees them, an admin sets them.
const TENANTS: &str = "/api/v1/tenants";

pub(super) fn fits(pattern: &str, path: &str) -> bool {
    let (mut parts, mut given) = (pattern.split('/'), path.split('/'));
    loop {
        match (parts.next(), given.next()) {
            (None, None) => return true,
            (Some(part), Some(_)) if part.starts_with("{*") => return true,
            (Some(part), Some(given)) if part.starts_with('{') && !given.is_empty() || part == given => {}
            (_, _) => return false,
        }
    }
}

/// Whether a path stands in a row here.
pub(super) fn has_row(path: &str) -> bool {
    ROUTES.iter().any(|(pattern, _)| fits(pattern, path))
}

/// What a request needs.
pub(super) fn need(method: &Method, path: &str) -> Need {
    if let Some(endpoint) = Endpoint::at(method, path) {
        return endpoint.need;
    }
    if path == TENANTS {
        return if method.is_safe() { OPERATE } else { ADMIN };
    }
    ROUTES.iter().find(|(pattern, _)| fits(pattern, path)).map_or(ADMIN, |(_, need)| *need)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// The paths that sources give a router.
    fn served() -> BTreeSet<String> {
        let actors = Path::new(env!("CARGO_MANIFEST_DIR"));
        let http = fs::read_dir(actors.join("listeners/http")).unwrap().map(|entry| entry.unwrap().path());
        let texts = http
            .filter(|path| path.is_file())
            .chain([actors.join("boot.rs")])
            .map(|path| fs::read_to_string(path).unwrap());
        let quoted = |text: &str| text.split('"').next().unwrap().to_owned();
        let routes = texts.flat_map(|text| text.split(".route(\"").skip(1).map(quoted).collect::<Vec<_>>());
        routes.filter(|route| route.starts_with('/')).collect()
    }

    #[test]
    fn every_route_that_is_served_stands_in_a_row_and_every_row_is_served() {
        let served = served();
        let known: BTreeSet<String> =
            ROUTES.iter().map(|(path, _)| (*path).to_owned()).chain([TENANTS.to_owned()]).collect();
        assert_eq!(served.difference(&known).collect::<Vec<_>>(), Vec::<&String>::new(), "who may ask for these?");
        assert_eq!(known.difference(&served).collect::<Vec<_>>(), Vec::<&String>::new(), "nobody serves these");
    }

    #[test]
    fn a_path_has_the_need_of_its_row_and_any_other_is_for_admins() {
        let need = |path: &str| need(&Method::GET, path);
        assert_eq!(need("/loki/api/v1/label/app/values"), READ);
        assert_eq!(need("/loki/api/v1/label//values"), ADMIN);
        assert_eq!(need("/api/v1/tree/shard-1/replica/crash"), OPERATE);
        assert_eq!(need("/api/v1/shards/3/records"), READ);
        assert_eq!(need("/api/v1/shards/3/move"), OPERATE);
        assert_eq!((need("/ready"), need("/ready/"), need("/secret")), (Need::Nothing, ADMIN, ADMIN));
        assert_eq!(super::need(&Method::POST, TENANTS), ADMIN);
        assert_eq!(need(TENANTS), OPERATE);
    }
}
