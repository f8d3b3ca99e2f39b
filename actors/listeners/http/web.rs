//! The web page: the files that `actors/web` builds, from the binary. They hold no data, so everybody may have them.

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use xxhash_rust::xxh3::xxh3_64;

use super::endpoints::elasticsearch;

/// The page runs its own script alone, talks to its own node alone, and cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The routes.
pub fn router() -> Router {
    Router::new()
        .route("/", get(root))
        .route("/web/page.js", file("text/javascript; charset=utf-8", include_bytes!("../../web/dist/web/page.js")))
        .route("/web/page.css", file("text/css; charset=utf-8", include_bytes!("../../web/dist/web/page.css")))
        .route("/web/page.svg", file("image/svg+xml", include_bytes!("../../web/dist/web/page.svg")))
}

/// Clients of Elasticsearch ask here whom they are talking to.
async fn root(asked: HeaderMap) -> Response {
    // Java asks for `text/html` too where it is told nothing, but not for XHTML.
    let accepted = asked.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let response = if accepted == "text/html" || accepted.contains("application/xhtml+xml") {
        answer(&asked, "text/html; charset=utf-8", include_bytes!("../../web/dist/index.html"))
    } else {
        elasticsearch::about()
    };
    ([(header::VARY, "accept")], response).into_response()
}

fn file(media: &'static str, bytes: &'static [u8]) -> MethodRouter {
    get(async move |asked: HeaderMap| answer(&asked, media, bytes))
}

/// A browser asks each time whether its copy is still good, so an upgrade shows with the next reload.
fn answer(asked: &HeaderMap, media: &str, bytes: &'static [u8]) -> Response {
    // Weak, since the same file is sent compressed and plain.
    let tag = format!("W/\"{:016x}\"", xxh3_64(bytes));
    let headers = [
        (header::CONTENT_TYPE, media),
        (header::ETAG, &tag),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    if asked.get(header::IF_NONE_MATCH).is_some_and(|known| known == &tag) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, bytes).into_response()
}
