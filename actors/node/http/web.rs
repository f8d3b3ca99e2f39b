//! Serves the web page, which is built from `actors/web` and embedded in the binary. The files contain no data, so they are public.

use std::future::ready;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use xxhash_rust::xxh3::xxh3_64;

use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::ingest::routes::elasticsearch;

/// The content security policy: the page may run only its own script, may connect only to its own node, and cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The path, media type and content of each file that the page loads.
const ASSETS: [(&str, &str, &[u8]); 3] = [
    ("/web/page.js", "text/javascript; charset=utf-8", include_bytes!("../../web/dist/web/page.js")),
    ("/web/page.css", "text/css; charset=utf-8", include_bytes!("../../web/dist/web/page.css")),
    ("/web/page.svg", "image/svg+xml", include_bytes!("../../web/dist/web/page.svg")),
];

pub fn routes() -> Routes {
    let mut routes = Routes::builder(RouteTrafficKind::Admin, ()).get("/", RequiredAccess::Public, root);
    for (path, media, bytes) in ASSETS {
        routes = routes.get(path, RequiredAccess::Public, move |(), request| {
            ready(file_response(request.headers(), media, bytes))
        });
    }
    routes.build()
}

/// Serves the web page to browsers, and the version document to Elasticsearch clients.
async fn root((): (), request: Request) -> Response {
    let request_headers = request.headers();
    // Java's default `Accept` header includes `text/html`, but not XHTML.
    let accepted = request_headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let response = if accepted == "text/html" || accepted.contains("application/xhtml+xml") {
        file_response(request_headers, "text/html; charset=utf-8", include_bytes!("../../web/dist/index.html"))
    } else {
        elasticsearch::about()
    };
    ([(header::VARY, "accept")], response).into_response()
}

/// Responds with a file. Browsers revalidate it on every load, so an upgrade takes effect on the next reload.
fn file_response(request_headers: &HeaderMap, media: &str, bytes: &'static [u8]) -> Response {
    // A weak ETag, because the same file is sent both compressed and uncompressed.
    let tag = format!("W/\"{:016x}\"", xxh3_64(bytes));
    let headers = [
        (header::CONTENT_TYPE, media),
        (header::ETAG, &tag),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    if request_headers.get(header::IF_NONE_MATCH).is_some_and(|known| known == &tag) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, bytes).into_response()
}
