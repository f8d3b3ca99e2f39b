//! The way in: what holds for every request is judged here, then it goes to its route.
//!
//! Requests with records are most of all requests and cost little each, so they go to the intake without a look for their route.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use millpond::access::{AccessError, Identity};
use millpond::class::Class;
use millpond::limits;
use tower::ServiceExt;
use tower_http::compression::predicate::SizeAbove;
use tower_http::compression::{Compression, CompressionLevel};

use super::drain::drain;
use super::endpoints::Endpoint;
use super::guard::{Guard, Whence, challenge};
use super::intake::{self, Intake, Refused};
use super::names::Names;
use super::pages::Pages;
use super::pass::Pass;
use super::query::refusal;
use super::routes::{audited_path, need, short};
use super::{head, paths, websocket};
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
    port: intake::PortSettings,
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

/// A request as the audit log describes it.
fn asked(head: &Parts, whence: &Whence, who: &str) -> Asked {
    Asked::of(short(head.method.as_str()), &audited_path(&head.method, head.uri.path()), whence.address, who)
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
        Self { names, guard, audit, senders: senders.map(Arc::new), routes, port: intake::PortSettings::default() }
    }

    /// The same entrance for a port with these settings.
    pub(super) fn for_port(&self, port: intake::PortSettings) -> Self {
        Self { port, ..self.clone() }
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
        self.senders.is_some() && Endpoint::at(method, paths::canonical(method, path).0).is_some()
    }

    /// Answers a request that comes from there.
    pub async fn serve(&self, request: Request, whence: &Whence) -> Response {
        let (mut head, body) = request.into_parts();
        if let Err(refused) = self.judge(&head) {
            drain(body);
            return refusal(refused);
        }
        paths::rewrite(&mut head);
        websocket::unpack_headers(&mut head.headers);
        let endpoint = Endpoint::at(&head.method, head.uri.path());
        let need = endpoint.map_or_else(|| need(&head.method, head.uri.path()), |endpoint| endpoint.need);
        let (identity, pass) = match self.guard.admit(&head, need, whence).await {
            Ok(admitted) => admitted,
            Err(error) => {
                drain(body);
                return self.refuse(&head, whence, error.who().unwrap_or_default(), &error);
            }
        };
        // Without authentication nothing is audited and no pass ends, so the head is not needed again.
        let kept = self.guard.authenticates().then(|| head.clone());
        let changes = need.changes(&head.method);
        if self.port != intake::PortSettings::default() {
            head.extensions.insert(self.port.clone());
        }
        let request = Request::from_parts(head, pass.limit_request(body));
        let who = Arc::clone(&identity.name);
        let response = match (endpoint, self.senders.as_deref()) {
            (Some(endpoint), Some((pages, intake))) => {
                pages.guard(request, |request| intake.serve(endpoint, request, identity)).await
            }
            _ => self.serve_route(request, whence, identity, &pass, changes).await,
        };
        let Some(head) = kept else { return response };
        if let Some(error) = pass.ended() {
            return self.refuse(&head, whence, &who, error);
        }
        // The batches of a restore are changes too. The audit counts equal outcomes, so they make few records.
        if changes || response.status() == StatusCode::FORBIDDEN {
            self.audit.answered(asked(&head, whence, &who), &response);
        }
        response
    }

    /// Serves a request that sends no records. If the pass ends meanwhile, the caller replaces the response.
    async fn serve_route(
        &self,
        mut request: Request,
        whence: &Whence,
        identity: Arc<Identity>,
        pass: &Pass,
        changes: bool,
    ) -> Response {
        request.extensions_mut().insert(identity);
        request.extensions_mut().insert(pass.clone());
        request.extensions_mut().insert(self.guard.needs_token(whence));
        // A change that was proposed is reported and audited, even if it revoked the token of this request.
        if changes {
            return self.route(request).await;
        }
        tokio::select! {
            biased;
            response = self.route(request) => {
                // A body of known length is already complete.
                response.map(|body| if body.size_hint().exact().is_some() { body } else { pass.limit_response(body) })
            }
            error = pass.ends() => refusal(error.into()),
        }
    }

    /// Audits a refusal, and words it for the protocol of the request.
    fn refuse(&self, head: &Parts, whence: &Whence, who: &str, error: &AccessError) -> Response {
        let refused = Refused::from(error.clone());
        // A request that is told to retry was not judged.
        if error.class() != Class::Retry {
            self.audit.refused(asked(head, whence, who), refused.status.as_u16(), &refused.why);
        }
        let mut response = match Endpoint::at(&head.method, head.uri.path()) {
            Some(endpoint) => intake::answer(endpoint, head, Err(&refused)),
            None => refusal(refused),
        };
        challenge(&head.headers, response.headers_mut());
        response
    }

    /// The answer of the route, compressed for clients that ask for it.
    async fn route(&self, request: Request) -> Response {
        let routes = Compression::new(self.routes.clone()).quality(CompressionLevel::Fastest);
        let Ok(response) = routes.compress_when(SizeAbove::new(limits::COMPRESSED_FROM_BYTES)).oneshot(request).await;
        response.map(Body::new)
    }

    fn judge(&self, head: &Parts) -> Result<(), Refused> {
        head::judge(head)?;
        self.names.judge(&head.headers)
    }
}
