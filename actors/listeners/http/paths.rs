//! Other spellings of the ingest and query paths: with a trailing slash, and with Datadog's key.
//!
//! A request is rewritten before it is authenticated or routed. Every spelling therefore needs the same role, and no later step sees
//! a key in the path.

use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Uri};

use super::endpoints::Endpoint;
use super::guard::DATADOG_KEY_HEADER;
use super::params::decode_segment;
use super::routes::{has_row, is_for_queries};

/// Version 1 of Datadog's intake, which takes the API key as a further segment.
const DATADOG_INPUT: &str = "/v1/input";

/// The path under which a request is served, and the key that its path contains.
pub(super) fn canonical<'p>(method: &Method, path: &'p str) -> (&'p str, Option<&'p str>) {
    let trimmed = path.strip_suffix('/').unwrap_or(path);
    let key = trimmed.strip_prefix(DATADOG_INPUT).and_then(|rest| rest.strip_prefix('/'));
    if let Some(key) = key.filter(|key| !key.is_empty() && !key.contains('/')) {
        return (DATADOG_INPUT, Some(key));
    }
    let is_served = |path| Endpoint::at(method, path).is_some() || has_row(path);
    let is_alias = trimmed.len() < path.len()
        && !is_served(path)
        && (Endpoint::at(method, trimmed).is_some() || is_for_queries(trimmed));
    (if is_alias { trimmed } else { path }, None)
}

/// Gives a request its canonical path. A key moves from the path to Datadog's header, unless that header is present.
pub(super) fn rewrite(head: &mut Parts) {
    let (path, key) = canonical(&head.method, head.uri.path());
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
    parts.path_and_query = Some(target.try_into().expect("the start of a valid path, and a valid query"));
    head.uri = Uri::from_parts(parts).expect("only the path has changed");
}

#[cfg(test)]
mod tests {
    use axum::extract::Request;

    use super::*;

    #[test]
    fn one_trailing_slash_is_dropped_from_ingest_and_query_paths_only() {
        for path in ["/loki/api/v1/push", "/logs/_doc", "/v1/input", "/loki/api/v1/labels", "/api/v1/shards/0/records"]
        {
            assert_eq!(canonical(&Method::POST, &format!("{path}/")), (path, None));
        }
        for path in ["/", "//", "/ready/", "/api/v1/tokens/", "/_template/", "/loki/api/v1/push//", "/v1/input/a/b"] {
            for method in [Method::POST, Method::HEAD] {
                assert_eq!(canonical(&method, path), (path, None));
            }
        }
    }

    #[test]
    fn a_key_moves_from_the_path_to_the_header_and_the_query_stays() {
        for (uri, rewritten, key) in [
            ("/v1/input/mpt%5F1", "/v1/input", "mpt_1"),
            ("http://node/v1/input/key/?service=a", "http://node/v1/input?service=a", "key"),
            ("/v1/input/%0a", "/v1/input", ""),
            ("/v1/input/%", "/v1/input", ""),
        ] {
            let (mut head, ()) = Request::post(uri).body(()).unwrap().into_parts();
            rewrite(&mut head);
            assert_eq!(head.uri, rewritten);
            assert_eq!(head.headers[DATADOG_KEY_HEADER], key);
        }
    }
}
