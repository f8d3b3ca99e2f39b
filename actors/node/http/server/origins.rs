//! CORS and CSRF protection.
//!
//! A browser sends any request that a page asks for, even to a node on loopback, and names the page's site in the `Origin` header. The
//! node's own page may do everything. Pages from `allowed_origins` may send records and read the responses. Other pages cannot change
//! anything or open a WebSocket. Their remaining requests are served, but without the CORS headers that would let them read the response.
//!
//! A request without an `Origin` header is not from a page, and is allowed. A page must also use a content type that requires a CORS
//! preflight.
//!
//! Browsers hide the response to a failed WebSocket handshake, and send no `Origin` header with a same-origin GET. To learn the cause, a
//! page repeats the request with `fetch` and puts its origin in [`WEBSOCKET_ORIGIN`]. That header can only cause a rejection.

use axum::body::Body;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use millpond_core::config::{Config, WebOrigin};
use millpond_core::limits;
use tokio::sync::watch;

use super::forwarded;
use crate::http::common::body::drain;
use crate::http::error::RequestError;
use crate::http::route_table::RouteTrafficKind;

/// The content types that a browser sends cross-origin without a preflight.
const SIMPLE_CONTENT_TYPES: [&str; 4] = ["", FORM, "multipart/form-data", "text/plain"];
/// The default content type of `curl` and similar tools.
const FORM: &str = "application/x-www-form-urlencoded";
const JSON: &str = "application/json";
/// The content types of rule groups and pipelines. Like JSON, they need a preflight.
const FILES: [&str; 4] = ["application/yaml", "application/x-yaml", "text/yaml", "application/toml"];
/// The response headers that a cross-origin page may read.
const EXPOSED: HeaderValue = HeaderValue::from_static(
    "retry-after, x-millpond-shards, x-millpond-error, x-millpond-error-position, x-millpond-stored",
);
/// Asks for the rejection that a WebSocket handshake from this origin would get.
const WEBSOCKET_ORIGIN: &str = "x-millpond-websocket-origin";

/// The CORS and CSRF policy for one class of routes: which web origins may use them.
#[derive(Debug)]
pub(super) struct OriginPolicy<'c> {
    pub(super) class: RouteTrafficKind,
    pub(super) config: &'c watch::Receiver<Arc<Config>>,
}

/// The source of a request, judging by its `Origin` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestSource {
    /// A client that sends no `Origin` header.
    NonBrowser,
    /// A web page that this node served.
    SameOrigin,
    /// A page from `allowed_origins`.
    Allowed,
    /// A web page from an origin that is neither this node nor in `allowed_origins`.
    Foreign,
}

impl OriginPolicy<'_> {
    /// Rejects a request that its origin may not make, and otherwise calls `serve`. Handles preflights and adds CORS headers for allowed
    /// origins.
    pub(super) async fn guard<F: Future<Output = Response>>(
        &self,
        request: Request,
        serve: impl FnOnce(Request) -> F,
    ) -> Response {
        let sender = self.source(request.headers().get(header::ORIGIN), request.headers());
        let allowed = request.headers().get(header::ORIGIN).filter(|_| sender == RequestSource::Allowed).cloned();
        let is_preflight = allowed.is_some() && request.method() == Method::OPTIONS;
        let mut response = if is_preflight {
            preflight_response(request.headers())
        } else if let Err(refused) = self.check(sender, request.method(), request.headers()) {
            drain(request.into_body());
            refused.into_response()
        } else {
            serve(request).await
        };
        let Some(origin) = allowed else { return response };
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        // `navigator.sendBeacon`, which pages use for their last records, always includes credentials.
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
        headers.append(header::VARY, HeaderValue::from_name(header::ORIGIN));
        response
    }

    fn source(&self, origin: Option<&HeaderValue>, headers: &HeaderMap) -> RequestSource {
        let Some(origin) = origin else { return RequestSource::NonBrowser };
        let Some(origin) = origin.to_str().ok().and_then(WebOrigin::parse) else { return RequestSource::Foreign };
        if forwarded::public_address(headers).is_some_and(|address| origin.is_same_origin(&address)) {
            RequestSource::SameOrigin
        } else if self.class == RouteTrafficKind::Ingest && self.config.borrow().node.allowed_origins.contains(&origin)
        {
            RequestSource::Allowed
        } else {
            RequestSource::Foreign
        }
    }

    fn check(&self, sender: RequestSource, method: &Method, headers: &HeaderMap) -> Result<(), RequestError> {
        let opens = headers.contains_key(header::UPGRADE);
        let changes = self.class != RouteTrafficKind::Query && !method.is_safe();
        let checked = [headers.get(header::ORIGIN).filter(|_| opens || changes), headers.get(WEBSOCKET_ORIGIN)];
        let is_foreign = |origin: &&HeaderValue| self.source(Some(origin), headers) == RequestSource::Foreign;
        if let Some(origin) = checked.into_iter().flatten().find(is_foreign) {
            return Err(RequestError::new(StatusCode::FORBIDDEN, self.rejection_message(origin, headers)));
        }
        if changes { self.check_content_type(sender, headers) } else { Ok(()) }
    }

    fn rejection_message(&self, origin: &HeaderValue, headers: &HeaderMap) -> String {
        let cause = match origin.to_str().ok().and_then(WebOrigin::parse) {
            Some(origin) => forwarded::explain_mismatch(&origin, headers),
            None => "it is not the address of a site".to_owned(),
        };
        let other_sites = match self.class {
            RouteTrafficKind::Ingest => {
                ". To let another site's pages send records, add its origin to `allowed_origins` in the node file"
            }
            RouteTrafficKind::Query | RouteTrafficKind::Admin => "",
        };
        let origin = origin.as_bytes().escape_ascii();
        format!("the origin `{origin}` is not allowed to make this request: {cause}{other_sites}")
    }

    /// Checks the content type of a request that changes state. Clients other than browsers get a lenient check, and the handler validates
    /// the type further.
    fn check_content_type(&self, sender: RequestSource, headers: &HeaderMap) -> Result<(), RequestError> {
        let media = headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let media = media.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
        let one_of = |names: &[&str]| names.iter().any(|name| media.eq_ignore_ascii_case(name.as_bytes()));
        let (fits, expected) = match (self.class, sender) {
            (RouteTrafficKind::Query, _) | (RouteTrafficKind::Ingest, RequestSource::NonBrowser) => return Ok(()),
            (RouteTrafficKind::Ingest, _) => {
                (!one_of(&SIMPLE_CONTENT_TYPES), "the records' format, such as `application/json`")
            }
            (RouteTrafficKind::Admin, _) if one_of(&FILES) => return Ok(()),
            (RouteTrafficKind::Admin, RequestSource::NonBrowser) => (one_of(&["", FORM, JSON]), "`application/json`"),
            (RouteTrafficKind::Admin, _) => (one_of(&[JSON]), "`application/json`"),
        };
        let why = || format!("set the `Content-Type` header to {expected}");
        if fits { Ok(()) } else { Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why())) }
    }
}

/// Returns the response to a CORS preflight. It allows any request header, because tracing libraries add their own.
fn preflight_response(request: &HeaderMap) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, limits::CORS_MAX_AGE.as_secs().into());
    let named: Option<(HeaderName, HeaderValue)> = request
        .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
        .map(|named| (header::ACCESS_CONTROL_ALLOW_HEADERS, named.clone()));
    headers.extend(named);
    response
}
