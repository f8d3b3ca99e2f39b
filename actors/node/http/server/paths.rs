//! Normalizes request paths, and redacts them for the audit log.
//!
//! Ingest and query paths may have a trailing slash, and Datadog's may contain a key. A request is rewritten before it is authenticated or
//! routed, so every variant needs the same role, and no later step sees a key in the path.

use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Uri};
use millpond_core::access::REDACTED;
use millpond_core::limits;

use crate::http::auth::DATADOG_KEY_HEADER;
use crate::http::common::params::decode_segment;
use crate::http::route_table::{RouteMatch, RouteTrafficKind, Routes};

/// Version 1 of Datadog's intake API, which takes the API key as an extra path segment.
const DATADOG_INPUT: &str = "/v1/input";

/// Returns the canonical path of a request, and the Datadog key in its path, if any.
pub(super) fn canonical<'p>(routes: &Routes, method: &Method, path: &'p str) -> (&'p str, Option<&'p str>) {
    let trimmed = path.strip_suffix('/').unwrap_or(path);
    let key = trimmed.strip_prefix(DATADOG_INPUT).and_then(|rest| rest.strip_prefix('/'));
    if let Some(key) = key.filter(|key| !key.is_empty() && !key.contains('/')) {
        return (DATADOG_INPUT, Some(key));
    }
    let allows_slash =
        |route: RouteMatch<'_>| route.class() != RouteTrafficKind::Admin || route.path().starts_with("/loki/");
    let is_alias = trimmed.len() < path.len()
        && routes.resolve(method, path).is_none()
        && routes.resolve(method, trimmed).is_some_and(allows_slash);
    (if is_alias { trimmed } else { path }, None)
}

/// Rewrites a request to its canonical path. A Datadog API key moves from the path to Datadog's header, unless that header is present.
pub(super) fn rewrite(routes: &Routes, head: &mut Parts) {
    let (path, key) = canonical(routes, &head.method, head.uri.path());
    if path == head.uri.path() {
        return;
    }
    if let Some(key) = key {
        // A malformed key becomes an empty one, which fails authentication.
        let key = decode_segment(key).ok().and_then(|key| HeaderValue::try_from(key).ok());
        let mut key = key.unwrap_or(HeaderValue::from_static(""));
        key.set_sensitive(true);
        head.headers.entry(DATADOG_KEY_HEADER).or_insert(key);
    }
    let target = head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut parts = head.uri.clone().into_parts();
    parts.path_and_query = Some(target.try_into().expect("a prefix of a valid path with a valid query is valid"));
    head.uri = Uri::from_parts(parts).expect("only the path has changed");
}

/// Redacts a name that is long enough to be a credential in any encoding.
pub(super) fn redact_if_long(name: &str) -> &str {
    if name.len() <= limits::AUDIT_NAME_BYTES_MAX { name } else { REDACTED }
}

/// Returns a path as the audit log stores it. Some clients put their key in the path, so only the start of an unknown path is kept.
pub(super) fn audited_path(routes: &Routes, method: &Method, path: &str) -> String {
    let route = routes.resolve(method, path);
    if route.is_some_and(|route| route.path() == path) {
        return path.to_owned();
    }
    let mut parts = path.split('/').map(redact_if_long);
    let mut kept: Vec<&str> = parts.by_ref().take(if route.is_some() { limits::AUDIT_PATH_MAX } else { 2 }).collect();
    kept.extend(parts.next().map(|_| REDACTED));
    kept.join("/")
}
