//! Tests of routing against the route table of a real node.

use axum::extract::Request;
use axum::http::Method;
use millpond::cluster::BuildVersions;
use millpond::config::Config;

use super::paths::{audited_path, canonical, rewrite};
use crate::boot::boot;
use crate::listeners::http::auth::DATADOG_KEY_HEADER;
use crate::listeners::http::routes::{RequiredAccess, RouteTrafficKind, Routes};

async fn node_routes() -> Routes {
    let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::single());
    config.node.data = dir.path().to_str().unwrap().to_owned();
    config.node.http = "127.0.0.1:0".parse().unwrap();
    config.node.peer = None;
    let node = boot(config, BuildVersions::default()).await.unwrap();
    let routes = node.http().routes().clone();
    node.stop("the test has the route table").await;
    routes
}

#[tokio::test]
async fn no_route_is_shadowed_by_another() {
    let routes = node_routes().await;
    for (method, path, access) in routes.entries() {
        let found = routes.resolve(method, path);
        assert_eq!(
            (found.map(|route| route.path()), RequiredAccess::of(found)),
            (Some(path), access),
            "{method} {path}"
        );
    }
    // The Elasticsearch route `/{index}` matches every path with one segment.
    for path in ["/ready", "/config", "/"] {
        for method in [Method::HEAD, Method::PUT] {
            assert_eq!(routes.resolve(&method, path).unwrap().class(), RouteTrafficKind::Admin);
        }
    }
    assert!(routes.resolve(&Method::GET, "/logs").is_none());
}

#[tokio::test]
async fn a_path_needs_the_access_of_its_route_and_an_unknown_path_needs_admin() {
    let routes = node_routes().await;
    let access = |path: &str| RequiredAccess::of(routes.resolve(&Method::GET, path));
    assert_eq!(access("/loki/api/v1/label/app/values"), RequiredAccess::READ);
    assert_eq!(access("/loki/api/v1/label//values"), RequiredAccess::ADMIN);
    assert_eq!(access("/api/v1/tree/shard-1/replica/crash"), RequiredAccess::OPERATE);
    assert_eq!(access("/api/v1/shards/3/records"), RequiredAccess::READ);
    assert_eq!(access("/api/v1/shards/3/move"), RequiredAccess::OPERATE);
    assert_eq!(access("/ready"), RequiredAccess::Public);
    assert_eq!((access("/ready/"), access("/secret")), (RequiredAccess::ADMIN, RequiredAccess::ADMIN));
    assert_eq!(RequiredAccess::of(routes.resolve(&Method::POST, "/api/v1/tenants")), RequiredAccess::AnyAdmin);
    assert_eq!(access("/api/v1/tenants"), RequiredAccess::OPERATE);
}

#[tokio::test]
async fn the_audit_log_keeps_short_segments_of_known_paths_and_the_start_of_others() {
    let routes = node_routes().await;
    let kept = |path: &str| audited_path(&routes, &Method::POST, path);
    let export = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";
    for path in
        ["/api/v1/tokens/ci/revoke", "/api/v1/nodes/2/drain", "/api/v1/tenants", "/logs/_bulk", "/nowhere", export]
    {
        assert_eq!(kept(path), path);
    }
    assert_eq!(kept("/v1/input/key"), "/v1/(hidden)");
    assert_eq!(kept(&format!("/api/v1/tokens/{}/revoke", "%6d".repeat(9))), "/api/v1/tokens/(hidden)/revoke");
}

#[tokio::test]
async fn one_trailing_slash_is_dropped_from_ingest_and_query_paths_only() {
    let routes = node_routes().await;
    for path in ["/loki/api/v1/push", "/logs/_doc", "/v1/input", "/loki/api/v1/labels", "/api/v1/shards/0/records"] {
        assert_eq!(canonical(&routes, &Method::POST, &format!("{path}/")), (path, None));
    }
    for path in ["/", "//", "/ready/", "/api/v1/tokens/", "/_template/", "/loki/api/v1/push//", "/v1/input/a/b"] {
        for method in [Method::POST, Method::HEAD] {
            assert_eq!(canonical(&routes, &method, path), (path, None));
        }
    }
}

#[tokio::test]
async fn a_key_moves_from_the_path_to_the_header_and_the_query_stays() {
    let routes = node_routes().await;
    for (uri, rewritten, key) in [
        ("/v1/input/mpt%5F1", "/v1/input", "mpt_1"),
        ("http://node/v1/input/key/?service=a", "http://node/v1/input?service=a", "key"),
        ("/v1/input/%0a", "/v1/input", ""),
        ("/v1/input/%", "/v1/input", ""),
    ] {
        let (mut parts, ()) = Request::post(uri).body(()).unwrap().into_parts();
        rewrite(&routes, &mut parts);
        assert_eq!(parts.uri, rewritten);
        assert_eq!(parts.headers[DATADOG_KEY_HEADER], key);
    }
}
