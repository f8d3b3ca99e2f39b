//! Which web pages may use a node.
//!
//! A browser sends what any page asks it to send, also to a node on loopback, and says in `Origin` whose page it is. The node's
//! own pages may do everything. Pages of `allowed_origins` may send records, and read what becomes of that. Others change
//! nothing and open no WebSocket; what else they ask for is answered, but without the headers that would let them read it.
//!
//! Who is no page sends no `Origin`, and passes. Of pages more is asked: a type that a browser does not send to another site
//! before it has asked there.

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use millpond::config::{Authority, Config, Origin};
use millpond::limits;

use crate::listeners::error::RequestError;
use crate::listeners::http::common::body::drain;
use crate::listeners::http::routes::RouteClass;

/// What a browser sends to another site unasked.
const SENT_UNASKED: [&str; 4] = ["", FORM, "multipart/form-data", "text/plain"];
/// What `curl` and others say of a body of which they were told nothing.
const FORM: &str = "application/x-www-form-urlencoded";
const JSON: &str = "application/json";
/// Of an answer to a page of another site: what it may read besides the body.
const EXPOSED: HeaderValue = HeaderValue::from_static("retry-after, x-millpond-shards");

/// The pages that may use a group of routes.
#[derive(Debug)]
pub(super) struct OriginPolicy {
    class: RouteClass,
    allowed: Vec<Origin>,
}

/// Whose a request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    /// A program, not a page.
    Program,
    /// A page that this node served.
    Own,
    /// A page of a site that may send records here.
    Allowed,
    /// Any other page.
    Foreign,
}

impl OriginPolicy {
    /// Those that a node's configuration lets in.
    pub(super) fn new(class: RouteClass, config: &Config) -> Self {
        let allowed = if class == RouteClass::Ingest { config.node.allowed_origins.clone() } else { Vec::new() };
        Self { class, allowed }
    }

    /// Refuses what a page may not do, and lets pages of allowed sites read their answers.
    pub(super) async fn guard<F: Future<Output = Response>>(
        &self,
        request: Request,
        serve: impl FnOnce(Request) -> F,
    ) -> Response {
        let sender = self.sender(request.headers());
        if sender != Sender::Allowed {
            return self.pass(sender, request, serve).await;
        }
        let origin = request.headers().get(header::ORIGIN).cloned().expect("a page has an origin");
        let asks_first = request.method() == Method::OPTIONS;
        let mut response =
            if asks_first { permission(request.headers()) } else { self.pass(sender, request, serve).await };
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        // `navigator.sendBeacon`, by which a page sends its last records, always sends what the browser has of credentials.
        headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
        headers.append(header::VARY, HeaderValue::from_name(header::ORIGIN));
        response
    }

    async fn pass<F: Future<Output = Response>>(
        &self,
        sender: Sender,
        request: Request,
        serve: impl FnOnce(Request) -> F,
    ) -> Response {
        match self.judge(sender, request.method(), request.headers()) {
            Ok(()) => serve(request).await,
            Err(refused) => {
                drain(request.into_body());
                refused.into_response()
            }
        }
    }

    fn sender(&self, headers: &HeaderMap) -> Sender {
        let Some(origin) = headers.get(header::ORIGIN) else { return Sender::Program };
        let Some(origin) = origin.to_str().ok().and_then(Origin::parse) else { return Sender::Foreign };
        let asked = headers.get(header::HOST).and_then(|host| Authority::parse(host.to_str().ok()?));
        if asked.is_some_and(|asked| origin.is_of(&asked)) {
            Sender::Own
        } else if self.allowed.contains(&origin) {
            Sender::Allowed
        } else {
            Sender::Foreign
        }
    }

    fn judge(&self, sender: Sender, method: &Method, headers: &HeaderMap) -> Result<(), RequestError> {
        let opens = headers.contains_key(header::UPGRADE);
        let changes = self.class != RouteClass::Query && !method.is_safe();
        if sender == Sender::Foreign && (opens || changes) {
            return Err(RequestError::new(StatusCode::FORBIDDEN, self.foreign(headers)));
        }
        if changes { self.judge_type(sender, headers) } else { Ok(()) }
    }

    fn foreign(&self, headers: &HeaderMap) -> String {
        let origin = headers.get(header::ORIGIN).map_or(&b""[..], HeaderValue::as_bytes).escape_ascii();
        let next = match self.class {
            RouteClass::Ingest => "add it to `allowed_origins` in the node file if its pages shall send records",
            RouteClass::Query | RouteClass::Admin => "if a proxy stands between, it must pass the `Host` header on",
        };
        format!("pages of `{origin}` may not do this here: {next}")
    }

    /// Programs go on sending what they always could; the routes themselves judge it further.
    fn judge_type(&self, sender: Sender, headers: &HeaderMap) -> Result<(), RequestError> {
        let media = headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let media = media.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
        let one_of = |names: &[&str]| names.iter().any(|name| media.eq_ignore_ascii_case(name.as_bytes()));
        let (fits, expected) = match (self.class, sender) {
            (RouteClass::Query, _) | (RouteClass::Ingest, Sender::Program) => return Ok(()),
            (RouteClass::Ingest, _) => (!one_of(&SENT_UNASKED), "the type of the records, such as `application/json`"),
            (RouteClass::Admin, Sender::Program) => (one_of(&["", FORM, JSON]), "`application/json`"),
            (RouteClass::Admin, _) => (one_of(&[JSON]), "`application/json`"),
        };
        let why = || format!("send it with a `Content-Type` header that says {expected}");
        if fits { Ok(()) } else { Err(RequestError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, why())) }
    }
}

/// What a browser hears that asks whether a page may send. Any header will do: tracing adds some of its own.
fn permission(asked: &HeaderMap) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, limits::PERMISSION_LIFE.as_secs().into());
    let named: Option<(HeaderName, HeaderValue)> = asked
        .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
        .map(|named| (header::ACCESS_CONTROL_ALLOW_HEADERS, named.clone()));
    headers.extend(named);
    response
}
