//! The way in: what holds for every request is judged here, then it goes to its route.
//!
//! Requests with records are most of all requests and cost little each, so they go to the intake without a look for their route.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::Response;
use millpond::access::Identity;
use millpond::limits;
use tower::ServiceExt;
use tower_http::compression::predicate::SizeAbove;
use tower_http::compression::{Compression, CompressionLevel};

use super::drain::drain;
use super::endpoints::Endpoint;
use super::guard::{Guard, Pass, Whence, challenge};
use super::intake::{self, Intake, Refused};
use super::names::Names;
use super::pages::Pages;
use super::query::refusal;
use super::{head, websocket};
use crate::audit::{Asked, Audit};
use crate::metrics::Metrics;

/// What is said to whoever asks for a path that is not served.
const OFFERED: &str = "nothing is served at this path: records go to /loki/api/v1/push, /v1/logs, /_bulk or /api/v1/records, questions to \
/loki/api/v1/query_range; /ready, /metrics and /api/v1/status tell of this node; the web page is at /";

/// What a listener serves. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Entrance {
    names: Arc<Names>,
    guard: Arc<Guard>,
    audit: Audit,
    /// For those who send; absent where only operators are served.
    senders: Option<Arc<(Pages, Intake)>>,
    routes: Router,
}

/// Answers all paths that are not served.
pub fn elsewhere(metrics: Arc<Metrics>) -> Router {
    let unknown = async |State(metrics): State<Arc<Metrics>>, request: Request| {
        metrics.unknown_path();
        drain(request.into_body());
        refusal(Refused::new(StatusCode::NOT_FOUND, OFFERED))
    };
    Router::new().fallback(unknown).with_state(metrics)
}

impl Entrance {
    /// An entrance to these routes, for requests under these names.
    pub fn new(
        names: Arc<Names>,
        guard: Arc<Guard>,
        audit: Audit,
        senders: Option<(Pages, Intake)>,
        routes: Router,
    ) -> Self {
        Self { names, guard, audit, senders: senders.map(Arc::new), routes }
    }

    /// The way in for records; none where only operators are served.
    pub fn intake(&self) -> Option<&Intake> {
        self.senders.as_deref().map(|(_, intake)| intake)
    }

    /// Who sends over a connection that has no place for a token; `None` where it may not.
    pub(crate) fn sender(&self, whence: &Whence) -> Option<Identity> {
        self.guard.sender(whence)
    }

    /// Tells the audit of such a connection that was not let in.
    pub(crate) fn turned_away(&self, protocol: &str, from: IpAddr, why: &str) {
        self.intake().inspect(|intake| intake.metrics.login_failed());
        self.audit.refused(Asked::to_send(protocol, from), StatusCode::UNAUTHORIZED.as_u16(), why);
    }

    /// Whether records are sent to this path.
    pub(super) fn is_for_senders(&self, method: &Method, path: &str) -> bool {
        self.senders.is_some() && Endpoint::at(method, path).is_some()
    }

    /// Answers a request that comes from there.
    pub async fn serve(&self, request: Request, whence: &Whence) -> Response {
        let (mut head, body) = request.into_parts();
        if let Err(refused) = self.judge(&head) {
            drain(body);
            return refusal(refused);
        }
        websocket::unpack_headers(&mut head.headers);
        let endpoint = Endpoint::at(&head.method, head.uri.path());
        let identity = match self.guard.admit(&head, whence).await {
            Ok(identity) => identity,
            Err(error) => {
                drain(body);
                let asked = Asked::of(&head, whence.address, error.who().unwrap_or_default());
                let refused = Refused::from(error);
                self.audit.refused(asked, refused.status.as_u16(), &refused.why);
                let mut response = match endpoint {
                    Some(endpoint) => intake::answer(endpoint, &head, Err(&refused)),
                    None => refusal(refused),
                };
                challenge(&head.headers, response.headers_mut());
                return response;
            }
        };
        if let (Some(endpoint), Some(senders)) = (endpoint, &self.senders) {
            let (pages, intake) = &**senders;
            let request = Request::from_parts(head, body);
            return pages.guard(request, |request| intake.serve(endpoint, request, identity)).await;
        }
        let asked = self.guard.changes(&head).then(|| Asked::of(&head, whence.address, &identity.name));
        head.extensions.insert(identity);
        head.extensions.insert(Pass::of(&self.guard, &head.headers, whence));
        let response = self.route(Request::from_parts(head, body)).await;
        if let Some(asked) = asked {
            self.audit.answered(asked, &response);
        }
        response
    }

    /// The answer of the route, compressed for clients that ask for it.
    async fn route(&self, request: Request) -> Response {
        let routes = Compression::new(self.routes.clone()).quality(CompressionLevel::Fastest);
        let Ok(response) = routes.compress_when(SizeAbove::new(limits::COMPRESSED_FROM_BYTES)).oneshot(request).await;
        response.map(Body::new)
    }

    fn judge(&self, head: &axum::http::request::Parts) -> Result<(), Refused> {
        head::judge(head)?;
        self.names.judge(&head.headers)
    }
}
