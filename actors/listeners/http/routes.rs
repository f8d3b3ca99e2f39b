//! Every route, and who may ask for it. A route that stands in no row is only for admins of the whole cluster.
//!
//! The rows of senders are in `endpoints`.

use axum::http::Method;
use millpond::access::{Operation, REDACTED, Role};
use millpond::limits;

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
    /// This role. To change the cluster, a client also needs access to all tenants and streams.
    Role(Role),
    /// An admin, who may be restricted. The route authorizes each token or tenant that it touches.
    AnyAdmin,
}

impl Need {
    /// What a request with this method must be authorized for; `None` if it needs no role.
    pub(super) fn operation(self, method: &Method) -> Option<Operation<'static>> {
        match self {
            Self::Nothing | Self::Metrics | Self::Name => None,
            Self::Role(role @ (Role::Write | Role::Read)) => Some(Operation::Use(role)),
            Self::Role(Role::Operate) if method.is_safe() => Some(Operation::Use(Role::Operate)),
            Self::Role(role @ (Role::Operate | Role::Admin)) => Some(Operation::ClusterWide(role)),
            Self::AnyAdmin => Some(Operation::Use(Role::Admin)),
        }
    }

    /// Whether a request with this method changes the cluster, its tokens or its limits.
    pub(super) fn changes(self, method: &Method) -> bool {
        !method.is_safe() && matches!(self, OPERATE | ADMIN | Self::AnyAdmin)
    }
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
    ("/api/v1/tokens", Need::AnyAdmin),
    ("/api/v1/tokens/{name}/revoke", Need::AnyAdmin),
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

/// Whether a path belongs to the query API.
pub(super) fn is_for_queries(path: &str) -> bool {
    ROUTES.iter().any(|(pattern, need)| (*need == READ || pattern.starts_with("/loki/")) && fits(pattern, path))
}

/// What a request needs.
pub(super) fn need(method: &Method, path: &str) -> Need {
    if let Some(endpoint) = Endpoint::at(method, path) {
        return endpoint.need;
    }
    if path == TENANTS {
        return if method.is_safe() { OPERATE } else { Need::AnyAdmin };
    }
    ROUTES.iter().find(|(pattern, _)| fits(pattern, path)).map_or(ADMIN, |(_, need)| *need)
}

/// A name from a request, unless it is long enough to be a credential in any encoding.
pub(super) fn short(name: &str) -> &str {
    if name.len() <= limits::AUDIT_NAME_BYTES_MAX { name } else { REDACTED }
}

/// A path as the audit log keeps it. Some clients put their key into the path, so only the start of an unknown path is kept.
pub(super) fn audited_path(method: &Method, path: &str) -> String {
    let endpoint = Endpoint::at(method, path);
    if endpoint.is_some_and(|endpoint| endpoint.paths.contains(&path)) {
        return path.to_owned();
    }
    let is_known = endpoint.is_some() || has_row(path) || path == TENANTS;
    let mut parts = path.split('/').map(short);
    let mut kept: Vec<&str> = parts.by_ref().take(if is_known { limits::AUDIT_PATH_MAX } else { 2 }).collect();
    kept.extend(parts.next().map(|_| REDACTED));
    kept.join("/")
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
        let entries =
            |directory: &Path| fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
        let http = entries(&actors.join("listeners/http")).flat_map(|path| entries(&path).chain([path.clone()]));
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
        assert_eq!(super::need(&Method::POST, TENANTS), Need::AnyAdmin);
        assert_eq!(need(TENANTS), OPERATE);
    }

    #[test]
    fn the_audit_log_keeps_short_names_of_known_paths_and_the_start_of_others() {
        let kept = |path: &str| audited_path(&Method::POST, path);
        let export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
        for path in ["/api/v1/tokens/ci/revoke", "/api/v1/nodes/2/drain", TENANTS, "/logs/_bulk", "/nowhere", export] {
            assert_eq!(kept(path), path);
        }
        assert_eq!(kept("/v1/input/key"), "/v1/(hidden)");
        assert_eq!(kept(&format!("/api/v1/tokens/{}/revoke", "%6d".repeat(9))), "/api/v1/tokens/(hidden)/revoke");
    }
}
